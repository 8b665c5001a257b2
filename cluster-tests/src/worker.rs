//! Runs SDK workers for the workflow `Doubles`, which receives numbers by signal and doubles each in an activity.

use crate::program::Program;

/// A worker process. Killed on drop.
#[derive(Debug)]
pub struct Worker(Program);

impl Worker {
    /// Starts a Go SDK worker for one node, and waits until it has connected.
    pub async fn start(address: &str, queue: &str) -> Self {
        Self::connected(Program::go("load", address, &[queue])).await
    }

    /// Like [`Worker::start`], with the Python SDK.
    pub async fn python(address: &str, queue: &str) -> Self {
        Self::connected(Program::python("load_worker", address, &[queue])).await
    }

    async fn connected(mut program: Program) -> Self {
        program.reply().await;
        Self(program)
    }

    /// Shuts the worker down. Panics if it has failed.
    pub async fn stop(self) {
        self.0.finish().await;
    }
}

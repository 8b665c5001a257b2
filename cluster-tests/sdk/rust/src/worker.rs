//! Runs workers and clients of the published Rust SDK.

use std::str::FromStr;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Context;
use temporalio_client::{Client, ClientOptions, Connection, ConnectionOptions, Url};
use temporalio_sdk::{Runtime, Worker as SdkWorker};
use tokio::sync::oneshot;

use crate::wait::{until, within};
use crate::work;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects an SDK client to one node, retrying for up to 30 seconds.
pub async fn client(address: &str) -> Client {
    until("a client connection", START_TIMEOUT, || try_client(address)).await
}

async fn try_client(address: &str) -> anyhow::Result<Client> {
    let options = ConnectionOptions::new(Url::from_str(&format!("http://{address}"))?).build();
    Ok(Client::new(
        Connection::connect(options).await?,
        ClientOptions::new("default").build(),
    )?)
}

/// A Rust SDK worker on a dedicated thread, with all workflows and activities of [`work`] registered.
#[derive(Debug)]
pub struct Worker {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Worker {
    /// Starts a worker for one node and waits until it has connected.
    pub async fn start(address: &str, queue: &str) -> Self {
        Self::with(address, queue, 1_000).await
    }

    /// Like [`Worker::start`], but caches at most `cached` workflows.
    pub async fn with(address: &str, queue: &str, cached: usize) -> Self {
        let (stop, stopped) = oneshot::channel();
        let (ready, started) = oneshot::channel();
        let address = address.to_string();
        let queue = queue.to_string();
        let thread = std::thread::spawn(move || run(&address, &queue, cached, ready, stopped));
        let worker = Self {
            stop: Some(stop),
            thread: Some(thread),
        };
        within("worker startup", START_TIMEOUT, started)
            .await
            .expect("the worker starts");
        worker
    }

    /// Shuts the worker down gracefully, letting its current tasks finish.
    pub async fn stop(mut self) {
        drop(self.stop.take());
        let thread = self.thread.take().expect("worker is running");
        let ended = tokio::task::spawn_blocking(move || thread.join());
        let outcome = within("worker shutdown", STOP_TIMEOUT, ended)
            .await
            .expect("join the worker thread");
        outcome
            .expect("the worker does not panic")
            .expect("the worker exits without error");
    }
}

fn run(
    address: &str,
    queue: &str,
    cached: usize,
    ready: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
) -> anyhow::Result<()> {
    let tokio = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    tokio.block_on(async {
        let runtime = Runtime::from_current_tokio(Default::default())?;
        let options = work::options(queue, cached)?;
        let mut worker =
            SdkWorker::new(&runtime, client(address).await, options).context("cannot create the worker")?;
        let shut_down = worker.shutdown_handle();
        tokio::spawn(async move {
            // Also resolves when the `Worker` is dropped.
            drop(stopped.await);
            shut_down();
        });
        // The caller may have timed out.
        let _ = ready.send(());
        Ok(worker.run().await?)
    })
}

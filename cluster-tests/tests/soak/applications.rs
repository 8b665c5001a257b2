//! The same application in the Go and the Python SDK.
//!
//! Each runs a worker and clients. A transfer takes a signal and an update, and then an activity, a timer and a child,
//! which signals an account. Accounts continue as new, and a client waits for each one's result all the time. An
//! application exits on any error, wrong result, or activity attempt that runs twice.

use bristlecone_cluster_tests::program::Program;

/// The number of transfers that each application has started.
pub type Transfers = [u64; 2];

pub struct Applications([Program; 2]);

impl Applications {
    /// Starts the applications, which continue after the `earlier` transfers, and waits for their first results.
    pub async fn start(address: &str, earlier: Transfers) -> Self {
        let [go, python] = earlier.map(|count| count.to_string());
        let mut this = Self([
            Program::go("soak", address, &[&go]),
            Program::python("soak", address, &[&python]),
        ]);
        this.resume().await;
        this.wait_for_progress().await;
        this
    }

    /// Waits until some more transfers have completed.
    pub async fn wait_for_progress(&mut self) {
        self.ask("wait").await;
    }

    /// Starts no more transfers, waits for the running ones, and checks every balance.
    pub async fn pause(&mut self) -> Transfers {
        self.ask("pause").await
    }

    pub async fn resume(&mut self) {
        self.ask("run").await;
    }

    /// Closes the accounts, and checks the results that the waiting clients get.
    pub async fn finish(mut self) -> Transfers {
        self.pause().await;
        self.ask("close").await
    }

    async fn ask(&mut self, command: &str) -> Transfers {
        let [go, python] = &mut self.0;
        let replies: [String; 2] = tokio::join!(go.ask(command), python.ask(command)).into();
        replies.map(|reply| reply.parse().expect("a count"))
    }
}

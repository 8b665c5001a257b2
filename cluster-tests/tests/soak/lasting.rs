//! Faults of nodes, links and disks that end only after the applications have made progress in spite of them.

use std::time::{Duration, Instant};

use anyhow::ensure;
use bristlecone_cluster_tests::backup;
use bristlecone_cluster_tests::wait::{sleep_for, until};
use rand::RngExt;

use super::Soak;

/// Longer than the cluster needs to notice any fault.
const TIME_MIN: Duration = Duration::from_secs(15);

impl Soak {
    /// Freezes a node to which an application is connected. The application can finish its transfers in the meantime
    /// only if the balancer closes that connection, and otherwise fails with a timeout.
    pub async fn freeze(&mut self) {
        let connected = until("a node with workers' polls", || async {
            let status = self.cluster.status().await?;
            let has_polls = |number: &usize| {
                let reply = status.nodes.get(&self.cluster.id_in_status(&status, *number));
                reply
                    .and_then(|reply| reply.node.as_ref())
                    .is_some_and(|node| node.polls > 0)
            };
            let connected: Vec<usize> = self.cluster.numbers().into_iter().filter(has_polls).collect();
            ensure!(!connected.is_empty(), "no node has any");
            Ok(connected)
        })
        .await;
        let number = self.draw_node(&connected);
        let time = Duration::from_millis(self.pause_ms_max);

        self.log(format_args!("node {number} is frozen, for at least {time:.1?}"));
        self.cluster.node(number).pause();
        self.keep_working(time).await;
        self.cluster.node(number).resume();
    }

    /// Gives a random node a random fault.
    pub async fn keep_fault(&mut self) {
        let mut others = self.cluster.numbers();
        let number = self.draw_node(&others);
        others.retain(|other| *other != number);
        let peer = self.draw_node(&others);
        match self.random.random_range(0..4) {
            0 => {
                self.cluster.network().cut_link(number, peer);
                self.work_through(&format!("a broken link between nodes {number} and {peer}"))
                    .await;
                self.cluster.network().heal_link(number, peer);
            }
            1 => {
                self.cluster.network().mute(number);
                self.work_through(&format!("the loss of all packets from node {number}"))
                    .await;
                self.cluster.network().unmute(number);
            }
            2 => {
                let _frozen = self.cluster.node(number).disk().freeze();
                self.work_through(&format!("a hung disk on node {number}")).await;
            }
            _ => {
                self.cluster.node(number).disk().fill();
                self.work_through(&format!("a full disk on node {number}")).await;
                self.cluster.node(number).disk().free_space();
            }
        }
    }

    async fn work_through(&mut self, fault: &str) {
        let time = TIME_MIN + self.draw_time(self.pause_ms_max);
        self.log(format_args!("{fault} begins, for at least {time:.1?}"));
        self.keep_working(time).await;
        backup::wait_current(&self.cluster).await;
    }

    /// Lets the applications work for at least `time` under a fault that has just begun.
    async fn keep_working(&mut self, time: Duration) {
        let began = Instant::now();
        // This waits for every transfer that was running when the fault began.
        self.applications.pause().await;
        self.log(format_args!("the running transfers took {:.1?}", began.elapsed()));
        self.applications.resume().await;
        sleep_for(time.saturating_sub(began.elapsed())).await;
        self.applications.wait_for_progress().await;
    }
}

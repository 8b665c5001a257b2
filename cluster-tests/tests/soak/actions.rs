//! The operator's actions, and the faults during them.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::wait::{sleep_for, until_limit};
use bristlecone_proto::record::member::State;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{NODES_MAX, NODES_MIN, Soak};

#[derive(Debug, Clone, Copy)]
pub enum Action {
    Resize,
    Replace,
    RollingRestart,
    Kill,
    Freeze,
    Idle,
    LastingFault,
}

impl Soak {
    /// Returns every action in a random order. A short round lacks the slowest, which have tests of their own.
    pub fn draw_round(&mut self, is_short: bool) -> Vec<Action> {
        use Action::*;
        let mut actions = [
            Resize,
            Resize,
            Replace,
            RollingRestart,
            Kill,
            Freeze,
            Idle,
            LastingFault,
            LastingFault,
        ];
        actions.shuffle(&mut self.random);
        let is_slow = |action: &Action| matches!(action, Replace | RollingRestart | LastingFault);
        actions
            .into_iter()
            .filter(|action| !(is_short && is_slow(action)))
            .collect()
    }

    pub async fn perform(&mut self, action: Action) {
        match action {
            Action::Resize if self.has_grown => self.shrink().await,
            Action::Resize => self.grow().await,
            Action::Replace => self.replace(),
            Action::RollingRestart => self.restart_all().await,
            Action::Kill => self.kill(&self.cluster.numbers()).await,
            Action::Freeze => self.freeze().await,
            Action::Idle => self.idle().await,
            Action::LastingFault => self.keep_fault().await,
        }
    }

    async fn grow(&mut self) {
        let old = self.cluster.numbers();
        let count = self.random.random_range(1..=NODES_MAX - old.len());
        let new: Vec<usize> = (0..count).map(|_| self.cluster.add()).collect();
        self.has_grown = true;
        self.log(format_args!("nodes {new:?} join"));
        self.disturb_moves(&old).await;
    }

    async fn shrink(&mut self) {
        let mut staying = self.cluster.numbers();
        staying.shuffle(&mut self.random);
        let leaving = staying.split_off(self.random.random_range(NODES_MIN..staying.len()));
        self.has_grown = false;
        self.retire(leaving, staying).await;
    }

    /// Makes nodes leave at the same time, and deletes their data.
    pub async fn retire(&mut self, leaving: Vec<usize>, mut staying: Vec<usize>) {
        self.log(format_args!("nodes {leaving:?} leave"));
        // The node that serves the commands is not disturbed.
        let server = staying.pop().expect("nodes stay");
        let timeout = self.timeout();
        let mut commands = Vec::new();
        for &number in &leaving {
            let id = self.cluster.id_of(number).await.to_string();
            let seconds = format!("{}s", timeout.as_secs());
            commands.push(self.cluster.spawn_cli(server, &["leave", &id, "--timeout", &seconds]));
        }
        // A fault before this would rightly get the commands refused.
        until_limit("the nodes to begin leaving", timeout, || async {
            let members = self.cluster.status().await?.members;
            let active = members.iter().filter(|member| member.state() == State::Active).count();
            ensure!(active == staying.len() + 1, "{active} members are active");
            Ok(())
        })
        .await;
        self.disturb_moves(&staying).await;
        for (number, mut command) in leaving.into_iter().zip(commands) {
            let status = until_limit("`cluster leave`", timeout, || {
                self.check_memory();
                std::future::ready(command.try_wait().expect("poll the process").ok_or("still running"))
            });
            assert!(status.await.success(), "node {number} failed to leave");
            self.cluster.node(number).stop().await;
            self.cluster.forget(number);
            self.cluster.node(number).wipe();
        }
    }

    /// Injects a fault into two of three membership changes.
    async fn disturb_moves(&mut self, candidates: &[usize]) {
        sleep_for(self.draw_time(3_000 + self.megabytes * 5)).await;
        match self.random.random_range(0..3) {
            0 => self.kill(candidates).await,
            1 => self.stall(candidates).await,
            _ => {}
        }
    }

    fn replace(&mut self) {
        let number = self.draw_node(&self.cluster.numbers());
        self.log(format_args!("node {number} loses its disk"));
        self.cluster.replace(number);
        self.cluster.node(number).start().expect("start the node");
    }

    /// Waits only for readiness between nodes, as Kubernetes does.
    async fn restart_all(&mut self) {
        for number in self.cluster.numbers() {
            self.log(format_args!("node {number} restarts"));
            self.check_memory();
            let status = self.cluster.node(number).stop().await;
            assert!(status.success(), "node {number} exited with {status}");
            self.cluster.node(number).start().expect("start the node");
            self.balancer.wait_ready(number).await;
        }
    }

    async fn kill(&mut self, candidates: &[usize]) {
        let number = self.draw_node(candidates);
        let time = self.draw_time(self.pause_ms_max);
        self.log(format_args!("node {number} is killed, and down for {time:.1?}"));
        self.check_memory();
        self.cluster.node(number).kill();
        sleep_for(time).await;
        self.cluster.node(number).start().expect("start the node");
    }

    async fn stall(&mut self, candidates: &[usize]) {
        let number = self.draw_node(candidates);
        let time = self.draw_time(self.pause_ms_max);
        self.log(format_args!("node {number} stalls for {time:.1?}"));
        self.cluster.node(number).pause();
        sleep_for(time).await;
        self.cluster.node(number).resume();
    }

    async fn idle(&mut self) {
        let time = self.draw_time(self.pause_ms_max);
        self.applications.pause().await;
        self.log(format_args!("the applications idle for {time:.1?}"));
        sleep_for(time).await;
        if self.random.random() {
            self.restart_all().await;
        }
        self.applications.resume().await;
    }

    pub fn draw_node(&mut self, candidates: &[usize]) -> usize {
        *candidates.choose(&mut self.random).expect("there are candidates")
    }

    pub fn draw_time(&mut self, ms_max: u64) -> Duration {
        Duration::from_millis(self.random.random_range(ms_max / 10..=ms_max))
    }
}

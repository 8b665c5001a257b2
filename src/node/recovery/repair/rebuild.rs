//! Fills a replacement for a damaged state store. While a repair is in progress, startup runs [`Repairer`] instead of
//! opening the Raft groups.
//!
//! # Contract
//! A group whose local rows pass their checksums and are not known to differ is copied from the old store. That needs
//! no peer, and keeps the replicas independent: fetching the group could copy a fault that is still undetected, so that
//! a majority of the replicas would have that fault. The other groups are fetched from any replica that is not known to
//! be wrong. The node waits without a time limit for such a replica and for disk space, and reports what it is waiting
//! for. It gives up, with its old store unchanged, only if no other replica exists or it has been repaired too often,
//! or the other replicas have continued without a split that it has applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_base::node_health::Clocks;
use bristlecone_engine::metadata::{MetaView, group_name};
use bristlecone_proto::node::{Notice, StopPhase, notice};
use bristlecone_proto::record::Repair;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::repair::Phase;
use bristlecone_raft::{Env as RaftEnv, Error as RaftError, Rebuild};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_runtime::timings::HEARTBEAT_INTERVAL;
use bristlecone_storage::fatal::FatalError;
use bristlecone_transport::Peers;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{ONLY_COPY_ADVICE, Repairable, Restart, publish_history, recent_repairs};
use crate::identity::REPLACE_ADVICE;
use crate::peer_service::{PeerHandler, repairing_condition};
use crate::ports::Ports;
use crate::{Env, NodeConfig};

/// A node that has been repaired this often recently has a lasting fault, and stops instead.
const RECENT_REPAIRS_MAX: usize = 3;
/// A fetch appears in the node's status only once it has taken this long.
const ANNOUNCE_FETCH_AFTER: Duration = Duration::from_millis(500);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pauses between rounds of fetches grow, because a failed fetch may have cost its source a whole export.
const RETRY: RetryPolicy = RetryPolicy::exponential("repair_fetch", Duration::from_millis(250), Duration::from_secs(8));

/// The parts of a starting node that a repair uses. Its identity is established, and its log is open.
#[derive(Debug)]
pub(crate) struct Repairer<'a> {
    pub config: &'a NodeConfig,
    /// The store in this environment is the replacement, which has the groups that earlier starts have completed.
    pub env: &'a Env,
    pub repairable: &'a Repairable,
    pub ports: &'a Ports,
    pub peers: &'a Peers,
    pub server: &'a PeerHandler,
    /// The cluster's metadata. Empty until the meta group has been rebuilt.
    pub view: watch::Receiver<Arc<MetaView>>,
    pub node_id: u64,
}

impl Repairer<'_> {
    /// Builds the replacement. The result is [`Restart`] on success, and otherwise the reason for stopping.
    pub async fn run(&self, raft: RaftEnv) -> anyhow::Error {
        let record = &self.repairable.record;
        publish_history(record, self.env, &self.ports.health);
        let built = tokio::select! {
            biased;
            built = self.build(raft) => built,
            never = self.announce_absence() => match never {},
        };
        match built {
            Ok(()) => self.commit().err().unwrap_or_else(|| {
                Restart {
                    reason: record.reason.clone(),
                }
                .into()
            }),
            Err(error) => {
                if let Err(error) = self.discard_replacement() {
                    tracing::warn!(%error, "cannot delete the unfinished replacement store");
                }
                FatalError {
                    message: format!("{}; {error:#}", record.reason),
                    ..crate::flatten(&error)
                }
                .into()
            }
        }
    }

    async fn build(&self, raft: RaftEnv) -> anyhow::Result<()> {
        if self.other_members().is_empty() {
            return Err(self.give_up("there is no other node to repair it from", ONLY_COPY_ADVICE));
        }
        let recent = recent_repairs(&self.repairable.record, self.env.clock.wall()).len();
        if recent >= RECENT_REPAIRS_MAX {
            let why = format!("this node was repaired {recent} times in 24 hours, so check its disk and memory");
            return Err(self.give_up(&why, REPLACE_ADVICE));
        }
        let rebuild = Rebuild::new(raft)?;
        self.server
            .set_repairing(rebuild.clone(), self.node_id, Arc::clone(&self.ports.health));
        self.wait_for_room().await?;
        self.copy_sound_groups(&rebuild).await?;
        let mut retries = RETRY.begin();
        while !rebuild.missing().is_empty() {
            let mut problems = Vec::new();
            for group in rebuild.missing() {
                problems.extend(self.fetch(&rebuild, group).await?.err());
            }
            if let Some(group) = rebuild.lost_split().filter(|group| rebuild.missing().contains(group)) {
                let why = format!(
                    "this node has split {}, but the other replicas continued without that split",
                    group_name(group)
                );
                return Err(self.give_up(&why, REPLACE_ADVICE));
            }
            if let Some(problem) = problems.first() {
                self.report(problem);
                retries.pause().await;
            }
        }
        Ok(())
    }

    /// Records that the replacement is complete. Each group was durable once it was installed.
    fn commit(&self) -> anyhow::Result<()> {
        let record = &self.repairable.record;
        let now = self.env.clock.wall();
        let completed = recent_repairs(record, now).into_iter().chain([now]).collect();
        let record = Repair {
            phase: Phase::Discarding.into(),
            completed,
            ..record.clone()
        };
        self.env.data_dir(self.config)?.write_repair(&record)
    }

    fn discard_replacement(&self) -> anyhow::Result<()> {
        let dir = self.env.data_dir(self.config)?;
        let record = dir.repair()?;
        if record.has_replacement {
            dir.write_repair(&Repair {
                has_replacement: false,
                ..record
            })?;
        }
        Ok(self.repairable.files.remove_replacement()?)
    }

    /// Ends the repair, and returns the advice for the operator. The next start uses the old store again, whose
    /// checksums keep corrupt rows from being served. Checksums do not detect diverged rows, so a store with such rows
    /// stays marked for repair.
    fn give_up(&self, why: &str, advice: &str) -> anyhow::Error {
        let record = &self.repairable.record;
        let cleared = Repair {
            phase: Phase::None.into(),
            ..record.clone()
        };
        let clear = || self.env.data_dir(self.config)?.write_repair(&cleared);
        match record.diverged.is_empty().then(clear) {
            Some(Err(error)) => error,
            Some(Ok(())) | None => anyhow!("{why}. Its data is unchanged; {advice}"),
        }
    }

    async fn wait_for_room(&self) -> anyhow::Result<()> {
        loop {
            let files = Arc::clone(&self.repairable.files);
            let missing = self.env.tasks.blocking(move || files.missing_bytes()).await;
            match missing.context("cannot measure the free disk space")?.div_ceil(1 << 20) {
                0 => return Ok(()),
                mib => self.report(&format!("waiting for {mib} MiB more free disk space")),
            }
            sleep(SPACE_CHECK_INTERVAL).await;
        }
    }

    /// Copies each group that is intact from the old store. Does nothing if that store cannot be opened.
    async fn copy_sound_groups(&self, rebuild: &Rebuild) -> anyhow::Result<()> {
        self.report("opening the old store");
        let files = Arc::clone(&self.repairable.files);
        let handle = rebuild.clone();
        let open = move || files.open_read_only().inspect(|old| handle.read_previous(&**old));
        let Ok(old) = self.env.tasks.blocking(open).await else {
            return Ok(());
        };
        for group in rebuild.missing() {
            if !self.diverged_nodes(group).is_empty() && !planted!(RepairKeepsDivergedRows) {
                continue;
            }
            self.report(&format!("copying {} from the old store", group_name(group)));
            if let Err(reason) = retryable(rebuild.copy(group, &old).await)? {
                tracing::warn!(
                    group,
                    reason,
                    "the local rows cannot be used; fetching this group from another replica"
                );
            }
        }
        Ok(())
    }

    /// Asks each possible source once. The inner error says what the node is waiting for.
    async fn fetch(&self, rebuild: &Rebuild, group: u64) -> anyhow::Result<Result<(), String>> {
        let name = group_name(group);
        let mut reasons = Vec::new();
        for node in rebuild.order_sources(&self.other_members() - &self.diverged_nodes(group)) {
            // A fetch from a node that cannot supply the group fails immediately, so announce only one that takes time.
            let mut fetch = Box::pin(rebuild.fetch(group, node));
            let fetched = match tokio::time::timeout(ANNOUNCE_FETCH_AFTER, &mut fetch).await {
                Ok(fetched) => fetched,
                Err(_) => {
                    self.report(&format!("fetching {name} from node {node}"));
                    fetch.await
                }
            };
            match retryable(fetched)? {
                Ok(()) => {
                    tracing::info!(group, peer = node, "fetched the rows of a group");
                    return Ok(Ok(()));
                }
                Err(reason) => reasons.push(format!("node {node}: {reason}")),
            }
        }
        if self
            .view
            .borrow()
            .shard_or_parent(group)
            .is_some_and(|shard| shard.replicas == [self.node_id])
        {
            return Err(self.give_up(
                &format!("{name} has no other replica to repair it from"),
                ONLY_COPY_ADVICE,
            ));
        }
        Ok(Err(format!(
            "waiting for a sound replica of {name} ({})",
            reasons.join("; ")
        )))
    }

    /// Returns the nodes whose replica of `group` is known to be wrong.
    fn diverged_nodes(&self, group: u64) -> BTreeSet<u64> {
        let diverged = self
            .repairable
            .record
            .diverged
            .iter()
            .filter(|divergence| divergence.group_id == group);
        diverged
            .flat_map(|divergence| divergence.node_ids.iter().copied().chain([self.node_id]))
            .collect()
    }

    /// Returns the other members, and makes sure that each has an address. The log remembers those that this node has
    /// ever been connected to, so they can be found without the metadata.
    fn other_members(&self) -> BTreeSet<u64> {
        let view = Arc::clone(&self.view.borrow());
        let registered = view
            .present_members()
            .map(|member| (member.node_id, member.internal_address.clone()));
        let is_removed = |node: u64| view.member(node).is_some_and(|member| member.state() == State::Removed);
        let mut members = BTreeSet::new();
        for (node, address) in self.peers.remembered_addresses().into_iter().chain(registered) {
            if node != self.node_id
                && !is_removed(node)
                && (self.peers.address(node).is_some() || self.peers.set_address(node, &address).is_ok())
            {
                members.insert(node);
            }
        }
        members
    }

    /// Keeps telling the members that this node takes no work. The node is connected, so the members would otherwise
    /// choose it as a broker or a leader.
    async fn announce_absence(&self) -> std::convert::Infallible {
        let clocks = Clocks::new(Arc::clone(&self.env.clock));
        loop {
            let mut heartbeat = clocks.heartbeat();
            heartbeat.condition = Some(repairing_condition());
            heartbeat.set_stop_phase(StopPhase::Drained);
            for node in self.other_members() {
                // The next heartbeat makes up for a lost one.
                drop(self.peers.notify(
                    node,
                    Notice {
                        kind: Some(notice::Kind::Heartbeat(heartbeat.clone())),
                    },
                ));
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    fn report(&self, progress: &str) {
        if self.ports.health.repair.set_progress(progress) {
            tracing::info!(progress, "repairing the state store");
            self.ports
                .report_waiting(format!("the node is repairing its state store: {progress}"));
        }
    }
}

/// Separates the failures that another source or a later attempt may remedy from those that stop the node.
fn retryable(result: Result<(), RaftError>) -> anyhow::Result<Result<(), String>> {
    match result {
        Ok(()) => Ok(Ok(())),
        Err(RaftError::Rejected(reason) | RaftError::Busy(reason)) => Ok(Err(reason)),
        Err(error @ RaftError::NoRoom) => Ok(Err(error.to_string())),
        Err(error) => Err(error).context("the repair failed, and will begin again at the next start"),
    }
}

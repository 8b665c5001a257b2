//! Keeps backups working when some nodes cannot use the backup store. The coordinator then asks other replicas to
//! upload. If its own node is affected, it transfers the meta group's leadership, and with it the role of coordinator.
//!
//! This is one of the coordinator's loops.

use std::collections::BTreeSet;
use std::time::Duration;

use bristlecone_proto::backup::{NodeReport, ProbeDestination, Reply, call};
use tokio::time::{Instant, sleep};

use super::leader_reports::replicas;
use super::{Attempt, Session, Step, UPLOAD_TIMEOUT};
use crate::agent::{Access, is_directory};

const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// While something fails, the members are checked once in this many point intervals.
const CHECK_INTERVALS: u32 = 4;
/// A probe can name an object (its `marker`) that the probed node must find in the store. This value names none.
const NO_PROBE_OBJECT: &str = "";

/// The nodes that should not upload.
#[derive(Debug, Default)]
pub(super) struct FailedUploaders {
    /// The nodes whose upload has failed since the last check. They are asked last.
    suspected: BTreeSet<u64>,
    /// The nodes that failed the last check. They are not asked, because on such a node the URI may lead to a different
    /// store, where a restore would not find the uploads.
    excluded: BTreeSet<u64>,
    /// The nodes that passed the last check.
    confirmed: BTreeSet<u64>,
}

impl Session<'_> {
    pub(super) async fn watch_access(&self) {
        loop {
            sleep(self.agent.settings().point_interval() * CHECK_INTERVALS).await;
            // Taking a cut and pruning ask no replica to upload, so their failures are no reason to check the members.
            let is_failing = self
                .failures
                .lock()
                .keys()
                .any(|step| !matches!(step, Step::Cut | Step::Prune));
            let has_suspects = !self.failed_uploaders.lock().suspected.is_empty();
            let is_needed = is_failing || has_suspects || self.may_lack_directory();
            if is_needed && self.check_members().await.is_err() {
                self.hand_over().await;
            }
        }
    }

    /// Returns whether the destination is a directory that some member is not known to have, such as a new member.
    fn may_lack_directory(&self) -> bool {
        if !is_directory(&self.target.uri) {
            return false;
        }
        if self.read(|catalog| !catalog.progress().directory_holders.is_empty()) {
            return true;
        }
        let members = self.agent.members();
        let uploaders = self.failed_uploaders.lock();
        members.len() > 1 && members.iter().any(|node| !uploaders.confirmed.contains(node))
    }

    /// Sends `call` to one replica of a group after the other, until `accept` takes a reply. Returns `None` if `accept`
    /// declines the replies of all replicas that can upload.
    pub(super) async fn upload<T>(
        &self,
        group_id: u64,
        call: call::Kind,
        accept: fn(Reply) -> Option<T>,
    ) -> Attempt<Option<T>> {
        let mut outcome = Ok(None);
        for node in self.uploaders_of(group_id).await? {
            match self.ask(node, call.clone(), UPLOAD_TIMEOUT).await.map(accept) {
                Ok(None) => {}
                Ok(accepted) => return Ok(accepted),
                Err(reason) => {
                    self.failed_uploaders.lock().suspected.insert(node);
                    outcome = outcome.and(Err(reason));
                }
            }
        }
        outcome
    }

    /// Finds the members that cannot use the store. Fails if that includes this node, or most members.
    pub(super) async fn check_members(&self) -> Attempt {
        self.open_unchecked()?;
        // `probe_members` first writes a probe object from this node, so it fails if this node cannot use the store.
        let access = self
            .agent
            .probe_members(&self.target.uri, Instant::now() + PROBE_TIMEOUT)
            .await;
        let access = access.map_err(|rejection| rejection.message)?;
        let outcome = access
            .unable
            .values()
            .next()
            .map_or(Ok(()), |rejection| Err(rejection.message.clone()));
        if access.is_outnumbered() {
            return outcome;
        }
        self.update(|catalog| {
            let holders = directory_holders(&access, &catalog.progress().directory_holders);
            catalog.note_directory_holders(holders);
        });
        *self.failed_uploaders.lock() = FailedUploaders {
            suspected: BTreeSet::new(),
            excluded: access.unable.into_keys().chain(access.outsiders.into_keys()).collect(),
            confirmed: access.able.into_keys().collect(),
        };
        self.note(Step::Access, outcome);
        Ok(())
    }

    /// Checks that this node can write a new object and read it back.
    pub(super) async fn check_own_access(&self) -> Attempt {
        self.repository().await?;
        let probe = ProbeDestination {
            uri: self.target.uri.clone(),
            marker: NO_PROBE_OBJECT.to_owned(),
            directory_marker: String::new(),
        };
        self.ask(
            self.agent.context().me,
            call::Kind::ProbeDestination(probe),
            PROBE_TIMEOUT,
        )
        .await
        .map(drop)
    }

    /// Returns the nodes to ask for an upload of a group, in order. There is at least one. The leader comes first,
    /// unless it is suspected.
    async fn uploaders_of(&self, group_id: u64) -> Attempt<Vec<u64>> {
        let ctx = self.agent.context();
        let leader = self.leader(group_id).await?;
        let mut nodes = replicas(&ctx.meta.view(), group_id);
        let health = ctx.peers.health();
        nodes.retain(|node| *node != leader && !health.member(*node).is_down());
        nodes.insert(0, leader);
        let failed = self.failed_uploaders.lock();
        nodes.retain(|node| !failed.excluded.contains(node));
        nodes.sort_by_key(|node| failed.suspected.contains(node));
        if nodes.is_empty() {
            return Err(format!(
                "node {leader} cannot use the store, and no other replica can upload in its place"
            ));
        }
        Ok(nodes)
    }

    /// Transfers the meta group's leadership if another member can use the store, and this node still cannot.
    async fn hand_over(&self) {
        let ctx = self.agent.context();
        let key_id = &self.target.key_id;
        let has_key = |report: &NodeReport| key_id.is_empty() || report.key_ids.contains(key_id);
        let mut able = self
            .agent
            .check_access(&self.target.uri, NO_PROBE_OBJECT, Instant::now() + PROBE_TIMEOUT)
            .await
            .able;
        let group = ctx.meta.group();
        let voters = ctx.meta.group().status().voters;
        able.retain(|node, report| has_key(report) && voters.contains(node));
        // The choice is random, because a node that declines leadership may hand it back, and the next attempt should
        // then try another node.
        let chosen = able.keys().nth(ctx.entropy.next() as usize % able.len().max(1));
        let Some(&node) = chosen else {
            return;
        };
        if able.contains_key(&ctx.me) {
            return;
        }

        let Err(reason) = self.check_own_access().await else {
            return;
        };
        tracing::warn!(
            reason,
            "this node cannot store backups; transferring the leadership of the metadata"
        );
        if let Err(error) = group.transfer_leader(node).await {
            tracing::info!(node, %error, "leadership transfer failed; will retry");
        }
    }
}

/// Returns the nodes that have the directory, or none if all members have it. `known` is the previous result, which
/// still holds for the members that did not respond.
fn directory_holders(access: &Access, known: &[u64]) -> Vec<u64> {
    let silent = || access.silent.keys();
    let has_silent_outsider = !known.is_empty() && silent().any(|node| !known.contains(node));
    if access.outsiders.is_empty() && !has_silent_outsider {
        return Vec::new();
    }
    let silent_holders = silent().filter(|node| known.contains(node));
    let holders: BTreeSet<u64> = access.able.keys().chain(silent_holders).copied().collect();
    holders.into_iter().collect()
}

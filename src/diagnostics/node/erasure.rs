//! Removes the bytes of deleted data from the disks of all members, for `bristlecone cluster erase-deleted`.
//!
//! Each member runs such *erasures* by itself, one at a time. The caller names its request with a random id, and asks
//! with that id until every member has finished. Nothing is stored: a member that has restarted begins again.
//!
//! # Contract
//! A member reports a request as finished only after an erasure that began after the member had first seen the id. That
//! erasure covers every deletion that was committed before it began:
//! 1. The member waits until its replicas have applied what their leaders have.
//! 2. It waits for the uploads to archives that it began before, so that `archive delete` will find their objects.
//! 3. It deletes the receipts that are no longer needed, because they contain workflow ids.
//! 4. It asks each group's leader for the index of its last entry, which is the group's *goal*. While backups are on,
//!    the meta group's goal is the last entry that they have stored.
//! 5. It waits until its own replica has applied the goal, and the replicas of all responding members have received it.
//! 6. It purges its logs up to the goals, and replaces the log's files.
//! 7. It rewrites the files of its state store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members};
use bristlecone_engine::metadata::{META_GROUP, group_name, slots};
use bristlecone_engine::routing::NamespaceData;
use bristlecone_engine::routing::errors::reason_of;
use bristlecone_proto::admin::EraseDeletedResponse;
use bristlecone_proto::node::{ErasureStatus, StatusReply, request, response};
use bristlecone_proto::raft::GroupStatus;
use bristlecone_storage::state::ErasureProgress;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::ClusterControl;

/// How many requests a node remembers. One that it has forgotten causes another erasure.
const REQUESTS_MAX: usize = 64;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A restart is what leaks receipts, so the first sweep follows it soon.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(120);
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
const SWEEP_RETRY_PAUSE: Duration = Duration::from_secs(3_600);

/// The erasures of this node, which are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Erasures {
    state: Mutex<State>,
    requested: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The id of each request, with the number of the erasure that serves it. Oldest first.
    requests: VecDeque<(u64, u64)>,
    begun: u64,
    finished: u64,
    /// What the running erasure is doing or waiting for.
    activity: String,
}

impl ClusterControl {
    /// Asks every member for the state of request `id`. A member that does not know the id begins an erasure.
    pub fn erase_deleted(&self, id: u64) -> BoxFuture<'_, EraseDeletedResponse> {
        Box::pin(async move {
            let members: Vec<u64> = self.router.meta().present_nodes().collect();
            let Responses { by_node, silent } = ask_members(members, |node| self.ask_erasure(node, id)).await;

            let mut response = EraseDeletedResponse::default();
            for (node, status) in by_node {
                if status.is_finished {
                    response.finished.push(node);
                } else {
                    response.unfinished.insert(node, status.activity);
                }
            }
            for (node, reason) in silent {
                response.unfinished.insert(node, format!("does not respond: {reason}"));
            }
            response
        })
    }

    /// Returns the state of request `id` on this node, and queues an erasure if the id is new.
    pub fn serve_erasure(&self, id: u64) -> ErasureStatus {
        let mut state = self.erasures.state.lock();
        let number = state.number_for(id);
        if number > state.begun {
            self.erasures.requested.notify_one();
        }
        let activity = if number <= state.finished {
            String::new()
        } else if number > state.begun {
            "queued".to_string()
        } else {
            state.activity.clone()
        };
        ErasureStatus {
            is_finished: number <= state.finished,
            activity,
        }
    }

    /// Runs the requested erasures, until the node stops.
    pub fn run_erasures(self: Arc<Self>, data: Arc<NamespaceData>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                self.erasures.requested.notified().await;
                let Some(number) = self.erasures.state.lock().begin() else {
                    continue;
                };
                self.erase(&data).await;
                self.erasures.state.lock().finished = number;
            }
        })
    }

    /// Deletes the leaked receipts of the shards that this node leads, once a day, until the node stops.
    pub fn sweep_receipts_periodically(self: Arc<Self>, data: Arc<NamespaceData>) -> BoxFuture<'static, ()> {
        Box::pin(async move { repeat_sweep(|| self.sweep_led_shards(&data)).await })
    }

    /// Runs the steps of one erasure, and repeats each until it succeeds.
    async fn erase(&self, data: &NamespaceData) {
        self.set_erasure_activity("catching up with the leaders");
        while let Err(reason) = self.catch_up().await {
            self.report_and_pause(&reason).await;
        }

        self.set_erasure_activity("an upload to an archive is in progress");
        self.archives.wait_for_uploads().await;

        self.set_erasure_activity("deleting the receipts of messages between workflows");
        while let Err(rejection) = data.sweep_receipts(slots::ALL).await {
            let reason = format!("cannot delete receipts: {}", rejection.message);
            self.report_and_pause(&reason).await;
        }

        self.set_erasure_activity("purging the log");
        let mut goals = BTreeMap::new();
        while let Err(reason) = self.purge_logs(&mut goals).await {
            self.report_and_pause(&reason).await;
        }

        self.set_erasure_activity("replacing the log's files");
        while let Err(reason) = self.replace_files().await {
            self.report_and_pause(&reason).await;
        }
    }

    /// Reports why a step has failed, and waits until it may be repeated.
    async fn report_and_pause(&self, reason: &str) {
        self.set_erasure_activity(reason);
        sleep(RETRY_PAUSE).await;
    }

    async fn sweep_led_shards(&self, data: &NamespaceData) -> Result<(), String> {
        // A cluster that is being stopped or has just been restored should not change by itself.
        if self.router.meta().hold().is_some() {
            return Err("the cluster is held".to_string());
        }
        for group in self.groups.list() {
            let leads = group.leadership().borrow().leader == Some(self.info.node_id);
            if leads
                && group.id() != META_GROUP
                && let Some(extent) = group.extent()
            {
                let swept = data.sweep_receipts(slots::of_extent(&extent)).await;
                swept.map_err(|rejection| rejection.message)?;
            }
        }
        Ok(())
    }

    async fn ask_erasure(&self, node: u64, id: u64) -> Result<ErasureStatus, String> {
        if node == self.info.node_id {
            return Ok(self.serve_erasure(id));
        }
        let deadline = Instant::now() + CALL_TIMEOUT;
        match self
            .router
            .peers()
            .ask(node, request::Kind::EraseDeleted(id), deadline)
            .await
        {
            Ok(Some(response::Kind::ErasureStatus(status))) => Ok(status),
            other => Err(reason_of(other)),
        }
    }

    /// Waits until this node's replicas have applied every committed deletion, or returns why they have not.
    async fn catch_up(&self) -> Result<(), String> {
        let statuses = self.member_statuses().await;
        for group in self.groups.list() {
            let leader = leader_status(&statuses, group.id())?;
            let applied = group.wait_applied(leader.last_index, CALL_TIMEOUT).await;
            applied.map_err(|_| format!("this node is behind in {}", group_name(group.id())))?;
        }
        Ok(())
    }

    /// Purges the log of each group up to its goal, or returns why that must wait. `goals` has the goals of earlier
    /// attempts, so that a replica that lags behind a busy leader can reach them.
    async fn purge_logs(&self, goals: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        let statuses = self.member_statuses().await;
        self.check_goals(&statuses, goals)?;
        let purged = self.groups.purge_through(goals).await;
        purged.map_err(|error| error.to_string())
    }

    /// Updates the goal of each group, and checks that every responding member has received it.
    fn check_goals(&self, statuses: &BTreeMap<u64, StatusReply>, goals: &mut BTreeMap<u64, u64>) -> Result<(), String> {
        for group in self.groups.list() {
            let leader = leader_status(statuses, group.id())?;
            // The entries up to an earlier leader's last one may never be committed, so a goal can fall.
            let goal = goals.entry(group.id()).or_insert(leader.last_index);
            *goal = leader.last_index.min(*goal);
            if group.id() == META_GROUP
                && let Some(backed_up) = self.backed_up_meta_index()
            {
                *goal = backed_up.min(*goal);
            }

            for (node, index) in &leader.matched {
                if *index < *goal && statuses.contains_key(node) {
                    return Err(format!("node {node} is behind in {}", group_name(group.id())));
                }
            }
        }
        Ok(())
    }

    async fn member_statuses(&self) -> BTreeMap<u64, StatusReply> {
        let members: Vec<u64> = self.router.meta().present_nodes().collect();
        self.statuses_of(members).await.by_node
    }

    /// Returns how far a backup has stored the meta group's log. That never reaches the log's end, because recording it
    /// adds an entry. The entries that remain have no data of workflows.
    fn backed_up_meta_index(&self) -> Option<u64> {
        let view = self.router.meta();
        view.backup.progress.as_ref()?.shipped.get(&META_GROUP).copied()
    }

    /// Replaces the files of the log and of the store, or returns why that has failed.
    async fn replace_files(&self) -> Result<(), String> {
        self.groups.log().erase().await.map_err(|error| error.to_string())?;

        let mut progress = self.groups.erase_rows().await.map_err(|error| error.to_string())?;
        loop {
            let current = *progress.borrow_and_update();
            self.set_erasure_activity(match current {
                ErasureProgress::Rewriting => "rewriting the store",
                ErasureProgress::WaitingForReaders => "a backup, a snapshot or a scrub is reading old files",
                ErasureProgress::WaitingForSpace => "the disk has no room to rewrite the store",
                ErasureProgress::Finished => return Ok(()),
            });
            progress
                .changed()
                .await
                .map_err(|_| "the store has closed".to_string())?;
        }
    }

    fn set_erasure_activity(&self, activity: &str) {
        activity.clone_into(&mut self.erasures.state.lock().activity);
    }
}

impl State {
    /// Returns the number of the erasure that serves request `id`. For a new request, that is the next one to begin.
    fn number_for(&mut self, id: u64) -> u64 {
        if let Some((_, number)) = self.requests.iter().find(|(known, _)| *known == id) {
            return *number;
        }
        if self.requests.len() == REQUESTS_MAX {
            self.requests.pop_front();
        }
        self.requests.push_back((id, self.begun + 1));
        self.begun + 1
    }

    /// Begins the next erasure if a request waits for it, and returns its number.
    fn begin(&mut self) -> Option<u64> {
        let (_, number) = *self.requests.back()?;
        if number <= self.begun {
            return None;
        }
        self.begun = number;
        self.activity = "starting".to_string();
        Some(number)
    }
}

/// Calls `sweep` soon, and then once a day. A sweep that has failed is repeated sooner.
async fn repeat_sweep<F>(sweep: impl Fn() -> F)
where
    F: Future<Output = Result<(), String>>,
{
    sleep(FIRST_SWEEP_DELAY).await;
    loop {
        let pause = match sweep().await {
            Ok(()) => SWEEP_INTERVAL,
            Err(reason) => {
                tracing::info!(reason, "postponed the deletion of leaked receipts");
                SWEEP_RETRY_PAUSE
            }
        };
        sleep(pause).await;
    }
}

/// Returns the status of a group's leader, if a majority of its voters is in the leader's term. A leader that has been
/// replaced may not know the latest entries.
fn leader_status(statuses: &BTreeMap<u64, StatusReply>, group_id: u64) -> Result<&GroupStatus, String> {
    let status_on = |node: u64| {
        statuses
            .get(&node)?
            .groups
            .iter()
            .find(|status| status.group_id == group_id)
    };
    let leader = statuses.keys().find_map(|node| {
        let leader = status_on(*node).filter(|status| status.leader == *node)?;
        let voters = leader.voters.iter().filter_map(|voter| status_on(*voter));
        let in_term = voters.filter(|status| status.term == leader.term).count();
        (in_term > leader.voters.len() / 2).then_some(leader)
    });
    leader.ok_or_else(|| format!("{} has no leader", group_name(group_id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_not_served_by_an_erasure_that_has_begun_already() {
        let mut state = State::default();
        assert_eq!(state.number_for(70), 1);
        assert_eq!(state.begin(), Some(1));
        assert_eq!(state.begin(), None);
        assert_eq!([70, 80, 90].map(|id| state.number_for(id)), [1, 2, 2]);
        assert_eq!(state.begin(), Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_sweep_is_repeated_after_a_day_or_an_hour_after_a_failure() {
        let began = Instant::now();
        let minutes = Mutex::new(Vec::new());
        let sweep = || async {
            let mut minutes = minutes.lock();
            minutes.push(began.elapsed().as_secs() / 60);
            if minutes.len() == 2 {
                return Err("the cluster is held".to_string());
            }
            Ok(())
        };

        let three_days = Duration::from_secs(72 * 3_600);
        tokio::time::timeout(three_days, repeat_sweep(sweep)).await.unwrap_err();
        assert_eq!(*minutes.lock(), [0, 24, 25, 49].map(|hours| hours * 60 + 2));
    }

    #[test]
    fn a_replaced_leader_sets_no_goal() {
        let reply = |term, leader, last_index| StatusReply {
            groups: vec![GroupStatus {
                group_id: 7,
                term,
                leader,
                last_index,
                voters: vec![1, 2, 3],
                ..GroupStatus::default()
            }],
            ..StatusReply::default()
        };
        let mut statuses = BTreeMap::from([(1, reply(4, 1, 10)), (2, reply(5, 3, 20))]);
        assert!(leader_status(&statuses, 7).is_err());
        statuses.insert(3, reply(5, 3, 21));
        assert_eq!(leader_status(&statuses, 7).map(|status| status.last_index), Ok(21));
    }
}

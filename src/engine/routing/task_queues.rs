//! Lists a namespace's task queues, for `ListTaskQueues` and for visibility queries that look for runs without a
//! worker.
//!
//! # Contract
//! A page contains every selected queue that has a waiting task or a recent poller; otherwise the call fails. The data
//! comes from several sources:
//! - The shards count the waiting tasks. They are asked until each slot is covered once.
//! - The brokers report only the pollers, because a broker forgets a queue when the queue moves or is evicted.
//! - Nexus tasks are reported by the nodes on which their callers wait.
//! - A fully busy worker does not poll, so it is known only from its worker heartbeats. If it sends no heartbeats, the
//!   only sign of it is a long-running activity attempt, which the shards report. The code calls this a *silent
//!   attempt*.
//!
//! A queue is reported to have no worker only if it has no such attempt, and no recent poll or heartbeat can have been
//! lost.
//!
//! A page's position is the name of the previous page's last queue, so it stays valid across splits and failovers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bristlecone_base::members::{ask_members, name_nodes};
use bristlecone_base::memory::{self, Tenant};
use bristlecone_machine::versioning::version_or_empty;
use bristlecone_proto::entity::SlotRange;
use bristlecone_proto::node::listed_queue::State;
use bristlecone_proto::node::{
    ListShardQueues, ListedQueue, QueueLoad, QueuePage, QueueSelection, TaskKind, request, response,
};
use bristlecone_proto::temporal::api::enums::v1::WorkerStatus;
use bristlecone_proto::temporal::api::worker::v1::WorkerHeartbeat;
use bristlecone_proto::time::{UnixNanos, nanos};
use bristlecone_proto::{MissingField, Priority, reply};
use bristlecone_query::{Filter, IndexProbe, NO_WORKER, Unserved, UnservedEntry, Value};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::state::keys::Slot;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::errors::{overloaded, unavailable, unexpected_response};
use super::fan_out::{divide, fan_out, owned_slots};
use super::{NamespaceData, Result};
use crate::matching::{Listing, sum_of_loads};
use crate::metadata::slots;
use crate::shard::scan_queues;
use crate::visibility::{queue_of_value, waiting_value};

/// The most lists that a node builds at once. Others wait, and namespaces take turns.
pub(super) const LISTS_MAX: usize = 4;
/// The most shards that each list asks at once, which bounds its memory.
const SHARDS_AT_ONCE: usize = 16;
/// How long a shard's actor may take to respond, before the rows are read instead.
const ACTOR_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a broker may take to respond, before the brokers are chosen and asked again.
const BROKER_TIMEOUT: Duration = Duration::from_secs(2);
const BROKER_RETRY: RetryPolicy = RetryPolicy::constant("task_queue_list", Duration::from_millis(100));
/// A queue whose oldest task has waited for this many nanoseconds is behind.
const BEHIND: UnixNanos = 60_000_000_000;
/// A worker's heartbeat counts for this many nanoseconds. SDKs send one every minute, with the time of their own clock.
const HEARTBEAT_VALIDITY: UnixNanos = 150_000_000_000;
/// The most queues that are listed for a filter on [`NO_WORKER`].
const FILTERED_QUEUES_MAX: usize = 10_000;
/// No further queues are listed for such a filter once this many of their versions have no worker.
const UNSERVED_VERSIONS_MAX: usize = 2 * FILTERED_QUEUES_MAX;
/// If the filter names at most this many queues, only those are listed.
const NAMED_QUEUES_MAX: usize = 4;

/// What a list is for, which decides what happens if the workers are not all known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The list is still right about tasks and polls, and shows the affected queues in an unknown state.
    Display,
    /// The list fails if there is no memory for the workers' heartbeats, because the filter would otherwise select
    /// other runs without saying so.
    Filter,
    /// The list also fails if polls or heartbeats may have been lost, because a job never returns to what it skipped.
    Job,
}

impl NamespaceData {
    /// Returns a page of task queues, and the selection of the next page unless this is the last.
    ///
    /// # Errors
    /// `UNAVAILABLE` or `DEADLINE_EXCEEDED` if a shard or a broker does not respond, and `RESOURCE_EXHAUSTED` if
    /// other lists keep the node busy until the deadline or the namespace has used up its share of memory.
    pub async fn task_queues(
        &self,
        selection: QueueSelection,
        deadline: Instant,
    ) -> Result<(Vec<ListedQueue>, Option<QueueSelection>)> {
        self.list_queues(selection, Purpose::Display, deadline).await
    }

    async fn list_queues(
        &self,
        selection: QueueSelection,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<(Vec<ListedQueue>, Option<QueueSelection>)> {
        let turn = timeout_at(deadline, self.queue_lists.acquire(Tenant::of(&selection.namespace_id))).await;
        let _turn = turn.map_err(|_| overloaded("too many lists of task queues are in progress; retry later"))??;

        let mut listing = Listing::new(selection.clone());
        let mut charge = self.memory.requests.charge(Tenant::of(&selection.namespace_id), 0);
        let mut take = |page| -> Result<()> {
            listing.merge(page);
            Ok(charge.try_resize(listing.memory_bytes(), Priority::Normal)?)
        };
        let parts = divide(&self.router.meta(), slots::ALL);
        fan_out(
            parts,
            SHARDS_AT_ONCE,
            |asked| self.queues_of_shard(asked, &selection, deadline),
            &mut take,
        )
        .await?;
        self.queues_of_brokers(&selection, deadline)
            .await?
            .into_iter()
            .try_for_each(take)?;

        let QueuePage {
            mut queues,
            has_more,
            lacks_attempts,
            ..
        } = listing.into_page();
        let now = self.queues.wall();
        let mut knows_all_workers = false;
        if queues.iter().flat_map(|queue| queue.versions.values()).any(is_unserved) {
            // The heartbeats have charges of their own, because a call may read many pages and a batch job has no call.
            let workers = self.workers.list(&selection.namespace_id);
            match memory::as_call_of(&self.memory, &selection.namespace_id, workers).await {
                Ok(workers) => {
                    add_busy_workers(&mut queues, &workers.heartbeats, now);
                    knows_all_workers = !workers.is_incomplete && !lacks_attempts;
                }
                Err(rejection) if purpose != Purpose::Display => return Err(rejection),
                Err(_) => {}
            }
        }
        let may_have_no_worker = queues
            .iter()
            .flat_map(|queue| queue.versions.values())
            .any(is_abandoned);
        if purpose == Purpose::Job && may_have_no_worker && !knows_all_workers {
            return Err(unavailable(
                "the workers of some task queues are not known yet, because a node has restarted or failed; retry",
            ));
        }
        for queue in &mut queues {
            summarize(queue, knows_all_workers, now);
        }

        let after = |last: &ListedQueue| QueueSelection {
            after_name: last.name.clone(),
            after_kind: last.kind,
            ..selection
        };
        let next = if has_more { queues.last().map(after) } else { None };
        Ok((queues, next))
    }

    /// Returns `filter` with the queues that have no worker now, or `None` if it does not test the search attribute
    /// [`NO_WORKER`]. A queue in an unknown state counts as served. The result is charged to the namespace until it is
    /// dropped.
    ///
    /// # Errors
    /// Those of [`NamespaceData::task_queues`], and `FAILED_PRECONDITION` if there are too many queues to list.
    pub fn resolve_workers<'a>(
        &'a self,
        namespace_id: &'a str,
        filter: &'a Filter,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<Filter>>> {
        self.resolve(namespace_id, filter, Purpose::Filter, deadline)
    }

    /// Like [`NamespaceData::resolve_workers`], for a batch job, which must not skip the runs of any queue.
    ///
    /// # Errors
    /// Also `UNAVAILABLE` while a queue may have no worker, but its pollers are not known, as after a node's restart.
    pub fn resolve_workers_for_job<'a>(
        &'a self,
        namespace_id: &'a str,
        filter: &'a Filter,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<Filter>>> {
        self.resolve(namespace_id, filter, Purpose::Job, deadline)
    }

    fn resolve<'a>(
        &'a self,
        namespace_id: &'a str,
        filter: &'a Filter,
        purpose: Purpose,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Option<Filter>>> {
        Box::pin(async move {
            let mut selections = selections_for(namespace_id, &filter.probes_of(NO_WORKER));
            if selections.is_empty() {
                return Ok(None);
            }

            // The caller holds the filter while this waits for its turns, and gets a copy of it.
            let tenant = Tenant::of(namespace_id);
            let mut charge = self
                .memory
                .requests
                .try_charge(tenant, filter.bytes(), Priority::Normal)?;
            let mut entries = Vec::new();
            let mut listed = 0;
            while let Some(selection) = selections.pop() {
                if listed >= FILTERED_QUEUES_MAX || entries.len() >= UNSERVED_VERSIONS_MAX {
                    let text = format!(
                        "the namespace has too many task queues to check; name one queue in the {NO_WORKER} condition"
                    );
                    return Err(reply::plain(reply::code::FAILED_PRECONDITION, text));
                }
                let (queues, next) = self.list_queues(selection, purpose, deadline).await?;
                listed += queues.len();

                let found: Vec<UnservedEntry> = queues.iter().flat_map(unserved_versions).collect();
                charge.try_resize(charge.bytes() + size_of_val(found.as_slice()), Priority::Normal)?;
                entries.reserve_exact(found.len());
                entries.extend(found);
                selections
                    .extend(next.filter(|next| next.name_prefix.is_empty() || next.name_prefix == next.after_name));
            }
            Ok(Some(Filter {
                unserved: Unserved::new(entries, charge),
                ..filter.clone()
            }))
        })
    }

    async fn queues_of_shard(
        &self,
        asked: Range<Slot>,
        selection: &QueueSelection,
        deadline: Instant,
    ) -> Result<(Option<SlotRange>, QueuePage)> {
        let group_id = self.router.owner_of(asked.start)?;
        let list = ListShardQueues {
            selection: Some(selection.clone()),
            group_id,
            slots: Some(slots::to_message(&asked)),
        };
        let serve = |list| self.serve_queues(list);
        match self
            .router
            .ask_leader(group_id, list, request::Kind::ListShardQueues, serve, deadline)
            .await?
        {
            response::Kind::QueuePage(page) => Ok((page.slots, page)),
            _ => Err(unexpected_response(group_id)),
        }
    }

    /// Asks all brokers. If one has failed, this waits until the others have taken over its polls.
    async fn queues_of_brokers(&self, selection: &QueueSelection, deadline: Instant) -> Result<Vec<QueuePage>> {
        let attempt = || async {
            let unsettled = || unavailable("the pollers of task queues are moving between nodes; retry");
            let brokers = self.queues.settled_brokers().ok_or_else(unsettled)?;
            let until = deadline.min(Instant::now() + BROKER_TIMEOUT);
            let pages = ask_members(brokers, |node| self.queues_of_node(node, selection, until)).await;
            if !pages.silent.is_empty() {
                let nodes = name_nodes(pages.silent.keys());
                tracing::debug!(silent = ?pages.silent, "failed to list the task queues of some brokers");
                return Err(unavailable(&format!(
                    "{nodes} did not report the pollers of task queues; retry"
                )));
            }
            Ok(pages.by_node.into_values().collect())
        };
        BROKER_RETRY.begin().until(deadline).run(attempt, |_| true).await
    }

    async fn queues_of_node(
        &self,
        node: u64,
        selection: &QueueSelection,
        deadline: Instant,
    ) -> std::result::Result<QueuePage, String> {
        if node == self.router.node_id() {
            return Ok(self.queues.list(selection.clone()));
        }
        match self
            .router
            .peers()
            .ask(node, request::Kind::ListNodeQueues(selection.clone()), deadline)
            .await
        {
            Ok(Some(response::Kind::QueuePage(page))) => Ok(page),
            other => Err(super::errors::reason_of(other)),
        }
    }

    /// Lists the queues of a shard that this node leads.
    pub async fn serve_queues(&self, list: ListShardQueues) -> response::Kind {
        let Some(selection) = list.selection else {
            return response::Kind::Failed(MissingField("ListShardQueues.selection").into());
        };
        let (shard, asked) = match self.router.confirm_leader_of_slots(list.group_id, list.slots).await {
            Ok(confirmed) => confirmed,
            Err(redirect) => return redirect,
        };

        let held = shard.waiting_queues(selection.clone(), ACTOR_TIMEOUT).await;
        let mut held = held.filter(|held| held.slots.start == asked.start && held.slots.end <= asked.end);
        let attempts = held.as_mut().map(|held| std::mem::take(&mut held.silent_attempts));
        let mut listing = Listing::new(selection.clone());
        listing.merge(attempts.unwrap_or(QueuePage {
            lacks_attempts: true,
            ..QueuePage::default()
        }));
        let respond = move |page, slots: &Range<Slot>| {
            listing.merge(page);
            response::Kind::QueuePage(QueuePage {
                slots: Some(slots::to_message(slots)),
                ..listing.into_page()
            })
        };
        let held = match held {
            Some(held) if held.is_complete || planted!(QueuesListedFromMemory) => {
                return respond(held.page, &held.slots);
            }
            held => held,
        };

        ::metrics::counter!("task_queue_list_scans").increment(1);
        let group_id = shard.group.id();
        let meta = self.router.meta();
        let scanned = self.scan(Tenant::of(&selection.namespace_id), move |store| {
            let view = store.view();
            let Some(owned) = owned_slots(&*view, group_id, asked)? else {
                return Ok(None);
            };
            let known = held.filter(|held| held.slots == owned).map_or_default(|held| held.page);
            scan_queues(&*view, owned.clone(), &meta, &selection, known).map(|page| Some((page, owned)))
        });
        match scanned.await {
            Ok(Some((page, owned))) => respond(page, &owned),
            Ok(None) => self.router.not_leader(group_id),
            Err(rejection) => response::Kind::Failed(rejection),
        }
    }
}

/// Returns the selections that list the queues which `probes` ask for: one for each named queue if there are only a
/// few, and otherwise one for the whole namespace.
fn selections_for(namespace_id: &str, probes: &[IndexProbe]) -> Vec<QueueSelection> {
    let all = QueueSelection {
        namespace_id: namespace_id.to_owned(),
        limit: 1_000,
        ..QueueSelection::default()
    };
    let named = probes.iter().map(|probe| match probe {
        // Queues are selected by prefix. The entries of the exact name come first, one for each kind of task, so a page
        // of four has them all.
        IndexProbe::Is(Value::Text(value)) if probes.len() <= NAMED_QUEUES_MAX => {
            let (_, name) = queue_of_value(value).filter(|(_, name)| !name.is_empty())?;
            Some(QueueSelection {
                name_prefix: name.to_owned(),
                limit: 4,
                ..all.clone()
            })
        }
        _ => None,
    });
    named.collect::<Option<_>>().unwrap_or_else(|| vec![all])
}

/// Returns the entries of a queue in [`Unserved`].
fn unserved_versions(queue: &ListedQueue) -> Vec<UnservedEntry> {
    let (State::NoWorker, Some(value)) = (queue.state(), waiting_value(queue.kind(), &queue.name)) else {
        return Vec::new();
    };
    let versions = queue.versions.iter().filter(|(_, load)| is_abandoned(load));
    versions.map(|(version, _)| Unserved::entry(&value, version)).collect()
}

fn is_unserved(load: &QueueLoad) -> bool {
    load.backlog_count > 0 && load.pollers == 0
}

/// Like [`is_unserved`], but false if a long-running attempt suggests that a worker is merely busy.
fn is_abandoned(load: &QueueLoad) -> bool {
    is_unserved(load) && !load.has_silent_attempts
}

/// If a queue's version has waiting tasks and no pollers, counts the workers that are running its tasks as its pollers.
/// `queues` are in a page's order.
fn add_busy_workers(queues: &mut [ListedQueue], heartbeats: &[WorkerHeartbeat], now: UnixNanos) {
    let is_alive = |worker: &&WorkerHeartbeat| {
        let age = now.saturating_sub(worker.heartbeat_time.as_ref().map_or(0, nanos));
        worker.status() == WorkerStatus::Running && age < HEARTBEAT_VALIDITY
    };
    let mut busy = BTreeMap::<(usize, String), u32>::new();
    for worker in heartbeats.iter().filter(is_alive) {
        let version = worker
            .deployment_version
            .as_ref()
            .filter(|version| !version.deployment_name.is_empty());
        let version = version_or_empty(version);
        for (kind, slots) in [
            (TaskKind::Workflow, &worker.workflow_task_slots_info),
            (TaskKind::Activity, &worker.activity_task_slots_info),
            (TaskKind::Nexus, &worker.nexus_task_slots_info),
        ] {
            let key = (&worker.task_queue, i32::from(kind));
            if slots.as_ref().is_some_and(|slots| slots.current_used_slots > 0)
                && let Ok(at) = queues.binary_search_by(|queue| (&queue.name, queue.kind).cmp(&key))
            {
                *busy.entry((at, version.clone())).or_default() += 1;
            }
        }
    }
    for ((at, version), workers) in busy {
        let load = queues.get_mut(at).and_then(|queue| queue.versions.get_mut(&version));
        if let Some(load) = load.filter(|load| is_unserved(load)) {
            load.pollers = workers;
        }
    }
}

/// Sets the total and the state of a queue from its versions.
fn summarize(queue: &mut ListedQueue, knows_all_workers: bool, now: UnixNanos) {
    let total = sum_of_loads(queue.versions.values());
    queue.set_state(if knows_all_workers && queue.versions.values().any(is_abandoned) {
        State::NoWorker
    } else if queue.versions.values().any(is_unserved) {
        State::Unknown
    } else if total
        .oldest_task_time
        .is_some_and(|oldest| now.saturating_sub(nanos(&oldest)) >= BEHIND)
    {
        State::Behind
    } else if total.pollers > 0 {
        State::Polled
    } else {
        State::Idle
    });
    queue.total = Some(total);
}

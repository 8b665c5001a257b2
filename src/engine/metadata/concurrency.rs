//! The concurrency limits of task queues, as stored in the metadata. `matching::limiter` describes their enforcement.
//!
//! A limit applies to an activity queue as a whole, or to each of its fairness keys. A namespace's workflow limits are
//! stored in the same way, as the limit of its start queue. The meta group's leader calls `change` (`decide.rs`), and
//! brokers read the result through [`ConcurrencyLimits`].

mod workflows;

use std::collections::BTreeMap;
use std::sync::Arc;

use bristlecone_machine::start_queue;
use bristlecone_proto::Required;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::{ChangeConcurrencyLimit, QueueKey, TaskKind};
use bristlecone_proto::record::ConcurrencyLimit;
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::taskqueue::v1 as api;
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::ConcurrencyLimitUpdate;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Id, Key, META_SLOT};

use super::view::MetaView;
use crate::put_row::PutRow;

/// Most limited task queues in a cluster, and in one namespace.
const QUEUES_MAX: usize = 2_000;
const NAMESPACE_QUEUES_MAX: usize = 500;
/// Most fairness keys of one task queue that have a limit of their own.
pub const KEY_LIMITS_MAX: usize = 1_000;

/// The limits of one namespace, by task queue name.
type ByQueue = BTreeMap<String, Arc<ConcurrencyLimit>>;

/// The concurrency limits of all task queues. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ConcurrencyLimits {
    /// By namespace id. No entry is empty.
    namespaces: Arc<BTreeMap<String, ByQueue>>,
}

impl ConcurrencyLimits {
    /// Returns the limit of the activity task queue with this name.
    pub fn get(&self, namespace_id: &str, queue: &str) -> Option<&Arc<ConcurrencyLimit>> {
        self.namespaces.get(namespace_id)?.get(queue)
    }

    /// Returns the limit that applies to a queue. Only activity queues and start queues have one.
    pub fn of_queue(&self, queue: &QueueKey) -> Option<&Arc<ConcurrencyLimit>> {
        if queue.kind() != limited_kind(&queue.name) {
            return None;
        }
        self.get(&queue.namespace_id, &queue.name)
    }

    /// Returns the record with a namespace's limits on running workflows.
    pub fn of_workflows(&self, namespace_id: &str) -> Option<&ConcurrencyLimit> {
        self.get(namespace_id, start_queue::QUEUE).map(|limits| &**limits)
    }

    /// Returns the limits of a namespace, ordered by task queue name. Its workflow limits have the empty name.
    pub fn of_namespace(
        &self,
        namespace_id: &str,
    ) -> impl Iterator<Item = (&String, &Arc<ConcurrencyLimit>)> + use<'_> {
        self.namespaces.get(namespace_id).into_iter().flatten()
    }

    /// Returns all limits, each with its namespace id and task queue name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &String, &Arc<ConcurrencyLimit>)> {
        self.namespaces
            .iter()
            .flat_map(|(id, queues)| queues.iter().map(move |(queue, limit)| (id, queue, limit)))
    }

    /// Returns whether no task queue has a limit.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    pub(crate) fn put(&mut self, namespace_id: String, queue: String, limit: ConcurrencyLimit) {
        Arc::make_mut(&mut self.namespaces)
            .entry(namespace_id)
            .or_default()
            .insert(queue, Arc::new(limit));
    }

    pub(super) fn remove(&mut self, namespace_id: &str, queue: &str) {
        let namespaces = Arc::make_mut(&mut self.namespaces);
        if let Some(queues) = namespaces.get_mut(namespace_id) {
            queues.remove(queue);
        }
        namespaces.retain(|_, queues| !queues.is_empty());
    }
}

/// Returns the kind of the queue that a limit with this queue name applies to.
pub(crate) fn limited_kind(name: &str) -> TaskKind {
    if name == start_queue::QUEUE {
        TaskKind::StartQueue
    } else {
        TaskKind::Activity
    }
}

/// Applies a change, and returns the queue's limit after it. A change that is already in effect writes nothing.
pub(super) fn change(
    view: &MetaView,
    rows: &mut BatchBuilder,
    change: ChangeConcurrencyLimit,
    now: UnixNanos,
) -> Result<Option<ConcurrencyLimit>, Rejection> {
    let queue = change.queue.clone().required("ChangeConcurrencyLimit.queue")?;
    if view
        .namespace_by_id(&queue.namespace_id)
        .is_none_or(|namespace| namespace.is_deleted())
    {
        return Err(reply::not_found("Namespace not found."));
    }
    if queue.kind() == TaskKind::StartQueue {
        return workflows::change(view, rows, &queue.namespace_id, change, now);
    }
    let known = view
        .concurrency_limits()
        .get(&queue.namespace_id, &queue.name)
        .map(|known| (**known).clone());
    let mut limit = changed(known.clone().unwrap_or_default(), change);
    let row = row(&queue.namespace_id, &queue.name);
    if limit.queue_max.is_none() && limit.key_default_max.is_none() && limit.key_max.is_empty() {
        if known.is_some() {
            rows.delete(&row.encode(META_SLOT));
        }
        return Ok(None);
    }
    if known.as_ref() == Some(&limit) {
        return Ok(known);
    }
    if limit.key_max.len() > KEY_LIMITS_MAX {
        let text = format!("at most {KEY_LIMITS_MAX} fairness keys of a task queue can have a limit of their own");
        return Err(reply::invalid_argument(text));
    }
    // The version is also the time of the change, which `for_api` reports.
    limit.version = now.unsigned_abs().max(limit.version + 1);
    if known.is_none() {
        check_new(view, &queue.namespace_id)?;
        limit.generation = limit.version;
    }
    rows.put_row(META_SLOT, &row, &limit);
    Ok(Some(limit))
}

/// Sets or removes the limit of a whole queue for `UpdateTaskQueueConfig`, and returns the result. The limits of
/// fairness keys stay. The frontend has validated the update.
pub(super) fn update_queue_max(
    view: &MetaView,
    rows: &mut BatchBuilder,
    queue: &QueueKey,
    update: ConcurrencyLimitUpdate,
    identity: &str,
    now: UnixNanos,
) -> Result<Option<api::ConcurrencyLimitConfig>, Rejection> {
    // A removal on a queue of another kind must not affect the activity queue of the same name.
    if queue.kind() != TaskKind::Activity {
        return Ok(None);
    }
    let queue_max = update
        .concurrency_limit
        .map(|limit| limit.concurrent_tasks.unsigned_abs());
    let updated_by = identity.to_owned();
    let reason = update.reason;
    let set = ConcurrencyLimit {
        queue_max,
        updated_by,
        reason,
        is_writable: true,
        ..Default::default()
    };
    let queue = Some(queue.clone());
    let unset_queue_max = queue_max.is_none();
    let requested = ChangeConcurrencyLimit {
        queue,
        set: Some(set),
        unset_queue_max,
        ..Default::default()
    };
    Ok(change(view, rows, requested, now)?.as_ref().and_then(for_api))
}

/// Returns the limit of the whole queue in its form in Temporal's API, or `None` if only fairness keys are limited.
pub fn for_api(limit: &ConcurrencyLimit) -> Option<api::ConcurrencyLimitConfig> {
    let concurrent_tasks = i32::try_from(limit.queue_max?).unwrap_or(i32::MAX);
    let metadata = api::ConfigMetadata {
        reason: limit.reason.clone(),
        update_identity: limit.updated_by.clone(),
        update_time: Some(timestamp(limit.version.cast_signed())),
    };
    Some(api::ConcurrencyLimitConfig {
        concurrency_limit: Some(api::ConcurrencyLimit { concurrent_tasks }),
        metadata: Some(metadata),
    })
}

/// Deletes the limits of a namespace that is being removed.
pub(super) fn remove_namespace(view: &MetaView, rows: &mut BatchBuilder, namespace_id: &str) {
    for (queue, _) in view.concurrency_limits().of_namespace(namespace_id) {
        rows.delete(&row(namespace_id, queue).encode(META_SLOT));
    }
}

fn changed(mut limit: ConcurrencyLimit, change: ChangeConcurrencyLimit) -> ConcurrencyLimit {
    let set = change.set.unwrap_or_default();
    let all = change.unset_all;
    if set.queue_max.is_some() {
        limit.is_writable = set.is_writable;
    }

    limit.queue_max = if all || change.unset_queue_max {
        None
    } else {
        set.queue_max.or(limit.queue_max)
    };
    limit.key_default_max = if all || change.unset_key_default_max {
        None
    } else {
        set.key_default_max.or(limit.key_default_max)
    };
    limit.key_max.retain(|key, _| !all && !change.unset_keys.contains(key));
    limit.key_max.extend(set.key_max);

    ConcurrencyLimit {
        updated_by: set.updated_by,
        reason: set.reason,
        ..limit
    }
}

/// Checks that another task queue of the namespace may have a limit.
fn check_new(view: &MetaView, namespace_id: &str) -> Result<(), Rejection> {
    let limits = view.concurrency_limits();
    // Deleted namespaces of the same name count too, so that deleting a namespace does not renew its quota.
    let own = view
        .namesakes(namespace_id)
        .flat_map(|id| limits.of_namespace(id))
        .count();
    let (scope, max) = if own >= NAMESPACE_QUEUES_MAX {
        ("namespace", NAMESPACE_QUEUES_MAX)
    } else if limits.iter().count() >= QUEUES_MAX {
        ("cluster", QUEUES_MAX)
    } else {
        return Ok(());
    };
    Err(reply::plain(
        code::RESOURCE_EXHAUSTED,
        format!("the {scope} already has {max} task queues with a concurrency limit; remove an unused limit first"),
    ))
}

fn row<'a>(namespace_id: &'a str, queue: &'a str) -> Key<'a> {
    Key::ConcurrencyLimit {
        namespace: Id::new(namespace_id),
        queue: queue.into(),
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::meta_call::Kind;
    use bristlecone_proto::record::{Cluster, Member, Namespace};
    use bristlecone_proto::temporal::api::enums::v1::NamespaceState;

    use super::*;
    use crate::metadata::decide::{bootstrap_rows, decide};

    fn apply(view: &MetaView, call: Kind) -> Result<MetaView, i32> {
        let (rows, _) = decide(view, call, 7).map_err(|rejection| rejection.code)?;
        Ok(view
            .after(view.index + 1, &rows.finish().expect("small"))
            .expect("own rows"))
    }

    fn namespace() -> Namespace {
        Namespace {
            id: "n".into(),
            name: "shop".into(),
            ..Namespace::default()
        }
    }

    fn cluster() -> MetaView {
        let rows = bootstrap_rows(&Cluster::default(), &Member::default(), &[]);
        let view = MetaView::default()
            .after(1, &rows.finish().expect("small"))
            .expect("own rows");
        apply(&view, Kind::PutNamespace(namespace())).expect("registered")
    }

    fn set(name: &str, queue_max: u32) -> Kind {
        Kind::ChangeConcurrencyLimit(ChangeConcurrencyLimit {
            queue: Some(QueueKey {
                namespace_id: "n".into(),
                name: name.into(),
                kind: TaskKind::Activity.into(),
            }),
            set: Some(ConcurrencyLimit {
                queue_max: Some(queue_max),
                ..ConcurrencyLimit::default()
            }),
            ..ChangeConcurrencyLimit::default()
        })
    }

    #[test]
    fn only_a_real_change_gets_a_new_version() {
        let mut view = cluster();
        for (queue_max, version) in [(5, 7), (5, 7), (6, 8)] {
            view = apply(&view, set("q", queue_max)).expect("set");
            let limit = view.concurrency_limits().get("n", "q").expect("stored");
            assert_eq!((limit.generation, limit.version), (7, version));
        }
    }

    #[test]
    fn the_limits_of_a_namespace_are_bounded_and_are_removed_with_it() {
        let add = |view: MetaView, number: usize| apply(&view, set(&number.to_string(), 1)).expect("set");
        let view = (0..NAMESPACE_QUEUES_MAX).fold(cluster(), add);
        assert_eq!(apply(&view, set("another", 1)).err(), Some(code::RESOURCE_EXHAUSTED));
        let deleted = Namespace {
            state: NamespaceState::Deleted.into(),
            version: 1,
            ..namespace()
        };
        let view = apply(&view, Kind::PutNamespace(deleted)).expect("deleted");
        assert_eq!(apply(&view, set("0", 2)).err(), Some(code::NOT_FOUND));
        assert!(
            apply(&view, Kind::RemoveNamespace("n".into()))
                .expect("removed")
                .concurrency_limits()
                .is_empty()
        );
    }
}

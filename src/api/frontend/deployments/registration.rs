//! Registers the task queues that versioned workers poll, in their worker deployment versions. Each task poll calls
//! [`Frontend::register_poller`] before it waits for a task.
//!
//! # Contract
//! A poll of a registered queue costs one lookup in the metadata view. The first polls of a queue wait for the metadata
//! change that registers it, so a version and its queue exist before its workers receive a task. A poll that a limit
//! rejects does not reach the meta group's leader. The broker learns of the poller before the change, so a new version
//! never appears unpolled.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bristlecone_engine::metadata::deployments;
use bristlecone_machine::versioning;
use bristlecone_proto::entity::Poll;
use bristlecone_proto::node::deployment_change::Kind;
use bristlecone_proto::node::{QueueKey, TaskKind};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_version_info::VersionTaskQueueInfo;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueKind;
use bristlecone_storage::state::BatchBuilder;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::version_change;
use crate::frontend::poll::AcceptedPoll;
use crate::frontend::{Frontend, Result};

/// Maximum number of changes that a single namespace's polls and starts have in flight on a node.
const LOCKS_PER_NAMESPACE: u64 = 8;
/// How long a broker may take to record a new version's poller. The worker then polls again.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a poll that failed to register is held, so that its worker does not retry immediately.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Lets callers that need the same change take turns, so that only the first one makes it. It also keeps one namespace
/// from filling the meta group's mailbox.
#[derive(Debug, Default)]
pub(in crate::frontend) struct ChangeLocks {
    /// The locks that are in use, by namespace id and lock number. A change's hash selects the number.
    locks: parking_lot::Mutex<BTreeMap<(String, u64), Weak<ChangeLock>>>,
}

type ChangeLock = Mutex<()>;

impl ChangeLocks {
    /// Waits for the callers that are ahead with the same `change`.
    pub(super) async fn enter(&self, namespace_id: &str, change: impl Hash) -> OwnedMutexGuard<()> {
        self.lock_for(namespace_id, change).lock_owned().await
    }

    fn lock_for(&self, namespace_id: &str, change: impl Hash) -> Arc<ChangeLock> {
        let mut hasher = DefaultHasher::new();
        change.hash(&mut hasher);
        let key = (namespace_id.to_owned(), hasher.finish() % LOCKS_PER_NAMESPACE);
        let mut locks = self.locks.lock();
        if let Some(lock) = locks.get(&key).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::new(Mutex::new(()));
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }
}

impl Frontend {
    /// Makes sure that the queue of a versioned poll belongs to the poll's version.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if a limit of the namespace's deployments is reached, or `UNAVAILABLE`.
    pub(in crate::frontend) async fn register_poller(&self, accepted: &AcceptedPoll, kind: TaskKind) -> Result<()> {
        let namespace = &accepted.namespace.record;
        let poll = &accepted.poll;
        let version = versioning::parse(&poll.worker_version);
        let (Some(version), Some(queue)) = (version, &poll.queue) else {
            return Ok(());
        };
        let name = match queue.kind() {
            TaskQueueKind::Sticky => &queue.normal_name,
            TaskQueueKind::Normal | TaskQueueKind::Unspecified => &queue.name,
            TaskQueueKind::WorkerCommands => return Ok(()),
        };
        let view = self.meta();
        if view.version_has_queue(&namespace.id, &version, kind, name)
            || !self.settings_of(&namespace.name).deployments.enabled
        {
            return Ok(());
        }
        drop(view);
        // Box the registration. It rarely runs, but would otherwise enlarge the future of every poll.
        let registering = self.register_queue(accepted, version, kind, name);
        let outcome = Box::pin(self.unless_draining(timeout_at(accepted.until, registering))).await;
        let rejection = match outcome {
            Some(Ok(Ok(()))) => return Ok(()),
            Some(Ok(Err(rejection))) if rejection.code != code::UNAVAILABLE => rejection,
            _ => reply::plain(
                code::UNAVAILABLE,
                "task queue is not ready to process polls from this deployment version, try again shortly",
            ),
        };
        let reason = if rejection.code == code::UNAVAILABLE {
            "unavailable"
        } else {
            "limit"
        };
        metrics::counter!("worker_deployment_polls_rejected", "reason" => reason).increment(1);
        Box::pin(self.unless_draining(sleep_until(accepted.until.min(Instant::now() + FAILURE_PAUSE)))).await;
        Err(rejection)
    }

    async fn register_queue(
        &self,
        accepted: &AcceptedPoll,
        version: WorkerDeploymentVersion,
        kind: TaskKind,
        name: &str,
    ) -> Result<()> {
        let namespace = &accepted.namespace.record;
        let deadline = accepted.until;
        let same_change = (&version.deployment_name, &version.build_id, kind, name);
        let _turn = self.change_locks().enter(&namespace.id, same_change).await;
        if self.meta().version_has_queue(&namespace.id, &version, kind, name) {
            return Ok(());
        }
        let queue = VersionTaskQueueInfo {
            name: name.to_owned(),
            r#type: kind.into(),
        };
        let change = version_change(version.clone(), String::new(), Kind::RegisterQueue(queue));
        let change = self.prepare_change(namespace, change, deadline).await?;
        // Workers retry a rejected poll indefinitely, so try the change on this node's view first.
        let tried = deployments::change(&self.meta(), &mut BatchBuilder::new(), &change, self.wall());
        if let Some(rejection) = tried
            .err()
            .filter(|rejection| rejection.code == code::RESOURCE_EXHAUSTED)
        {
            return Err(rejection);
        }
        // A poll of a sticky queue is announced on its normal queue. Clear the poll's own queue, so that the broker
        // does not take the normal queue for a sticky one.
        let poll = Poll {
            queue: None,
            ..accepted.poll.clone()
        };
        let key = QueueKey {
            namespace_id: namespace.id.clone(),
            name: name.to_owned(),
            kind: kind.into(),
        };
        self.dispatcher()
            .announce_poll(key, poll, deadline.min(Instant::now() + ANNOUNCE_TIMEOUT))
            .await
            .map_err(|rejection| reply::plain(code::UNAVAILABLE, rejection.message))?;
        let replaced = change.unpolled_build_ids.first().cloned();
        self.commit_change(change, deadline).await?;
        tracing::info!(
            namespace = namespace.name,
            deployment = version.deployment_name,
            build_id = version.build_id,
            task_queue = name,
            ?kind,
            replaced,
            "registered a task queue in a deployment version"
        );
        Ok(())
    }
}

//! Reads and writes the two marks that a migration leaves in Temporal. The *handover record* says which cluster has
//! taken the namespace over in a *cutover*. The *lock*, which the operator requests afterwards, keeps Temporal from
//! running the namespace.
//!
//! # Contract
//! The record is an entry in the namespace's data. A cutover writes it before it pauses anything, and checks it again
//! before it commits, so a second cluster cannot take the same namespace unnoticed.
//!
//! The lock deprecates the namespace, which stops new workflows, and sets the rate limit of its activity queues to
//! zero. Each change records the previous value, so that a later migration can read the settings as they were before
//! the lock.

use std::collections::BTreeMap;

use bristlecone_proto::record::SourceFinding;
use bristlecone_proto::temporal::api::enums::v1::{NamespaceState, TaskQueueType};
use bristlecone_proto::temporal::api::namespace::v1::{NamespaceInfo, UpdateNamespaceInfo};
use bristlecone_proto::temporal::api::taskqueue::v1::{RateLimit, TaskQueueConfig};
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use bristlecone_proto::temporal::api::workflowservice::v1::{UpdateNamespaceRequest, UpdateTaskQueueConfigRequest};
use bristlecone_runtime::Tasks;

use super::metadata::unless_invalid;
use super::{Result, Source};
use crate::blockers::Blocker;
use crate::temporal::IDENTITY;

/// The key of the record in a namespace's data, and the beginning of the other keys that a handover writes.
pub const HANDOVER_KEY: &str = "bristlecone.handover";
/// This key says that the lock has deprecated the namespace. Temporal cannot undo that.
const DEPRECATED_KEY: &str = "bristlecone.handover.deprecated";
const BEGUN: &str = "moving to cluster ";
const COMMITTED: &str = "moved to cluster ";
const EARLIER: &str = ", after a move to cluster ";
/// The prefix of the reason in a locked queue's rate limit. It is followed by the former rate, or by `unlimited`.
const LOCKED: &str = "Locked after a move to Bristlecone. The former rate was ";

/// The handover record. Each string is a cluster's id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Handover {
    None,
    /// A cutover has begun. It may have committed.
    Begun(String),
    /// The cluster `by` may move the namespace, because an operator has overridden the record of the cluster `earlier`.
    /// Neither a rollback nor an abort removes this record, because the earlier cluster may still have the workflows.
    Overridden {
        by: String,
        earlier: String,
    },
    Committed(String),
}

impl Handover {
    /// Removes the record and the lock from `info`, without changing Temporal. Returns the record, and whether the lock
    /// had deprecated the namespace.
    pub(super) fn take(info: &mut NamespaceInfo) -> (Self, bool) {
        let is_locked = info.data.remove(DEPRECATED_KEY).is_some() && info.state() == NamespaceState::Deprecated;
        if is_locked {
            info.set_state(NamespaceState::Registered);
        }
        let text = info.data.remove(HANDOVER_KEY).unwrap_or_default();
        let handover = match text.strip_prefix(BEGUN) {
            Some(ids) => match ids.split_once(EARLIER) {
                Some((by, earlier)) => Self::Overridden {
                    by: by.to_owned(),
                    earlier: earlier.to_owned(),
                },
                None => Self::Begun(ids.to_owned()),
            },
            None if text.is_empty() => Self::None,
            None => Self::Committed(text.trim_start_matches(COMMITTED).to_owned()),
        };
        (handover, is_locked)
    }

    /// Returns the record that lets the cluster with this id move the namespace.
    pub fn claimed_by(&self, cluster_id: String) -> Self {
        match self {
            Self::None => Self::Begun(cluster_id),
            _ if self.allows(&cluster_id) => self.clone(),
            Self::Begun(earlier) | Self::Committed(earlier) | Self::Overridden { by: earlier, .. } => {
                Self::Overridden {
                    by: cluster_id,
                    earlier: earlier.clone(),
                }
            }
        }
    }

    /// Returns whether the record gives the namespace to a cluster other than the one with this id.
    pub fn names_another(&self, cluster_id: &str) -> bool {
        match self {
            Self::None => false,
            Self::Begun(id) | Self::Overridden { by: id, .. } | Self::Committed(id) => id != cluster_id,
        }
    }

    /// Returns whether the cluster with this id may move the namespace.
    fn allows(&self, cluster_id: &str) -> bool {
        match self {
            Self::None => true,
            Self::Begun(id) | Self::Overridden { by: id, .. } => id == cluster_id,
            Self::Committed(_) => false,
        }
    }

    /// Returns the record as it is stored. Temporal cannot remove a key, so an empty text stands for no record.
    pub fn text(&self) -> String {
        match self {
            Self::None => String::new(),
            Self::Begun(cluster_id) => format!("{BEGUN}{cluster_id}"),
            Self::Overridden { by, earlier } => format!("{BEGUN}{by}{EARLIER}{earlier}"),
            Self::Committed(cluster_id) => format!("{COMMITTED}{cluster_id}"),
        }
    }
}

impl Source {
    /// Returns the record, as of [`Source::open`] or [`Source::refresh`].
    pub(crate) fn handover(&self) -> &Handover {
        &self.settings.handover
    }

    /// Returns whether the lock of a migration has deprecated the namespace.
    pub(crate) fn is_locked(&self) -> bool {
        self.settings.is_locked
    }

    /// Returns a blocker if the record does not let the cluster with this id move the namespace.
    pub(crate) fn check_handover(&self, cluster_id: &str) -> Option<SourceFinding> {
        let problem = format!(
            "Temporal has recorded it as \"{}\", so its workflows may be running in that cluster",
            self.handover().text()
        );
        (!self.handover().allows(cluster_id))
            .then(|| Blocker::HandedOver.finding(format_args!("namespace {}", self.name()), problem))
    }

    /// Replaces the record.
    pub(crate) async fn record_handover(&self, handover: &Handover) -> Result<()> {
        self.update_namespace(HANDOVER_KEY, handover.text(), NamespaceState::Unspecified)
            .await
    }

    /// Makes Temporal reject new workflows.
    pub(crate) async fn lock_namespace(&self) -> Result<()> {
        if self.namespace().state() == NamespaceState::Deprecated {
            return Ok(());
        }
        self.update_namespace(DEPRECATED_KEY, "true".into(), NamespaceState::Deprecated)
            .await
    }

    /// Limits an activity queue to no tasks. A queue that is already locked is written again, and keeps the record of
    /// its former rate.
    pub(crate) async fn lock_queue(&self, tasks: &Tasks, name: &str) -> Result<()> {
        let described = unless_invalid(self.describe_queue(name, TaskQueueType::Activity).await.map(Some))?;
        let Some(mut config) = described.map(|queue| queue.config.unwrap_or_default()) else {
            return Ok(());
        };
        undo_lock(&mut config);
        self.limit_queue(tasks, name, lock_of(&config)).await
    }

    /// Restores the former rate limit of a queue, if it is locked.
    pub(crate) async fn unlock_queue(&self, tasks: &Tasks, name: &str) -> Result<()> {
        let mut config = self
            .describe_queue(name, TaskQueueType::Activity)
            .await?
            .config
            .unwrap_or_default();
        if !undo_lock(&mut config) {
            return Ok(());
        }
        let rate_limit = config.queue_rate_limit.and_then(|limit| limit.rate_limit);
        self.limit_queue(
            tasks,
            name,
            RateLimitUpdate {
                rate_limit,
                reason: String::new(),
            },
        )
        .await
    }

    async fn limit_queue(&self, tasks: &Tasks, name: &str, update: RateLimitUpdate) -> Result<()> {
        let request = UpdateTaskQueueConfigRequest {
            namespace: self.name(),
            identity: IDENTITY.into(),
            task_queue: name.into(),
            task_queue_type: TaskQueueType::Activity.into(),
            update_queue_rate_limit: Some(update),
            ..UpdateTaskQueueConfigRequest::default()
        };
        // If this write is cancelled midway, Temporal can refuse all later writes to the queue until it unloads the
        // queue. The job may drop this future at any time, so the write gets a task of its own.
        let client = self.client.clone();
        let written = tasks.spawn_joined(async move { client.workflow("UpdateTaskQueueConfig", &request).await });
        Ok(written
            .await
            .map_err(|error| tonic::Status::cancelled(error.to_string()))??)
    }

    async fn update_namespace(&self, key: &str, value: String, state: NamespaceState) -> Result<()> {
        let data = BTreeMap::from([(key.to_owned(), value)]);
        let update_info = Some(UpdateNamespaceInfo {
            data,
            state: state.into(),
            ..UpdateNamespaceInfo::default()
        });
        let request = UpdateNamespaceRequest {
            namespace: self.name(),
            update_info,
            ..Default::default()
        };
        Ok(self.client.workflow("UpdateNamespace", &request).await?)
    }
}

/// Gives a locked queue's configuration its former rate limit. Returns whether it was locked.
pub(super) fn undo_lock(config: &mut TaskQueueConfig) -> bool {
    let Some(limit) = &mut config.queue_rate_limit else {
        return false;
    };
    let Some(metadata) = limit.metadata.take_if(|metadata| metadata.reason.starts_with(LOCKED)) else {
        return false;
    };
    let former = metadata.reason.trim_start_matches(LOCKED).parse().ok();
    limit.rate_limit = former.map(|requests_per_second| RateLimit { requests_per_second });
    true
}

fn lock_of(config: &TaskQueueConfig) -> RateLimitUpdate {
    let former = config.queue_rate_limit.as_ref().and_then(|limit| limit.rate_limit);
    let former = former.map_or_else(|| "unlimited".into(), |limit| limit.requests_per_second.to_string());
    RateLimitUpdate {
        rate_limit: Some(RateLimit::default()),
        reason: format!("{LOCKED}{former}"),
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::taskqueue::v1::{ConfigMetadata, RateLimitConfig};

    use super::*;

    #[test]
    fn only_the_cluster_that_began_a_handover_may_continue_it() {
        let overridden = Handover::Committed("b".into()).claimed_by("a".into());
        assert_eq!(
            overridden.claimed_by("a".into()).text(),
            "moving to cluster a, after a move to cluster b"
        );
        let records = [
            Handover::None,
            Handover::Begun("a".into()),
            overridden,
            Handover::Committed("a".into()),
        ];
        for (record, allowed) in records
            .into_iter()
            .zip([[true, true], [true, false], [true, false], [false, false]])
        {
            let mut info = NamespaceInfo {
                data: [(HANDOVER_KEY.into(), record.text())].into(),
                ..Default::default()
            };
            assert_eq!(["a", "b"].map(|cluster_id| record.allows(cluster_id)), allowed);
            assert_eq!((Handover::take(&mut info).0, info.data.len()), (record, 0));
        }
    }

    #[test]
    fn a_locked_queue_is_read_with_its_former_rate() {
        let config = |rate_limit, metadata| TaskQueueConfig {
            queue_rate_limit: Some(RateLimitConfig { rate_limit, metadata }),
            ..TaskQueueConfig::default()
        };
        for former in [None, Some(0.0), Some(7.5)] {
            let mut before = config(
                former.map(|requests_per_second| RateLimit { requests_per_second }),
                None,
            );
            let RateLimitUpdate { rate_limit, reason } = lock_of(&before);
            let mut locked = config(
                rate_limit,
                Some(ConfigMetadata {
                    reason,
                    ..ConfigMetadata::default()
                }),
            );
            assert!(undo_lock(&mut locked) && !undo_lock(&mut before));
            assert_eq!(locked, before);
        }
    }
}

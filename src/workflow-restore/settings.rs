//! Restores the settings that are stored outside a namespace's own record: worker deployments, task queue
//! configurations and limits. This applies only when a whole namespace is recreated from a backup.

use anyhow::anyhow;
use bristlecone_engine::matching::LimitedQueue;
use bristlecone_engine::metadata::MetaView;
use bristlecone_engine::metadata::deployments::NamespaceDeployments;
use bristlecone_machine::start_queue;
use bristlecone_migrate::source::{Deployment, deployment_changes, queue_change};
use bristlecone_proto::admin::RecreateNamespaceRequest;
use bristlecone_proto::admin::recreate_namespace_request::Change;
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::node::{ChangeConcurrencyLimit, QueueKey, meta_call};
use bristlecone_proto::record::ConcurrencyLimit;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueueConfig;

use super::{Outcome, Restorer, retry};

impl Restorer<'_> {
    /// Gives the held namespace the settings that the original namespace has in `view`, which is the backup's metadata.
    /// Call it before runs are restored, so that the limits apply to them.
    ///
    /// # Errors
    /// The cluster failed.
    pub async fn restore_settings(&self, view: &MetaView) -> anyhow::Result<()> {
        for (subject, change) in changes(view, &self.rename.from_id) {
            let namespace = self.rename.to_name.clone();
            let change = Some(change);
            let request = RecreateNamespaceRequest {
                namespace,
                change,
                ..RecreateNamespaceRequest::default()
            };
            match retry(async || self.admin.clone().recreate_namespace(request.clone()).await).await {
                Ok(_) => {}
                Err(status) if is_transient(&status) => {
                    return Err(anyhow!(
                        "cannot restore {subject}: {}; run the command again",
                        status.message()
                    ));
                }
                Err(status) => (self.observer)(&subject, Outcome::Failed(status.message().to_owned())),
            }
        }
        Ok(())
    }
}

/// Returns the changes that recreate the settings of the namespace with this id, each with a description for the
/// report.
fn changes(view: &MetaView, id: &str) -> Vec<(String, Change)> {
    let mut changes = Vec::new();
    for entry in view.deployments(id).into_iter().flat_map(NamespaceDeployments::iter) {
        let versions = entry
            .versions()
            .map(|entry| (entry.version.build_id.clone(), entry.info.clone()))
            .collect();
        let name = &entry.record.name;
        let deployment = Deployment {
            record: entry.record.clone(),
            versions,
        };
        for call in deployment_changes(id, name, None, Some(&deployment)) {
            if let meta_call::Kind::Deployment(change) = call {
                changes.push((format!("worker deployment {name:?}"), Change::Deployment(change)));
            }
        }
    }
    for ((_, kind, name), config) in view.queue_configs().iter().filter(|(key, _)| key.0 == id) {
        let queue = QueueKey {
            namespace_id: id.to_owned(),
            name: name.clone(),
            kind: *kind,
        };
        if let Some(meta_call::Kind::UpdateQueueConfig(update)) =
            queue_change(queue, &TaskQueueConfig::default(), TaskQueueConfig::clone(config))
        {
            changes.push((format!("task queue {name:?}"), Change::QueueConfig(update)));
        }
    }
    for (name, record) in view.concurrency_limits().of_namespace(id) {
        let set = |workflow_type: &str, limit: &ConcurrencyLimit| {
            Change::Limit(ChangeConcurrencyLimit {
                queue: Some(LimitedQueue::new(id, name).key()),
                set: Some(limit.clone()),
                workflow_type: workflow_type.to_owned(),
                ..ChangeConcurrencyLimit::default()
            })
        };
        if name != start_queue::QUEUE {
            changes.push((format!("the concurrency limit of {name:?}"), set("", record)));
        }
        for (workflow_type, limit) in &record.workflow_types {
            changes.push((
                format!("the workflow limit of {workflow_type:?}"),
                set(workflow_type, limit),
            ));
        }
    }
    changes
}

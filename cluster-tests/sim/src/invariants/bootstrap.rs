//! Nodes that bootstrap together form exactly one cluster.
//!
//! Whatever the start order, partitions and crashes, and with one wiped disk, only one cluster id ever acknowledges a
//! write. After healing, every machine is a ready member of that cluster, and has every acknowledged write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::ensure;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use parking_lot::Mutex;

use crate::node::SimNode;
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;

const NAMESPACE: &str = "default";

/// The id of the cluster that acknowledged each write, by workflow id. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Writes(Arc<Mutex<BTreeMap<String, String>>>);

impl Writes {
    /// Starts a workflow through `node`, and returns whether that was acknowledged.
    pub async fn write(self, node: Arc<SimNode>, mut api: Service, workflow_id: String) -> bool {
        let Some(cluster_id) = cluster_of(&node) else {
            return false;
        };
        let request = Tenant {
            name: NAMESPACE.into(),
            id: String::new(),
        }
        .start(&workflow_id);
        let is_acknowledged = api.start_workflow_execution(timed(request)).await.is_ok();
        if is_acknowledged {
            self.0.lock().insert(workflow_id, cluster_id);
        }
        is_acknowledged
    }

    /// Checks that all writes were acknowledged by the same cluster.
    pub fn check_one_cluster(&self) -> anyhow::Result<()> {
        let clusters: BTreeSet<String> = self.0.lock().values().cloned().collect();
        ensure!(
            clusters.len() <= 1,
            "bootstrap: several clusters acknowledged writes: {clusters:?}"
        );
        Ok(())
    }

    /// Returns an acknowledged write that cannot be read through `api`, if there is one.
    pub async fn missing(&self, mut api: Service) -> Option<String> {
        let ids: Vec<String> = self.0.lock().keys().cloned().collect();
        for id in ids {
            let request = DescribeWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                execution: execution(&id, ""),
            };
            if api.describe_workflow_execution(timed(request)).await.is_err() {
                return Some(id);
            }
        }
        None
    }
}

/// Returns what keeps `nodes` from being exactly the ready members of one cluster, or `None` if nothing does.
pub(crate) fn unformed(nodes: &[Arc<SimNode>]) -> Option<String> {
    let problem = |node: &Arc<SimNode>| {
        let Some(up) = node.up() else {
            return Some(format!("machine {} has not started", node.number));
        };
        let members = up.internals.meta.view().present_members().count();
        let miscounted = (members != nodes.len()).then(|| format!("it knows {members} members"));
        miscounted
            .or(up.internals.health.unready_reason())
            .map(|why| format!("machine {}: {why}", node.number))
    };
    let clusters: BTreeSet<String> = nodes.iter().filter_map(|node| cluster_of(node)).collect();
    nodes
        .iter()
        .find_map(problem)
        .or((clusters.len() != 1).then(|| format!("there are clusters {clusters:?}")))
}

fn cluster_of(node: &SimNode) -> Option<String> {
    Some(node.up()?.internals.meta.view().cluster.cluster_id.clone()).filter(|id| !id.is_empty())
}

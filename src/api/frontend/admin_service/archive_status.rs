//! `ArchiveStatus` returns the archival settings of namespaces, with the backlogs that the shards' leaders report. A
//! *backlog* is the closed runs that are waiting to be archived.

use std::collections::BTreeMap;

use bristlecone_proto::admin::{ArchiveStatusRequest, ArchiveStatusResponse, ClusterStatusRequest, NamespaceArchive};
use bristlecone_proto::node::ShardStatus;
use bristlecone_proto::record;

use super::super::{Result, errors};
use super::{Admin, cluster_status};

pub(crate) async fn archive_status(admin: &Admin, request: ArchiveStatusRequest) -> Result<ArchiveStatusResponse> {
    let cluster = cluster_status(admin, ClusterStatusRequest::default()).await?;
    let view = admin.meta.view();
    let mut namespaces: Vec<NamespaceArchive> = match request.namespace.as_str() {
        "" => view
            .namespaces()
            .map(|entry| settings(&entry.record))
            .filter(has_uri)
            .collect(),
        name => vec![settings(
            &view
                .namespace(name)
                .ok_or_else(|| errors::namespace_not_found(name))?
                .record,
        )],
    };
    namespaces.sort_by(|a, b| a.namespace.cmp(&b.namespace));
    // Keyed by group, because two nodes may report the same shard during a failover.
    let leaders: BTreeMap<u64, (u64, &ShardStatus)> = (cluster.nodes.iter())
        .flat_map(|(node_id, node)| node.shards.iter().map(|shard| (shard.group_id, (*node_id, shard))))
        .collect();
    let mut by_id: BTreeMap<String, &mut NamespaceArchive> = namespaces
        .iter_mut()
        .map(|namespace| (namespace.namespace_id.clone(), namespace))
        .collect();
    for (node_id, shard) in leaders.values() {
        for backlog in &shard.archive_backlogs {
            let Some(namespace) = by_id.get_mut(&backlog.namespace_id) else {
                continue;
            };
            namespace.backlog += backlog.runs;
            namespace.oldest_age_ms = namespace.oldest_age_ms.max(backlog.oldest_age_ms);
            if !backlog.error.is_empty() {
                namespace.errors.insert(*node_id, backlog.error.clone());
            }
        }
    }
    // A shard splits before the shard map shows it, and its backlog then no longer includes the runs of the new shard
    // (the child). So expect a report from each child too.
    let children = cluster.shards.iter().filter_map(|shard| shard.current_split.as_ref());
    let groups = cluster
        .shards
        .iter()
        .map(|shard| shard.group_id)
        .chain(children.map(|split| split.child_group_id));
    let is_counted = |group_id: &u64| {
        leaders
            .get(group_id)
            .is_some_and(|(_, shard)| shard.archive_backlogs_complete)
    };
    let missing_shards = groups.filter(|group_id| !is_counted(group_id)).collect();
    let default_uri = admin
        .control
        .archives()
        .default_uri()
        .map_or_default(ToString::to_string);
    Ok(ArchiveStatusResponse {
        namespaces,
        default_uri,
        missing_shards,
    })
}

pub(super) fn settings(namespace: &record::Namespace) -> NamespaceArchive {
    NamespaceArchive {
        namespace: namespace.name.clone(),
        namespace_id: namespace.id.clone(),
        history_state: namespace.history_archival_state,
        history_uri: namespace.history_archival_uri.clone(),
        visibility_state: namespace.visibility_archival_state,
        visibility_uri: namespace.visibility_archival_uri.clone(),
        ..NamespaceArchive::default()
    }
}

fn has_uri(namespace: &NamespaceArchive) -> bool {
    !namespace.history_uri.is_empty() || !namespace.visibility_uri.is_empty()
}

//! Derives the warnings about archival that `cluster health` and `cluster status` show.

use std::collections::BTreeMap;

use bristlecone_proto::admin::ClusterStatusResponse;

/// A backlog that is older than this is reported even if no upload has failed.
const BEHIND_MS: u64 = 15 * 60_000;
/// Maximum namespaces that are named.
const NAMESPACES_MAX: usize = 10;

/// The closed runs of one namespace that wait to be archived, in all shards.
#[derive(Default)]
struct Backlog {
    runs: u64,
    oldest_age_ms: u64,
    /// One of its errors, with the node that reported it.
    error: Option<String>,
}

/// Describes each problem with archival. None of them makes the cluster unhealthy, because the runs are kept until they
/// are archived, and an outage of the store must not stop a rolling restart.
pub(super) fn warnings(status: &ClusterStatusResponse) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut backlogs: BTreeMap<&str, Backlog> = BTreeMap::new();
    for (node_id, reply) in &status.nodes {
        if let Some(node) = reply.node.as_ref().filter(|node| !node.archival_problem.is_empty()) {
            warnings.push(format!(
                "node {node_id} cannot use its --archival-uri: {}",
                node.archival_problem
            ));
        }
        for backlog in reply.shards.iter().flat_map(|shard| &shard.archive_backlogs) {
            let total = backlogs.entry(&backlog.namespace).or_default();
            total.runs += backlog.runs;
            total.oldest_age_ms = total.oldest_age_ms.max(backlog.oldest_age_ms);
            if !backlog.error.is_empty() {
                total.error = Some(format!("on node {node_id}: {}", backlog.error));
            }
        }
    }
    let mut troubled = backlogs
        .into_iter()
        .filter_map(|(namespace, backlog)| describe(namespace, backlog));
    warnings.extend(troubled.by_ref().take(NAMESPACES_MAX));
    let more = troubled.count();
    if more > 0 {
        warnings.push(format!(
            "archival of {more} more namespaces is delayed (see `bristlecone archive status`)"
        ));
    }
    warnings
}

fn describe(
    namespace: &str,
    Backlog {
        runs,
        oldest_age_ms,
        error,
    }: Backlog,
) -> Option<String> {
    let waiting = format!("backlog: {runs}, oldest: {} s", oldest_age_ms / 1_000);
    match error {
        Some(error) => Some(format!(
            "archival of namespace {namespace} is failing ({waiting}) {error}"
        )),
        None if oldest_age_ms > BEHIND_MS => Some(format!("archival of namespace {namespace} is behind ({waiting})")),
        None => None,
    }
}

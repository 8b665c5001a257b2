//! `DescribeTaskQueue` returns a queue's pollers, backlog statistics and deployment versions.

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_base::memory;
use bristlecone_engine::metadata::{MetaView, QueueRouting, concurrency};
use bristlecone_machine::{Limits, versioning};
use bristlecone_proto::node::{QueueDescription, QueueKey, TaskKind};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::{
    BuildIdTaskReachability, DescribeTaskQueueMode, TaskQueueKind, TaskQueueType,
};
use bristlecone_proto::temporal::api::taskqueue::v1::{
    PollerInfo, TaskQueue, TaskQueueStats, TaskQueueStatus, TaskQueueTypeInfo, TaskQueueVersionInfo,
    TaskQueueVersioningInfo,
};
use bristlecone_proto::temporal::api::workflowservice::v1::describe_task_queue_response::EffectiveRateLimit;
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeTaskQueueRequest, DescribeTaskQueueResponse};
use bristlecone_proto::time::nanos;
use prost_types::{Duration, Timestamp};

use crate::frontend::{Call, Frontend, Result, check};

/// Maximum number of build ids in a request for task reachability.
const REACHABILITY_BUILDS_MAX: usize = 5;
/// Maximum number of build ids in any request. Each becomes an entry of the response, even if it is unknown.
const BUILDS_MAX: usize = 1_000;
/// The memory of such an entry, besides its name, its pollers and its statistics.
const VERSION_INFO_BYTES: usize = 1 << 10;

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DescribeTaskQueueRequest,
) -> Result<DescribeTaskQueueResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let is_enhanced = request.api_mode() == DescribeTaskQueueMode::Enhanced;
    let settings = frontend.settings();
    let (queue, is_partition) = if is_enhanced {
        (check::task_queue(request.task_queue.as_ref(), &settings.core)?, false)
    } else {
        queue_or_partition(request.task_queue.clone(), &settings.core)?
    };
    check_builds(&request)?;
    let is_sticky = queue.kind() == TaskQueueKind::Sticky;
    if is_enhanced {
        if is_sticky {
            return Err(reply::invalid_argument(
                "Enhanced DescribeTaskQueue is not valid for a sticky queue, use api_mode=UNSPECIFIED or a normal queue.",
            ));
        }
        return by_version(&frontend, &call, &namespace.record, &queue.name, &request).await;
    }
    if request.report_stats && (is_sticky || is_partition) {
        let text = "DescribeTaskQueue stats are only supported for the root partition";
        return Err(reply::invalid_argument(text));
    }
    let kind = kind_of(request.task_queue_type());
    let mut described = frontend
        .dispatcher()
        .describe_queue(&namespace.record.id, &queue.name, kind, call.work_deadline())
        .await?;
    if is_partition {
        // Queues are not partitioned here, so a non-root partition has no pollers and no backlog.
        described = QueueDescription {
            pollers: Vec::new(),
            stats: None,
            ..described
        };
    }
    let key = QueueKey {
        namespace_id: namespace.record.id.clone(),
        name: queue.name,
        kind: kind.into(),
    };
    let meta = frontend.meta();
    let mut config = meta.queue_config(&key).map(|config| (**config).clone());
    if let Some(limit) = meta
        .concurrency_limits()
        .of_queue(&key)
        .and_then(|limit| concurrency::for_api(limit))
    {
        config.get_or_insert_default().queue_concurrency_limit = Some(limit);
    }
    let effective = described.rate.map(|requests_per_second| EffectiveRateLimit {
        requests_per_second,
        rate_limit_source: described.rate_source,
    });
    let stats = described.stats.unwrap_or_default();
    let status = TaskQueueStatus {
        backlog_count_hint: stats.approximate_backlog_count,
        rate_per_second: described.rate.map_or(0.0, f64::from),
        ..TaskQueueStatus::default()
    };
    Ok(DescribeTaskQueueResponse {
        pollers: described.pollers,
        stats: request.report_stats.then_some(stats),
        stats_by_priority_key: if request.report_stats {
            described.stats_by_priority
        } else {
            Default::default()
        },
        config: if request.report_config { config } else { None },
        effective_rate_limit: effective,
        versioning_info: (!is_sticky).then(|| versioning_info(meta.queue_routing(&key.namespace_id, kind, &key.name))),
        task_queue_status: request.include_task_queue_status.then_some(status),
        fairness_enabled: !is_sticky,
        ..DescribeTaskQueueResponse::default()
    })
}

/// Returns the requested queue, and whether the request named one of its non-root partitions.
fn queue_or_partition(mut asked: Option<TaskQueue>, limits: &Limits) -> Result<(TaskQueue, bool)> {
    let mut is_partition = false;
    if let Some(queue) = &mut asked
        && let Some(whole) = parent_queue(&queue.name)?
    {
        queue.name = whole;
        is_partition = true;
    }
    Ok((check::task_queue(asked.as_ref(), limits)?, is_partition))
}

/// Returns `QUEUE` for a partition name `/_sys/QUEUE/NUMBER`, or `None` for an ordinary queue name.
fn parent_queue(name: &str) -> Result<Option<String>> {
    let Some(part) = name.strip_prefix("/_sys/") else {
        return Ok(None);
    };
    let is_number = |number: &str| number.parse::<u32>().is_ok_and(|number| number > 0);
    match part.rsplit_once('/') {
        Some((whole, number)) if !whole.is_empty() && is_number(number) => Ok(Some(whole.to_owned())),
        _ => Err(reply::invalid_argument(format!(
            "invalid task queue partition name {name}"
        ))),
    }
}

fn check_builds(request: &DescribeTaskQueueRequest) -> Result<()> {
    let builds = request.versions.as_ref().map_or(0, |versions| versions.build_ids.len());
    if request.report_task_reachability && builds > REACHABILITY_BUILDS_MAX {
        return Err(reply::invalid_argument(format!(
            "Too many build ids queried at once with ReportTaskReachability==true, limit: {REACHABILITY_BUILDS_MAX}"
        )));
    }
    if builds > BUILDS_MAX {
        return Err(reply::invalid_argument(format!(
            "the request names {builds} build ids, but the limit is {BUILDS_MAX}; ask for them in several calls"
        )));
    }
    Ok(())
}

/// Returns the queue's current and ramping version. For a queue that belongs to no version, the update time is Go's
/// zero time, 1 January of the year 1.
fn versioning_info(routing: Option<&QueueRouting>) -> TaskQueueVersioningInfo {
    const FIRST_DAY: Timestamp = Timestamp {
        seconds: -62_135_596_800,
        nanos: 0,
    };
    let ramp = routing.filter(|routing| routing.is_ramping());
    let current = routing.and_then(|routing| routing.current.as_ref());
    let changes = [
        routing.and_then(|routing| routing.current_changed_time),
        ramp.and_then(|ramp| ramp.ramping_changed_time),
    ];
    // Temporal converts an unset time to the Unix epoch once the queue belongs to a version.
    let default_time = if routing.is_some() {
        Timestamp::default()
    } else {
        FIRST_DAY
    };
    TaskQueueVersioningInfo {
        current_version: versioning::legacy_string(current),
        current_deployment_version: current.cloned(),
        ramping_version: ramp.map_or_default(|ramp| versioning::legacy_string(ramp.ramping.as_ref())),
        ramping_deployment_version: ramp.and_then(|ramp| ramp.ramping.clone()),
        ramping_version_percentage: ramp.map_or(0.0, |ramp| ramp.ramp_percentage),
        update_time: Some(changes.into_iter().flatten().max_by_key(nanos).unwrap_or(default_time)),
    }
}

/// Describes a queue by deployment version or build id. A plain build id has no tasks, because this server does not
/// support versioning by build id, but it has the pollers that report it.
async fn by_version(
    frontend: &Frontend,
    call: &Call,
    namespace: &record::Namespace,
    queue: &str,
    request: &DescribeTaskQueueRequest,
) -> Result<DescribeTaskQueueResponse> {
    let asked: BTreeSet<TaskQueueType> = request.task_queue_types().collect();
    let types = if asked.is_empty() {
        [TaskQueueType::Workflow, TaskQueueType::Activity].into()
    } else {
        asked
    };
    let mut infos: BTreeMap<String, TaskQueueVersionInfo> = BTreeMap::new();
    for queue_type in types {
        let kind = kind_of(queue_type).into();
        let key = QueueKey {
            namespace_id: namespace.id.clone(),
            name: queue.to_owned(),
            kind,
        };
        let dispatcher = frontend.dispatcher();
        let deadline = call.work_deadline();
        let unversioned = dispatcher.describe_queue_version(key.clone(), "", deadline).await?;
        memory::hold(memory::weigh(&unversioned))?;
        for (name, is_active) in selected_versions(&frontend.meta(), &key, request) {
            let (pollers, stats) = if is_active {
                let described = dispatcher.describe_queue_version(key.clone(), &name, deadline).await?;
                (described.pollers, described.stats)
            } else {
                let pollers = unversioned
                    .pollers
                    .iter()
                    .filter(|poller| build_of(poller) == name)
                    .cloned()
                    .collect();
                (
                    pollers,
                    if name.is_empty() {
                        unversioned.stats
                    } else {
                        Some(empty_stats())
                    },
                )
            };
            let of_type = TaskQueueTypeInfo {
                pollers: if request.report_pollers { pollers } else { Vec::new() },
                stats: if request.report_stats { stats } else { None },
            };
            memory::hold(VERSION_INFO_BYTES + name.len() + memory::weigh(&of_type))?;
            infos
                .entry(name)
                .or_default()
                .types_info
                .insert(queue_type.into(), of_type);
        }
    }
    if request.report_task_reachability {
        for (build, info) in &mut infos {
            info.set_task_reachability(if build.is_empty() {
                BuildIdTaskReachability::Reachable
            } else {
                BuildIdTaskReachability::Unreachable
            });
        }
    }
    Ok(DescribeTaskQueueResponse {
        versions_info: infos.into_iter().collect(),
        fairness_enabled: true,
        ..DescribeTaskQueueResponse::default()
    })
}

/// Returns the requested build ids and versions, each with whether it is a deployment version that has the queue. The
/// empty string means unversioned. A version is named `name:build`, even if it was requested as `name.build`.
fn selected_versions(meta: &MetaView, queue: &QueueKey, request: &DescribeTaskQueueRequest) -> BTreeMap<String, bool> {
    let Some(selection) = &request.versions else {
        return [(String::new(), false)].into();
    };
    let mut selected = BTreeMap::new();
    for name in selection
        .build_ids
        .iter()
        .map(String::as_str)
        .chain(selection.unversioned.then_some(""))
    {
        let has_queue = |version: &_| meta.version_has_queue(&queue.namespace_id, version, queue.kind(), &queue.name);
        let version = versioning::parse_legacy(name).filter(has_queue);
        selected.insert(
            version
                .as_ref()
                .map_or_else(|| name.to_owned(), versioning::version_string),
            version.is_some(),
        );
    }
    if selection.all_active {
        let active = meta.queue_versions(&queue.namespace_id, queue.kind(), &queue.name);
        selected.extend(
            active
                .into_iter()
                .map(|entry| (versioning::version_string(&entry.version), true)),
        );
    }
    selected
}

fn build_of(poller: &PollerInfo) -> &str {
    let version = poller
        .worker_version_capabilities
        .as_ref()
        .filter(|version| version.use_versioning);
    version.map_or("", |version| &version.build_id)
}

fn empty_stats() -> TaskQueueStats {
    TaskQueueStats {
        approximate_backlog_age: Some(Duration::default()),
        ..TaskQueueStats::default()
    }
}

/// Converts the API's task queue type. An unspecified type means the workflow queue.
pub(super) fn kind_of(queue_type: TaskQueueType) -> TaskKind {
    match queue_type {
        TaskQueueType::Unspecified | TaskQueueType::Workflow => TaskKind::Workflow,
        TaskQueueType::Activity => TaskKind::Activity,
        TaskQueueType::Nexus => TaskKind::Nexus,
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueueVersionSelection;

    use super::*;

    #[test]
    fn parses_partition_names() {
        let of = |name: &str| {
            let queue = TaskQueue {
                name: name.into(),
                ..TaskQueue::default()
            };
            let found = queue_or_partition(Some(queue), &Limits::default());
            found
                .map(|(queue, is_partition)| (queue.name, is_partition))
                .map_err(|error| error.message)
        };
        assert_eq!(of("a/b"), Ok(("a/b".into(), false)));
        assert_eq!(of("/_sys/a/b/3"), Ok(("a/b".into(), true)));
        for wrong in ["/_sys/a", "/_sys/a/0", "/_sys/a/b", "/_sys//1"] {
            assert_eq!(of(wrong), Err(format!("invalid task queue partition name {wrong}")));
        }
        assert_eq!(
            of("/_sys//_sys/a/1/1"),
            Err("task queue name cannot start with reserved prefix /_sys/".into())
        );
    }

    #[test]
    fn selects_requested_builds() {
        let asked = |build_ids: &[&str], unversioned| {
            let build_ids = build_ids.iter().map(|&build| build.to_owned()).collect();
            let versions = TaskQueueVersionSelection {
                build_ids,
                unversioned,
                ..TaskQueueVersionSelection::default()
            };
            DescribeTaskQueueRequest {
                versions: Some(versions),
                report_task_reachability: true,
                ..DescribeTaskQueueRequest::default()
            }
        };
        let builds = |request: &DescribeTaskQueueRequest| -> Vec<String> {
            selected_versions(&MetaView::default(), &QueueKey::default(), request)
                .into_keys()
                .collect()
        };
        assert_eq!(builds(&DescribeTaskQueueRequest::default()), [""]);
        assert_eq!(builds(&asked(&["1"], true)), ["", "1"]);
        assert!(builds(&asked(&[], false)).is_empty());
        assert_eq!(check_builds(&asked(&["1"; 5], true)), Ok(()));
        assert!(check_builds(&asked(&["1"; 6], true)).is_err());
    }

    #[test]
    fn the_number_of_build_ids_is_limited_without_reachability_too() {
        let check = |builds: usize| {
            let versions = TaskQueueVersionSelection {
                build_ids: (0..builds).map(|build| build.to_string()).collect(),
                ..TaskQueueVersionSelection::default()
            };
            let request = DescribeTaskQueueRequest {
                versions: Some(versions),
                ..DescribeTaskQueueRequest::default()
            };
            check_builds(&request).map_err(|rejection| rejection.code)
        };
        assert_eq!(check(BUILDS_MAX), Ok(()));
        assert_eq!(check(BUILDS_MAX + 1), Err(reply::code::INVALID_ARGUMENT));
    }
}

//! A namespace moves to Temporal while the exporter dies in every phase. No acknowledged signal stays behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::{META_GROUP, MetaView};
use bristlecone_migrate::export::wire::{ImportRequest, ImportResponse};
use bristlecone_migrate::source::wire::DescribeClusterResponse;
use bristlecone_migrate::temporal::{Call, Dialer, Temporal};
use bristlecone_proto::Message;
use bristlecone_proto::admin::HoldClusterRequest;
use bristlecone_proto::migration::{AbortMigrationRequest, ExportNamespaceRequest, Options as ExportOptions, Phase};
use bristlecone_proto::record::TemporalEndpoint;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::WorkflowIdConflictPolicy;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::namespace::v1::NamespaceInfo;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::refusals::refused;
use super::{FROZEN_KEEP_LOG_KIB, TestCluster, WAIT_TIMEOUT, internals, until};
use crate::clients::NAMESPACE;
use crate::nemesis::admin;
use crate::node::SimNode;
use crate::options::Options;
use crate::rng::Rng;
use crate::script;
use crate::tenants::{Client, Tenant, call, execution};

const WORKFLOWS: [&str; 3] = ["a", "b", "c"];
/// Enough that one is always free, although some still work on runs that were replaced.
const WORKERS: usize = 12;
/// Each way. It is long, so that crashes fall between the calls of one import.
const LATENCY: Duration = Duration::from_millis(100);

/// The part of Temporal that an export without schedules uses.
#[derive(Debug, Clone, Default)]
struct Target(Arc<Mutex<Stored>>);

#[derive(Debug, Default)]
struct Stored {
    namespace: Option<NamespaceInfo>,
    is_global: bool,
    has_schedule: bool,
    /// In the order of their imports.
    runs: Vec<(WorkflowExecution, History)>,
}

pub(super) async fn under_crashes(seed: u64) -> anyhow::Result<()> {
    let (cluster, target) = form(seed, 2).await?;
    let acknowledged = Mutex::new(BTreeSet::new());
    let work = futures::future::join_all((0..WORKERS).map(|number| run_tasks(&cluster, number)));
    let signals = send_signals(&cluster, &acknowledged);
    let export = export(&cluster, &acknowledged);
    tokio::select! {
        biased;
        ended = async { tokio::try_join!(biased; signals, export) } => ended?,
        _ = work => anyhow::bail!("violated: export: the workers have stopped"),
    };

    let stored = target.0.lock();
    let events = stored.runs.iter().flat_map(|(_, history)| &history.events);
    let signals: BTreeSet<String> = events.filter_map(signal_name).collect();
    let lost: Vec<String> = acknowledged.lock().difference(&signals).cloned().collect();
    ensure!(
        lost.is_empty(),
        "violated: export: the signals {lost:?} were acknowledged, and are lost"
    );
    let mut latest = BTreeMap::new();
    for (run, history) in &stored.runs {
        let task_id = history.events.last().map_or(0, |event| event.task_id);
        let is_later = latest
            .insert(&run.workflow_id, task_id)
            .is_none_or(|before| before < task_id);
        ensure!(
            is_later,
            "violated: export: {run:?} was imported twice, or after a later run"
        );
    }
    cluster.check()
}

/// No export completes while a shard leader that has missed it still acknowledges writes.
pub(super) async fn with_stale_leader(seed: u64) -> anyhow::Result<()> {
    let (cluster, _) = form(seed, 1).await?;
    let (_, [stale, meta_leader, _]) = cluster.roles().await?;
    cluster.freeze_metadata(&stale)?;
    begin(&cluster, &meta_leader).await?;
    let mut views = internals(&meta_leader)?.meta.watch();
    let has_moved = timeout(WAIT_TIMEOUT, views.wait_for(|view| phase_of(view) == Phase::Exported))
        .await
        .is_ok();
    let is_acknowledged = cluster.start_workflow_at(&stale).await.is_ok();
    ensure!(
        !(has_moved && is_acknowledged),
        "violated: export: a start was acknowledged after the export"
    );
    ensure!(
        phase_of(&internals(&stale)?.meta.view()) == Phase::Unspecified,
        "the stale node has caught up, so the scenario has tested nothing"
    );
    Ok(())
}

/// An abort deletes nothing in Temporal unless the namespace there may have copies of open runs.
pub(super) async fn aborted(seed: u64) -> anyhow::Result<()> {
    let (cluster, target) = form(seed, 1).await?;
    let node = cluster.leader(META_GROUP)?;
    begin(&cluster, &node).await?;
    let abort = AbortMigrationRequest {
        namespace: NAMESPACE.into(),
        ..Default::default()
    };
    admin(&cluster.world, &node).abort_migration(abort).await?;
    let meta = internals(&node)?.meta;
    until("the abort", async || phase_of(&meta.view()) == Phase::ExportStopped).await?;
    ensure!(
        target.0.lock().namespace.is_some(),
        "violated: export: the closed runs in Temporal were deleted"
    );
    Ok(())
}

/// Nothing is exported into a namespace that others use or have changed, or from a held cluster.
pub(super) async fn refusals(seed: u64) -> anyhow::Result<()> {
    let (cluster, target) = form(seed, 1).await?;
    let node = cluster.leader(META_GROUP)?;
    let empty = || Stored {
        namespace: Some(NamespaceInfo::default()),
        ..Stored::default()
    };
    for (stored, reason) in [
        (
            Stored {
                runs: vec![Default::default()],
                ..empty()
            },
            "has workflows or schedules",
        ),
        (
            Stored {
                has_schedule: true,
                ..empty()
            },
            "has workflows or schedules",
        ),
        (
            Stored {
                is_global: true,
                ..empty()
            },
            "is global",
        ),
    ] {
        *target.0.lock() = stored;
        refused(begin(&cluster, &node).await, reason)?;
    }

    let meta = internals(&node)?.meta;
    let changes: [fn(&mut NamespaceInfo); 2] = [
        |info| info.id = "replaced".into(),
        |info| {
            info.data
                .values_mut()
                .for_each(|stage| *stage = stage.replace("closed runs", "copy"));
        },
    ];
    for change in changes {
        *target.0.lock() = Stored::default();
        begin(&cluster, &node).await?;
        change(
            target
                .0
                .lock()
                .namespace
                .as_mut()
                .context("the namespace was not created")?,
        );
        let has_ended = async || matches!(phase_of(&meta.view()), Phase::ExportStopped | Phase::Exported);
        until("the end of the export", has_ended).await?;
        let migration = meta
            .view()
            .namespace(NAMESPACE)
            .and_then(|entry| entry.record.migration.clone());
        let failure = migration.unwrap_or_default().failure;
        ensure!(
            failure.contains("was deleted, or changed"),
            "violated: export: it ended with {failure:?}"
        );
    }

    *target.0.lock() = Stored::default();
    admin(&cluster.world, &node)
        .hold_cluster(HoldClusterRequest::default())
        .await?;
    refused(begin(&cluster, &node).await, "held")
}

async fn form(seed: u64, shards: u32) -> anyhow::Result<(TestCluster, Target)> {
    let options = Options {
        nodes: 3,
        shards,
        mixed: false,
        small_caches: false,
        keep_log_kib: FROZEN_KEEP_LOG_KIB,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::unstarted(options)?;
    let target = Target::default();
    cluster
        .world
        .temporal
        .get_or_init(|| Arc::new(target.clone()) as Arc<dyn Dialer>);
    Ok((cluster.form().await?, target))
}

async fn begin(cluster: &TestCluster, node: &Arc<SimNode>) -> Result<(), Status> {
    let request = ExportNamespaceRequest {
        namespace: NAMESPACE.into(),
        target: Some(TemporalEndpoint {
            address: "temporal.test:7233".into(),
            ..Default::default()
        }),
        target_namespace: "elsewhere".into(),
        dry_run: false,
        options: Some(ExportOptions {
            pause_max: script::millis(120_000),
            ..Default::default()
        }),
    };
    admin(&cluster.world, node).export_namespace(request).await?;
    Ok(())
}

/// Exports the namespace, and kills the metadata leader soon after each phase has begun.
async fn export(cluster: &TestCluster, acknowledged: &Mutex<BTreeSet<String>>) -> anyhow::Result<()> {
    let world = &cluster.world;
    let mut rng = Rng::of(cluster.world.options.seed, "crashes");
    until("the first signals", async || {
        acknowledged.lock().len() >= 10 * WORKFLOWS.len()
    })
    .await?;
    begin(cluster, &cluster.other(&[])?).await?;
    let phases = [
        Phase::ExportCopying,
        Phase::ExportDraining,
        Phase::ExportQuiescing,
        Phase::ExportHeld,
    ];
    for (at, millis) in [4_000, 0, 0, 1_500, 1_500].into_iter().enumerate() {
        let passed = phases.get(..at.min(3)).unwrap_or_default();
        until("a metadata leader", async || world.leader(META_GROUP).is_some()).await?;
        let mut views = internals(&*cluster.leader(META_GROUP)?)?.meta.watch();
        drop(timeout(WAIT_TIMEOUT, views.wait_for(|view| !passed.contains(&phase_of(view)))).await);
        sleep(rng.millis(0..=millis)).await;
        let node = world.leader(META_GROUP).map_or_else(|| cluster.other(&[]), Ok)?;
        world.crash(&node, rng.per_mille(500));
        world.start(&node);
        until("the restarted node", async || node.up().is_some()).await?;
    }
    let is_exported =
        |node: &Arc<SimNode>| internals(node).is_ok_and(|handles| phase_of(&handles.meta.view()) == Phase::Exported);
    until("the export", async || world.nodes().iter().all(is_exported))
        .await
        .context("violated: export")
}

/// Signals the workflows, and now and then replaces a run, until the namespace is gone.
async fn send_signals(cluster: &TestCluster, acknowledged: &Mutex<BTreeSet<String>>) -> anyhow::Result<()> {
    let mut client = client(cluster, "signals");
    let tenant = Tenant {
        name: NAMESPACE.into(),
        id: String::new(),
    };
    for (number, id) in WORKFLOWS.into_iter().cycle().enumerate() {
        let name = number.to_string();
        let outcome = if number % 90 < WORKFLOWS.len() {
            let mut start = api::StartWorkflowExecutionRequest {
                request_id: name,
                ..tenant.start(id)
            };
            start.set_workflow_id_conflict_policy(WorkflowIdConflictPolicy::TerminateExisting);
            call!(client, "export", start_workflow_execution, start).map(|started| started.map(|_| None))
        } else {
            let signal = api::SignalWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_execution: execution(id, ""),
                signal_name: name.clone(),
                request_id: name.clone(),
                ..Default::default()
            };
            call!(client, "export", signal_workflow_execution, signal).map(|sent| sent.map(|_| Some(name)))
        };
        match outcome.context("violated: export: a call got no response")? {
            Ok(signal) => acknowledged.lock().extend(signal),
            Err(status) if status.message().contains("has moved to Temporal") => break,
            Err(status) => anyhow::bail!("violated: export: {status}"),
        }
        sleep(client.rng.millis(100..=200)).await;
    }
    Ok(())
}

/// Completes workflow tasks slowly, so that signals are usually buffered.
async fn run_tasks(cluster: &TestCluster, number: usize) {
    let mut client = client(cluster, &format!("worker {number}"));
    let namespace = NAMESPACE.to_string();
    let task_queue = Some(script::queue());
    let poll = api::PollWorkflowTaskQueueRequest {
        namespace,
        task_queue,
        ..Default::default()
    };
    while let Some(polled) = call!(client, "export", poll_workflow_task_queue, poll.clone()) {
        sleep(Duration::from_secs(8)).await;
        if let Some(task) = polled.ok().filter(|task| !task.task_token.is_empty()) {
            let done = api::RespondWorkflowTaskCompletedRequest {
                task_token: task.task_token,
                ..Default::default()
            };
            drop(call!(client, "export", respond_workflow_task_completed, done));
        }
    }
}

fn client(cluster: &TestCluster, name: &str) -> Client {
    Client {
        world: Arc::clone(&cluster.world),
        rng: Rng::of(cluster.world.options.seed, name),
    }
}

fn phase_of(view: &MetaView) -> Phase {
    view.namespace(NAMESPACE)
        .map_or(Phase::Unspecified, |entry| entry.record.migration_phase())
}

fn signal_name(event: &HistoryEvent) -> Option<String> {
    match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionSignaledEventAttributes(signaled) => Some(signaled.signal_name.clone()),
        _ => None,
    }
}

impl Dialer for Target {
    fn dial(&self, _: &TemporalEndpoint) -> Result<Arc<dyn Temporal>, Status> {
        Ok(Arc::new(self.clone()))
    }
}

impl Temporal for Target {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Bytes, Status>> {
        async move {
            sleep(LATENCY).await;
            let response = self
                .0
                .lock()
                .serve(call.path.rsplit('/').next().unwrap_or_default(), call.request);
            sleep(LATENCY).await;
            response.map(Bytes::from)
        }
        .boxed()
    }
}

impl Stored {
    fn serve(&mut self, method: &str, request: Bytes) -> Result<Vec<u8>, Status> {
        Ok(match method {
            "GetSystemInfo" => api::GetSystemInfoResponse {
                server_version: "1.31.0".into(),
                ..Default::default()
            }
            .encode_to_vec(),
            "DescribeCluster" => DescribeClusterResponse {
                is_global_namespace_enabled: true,
            }
            .encode_to_vec(),
            "RegisterNamespace" => {
                let data = decode::<api::RegisterNamespaceRequest>(request)?.data;
                self.namespace = Some(NamespaceInfo {
                    id: "other".into(),
                    data,
                    ..Default::default()
                });
                Vec::new()
            }
            "DescribeNamespace" => {
                let namespace_info = Some(
                    self.namespace
                        .clone()
                        .ok_or_else(|| Status::not_found("no namespace"))?,
                );
                api::DescribeNamespaceResponse {
                    namespace_info,
                    is_global_namespace: self.is_global,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "UpdateNamespace" => {
                let data = decode::<api::UpdateNamespaceRequest>(request)?
                    .update_info
                    .unwrap_or_default()
                    .data;
                self.namespace.get_or_insert_default().data.extend(data);
                Vec::new()
            }
            "DeleteNamespace" => {
                self.namespace = None;
                Vec::new()
            }
            "CountWorkflowExecutions" => {
                let count = self.runs.len().try_into().unwrap_or(i64::MAX);
                api::CountWorkflowExecutionsResponse {
                    count,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "ListSchedules" => {
                let schedules = Vec::from_iter(self.has_schedule.then(Default::default));
                api::ListSchedulesResponse {
                    schedules,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "DescribeTaskQueue" => {
                // Temporal's own worker, without a recent poll of any queue.
                api::DescribeTaskQueueResponse {
                    pollers: vec![Default::default()],
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "ListSearchAttributes" | "AddSearchAttributes" => Vec::new(),
            "ImportWorkflowExecution" => {
                // The token holds the events so far. Concatenated histories are one history.
                let import = decode::<ImportRequest>(request)?;
                if import.history_batches.is_empty() {
                    self.runs
                        .push((import.execution.unwrap_or_default(), decode(import.token)?));
                    return Ok(Vec::new());
                }
                let batches = import.history_batches.into_iter().map(|blob| blob.data);
                ImportResponse {
                    token: std::iter::once(import.token).chain(batches).flatten().collect(),
                }
                .encode_to_vec()
            }
            "GetWorkflowExecutionHistory" => {
                let history = self.history(decode::<api::GetWorkflowExecutionHistoryRequest>(request)?.execution)?;
                api::GetWorkflowExecutionHistoryResponse {
                    history,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "GetWorkflowExecutionHistoryReverse" => {
                let run = decode::<api::GetWorkflowExecutionHistoryReverseRequest>(request)?.execution;
                let history = self.history(run)?;
                api::GetWorkflowExecutionHistoryReverseResponse {
                    history,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            _ => return Err(Status::unimplemented(method)),
        })
    }

    fn history(&self, wanted: Option<WorkflowExecution>) -> Result<Option<History>, Status> {
        let wanted = wanted.unwrap_or_default();
        let mut runs = self
            .runs
            .iter()
            .rev()
            .filter(|(run, _)| run.workflow_id == wanted.workflow_id);
        let found = runs.find(|(run, _)| wanted.run_id.is_empty() || run.run_id == wanted.run_id);
        found
            .map(|(_, history)| Some(history.clone()))
            .ok_or_else(|| Status::not_found("no such run"))
    }
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

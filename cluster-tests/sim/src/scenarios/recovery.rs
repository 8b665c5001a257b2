//! After a recovery from one surviving disk, everything that the disk had is present, and every workflow gets
//! what it waits for or is listed.
//!
//! The survivor is cut off from one of the other two nodes. It therefore misses the last writes of the metadata and of
//! one shard, the *stale* one, while it follows another, the *fresh* one, to the end. In between, workflows on the two
//! shards exchange every kind of message.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_node::recovery::survivors::{Disk, Problem, Recovery, Report};
use bristlecone_proto::EntityKind;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, RequestCancelExternalWorkflowExecutionCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::{CommandType, EventType, ParentClosePolicy};
use bristlecone_proto::temporal::api::schedule::v1::{
    Schedule, ScheduleAction, SchedulePatch, SchedulePolicies, TriggerImmediatelyRequest, schedule_action,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, DescribeScheduleRequest, GetWorkflowExecutionHistoryRequest, PollWorkflowTaskQueueRequest,
    RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_runtime::{Clock, Tasks};
use bristlecone_storage::state::StateStore;
use bristlecone_storage::state::keys::slot_of;
use bristlecone_storage::vfs::Vfs;
use bytes::Bytes;
use tokio::time::sleep;

use super::metadata::register;
use super::{TestCluster, internals, leads, nexus, until};
use crate::clients::NAMESPACE;
use crate::invariants::rows;
use crate::node::{DATA, SimNode};
use crate::tenants::{Tenant, execution, timed};
use crate::wire::Service;
use crate::{backups, script};

/// The workflows on the stale shard. `schedule` is a schedule.
const STALE: [&str; 13] = [
    "waiter",
    "lost-child",
    "receiver",
    "resender",
    "forgetter",
    "hasty",
    "closed-child",
    "schedule",
    "caller",
    "abandoned",
    "left-behind",
    "lost-target",
    "lost-run",
];
/// The workflows on the fresh shard.
const FRESH: [&str; 15] = [
    "awaited",
    "loser",
    "sender",
    "listener",
    "orphan",
    "unborn",
    "closer",
    "scheduled",
    "last",
    "handler",
    "stranded",
    "abandoner",
    "continuer",
    "mourner",
    "fresh-schedule",
];
/// Long enough for all messages to be delivered, and shorter than the retention of their receipts.
const SETTLE: Duration = Duration::from_secs(3);

/// The workflows of the scenario, by their roles.
struct Cast {
    api: Service,
    tenant: Tenant,
    ids: BTreeMap<&'static str, String>,
}

pub(super) async fn from_one_disk(cluster: &TestCluster) -> anyhow::Result<()> {
    let world = &cluster.world;
    let stale = cluster.leader(META_GROUP)?;
    let fresh = cluster.other(&[&stale])?;
    let survivor = cluster.other(&[&stale, &fresh])?;
    let mut cast = Cast::new(cluster, &stale, &fresh)?;
    nexus::create_endpoint(cluster, &fresh, &cast.tenant).await?;
    let tasks = cast.begin().await?;
    world.network.cut_both(&survivor.host, &stale.host);
    cast.diverge(&tasks).await?;
    let late = register(cluster, &fresh).await?;
    let late_id = id_on(&fresh, &late, "late")?;
    cast.api.clone().start_workflow_execution(late.start(&late_id)).await?;
    // The child is created, but the parent's node fails before it can tell the child to begin.
    let latency = Duration::from_millis(200);
    world.network.set_latency(&stale.host, &fresh.host, latency..=latency);
    cast.complete(&tasks["hasty"], vec![script::child(&cast.ids["unborn"])])
        .await?;
    cast.expect("unborn", EventType::WorkflowExecutionStarted, 1).await?;
    world.crash(&stale, true);
    // This write needs the survivor, which has no time to learn that it was committed.
    cast.start("last").await?;
    backups::destroy_cluster(world).await;

    let report = recover(cluster, &survivor).await?;
    cast.api = cluster.api(&cluster.other(&[])?);
    cast.check_report(&report)?;
    cast.check_workflows().await?;
    let name = format!("recovered-{}", late.id);
    ensure!(
        report.corrections.namespaces == [name.clone()],
        "violated: recovery: the namespaces are {:?}",
        report.corrections
    );
    let late = Cast {
        tenant: Tenant { name, ..late },
        ids: [("late", late_id)].into(),
        ..cast
    };
    late.expect("late", EventType::WorkflowExecutionStarted, 1).await?;
    rows::check(world);
    let violations = [world.ledger.violations(), crate::panics()].concat();
    ensure!(violations.is_empty(), "violated: {violations:?}");
    Ok(())
}

/// Recovers from the disk of `survivor`, and runs a new cluster from the result.
async fn recover(cluster: &TestCluster, survivor: &SimNode) -> anyhow::Result<Report> {
    let vfs: Arc<dyn Vfs> = Arc::new(survivor.disk.clone());
    let store: Arc<dyn StateStore> = survivor.store();
    let before = survivor.disk.last_change();
    let recovery = Recovery::plan(
        vec![Disk::open(&vfs, Path::new(DATA), |_| Ok(store))?],
        None,
        survivor.clock.wall(),
        &drop,
    )?;
    let repository = backups::repository(&cluster.world, &recovery.report().cluster_id)?;
    let point = recovery
        .write(&repository, &Tasks::single_threaded(), &backups::no_progress())
        .await?;
    ensure!(
        survivor.disk.last_change() == before,
        "violated: recovery: the surviving disk was changed"
    );
    backups::restore_cluster(&cluster.world, &repository, &point).await?;
    backups::resume(&cluster.world).await?;
    Ok(recovery.report().clone())
}

impl Cast {
    fn new(cluster: &TestCluster, stale: &SimNode, fresh: &Arc<SimNode>) -> anyhow::Result<Self> {
        let view = internals(fresh)?.meta.view();
        let id = view
            .namespace(NAMESPACE)
            .context("there is no namespace")?
            .record
            .id
            .clone();
        let tenant = Tenant {
            name: NAMESPACE.into(),
            id,
        };
        let roles = STALE
            .map(|role| (role, stale))
            .into_iter()
            .chain(FRESH.map(|role| (role, &**fresh)));
        let ids = roles
            .map(|(role, node)| Ok((role, id_on(node, &tenant, role)?)))
            .collect::<anyhow::Result<_>>()?;
        Ok(Self {
            api: cluster.api(fresh),
            tenant,
            ids,
        })
    }

    /// Does what both shards will remember. Returns a workflow task of each workflow that acts later.
    async fn begin(&self) -> anyhow::Result<BTreeMap<&'static str, Bytes>> {
        for role in [
            "waiter",
            "receiver",
            "resender",
            "forgetter",
            "hasty",
            "loser",
            "sender",
            "listener",
            "closer",
        ] {
            self.start(role).await?;
        }
        self.complete(&self.poll("waiter").await?, vec![script::child(&self.ids["awaited"])])
            .await?;
        self.complete(
            &self.poll("closer").await?,
            vec![script::child(&self.ids["closed-child"])],
        )
        .await?;
        self.complete(
            &self.poll("sender").await?,
            vec![script::signal(&self.ids["receiver"], "same")],
        )
        .await?;
        for (role, handler) in [("caller", Some(self.ids["handler"].as_str())), ("stranded", None)] {
            self.start(role).await?;
            self.complete(&self.poll(role).await?, vec![nexus::schedule("async")])
                .await?;
            nexus::start_next(&self.api, &self.tenant, handler).await?;
        }
        self.create_schedule("schedule", "scheduled").await?;
        let mut tasks = BTreeMap::new();
        for role in ["resender", "forgetter", "hasty", "loser", "sender"] {
            tasks.insert(role, self.poll(role).await?);
        }
        sleep(SETTLE).await;
        Ok(tasks)
    }

    /// Does what only the fresh shard will remember.
    async fn diverge(&self, tasks: &BTreeMap<&'static str, Bytes>) -> anyhow::Result<()> {
        for role in ["awaited", "closer", "scheduled", "handler"] {
            let namespace = self.tenant.name.clone();
            let workflow_execution = execution(&self.ids[role], "");
            let request = TerminateWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                ..Default::default()
            };
            self.api.clone().terminate_workflow_execution(request).await?;
        }
        let receiver = &self.ids["receiver"];
        self.complete(
            &tasks["sender"],
            vec![script::signal(receiver, "same"), cancel(receiver)],
        )
        .await?;
        self.complete(&tasks["loser"], vec![script::child(&self.ids["lost-child"])])
            .await?;
        self.complete(
            &tasks["resender"],
            vec![script::signal(&self.ids["listener"], "forgotten")],
        )
        .await?;
        self.complete(&tasks["forgetter"], vec![script::child(&self.ids["orphan"])])
            .await?;
        let endings = [
            ("abandoner", "abandoned", script::complete("done")),
            ("continuer", "left-behind", script::continue_as_new("", 0)),
        ];
        for (parent, child, ending) in endings {
            self.start(parent).await?;
            self.complete(&self.poll(parent).await?, vec![abandoned_child(&self.ids[child])])
                .await?;
            self.complete(&self.poll(parent).await?, vec![ending]).await?;
        }
        self.start("lost-target").await?;
        self.start("mourner").await?;
        self.complete(
            &self.poll("mourner").await?,
            vec![script::signal(&self.ids["lost-target"], "lost")],
        )
        .await?;
        self.create_schedule("fresh-schedule", "lost-run").await?;
        sleep(SETTLE).await;
        Ok(())
    }

    fn check_report(&self, report: &Report) -> anyhow::Result<()> {
        let listed = report
            .corrections
            .workflows
            .iter()
            .map(|found| (found.problem, found.workflow_id.as_str()));
        let expected = [
            (Problem::ChildLost, "abandoner"),
            (Problem::ChildLost, "continuer"),
            (Problem::ChildLost, "loser"),
            (Problem::ScheduledRunLost, "fresh-schedule"),
            (Problem::SignalLost, "mourner"),
            (Problem::NexusOperationMayHang, "stranded"),
            (Problem::Orphaned, "orphan"),
            (Problem::SignalMayRepeat, "listener"),
            (Problem::OrphanTerminated, "unborn"),
            (Problem::SignalResent, "receiver"),
            (Problem::CancellationResent, "receiver"),
        ];
        let is_expected = listed.eq(expected.map(|(problem, role)| (problem, self.ids[role].as_str())));
        ensure!(
            is_expected && !report.is_complete(),
            "violated: recovery: the report is {report:#?}"
        );
        Ok(())
    }

    async fn check_workflows(&self) -> anyhow::Result<()> {
        self.expect("last", EventType::WorkflowExecutionStarted, 1).await?;
        self.expect("waiter", EventType::ChildWorkflowExecutionTerminated, 1)
            .await?;
        self.expect("caller", EventType::NexusOperationFailed, 1).await?;
        self.expect("loser", EventType::ChildWorkflowExecutionFailed, 1).await?;
        self.expect("closed-child", EventType::WorkflowExecutionTerminated, 1)
            .await?;
        // The cancellation follows the signals, so none of those is still on its way.
        self.expect("receiver", EventType::WorkflowExecutionCancelRequested, 1)
            .await?;
        self.expect("receiver", EventType::WorkflowExecutionSignaled, 2).await?;
        self.complete(
            &self.poll("resender").await?,
            vec![script::signal(&self.ids["listener"], "new")],
        )
        .await?;
        self.expect("listener", EventType::WorkflowExecutionSignaled, 2).await?;
        self.complete(&self.poll("hasty").await?, vec![script::child(&self.ids["unborn"])])
            .await?;
        self.expect("hasty", EventType::ChildWorkflowExecutionStarted, 1)
            .await?;
        self.expect("unborn", EventType::WorkflowTaskScheduled, 1).await?;
        let namespace = self.tenant.name.clone();
        let schedule_id = self.ids["schedule"].clone();
        let request = DescribeScheduleRequest { namespace, schedule_id };
        let is_idle = async || {
            let described = self.api.clone().describe_schedule(timed(request.clone())).await;
            described
                .ok()
                .and_then(|response| response.into_inner().info)
                .is_some_and(|info| info.running_workflows.is_empty())
        };
        until("the schedule to see that its workflow has closed", is_idle)
            .await
            .context("violated: recovery")
    }

    async fn start(&self, role: &str) -> anyhow::Result<()> {
        let request = StartWorkflowExecutionRequest {
            task_queue: Some(TaskQueue {
                name: role.into(),
                ..TaskQueue::default()
            }),
            workflow_task_timeout: script::millis(30_000),
            ..self.tenant.start(&self.ids[role])
        };
        Ok(self.api.clone().start_workflow_execution(request).await.map(drop)?)
    }

    async fn poll(&self, role: &str) -> anyhow::Result<Bytes> {
        let task_queue = Some(TaskQueue {
            name: role.into(),
            ..TaskQueue::default()
        });
        let request = PollWorkflowTaskQueueRequest {
            namespace: self.tenant.name.clone(),
            task_queue,
            ..Default::default()
        };
        let mut token = Bytes::new();
        until("a workflow task", async || {
            let task = self.api.clone().poll_workflow_task_queue(timed(request.clone())).await;
            token = task.map_or_default(|task| task.into_inner().task_token);
            !token.is_empty()
        })
        .await?;
        Ok(token)
    }

    async fn complete(&self, task: &Bytes, commands: Vec<Command>) -> anyhow::Result<()> {
        let request = RespondWorkflowTaskCompletedRequest {
            task_token: task.clone(),
            commands,
            ..Default::default()
        };
        Ok(self
            .api
            .clone()
            .respond_workflow_task_completed(request)
            .await
            .map(drop)?)
    }

    /// Creates a schedule that runs one workflow at once, and no other.
    async fn create_schedule(&self, role: &str, starts: &str) -> anyhow::Result<()> {
        let StartWorkflowExecutionRequest {
            workflow_id,
            workflow_type,
            task_queue,
            ..
        } = self.tenant.start(&self.ids[starts]);
        let workflow = NewWorkflowExecutionInfo {
            workflow_id,
            workflow_type,
            task_queue,
            ..Default::default()
        };
        let schedule = Schedule {
            action: Some(ScheduleAction {
                action: Some(schedule_action::Action::StartWorkflow(workflow)),
            }),
            policies: Some(SchedulePolicies {
                keep_original_workflow_id: true,
                ..Default::default()
            }),
            ..Schedule::default()
        };
        let trigger_immediately = Some(TriggerImmediatelyRequest::default());
        let request = CreateScheduleRequest {
            namespace: self.tenant.name.clone(),
            schedule_id: self.ids[role].clone(),
            schedule: Some(schedule),
            initial_patch: Some(SchedulePatch {
                trigger_immediately,
                ..Default::default()
            }),
            request_id: "create".into(),
            ..Default::default()
        };
        Ok(self.api.clone().create_schedule(request).await.map(drop)?)
    }

    /// Waits until the workflow's history has exactly `count` events of a type.
    async fn expect(&self, role: &str, event_type: EventType, count: usize) -> anyhow::Result<()> {
        let namespace = self.tenant.name.clone();
        let execution = execution(&self.ids[role], "");
        let request = GetWorkflowExecutionHistoryRequest {
            namespace,
            execution,
            ..Default::default()
        };
        let has_events = async || {
            let response = self
                .api
                .clone()
                .get_workflow_execution_history(timed(request.clone()))
                .await;
            let events = response
                .ok()
                .and_then(|response| response.into_inner().history)
                .unwrap_or_default()
                .events;
            events.iter().filter(|event| event.event_type() == event_type).count() == count
        };
        until(&format!("{count} {event_type:?} in {role}"), has_events)
            .await
            .context("violated: recovery")
    }
}

/// Returns an id for `role` in a shard that `node` leads.
fn id_on(node: &SimNode, tenant: &Tenant, role: &str) -> anyhow::Result<String> {
    let view = internals(node)?.meta.view();
    let kind = if role.ends_with("schedule") {
        EntityKind::Schedule
    } else {
        EntityKind::Workflow
    };
    let shard = |id: &String| view.shard_of(slot_of(&tenant.id, &kind.encode(id)));
    let mut ids = (0..1_000).map(|number| format!("{role}-{number}"));
    ids.find(|id| shard(id).is_some_and(|shard| leads(node, shard.group_id)))
        .context("the node leads no shard")
}

fn cancel(workflow_id: &str) -> Command {
    let request = RequestCancelExternalWorkflowExecutionCommandAttributes {
        workflow_id: workflow_id.into(),
        ..Default::default()
    };
    Command {
        command_type: CommandType::RequestCancelExternalWorkflowExecution.into(),
        attributes: Some(Attributes::RequestCancelExternalWorkflowExecutionCommandAttributes(
            request,
        )),
        ..Command::default()
    }
}

fn abandoned_child(id: &str) -> Command {
    let mut command = script::child(id);
    if let Some(Attributes::StartChildWorkflowExecutionCommandAttributes(child)) = &mut command.attributes {
        child.set_parent_close_policy(ParentClosePolicy::Abandon);
    }
    command
}

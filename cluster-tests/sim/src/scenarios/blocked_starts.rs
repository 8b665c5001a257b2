//! A quota blocks the starts of a schedule, which is then paused while the shards change their leaders.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy;
use bristlecone_proto::temporal::api::schedule::v1::SchedulePatch;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, DescribeScheduleRequest, ListWorkflowExecutionsRequest, PatchScheduleRequest,
    TerminateWorkflowExecutionRequest,
};
use tokio::time::sleep;

use super::{TestCluster, until};
use crate::clients::NAMESPACE;
use crate::nemesis::restart_later;
use crate::options::Options;
use crate::rng::Rng;
use crate::run::retry_until_ok;
use crate::schedules::schedule;
use crate::tenants::timed;

const ID: &str = "runaway";
/// Longer than a delivery's backoff and a failover together.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// No blocked start takes effect after the pause, and the schedule counts exactly the runs that exist.
pub(super) async fn aborted_under_crashes(seed: u64) -> anyhow::Result<()> {
    let options = Options {
        shards: 3,
        mixed: false,
        open_runs_max: 3,
        ..Options::draw(seed)
    };
    let cluster = TestCluster::with_options(options).await?;
    let mut rng = Rng::of(seed, "crashes");
    let api = cluster.api(&cluster.other(&[])?);
    let namespace = || NAMESPACE.to_owned();
    let schedule_id = || ID.to_owned();
    let create = CreateScheduleRequest {
        namespace: namespace(),
        schedule_id: schedule_id(),
        request_id: "create".into(),
        schedule: Some(schedule(ID, 1, ScheduleOverlapPolicy::AllowAll, "")),
        ..Default::default()
    };
    api.clone().create_schedule(create).await?;
    let describe = async || {
        let request = DescribeScheduleRequest {
            namespace: namespace(),
            schedule_id: schedule_id(),
        };
        let described = retry_until_ok(async || api.clone().describe_schedule(timed(request.clone())).await).await;
        anyhow::Ok(described?.into_inner().info.unwrap_or_default())
    };
    let list = async || {
        let request = ListWorkflowExecutionsRequest {
            namespace: namespace(),
            ..Default::default()
        };
        let listed = retry_until_ok(async || api.clone().list_workflow_executions(timed(request.clone())).await).await;
        anyhow::Ok(listed?.into_inner().executions)
    };
    let patch = async |patch: SchedulePatch, request_id: String| {
        let namespace = namespace();
        let schedule_id = schedule_id();
        let patch = Some(patch);
        let request = PatchScheduleRequest {
            namespace,
            schedule_id,
            patch,
            request_id,
            ..Default::default()
        };
        retry_until_ok(async || api.clone().patch_schedule(timed(request.clone())).await).await
    };

    for (round, victim) in cluster.world.nodes().into_iter().enumerate() {
        until("blocked starts", async || {
            describe().await.is_ok_and(|info| info.buffer_size >= 5)
        })
        .await?;
        patch(
            SchedulePatch {
                pause: "stop".into(),
                ..Default::default()
            },
            format!("pause-{round}"),
        )
        .await?;
        // This interrupts the aborts.
        sleep(rng.millis(0..=20)).await;
        cluster.world.crash(&victim, true);
        restart_later(&cluster.world, Arc::clone(&victim), Duration::from_secs(2));
        let is_empty = async || describe().await.is_ok_and(|info| info.buffer_size == 0);
        until("an empty buffer", is_empty)
            .await
            .context("violated: exactly-once")?;
        cluster.recovered().await?;

        let runs = list().await?;
        for run in runs.iter().filter(|run| run.close_time.is_none()) {
            let namespace = namespace();
            let workflow_execution = run.execution.clone();
            let terminate = TerminateWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                ..Default::default()
            };
            api.clone().terminate_workflow_execution(terminate).await?;
        }
        sleep(QUIET_TIME).await;
        let counts = (list().await?.len(), usize::try_from(describe().await?.action_count)?);
        ensure!(
            counts == (runs.len(), runs.len()),
            "violated: exactly-once: {} runs became {counts:?}",
            runs.len()
        );
        patch(
            SchedulePatch {
                unpause: "go".into(),
                ..Default::default()
            },
            format!("unpause-{round}"),
        )
        .await?;
    }
    cluster.check()
}

//! Resets that are staged in chunks of two events, and are interrupted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, DeleteWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest,
    ResetWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
};
use tokio::time::{Instant, sleep};

use super::metadata::{delete, register};
use super::splits::{split, widest};
use super::{TestCluster, WAIT_TIMEOUT, complete_task, until};
use crate::invariants::{rows, staging};
use crate::nemesis::restart_later;
use crate::options::Options;
use crate::rng::Rng;
use crate::run::is_formed;
use crate::script;
use crate::tenants::{Client, Tenant, call, execution, timed};

/// The number of signals before the reset point, and also after it.
const SIGNALS: usize = 30;
/// The second workflow task's completion: five events of the first task, the signals, and two of its own.
const RESET_POINT: i64 = 5 + SIGNALS as i64 + 3;

/// While one reset is retried, nodes lose power, the shard splits, and the workflow gets more signals. Exactly one new
/// run appears, and it has every signal once.
pub(super) async fn under_crashes(seed: u64) -> anyhow::Result<()> {
    let (mut cluster, tenant) = begin(seed).await?;
    cluster.supervise();
    let world = &cluster.world;
    let reset = long_run(&cluster, &tenant, "long").await?;
    let mut sender = client(&cluster, "signals");
    let mut client = client(&cluster, "reset");
    let resetting = async {
        let outcome = call!(client, "staging", reset_workflow_execution, reset.clone());
        client
            .succeeded("staging", "the reset", outcome)
            .context("violated: staging: the reset failed")
    };
    let mut sent = 2 * SIGNALS;
    let faults = async {
        for (fault, chunks) in [2, 6, 10, 14].into_iter().enumerate() {
            if !reaches(&cluster, chunks).await? {
                break;
            }
            world.counters.count("staged reset interrupted");
            let victims = match fault {
                0 | 2 => world.nodes(),
                1 => Vec::from_iter(cluster.leader(widest(&cluster)?.group_id).ok()),
                _ => return split(&cluster, &widest(&cluster)?).await,
            };
            for node in victims {
                world.crash(&node, true);
                restart_later(world, node, Duration::from_secs(2));
            }
        }
        Ok(())
    };
    let signals = async {
        for _ in 0..SIGNALS {
            signal(&mut sender, &tenant, "long", sent).await?;
            sent += 1;
            sleep(Duration::from_millis(100)).await;
        }
        anyhow::Ok(())
    };
    let (new, ..) = tokio::try_join!(biased; resetting, faults, signals)?;
    until("a formed cluster", async || is_formed(world)).await?;
    ensure!(
        world.counters.get("staged reset interrupted") >= 2,
        "the reset was hardly interrupted"
    );

    // Repeated requests have no effect, also those whose ids are in cold rows.
    let again = call!(client, "staging", reset_workflow_execution, reset);
    ensure!(
        client.succeeded("staging", "a retry", again) == Some(new.clone()),
        "violated: staging: a second reset"
    );
    let is_whole = async |client: &mut Client| {
        let names = signal_names(client, &tenant, &new.run_id).await?;
        ensure!(
            names.iter().cloned().eq((0..sent).map(|number| number.to_string())),
            "violated: staging: signals {names:?}"
        );
        Ok(())
    };
    is_whole(&mut client).await?;
    for number in 0..sent {
        signal(&mut client, &tenant, "long", number).await?;
    }
    is_whole(&mut client).await?;
    let all = CountWorkflowExecutionsRequest {
        namespace: tenant.name.clone(),
        query: String::new(),
    };
    let runs = call!(client, "staging", count_workflow_executions, all)
        .transpose()?
        .map(|counted| counted.count);
    ensure!(
        runs == Some(2) && staging::check(world).is_empty(),
        "violated: staging: {runs:?} runs, or a staged one"
    );
    rows::check(world);
    cluster.check()
}

/// A staged run that nobody publishes disappears: when another reset replaces it, with its base run, when it expires,
/// and with its namespace.
pub(super) async fn abandoned(seed: u64) -> anyhow::Result<()> {
    let (cluster, tenant) = begin(seed).await?;
    let world = &cluster.world;
    let mut client = client(&cluster, "reset");
    let is_gone = async |what: &str| {
        until(what, async || staging::check(world).is_empty())
            .await
            .context("violated: staging")?;
        cluster.check()
    };
    let reset = long_run(&cluster, &tenant, "long").await?;
    abandon(&cluster, &reset).await?;
    let other = ResetWorkflowExecutionRequest {
        reason: "another".into(),
        request_id: "other".into(),
        ..reset.clone()
    };
    let outcome = call!(client, "staging", reset_workflow_execution, other);
    client.succeeded("staging", "another reset", outcome);
    is_gone("the replacement").await?;

    abandon(&cluster, &reset).await?;
    let namespace = tenant.name.clone();
    let workflow_execution = reset.workflow_execution;
    let deletion = DeleteWorkflowExecutionRequest {
        namespace,
        workflow_execution,
    };
    cluster
        .api(&cluster.other(&[])?)
        .delete_workflow_execution(deletion)
        .await?;
    is_gone("the deletion of the base run").await?;

    let reset = ResetWorkflowExecutionRequest {
        workflow_execution: execution("long", ""),
        ..reset
    };
    abandon(&cluster, &reset).await?;
    sleep(Duration::from_secs(590)).await;
    is_gone("the expiry").await?;

    abandon(&cluster, &reset).await?;
    delete(&cluster, &cluster.other(&[])?).await?;
    is_gone("the deletion of the namespace").await
}

async fn begin(seed: u64) -> anyhow::Result<(TestCluster, Tenant)> {
    let cluster = TestCluster::with_options(Options {
        shards: 1,
        tiny_runs: true,
        ..Options::draw(seed)
    })
    .await?;
    let tenant = register(&cluster, &cluster.other(&[])?).await?;
    Ok((cluster, tenant))
}

fn client(cluster: &TestCluster, name: &str) -> Client {
    Client {
        world: Arc::clone(&cluster.world),
        rng: Rng::of(cluster.world.options.seed, name),
    }
}

/// Creates a run with a pending activity and many signals, and returns a request that resets it to its middle.
async fn long_run(cluster: &TestCluster, tenant: &Tenant, id: &str) -> anyhow::Result<ResetWorkflowExecutionRequest> {
    let mut api = cluster.api(&cluster.other(&[])?);
    let mut client = client(cluster, "history");
    let run_id = api
        .start_workflow_execution(tenant.start(id))
        .await?
        .into_inner()
        .run_id;
    complete_task(&api, &tenant.name, vec![script::activity("pending", "")]).await?;
    for number in 0..2 * SIGNALS {
        signal(&mut client, tenant, id, number).await?;
        if number + 1 == SIGNALS {
            complete_task(&api, &tenant.name, Vec::new()).await?;
        }
    }
    Ok(ResetWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution(id, &run_id),
        workflow_task_finish_event_id: RESET_POINT,
        request_id: "reset".into(),
        ..Default::default()
    })
}

async fn signal(client: &mut Client, tenant: &Tenant, id: &str, number: usize) -> anyhow::Result<()> {
    let request = SignalWorkflowExecutionRequest {
        namespace: tenant.name.clone(),
        workflow_execution: execution(id, ""),
        signal_name: number.to_string(),
        request_id: number.to_string(),
        ..Default::default()
    };
    let outcome = call!(client, "staging", signal_workflow_execution, request);
    client
        .succeeded("staging", "a signal", outcome)
        .map(drop)
        .context("violated: staging: a signal failed")
}

async fn signal_names(client: &mut Client, tenant: &Tenant, run_id: &str) -> anyhow::Result<Vec<String>> {
    let namespace = tenant.name.clone();
    let execution = execution("long", run_id);
    let request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    let page = call!(client, "staging", get_workflow_execution_history, request).context("no history")??;
    let name = |attributes| match attributes {
        Attributes::WorkflowExecutionSignaledEventAttributes(signaled) => Some(signaled.signal_name),
        _ => None,
    };
    Ok(page
        .history
        .unwrap_or_default()
        .events
        .into_iter()
        .filter_map(|event| name(event.attributes?))
        .collect())
}

/// Sends a reset, and cancels the call once a few chunks are staged.
async fn abandon(cluster: &TestCluster, reset: &ResetWorkflowExecutionRequest) -> anyhow::Result<()> {
    let node = cluster.other(&[])?;
    let mut api = cluster.api(&node);
    tokio::select! {
        biased;
        outcome = api.reset_workflow_execution(timed(reset.clone())) => anyhow::bail!("the reset ended: {outcome:?}"),
        reached = reaches(cluster, 3) => ensure!(reached?, "the reset was not staged"),
    }
    cluster.world.crash(&node, false);
    cluster.world.start(&node);
    cluster.recovered().await?;
    ensure!(
        !staging::check(&cluster.world).is_empty(),
        "the reset was not abandoned"
    );
    Ok(())
}

/// Waits until a run has this many chunks, and checks the invariant all the while. Returns false if none ever has.
async fn reaches(cluster: &TestCluster, chunks: u64) -> anyhow::Result<bool> {
    let end = Instant::now() + WAIT_TIMEOUT / 6;
    while Instant::now() < end {
        let stagings = staging::check(&cluster.world);
        cluster.check()?;
        if stagings.iter().any(|staging| staging.chunks >= chunks) {
            return Ok(true);
        }
        sleep(Duration::from_millis(5)).await;
    }
    Ok(false)
}

//! `bristlecone cluster rebalance`: previews, follows or freezes the automatic placement of shards.

use std::time::Duration;

use bristlecone_diagnostics::cluster_status::ClusterView;
use bristlecone_engine::metadata::group_name;
use bristlecone_proto::admin::rebalance_step::Kind;
use bristlecone_proto::admin::{PlanRebalanceRequest, PlanRebalanceResponse, RebalanceStep};
use bristlecone_proto::node::ConfigurePlacement;
use serde_json::{Value, json};

use super::super::Outcome;
use super::client::{Admin, REQUEST_TIMEOUT, Target, retry, rpc_error, status_with_retries};
use super::progress::Progress;
use super::{Output, configure};
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// List the remaining steps, and do not wait for them.
    #[arg(long, group = "action")]
    dry_run: bool,
    /// Pause automatic splits and moves. Those in progress finish, and replicas still move off nodes that are leaving
    /// or down.
    #[arg(long, group = "action")]
    freeze: bool,
    /// Resume automatic splits and moves.
    #[arg(long, group = "action")]
    unfreeze: bool,
    /// How long to wait. The cluster keeps balancing itself after a timeout.
    #[arg(long, group = "action", default_value = "1h", value_name = "DURATION")]
    #[arg(value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    if args.freeze || args.unfreeze {
        let change = ConfigurePlacement {
            is_frozen: Some(args.freeze),
            ..ConfigurePlacement::default()
        };
        return configure::apply(&args.target, change).await;
    }
    let mut admin = args.target.connect(REQUEST_TIMEOUT).await?;
    let mut progress = Progress::new(args.target.output, args.timeout);
    loop {
        let (plan, view) = fetch(&mut admin).await?;
        // A cluster with frozen placement finishes only the steps that it has begun, so stop waiting once none is in
        // progress.
        let is_halted = view.frozen && !plan.steps.iter().any(|step| step.is_in_progress);
        if args.dry_run || is_halted || is_balanced(&plan) || !progress.wait(progress_text(&plan, &view)).await {
            print_plan(args.target.output, &plan, &view);
            return Ok(if args.dry_run || is_balanced(&plan) {
                Outcome::Done
            } else {
                Outcome::Unhealthy
            });
        }
    }
}

async fn fetch(admin: &mut Admin) -> anyhow::Result<(PlanRebalanceResponse, ClusterView)> {
    let plan = retry(admin, async |admin| admin.plan_rebalance(PlanRebalanceRequest {}).await).await;
    Ok((
        plan.map_err(rpc_error)?,
        ClusterView::new(&status_with_retries(admin).await?),
    ))
}

fn is_balanced(plan: &PlanRebalanceResponse) -> bool {
    plan.steps.is_empty() && plan.obstacle.is_empty()
}

fn progress_text(plan: &PlanRebalanceResponse, view: &ClusterView) -> String {
    let mut lines = vec![format!("steps left: {}", plan.steps.len())];
    lines.extend(
        view.changes()
            .into_iter()
            .map(|(group, change)| format!("  {}: {change}", group_name(group))),
    );
    if !plan.obstacle.is_empty() {
        lines.push(format!("  waiting: {}", plan.obstacle));
    }
    lines.join("\n")
}

fn print_plan(output: Output, plan: &PlanRebalanceResponse, view: &ClusterView) {
    let is_frozen = view.frozen;
    if output == Output::Json {
        let steps: Vec<Value> = plan.steps.iter().map(step_json).collect();
        let balanced = is_balanced(plan);
        print_json(&json!({ "balanced": balanced, "frozen": is_frozen, "obstacle": plan.obstacle, "steps": steps }));
        return;
    }
    for step in &plan.steps {
        let state = if step.is_in_progress { " (in progress)" } else { "" };
        print_line(format_args!(
            "{}: {}{state}",
            group_name(step.group_id),
            step_text(step, view)
        ));
    }
    if is_balanced(plan) {
        print_line("the cluster is balanced");
    } else if !plan.obstacle.is_empty() {
        print_line(format_args!("waiting: {}", plan.obstacle));
    }
    if view.replication_factor == 1 && view.current_members().count() > 1 {
        print_line("each shard has one copy, which does not move for balance; move one with `bristlecone shard move`");
    }
    if is_frozen {
        print_line("run `bristlecone cluster rebalance --unfreeze` to resume balancing");
    }
}

fn step_text(step: &RebalanceStep, view: &ClusterView) -> String {
    let label = |node| view.node_label(node);
    match &step.kind {
        Some(Kind::Split(split)) => format!(
            "split off the slots from {} as shard {}",
            split.cut, split.child_group_id
        ),
        Some(Kind::MoveReplica(change)) => match (change.source, change.target) {
            // Node id 0 means that the step has no source, or no target.
            (0, target) => format!("add a replica on {}", label(target)),
            (source, 0) => format!("drop the replica on {}", label(source)),
            (source, target) => format!("move a replica from {} to {}", label(source), label(target)),
        },
        Some(Kind::TransferLeader(node)) => format!("let {} lead", label(*node)),
        None => "a step that this version does not know".to_string(),
    }
}

fn step_json(step: &RebalanceStep) -> Value {
    let group = step.group_id;
    let begun = step.is_in_progress;
    let node = |id: u64| (id != 0).then_some(id);
    match &step.kind {
        Some(Kind::Split(split)) => json!({
            "group": group, "in_progress": begun, "kind": "split", "child": split.child_group_id, "cut": split.cut,
        }),
        Some(Kind::MoveReplica(change)) => json!({
            "group": group, "in_progress": begun, "kind": "move",
            "source": node(change.source), "target": node(change.target),
        }),
        Some(Kind::TransferLeader(leader)) => {
            json!({ "group": group, "in_progress": begun, "kind": "transfer-leader", "target": leader })
        }
        None => json!({ "group": group, "in_progress": begun, "kind": "unknown" }),
    }
}

//! `bristlecone cluster take-over`: stops the *owner*, the cluster that runs the workflows, and runs them at the site
//! of the node at `--address`. The server decides each step, and the command repeats its call until it is done.

use std::time::Duration;

use anyhow::{bail, ensure};
use bristlecone_backup::takeover::owned_by;
use bristlecone_proto::admin::take_over_response::State;
use bristlecone_proto::admin::{TakeOverLoss, TakeOverPlan, TakeOverRequest, TakeOverResult};
use serde_json::json;
use tonic::Status;

use super::super::Outcome;
use super::Output;
use super::client::{Admin, Target, with_deadline};
use super::repeat::{CALL_TIMEOUT, Reply, repeat};
use crate::confirm::{ask_user, can_ask};
use crate::output::{self, print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stop the cluster with this id without asking. The command fails if another cluster owns the workflows.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    from: Option<String>,
    /// Accept the loss that an earlier run of the command has shown with this code, and no other loss.
    #[arg(long, value_name = "CODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    accept_loss: Option<String>,
    /// Run at once, although the backup store is down. Nothing stops the owner until the store is back, so stop it
    /// yourself. Its writes that have not arrived here are lost.
    #[arg(long, conflicts_with = "accept_loss")]
    without_bucket: bool,
    /// Take over even though closed runs have passed their retention since the restore point. Those runs are then
    /// deleted permanently.
    #[arg(long)]
    delete_expired: bool,
    /// How long to wait for the takeover to finish.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut request = TakeOverRequest {
        accept_loss: args.accept_loss.clone().unwrap_or_default(),
        without_bucket: args.without_bucket,
        delete_expired: args.delete_expired,
        ..TakeOverRequest::default()
    };
    loop {
        let state = repeat(&args.target, args.timeout, async |admin| call(admin, &request).await).await?;
        match state {
            State::Plan(plan) if request.from.is_empty() => {
                confirm(&args, &plan).await?;
                request.from = plan.owner_id;
                request.stop = plan.stop;
            }
            State::Loss(loss) if can_ask() && args.accept_loss.is_none() => {
                confirm_loss(&request.from, &loss).await?;
                request.accept_loss = loss.code;
            }
            State::Loss(loss) => {
                report_loss(&args, &request.from, &loss);
                return Ok(Outcome::Unhealthy);
            }
            State::Result(result) => {
                ensure!(
                    args.from.as_ref() != Some(&result.cluster_id),
                    "nothing was changed: --address leads to cluster {} itself, which is running; run the command at \
                     the site that should take over",
                    result.cluster_id
                );
                report_result(&args, &request.from, &result);
                return Ok(Outcome::Done);
            }
            State::Plan(_) | State::WaitingFor(_) => bail!("the server sent an unexpected response"),
        }
    }
}

async fn call(admin: &mut Admin, request: &TakeOverRequest) -> Result<Reply<State>, Status> {
    let response = admin.take_over(with_deadline(request.clone(), CALL_TIMEOUT)).await?;
    match response.into_inner().state {
        Some(State::WaitingFor(reason)) => Ok(Reply::Waiting(reason)),
        Some(state) => Ok(Reply::Done(state)),
        None => Err(Status::failed_precondition("the server is newer than this command")),
    }
}

async fn confirm(args: &Args, plan: &TakeOverPlan) -> anyhow::Result<()> {
    let owner = &plan.owner_id;
    if let Some(from) = &args.from {
        ensure!(from == owner, "{}", owned_by(owner).message);
    }
    plan.notes.iter().for_each(output::warn);
    if args.without_bucket {
        output::warn(format_args!(
            "nothing stops cluster {owner} until the backup store is back"
        ));
    }
    if args.from.is_some() {
        return Ok(());
    }

    ensure!(
        can_ask(),
        "nothing was changed; to stop cluster {owner} and run its workflows here, add --from {owner}"
    );
    ask_user(&format!("Stop cluster {owner} and run its workflows here?")).await
}

async fn confirm_loss(owner: &str, loss: &TakeOverLoss) -> anyhow::Result<()> {
    loss.lines.iter().for_each(print_line);
    if ask_user("Stop all workers now. Accept this loss?").await.is_ok() {
        return Ok(());
    }
    if loss.is_owner_stopped {
        bail!("this cluster stays held. {}", how_to_call_off(owner));
    }
    bail!("nothing was changed")
}

fn how_to_call_off(owner: &str) -> String {
    format!("{owner} has been told to stop. To call the takeover off, run `bristlecone cluster resume` there.")
}

fn report_loss(args: &Args, owner: &str, loss: &TakeOverLoss) {
    if args.accept_loss.is_some() {
        output::warn("the code in --accept-loss is not for this loss");
    }
    if args.target.output == Output::Json {
        print_json(&json!({
            "running": false,
            "from": owner,
            "loss": loss.lines,
            "accept_loss": loss.code,
        }));
        return;
    }

    loss.lines.iter().for_each(print_line);
    print_line(format_args!(
        "Stop all workers, then repeat with --accept-loss {}.",
        loss.code
    ));
    if loss.is_owner_stopped {
        print_line(how_to_call_off(owner));
    }
}

fn report_result(args: &Args, former_owner: &str, result: &TakeOverResult) {
    result.notes.iter().for_each(output::warn);
    if !result.is_recorded {
        output::warn("the owner log does not name this cluster yet, so make sure that no other cluster runs");
    }
    if !result.is_backed_up {
        output::warn("this cluster has no restore point of its own yet; see `bristlecone backup status`");
    }

    let restore = result.restore.as_ref();
    let destination = Some(&result.backup_destination).filter(|uri| !uri.is_empty());
    if args.target.output == Output::Json {
        print_json(&json!({
            "running": true,
            "cluster_id": result.cluster_id,
            "source_cluster_id": restore.map(|restore| &restore.source_cluster_id),
            "point": restore.map(|restore| &restore.point_id),
            "time": restore.and_then(|restore| restore.point_time).map(|time| time.to_string()),
            "has_every_write": result.is_lossless,
            "recorded": result.is_recorded,
            "backed_up": result.is_backed_up,
            "backups_continue_to": destination,
        }));
        return;
    }

    if result.is_lossless && !former_owner.is_empty() {
        print_line(format_args!(
            "{former_owner} has stopped. Its final point is applied. Nothing was lost."
        ));
    }
    print_line(describe_running(result));
    if destination.is_none() {
        print_line("It has no backup schedule; set one with `bristlecone backup schedule`.");
    }
}

fn describe_running(result: &TakeOverResult) -> String {
    let stays_backed_up = result.is_backed_up && !result.backup_destination.is_empty();
    let backed_up = if stays_backed_up { " and backed up" } else { "" };
    format!(
        "Cluster {} is running{backed_up}. Send clients and workers here.",
        result.cluster_id
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_called_backed_up_only_with_a_point_and_a_schedule() {
        let describe = |is_backed_up, destination: &str| {
            describe_running(&TakeOverResult {
                cluster_id: "b7c2".into(),
                is_backed_up,
                backup_destination: destination.into(),
                ..TakeOverResult::default()
            })
        };
        assert_eq!(
            describe(true, "s3://backups"),
            "Cluster b7c2 is running and backed up. Send clients and workers here."
        );
        for text in [describe(false, "s3://backups"), describe(true, "")] {
            assert_eq!(text, "Cluster b7c2 is running. Send clients and workers here.");
        }
    }
}

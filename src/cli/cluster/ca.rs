//! `bristlecone cluster ca`: shows the CAs that nodes trust for TLS between them, and rotates the cluster's built-in
//! CA. A rotation has several stages, and the cluster's *common stage* is the lowest that any member has reached.

use std::time::Duration;

use bristlecone_base::tls::format_time;
use bristlecone_engine::metadata::peer_credentials::common_stage;
use bristlecone_proto::admin::describe_ca_response::Member;
use bristlecone_proto::admin::{DescribeCaRequest, DescribeCaResponse, RotateCaRequest};
use bristlecone_proto::record::CaRotation;
use bristlecone_proto::record::ca_rotation::Stage;
use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::super::Outcome;
use super::client::{Admin, REQUEST_TIMEOUT, Target, rpc_error};
use super::view::list;
use super::{Output, table};
use crate::output::{print_json, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each member's CAs and certificate, and the progress of a rotation.
    Status(Target),
    /// Replace the built-in CA without downtime, and revoke all join tokens.
    ///
    /// This locks out removed nodes permanently. The rotation completes only when every member has taken part, so start
    /// or remove members that are down. No node can join in the meantime.
    Rotate(RotateArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// Keep the join tokens valid. Do not use this after a compromise: a removed node could join again with them.
    #[arg(long)]
    keep_tokens: bool,
    /// How long to wait for the rotation to complete. After a timeout, the rotation continues in the background.
    #[arg(long, default_value = "1m", value_name = "DURATION", value_parser = crate::duration::up_to_a_day)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// One member, as it is shown.
#[derive(Debug, Serialize)]
struct Row {
    id: u64,
    name: String,
    /// `built-in`, `external`, `off`, or `unknown` if the member does not respond.
    tls: &'static str,
    cas: Vec<String>,
    certificate_expires: Option<String>,
    rotation_stage: Option<String>,
}

pub(super) async fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Status(target) => {
            let status = describe(&mut target.connect(REQUEST_TIMEOUT).await?).await?;
            Ok(print(status, target.output))
        }
        Command::Rotate(args) => rotate(args).await,
    }
}

async fn rotate(
    RotateArgs {
        keep_tokens,
        timeout,
        target,
    }: RotateArgs,
) -> anyhow::Result<Outcome> {
    let until = Instant::now() + timeout;
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    admin
        .rotate_ca(RotateCaRequest { keep_tokens })
        .await
        .map_err(rpc_error)?;
    let mut status = describe(&mut admin).await?;
    while active(&status).is_some() && Instant::now() < until {
        sleep(POLL_INTERVAL).await;
        status = describe(&mut admin).await?;
    }
    let outcome = print(status, target.output);
    if !keep_tokens && target.output == Output::Table {
        print_line("the rotation revokes all join tokens; new nodes need one from `bristlecone cluster token create`");
    }
    Ok(outcome)
}

async fn describe(admin: &mut Admin) -> anyhow::Result<DescribeCaResponse> {
    Ok(admin
        .describe_ca(DescribeCaRequest {})
        .await
        .map_err(rpc_error)?
        .into_inner())
}

fn active(status: &DescribeCaResponse) -> Option<&CaRotation> {
    status
        .rotation
        .as_ref()
        .filter(|rotation| common_stage(rotation) < Stage::Complete)
}

fn print(status: DescribeCaResponse, output: Output) -> Outcome {
    let rotation = active(&status).cloned();
    let waiting_for: Vec<u64> = rotation.iter().flat_map(laggards).collect();
    let rows: Vec<Row> = status
        .members
        .into_iter()
        .map(|member| Row::new(member, rotation.as_ref()))
        .collect();
    match output {
        Output::Json => {
            print_json(&json!({ "nodes": rows, "rotating": rotation.is_some(), "waiting_for": waiting_for }));
        }
        Output::Table => print_table(rows, &waiting_for),
    }
    if rotation.is_some() {
        Outcome::Unhealthy
    } else {
        Outcome::Done
    }
}

fn print_table(rows: Vec<Row>, waiting_for: &[u64]) {
    let mut shown = table(&["NODE", "NAME", "TLS", "TRUSTED CAS", "CERTIFICATE EXPIRES", "ROTATION"]);
    for Row {
        id,
        name,
        tls,
        cas,
        certificate_expires,
        rotation_stage,
    } in rows
    {
        let [expires, stage] = [certificate_expires, rotation_stage].map(|cell| cell.unwrap_or_else(|| "-".into()));
        shown.add_row([id.to_string(), name, tls.into(), list(&cas), expires, stage]);
    }
    print_line(&shown);
    if !waiting_for.is_empty() {
        let nodes = list(waiting_for);
        print_line(format_args!(
            "the rotation is waiting for nodes {nodes}; start or remove any that are down"
        ));
    }
}

/// Returns the members that the others are waiting for.
fn laggards(rotation: &CaRotation) -> impl Iterator<Item = u64> {
    let common = i32::from(common_stage(rotation));
    rotation
        .stages
        .iter()
        .filter(move |(_, stage)| **stage == common)
        .map(|(node_id, _)| *node_id)
}

impl Row {
    fn new(member: Member, rotation: Option<&CaRotation>) -> Self {
        let stage = rotation.and_then(|rotation| Stage::try_from(*rotation.stages.get(&member.node_id)?).ok());
        let tls = match &member.tls {
            Some(tls) if tls.is_external => "external",
            Some(_) => "built-in",
            None if member.responds => "off",
            None => "unknown",
        };
        let status = member.tls.unwrap_or_default();
        Self {
            id: member.node_id,
            name: member.name,
            tls,
            cas: status.authority_ids,
            certificate_expires: status.certificate_expires.map(|time| format_time(time.seconds)),
            rotation_stage: stage.map(|stage| format!("{stage:?}").to_lowercase()),
        }
    }
}

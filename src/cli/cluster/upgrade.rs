//! `bristlecone cluster upgrade`: shows the progress of a rolling upgrade, and finalizes it. Finalizing raises the
//! cluster's feature level, which determines the data formats that it uses, to the *target level*.

use bristlecone_proto::admin::{
    FinalizeUpgradeRequest, FinalizeUpgradeResponse, MemberLevels, UpgradeStatusRequest, UpgradeStatusResponse,
};
use clap::Subcommand;
use serde_json::{Value, json};

use super::super::{Outcome, help};
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use super::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the cluster's feature level, the levels that each member supports, and what prevents finalizing.
    #[command(after_help = help::CLUSTER_UPGRADE_STATUS)]
    Status(Target),
    /// Enable the new version's features. After this, no node can be rolled back to the old version.
    ///
    /// Every member must be running the new version. The command is safe to repeat.
    Finalize(Target),
}

pub(super) async fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Status(target) => status(&target).await,
        Command::Finalize(target) => finalize(&target).await,
    }
}

async fn status(target: &Target) -> anyhow::Result<Outcome> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let status = admin
        .upgrade_status(UpgradeStatusRequest {})
        .await
        .map_err(rpc_error)?
        .into_inner();
    match target.output {
        Output::Json => print_json(&to_json(&status)),
        Output::Table => print_table(&status),
    }
    Ok(if status.blockers.is_empty() {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

async fn finalize(target: &Target) -> anyhow::Result<Outcome> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let response = admin
        .finalize_upgrade(FinalizeUpgradeRequest {})
        .await
        .map_err(rpc_error)?;
    let FinalizeUpgradeResponse {
        previous_level,
        feature_level,
    } = response.into_inner();
    match target.output {
        Output::Json => print_json(&json!({ "previous_level": previous_level, "feature_level": feature_level })),
        Output::Table if previous_level == feature_level => print_line(format_args!(
            "the cluster is already at feature level {feature_level}, the highest that its members support"
        )),
        Output::Table => {
            print_line(format_args!(
                "the cluster moved from feature level {previous_level} to {feature_level}"
            ));
        }
    }
    Ok(Outcome::Done)
}

/// The stage of an upgrade.
#[derive(Debug, Clone, Copy, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// No member supports a level above the cluster's.
    Finalized,
    /// Every member supports the target level.
    Ready,
    Blocked,
}

impl State {
    fn of(status: &UpgradeStatusResponse) -> Self {
        match (status.target_level > status.feature_level, status.blockers.is_empty()) {
            (false, _) => Self::Finalized,
            (true, true) => Self::Ready,
            (true, false) => Self::Blocked,
        }
    }
}

fn to_json(status: &UpgradeStatusResponse) -> Value {
    let node = |member: &MemberLevels| {
        json!({
            "id": member.node_id,
            "name": member.name,
            "version": member.version,
            "responds": member.feature_level_locked.is_some(),
            "feature_level_min": member.feature_level_min,
            "feature_level_max": member.feature_level_max,
            "feature_level_locked": member.feature_level_locked,
        })
    };
    json!({
        "state": State::of(status),
        "feature_level": status.feature_level,
        "target_level": status.target_level,
        "nodes": status.members.iter().map(node).collect::<Vec<_>>(),
        "blockers": status.blockers,
    })
}

fn print_table(status: &UpgradeStatusResponse) {
    let mut rows = table(&["NODE", "NAME", "VERSION", "RESPONDS", "MIN", "MAX", "LOCKED"]);
    for member in &status.members {
        rows.add_row([
            member.node_id.to_string(),
            member.name.clone(),
            member.version.clone(),
            if member.feature_level_locked.is_some() {
                "yes"
            } else {
                "no"
            }
            .to_string(),
            member.feature_level_min.to_string(),
            member.feature_level_max.to_string(),
            member
                .feature_level_locked
                .map_or("-".to_string(), |level| level.to_string()),
        ]);
    }
    let target = status.target_level;
    let summary = match State::of(status) {
        State::Finalized => "There is nothing to finalize.".to_string(),
        State::Ready => format!("Every member supports level {target}. Next: bristlecone cluster upgrade finalize"),
        State::Blocked => format!(
            "Level {target} cannot be finalized yet:\n  {}",
            status.blockers.join("\n  ")
        ),
    };
    print_line(format_args!(
        "Feature level: {}\n\n{rows}\n\n{summary}",
        status.feature_level
    ));
}

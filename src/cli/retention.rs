//! `bristlecone retention`: shows and changes how long a namespace keeps closed runs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_base::tls::client::ApiChannel;
use bristlecone_machine::retention::{self, KEY_PREFIX, OUTCOMES};
use bristlecone_machine::time::duration_nanos;
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::namespace::v1::{NamespaceConfig, NamespaceInfo, UpdateNamespaceInfo};
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, UpdateNamespaceRequest};
use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Subcommand};
use serde_json::{Map, json};

use crate::cluster::client::{REQUEST_TIMEOUT, retry, rpc_error};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};
use crate::task_queue::Scope;
use crate::{Outcome, duration};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the retention of each outcome.
    Describe(Scope),
    /// Set the retention of the named outcomes. Requires the namespace's admin role.
    ///
    /// The change also applies to runs that are already closed, so a shorter retention deletes runs permanently.
    Set(SetArgs),
    /// Reset outcomes to the namespace's default retention. Requires the namespace's admin role.
    Unset(UnsetArgs),
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("retentions").required(true).multiple(true)))]
pub(super) struct SetArgs {
    /// The retention of an outcome, such as failed=90d. The outcomes are completed, failed, timed-out, canceled,
    /// terminated and continued-as-new.
    #[arg(value_name = "OUTCOME=DURATION", value_parser = parse_entry, group = "retentions")]
    outcomes: Vec<(String, String)>,
    /// The retention of the outcomes that have none of their own.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, group = "retentions")]
    default: Option<Duration>,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
pub(super) struct UnsetArgs {
    /// The outcomes to reset.
    #[arg(value_name = "OUTCOME", required = true, value_parser = PossibleValuesParser::new(OUTCOMES.map(|it| it.1)))]
    outcomes: Vec<String>,
    #[command(flatten)]
    scope: Scope,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Describe(scope) => describe(&scope).await,
            Command::Set(SetArgs { outcomes, default, scope }) => {
                update(&scope, outcomes.into_iter().collect(), default).await
            }
            Command::Unset(UnsetArgs { outcomes, scope }) => {
                let data = outcomes.iter().map(|outcome| (format!("{KEY_PREFIX}{outcome}"), String::new()));
                update(&scope, data.collect(), None).await
            }
        }
    })
}

async fn describe(scope: &Scope) -> anyhow::Result<Outcome> {
    let request = DescribeNamespaceRequest { namespace: scope.namespace()?, ..Default::default() };
    let mut service = connect(scope).await?;
    let described = retry(&mut service, async |service| service.describe_namespace(request.clone()).await).await;
    let described = described.map_err(rpc_error)?;
    print(scope.target.output, &described.namespace_info.unwrap_or_default(), &described.config.unwrap_or_default());
    Ok(Outcome::Done)
}

async fn update(scope: &Scope, data: BTreeMap<String, String>, default: Option<Duration>) -> anyhow::Result<Outcome> {
    let workflow_execution_retention_ttl = default.map(TryInto::try_into).transpose()?;
    let request = UpdateNamespaceRequest {
        namespace: scope.namespace()?,
        update_info: Some(UpdateNamespaceInfo { data, ..Default::default() }),
        config: Some(NamespaceConfig { workflow_execution_retention_ttl, ..Default::default() }),
        ..Default::default()
    };
    let mut service = connect(scope).await?;
    let updated = retry(&mut service, async |service| service.update_namespace(request.clone()).await).await;
    let updated = updated.map_err(rpc_error)?;
    print(scope.target.output, &updated.namespace_info.unwrap_or_default(), &updated.config.unwrap_or_default());
    Ok(Outcome::Done)
}

async fn connect(scope: &Scope) -> anyhow::Result<WorkflowServiceClient<ApiChannel>> {
    Ok(WorkflowServiceClient::new(scope.target.channel(REQUEST_TIMEOUT).await?))
}

fn print(output: Output, info: &NamespaceInfo, config: &NamespaceConfig) {
    const SECOND: i64 = 1_000_000_000;
    let (own, default) =
        (retention::of_data(&info.data), duration_nanos(config.workflow_execution_retention_ttl.as_ref()));
    let outcomes = OUTCOMES
        .map(|(status, name)| (name, own.get(&status).unwrap_or(&default) / SECOND, !own.contains_key(&status)));
    match output {
        Output::Json => {
            let outcomes = outcomes.into_iter().map(|(name, seconds, is_default)| {
                (name.to_owned(), json!({ "seconds": seconds, "is_default": is_default }))
            });
            print_json(&json!({ "default_seconds": default / SECOND, "outcomes": outcomes.collect::<Map<_, _>>() }));
        }
        Output::Table => {
            let mut rows = table(&["OUTCOME", "RETENTION"]);
            rows.add_rows(outcomes.map(|(name, seconds, is_default)| {
                [name.to_owned(), format!("{}{}", exact(seconds), if is_default { " (default)" } else { "" })]
            }));
            print_line(&rows);
        }
    }
}

/// Formats seconds in the largest unit that divides them.
fn exact(seconds: i64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds % size == 0).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / size)
}

/// Parses `OUTCOME=DURATION` into an entry of a namespace's data.
fn parse_entry(text: &str) -> anyhow::Result<(String, String)> {
    let (outcome, period) = text.split_once('=').context("expected OUTCOME=DURATION")?;
    let key = format!("{KEY_PREFIX}{outcome}");
    retention::outcome_of(&key).ok_or_else(|| anyhow!("the outcomes are {}", OUTCOMES.map(|it| it.1).join(", ")))?;
    retention::period_of(period).context("expected a duration such as 36h or 90d")?;
    Ok((key, period.to_owned()))
}

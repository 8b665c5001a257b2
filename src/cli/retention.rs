//! `bristlecone retention`: shows and changes how long a namespace keeps closed runs.
//!
//! An *outcome* is the status with which a run closed, and each outcome can have its own retention, which is stored in
//! the namespace's data. A shorter retention deletes no runs during a *grace period*, unless it is confirmed.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bristlecone_backup::format_time;
use bristlecone_base::tls::client::ApiChannel;
use bristlecone_machine::retention::{self, KEY_PREFIX, OUTCOMES, format_period};
use bristlecone_proto::admin::{PendingRetention, PreviewRetentionRequest, PreviewRetentionResponse, RetentionLoss};
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::namespace::v1::{NamespaceConfig, NamespaceInfo, UpdateNamespaceInfo};
use bristlecone_proto::temporal::api::workflowservice::v1::{DescribeNamespaceRequest, UpdateNamespaceRequest};
use bristlecone_proto::time::{duration_nanos, nanos};
use clap::builder::PossibleValuesParser;
use clap::{ArgGroup, Subcommand};
use serde_json::{Map, json};

use crate::cluster::client::{REQUEST_TIMEOUT, call_with_retries, retry, rpc_error, with_deadline};
use crate::cluster::{Output, table};
use crate::confirm::Confirmation;
use crate::output::{print_json, print_line, quoted};
use crate::task_queue::Scope;
use crate::{Outcome, duration};

/// The timeout of a preview, in which the server searches for the runs that a change would delete.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the retention of each outcome, and any changes that are still in their grace period.
    ///
    /// When a retention is shortened with Temporal's tools, the change deletes no runs until a grace period has passed.
    Describe(Scope),
    /// Set the retention of the named outcomes. Requires the namespace's admin role.
    ///
    /// The change also applies to runs that have already closed. If it shortens their retention, the command shows the
    /// affected runs and asks for confirmation. Once you confirm, there is no grace period: runs that are past the new
    /// retention are deleted permanently.
    Set(SetArgs),
    /// Reset outcomes to the namespace's default retention. Requires the namespace's admin role.
    ///
    /// If the default is shorter, this deletes runs in the same way as `retention set`, and asks for confirmation
    /// first.
    Unset(UnsetArgs),
    /// Undo the retention changes that are still in their grace period, so that they delete no runs. Requires the
    /// namespace's admin role.
    Undo(Scope),
    /// End the grace period of a shortened retention now. Requires the namespace's admin role.
    ///
    /// This permanently deletes the runs that are past the new retention. The command shows them and asks for
    /// confirmation first.
    Confirm(ChangeArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct ChangeArgs {
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("retentions").required(true).multiple(true)))]
pub(super) struct SetArgs {
    /// The retention of an outcome, such as failed=90d. The outcomes are completed, failed, timed-out, canceled,
    /// terminated and continued-as-new.
    #[arg(value_name = "OUTCOME=DURATION", value_parser = parse_entry, group = "retentions")]
    outcomes: Vec<(String, String)>,
    /// The retention for all outcomes that do not have their own.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, group = "retentions")]
    default: Option<Duration>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct UnsetArgs {
    /// The outcomes to reset.
    #[arg(value_name = "OUTCOME", required = true)]
    #[arg(value_parser = PossibleValuesParser::new(OUTCOMES.map(|(_, name)| name)))]
    outcomes: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        let scope = match command {
            Command::Describe(scope) => scope,
            Command::Set(SetArgs {
                outcomes,
                default,
                change,
            }) => {
                set(&change, outcomes.into_iter().collect(), default).await?;
                change.scope
            }
            Command::Unset(UnsetArgs { outcomes, change }) => {
                // An empty value makes the outcome use the default retention again.
                let data = outcomes
                    .iter()
                    .map(|outcome| (format!("{KEY_PREFIX}{outcome}"), String::new()));
                set(&change, data.collect(), None).await?;
                change.scope
            }
            Command::Undo(scope) => {
                let undo = preview(&scope, PreviewRetentionRequest::default())
                    .await?
                    .pending
                    .and_then(|pending| pending.undo);
                update(
                    &scope,
                    undo.context("there is nothing to undo: no change is in its grace period")?,
                )
                .await?;
                scope
            }
            Command::Confirm(change) => {
                apply(
                    &change,
                    PreviewRetentionRequest {
                        include_pending: true,
                        ..Default::default()
                    },
                    None,
                )
                .await?;
                change.scope
            }
        };
        describe(&scope).await
    })
}

async fn describe(scope: &Scope) -> anyhow::Result<Outcome> {
    let request = DescribeNamespaceRequest {
        namespace: scope.namespace()?,
        ..Default::default()
    };
    let mut service = connect(scope).await?;
    let described = retry(&mut service, async |service| {
        service.describe_namespace(request.clone()).await
    })
    .await;
    let described = described.map_err(rpc_error)?;
    let info = described.namespace_info.unwrap_or_default();
    let pending = match info.state() {
        NamespaceState::Deleted | NamespaceState::SoftDeleted => None,
        _ => preview(scope, PreviewRetentionRequest::default()).await?.pending,
    };
    print(
        scope.target.output,
        &info,
        &described.config.unwrap_or_default(),
        pending,
    );
    Ok(Outcome::Done)
}

async fn set(args: &ChangeArgs, data: BTreeMap<String, String>, default: Option<Duration>) -> anyhow::Result<()> {
    let default_retention = default.map(TryInto::try_into).transpose()?;
    let change = UpdateNamespaceRequest {
        namespace: args.scope.namespace()?,
        update_info: Some(UpdateNamespaceInfo {
            data: data.clone(),
            ..Default::default()
        }),
        config: Some(NamespaceConfig {
            workflow_execution_retention_ttl: default_retention,
            ..Default::default()
        }),
        ..Default::default()
    };
    apply(
        args,
        PreviewRetentionRequest {
            default_retention,
            data,
            ..Default::default()
        },
        Some(change),
    )
    .await
}

/// Shows what a change deletes. If it deletes nothing, or the user agrees, makes the change without a grace period.
async fn apply(
    args: &ChangeArgs,
    request: PreviewRetentionRequest,
    change: Option<UpdateNamespaceRequest>,
) -> anyhow::Result<()> {
    let scope = &args.scope;
    let PreviewRetentionResponse { loss, confirmation, .. } = preview(scope, request).await?;
    if let Some(loss) = loss.filter(|loss| loss.closed_runs != Some(0)) {
        args.confirmation.ask(describe_loss(&scope.namespace()?, &loss)).await?;
    }
    if let Some(change) = change {
        update(scope, change).await?;
    }
    if let Some(confirmation) = confirmation {
        let confirmed = call_with_retries(&scope.target, async |admin| {
            admin.confirm_retention(confirmation.clone()).await
        });
        confirmed.await.context(
            "the retention is set, but its grace period may still be running; check with `bristlecone retention \
             describe`",
        )?;
    }
    Ok(())
}

async fn preview(scope: &Scope, request: PreviewRetentionRequest) -> anyhow::Result<PreviewRetentionResponse> {
    let request = PreviewRetentionRequest {
        namespace: scope.namespace()?,
        ..request
    };
    let mut admin = scope.target.connect(PREVIEW_TIMEOUT).await?;
    let previewed = retry(&mut admin, async |admin| {
        admin
            .preview_retention(with_deadline(request.clone(), PREVIEW_TIMEOUT))
            .await
    });
    previewed.await.map_err(rpc_error)
}

async fn update(scope: &Scope, request: UpdateNamespaceRequest) -> anyhow::Result<()> {
    let mut service = connect(scope).await?;
    let updated = retry(&mut service, async |service| {
        service.update_namespace(request.clone()).await
    })
    .await;
    updated.map(drop).map_err(rpc_error)
}

async fn connect(scope: &Scope) -> anyhow::Result<WorkflowServiceClient<ApiChannel>> {
    Ok(WorkflowServiceClient::new(scope.target.channel(REQUEST_TIMEOUT).await?))
}

fn describe_loss(namespace: &str, loss: &RetentionLoss) -> String {
    let count =
        |runs: Option<i64>| runs.map_or("unknown (the count did not finish)".to_owned(), |runs| runs.to_string());
    let mut lines = vec![
        format!(
            "This shortens the retention of namespace {namespace:?}: {}",
            loss.changes.join("; ")
        ),
        format!("Closed runs that it applies to: {}", count(loss.closed_runs)),
        format!(
            "Of those, deleted immediately and permanently: {}",
            count(loss.expired_runs)
        ),
    ];
    lines.extend(loss.sample.first().map(|_| "For example:".to_owned()));
    lines.extend(loss.sample.iter().map(|run| {
        let closed = format_time(run.close_time.as_ref().map_or(0, nanos));
        format!(
            "  {}  {}  {} at {closed}",
            run.id.escape_debug(),
            run.run_id.escape_debug(),
            run.outcome
        )
    }));
    lines.join("\n")
}

fn print(output: Output, info: &NamespaceInfo, config: &NamespaceConfig, pending: Option<PendingRetention>) {
    const SECOND: i64 = 1_000_000_000;
    let own = retention::of_data(&info.data);
    let default = duration_nanos(config.workflow_execution_retention_ttl.as_ref());
    let outcomes =
        OUTCOMES.map(|(status, name)| (name, *own.get(&status).unwrap_or(&default), !own.contains_key(&status)));
    let pending = pending.map(|pending| (format_time(pending.until.as_ref().map_or(0, nanos)), pending.changes));
    match output {
        Output::Json => {
            let outcomes = outcomes.into_iter().map(|(name, period, is_default)| {
                (
                    name.to_owned(),
                    json!({ "seconds": period / SECOND, "is_default": is_default }),
                )
            });
            print_json(&json!({
                "default_seconds": default / SECOND,
                "outcomes": outcomes.collect::<Map<_, _>>(),
                "pending": pending.map(|(until, changes)| json!({ "until": until, "changes": changes })),
            }));
        }
        Output::Table => {
            let mut rows = table(&["OUTCOME", "RETENTION"]);
            rows.add_rows(outcomes.map(|(name, period, is_default)| {
                [
                    name.to_owned(),
                    format!(
                        "{}{}",
                        format_period(period),
                        if is_default { " (default)" } else { "" }
                    ),
                ]
            }));
            print_line(&rows);
            if let Some((until, changes)) = pending {
                let changes = changes.join("; ");
                let namespace = quoted(&info.name);
                print_line(format_args!(
                    "\nShortened: {changes}\nThe grace period ends at {until}. Until then:"
                ));
                print_line(format_args!(
                    "  bristlecone retention undo -n {namespace}      # keep the runs"
                ));
                print_line(format_args!(
                    "  bristlecone retention confirm -n {namespace}   # show what will be deleted"
                ));
            }
        }
    }
}

/// Parses `OUTCOME=DURATION` into an entry of a namespace's data.
fn parse_entry(text: &str) -> anyhow::Result<(String, String)> {
    let (outcome, period) = text.split_once('=').context("expected OUTCOME=DURATION")?;
    let key = format!("{KEY_PREFIX}{outcome}");
    retention::outcome_of(&key)
        .ok_or_else(|| anyhow!("the outcomes are {}", OUTCOMES.map(|(_, name)| name).join(", ")))?;
    retention::period_of(period).context("expected a duration such as 36h or 90d")?;
    Ok((key, period.to_owned()))
}

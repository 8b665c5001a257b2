//! `bristlecone task-queue`: lists task queues, and changes and shows their concurrency limits. `workflow limit` reuses
//! the arguments and the handlers of the limit commands. The *subject* of a limit is a task queue or a workflow type.

mod list;
mod unused;
mod view;

use anyhow::Context;
use bristlecone_proto::admin::{
    DescribeConcurrencyLimitRequest, LimitedQueue, ListConcurrencyLimitsRequest, SetConcurrencyLimitRequest,
    UnsetConcurrencyLimitRequest,
};
use clap::{ArgGroup, Subcommand};

use super::cluster::client::{REQUEST_TIMEOUT, Target, call_with_retries, retry, rpc_error};
use super::{Outcome, help};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the task queues that have a waiting task or were polled in the last five minutes.
    List(list::Args),
    /// Limit how many activity attempts of a task queue run at the same time, across all workers.
    #[command(subcommand, after_help = help::TASK_QUEUE_LIMIT)]
    Limit(LimitCommand),
}

#[derive(Debug, Subcommand)]
pub(super) enum LimitCommand {
    /// Set limits, and keep the queue's other limits. Requires the namespace's admin role.
    ///
    /// A limit of 0 stops the dispatch of activities. Running attempts are never interrupted. Attempts that started
    /// while the queue had no limit do not count towards the new limit.
    Set(SetArgs<QueueArgs>),
    /// Remove limits. Requires the namespace's admin role.
    Unset(UnsetArgs<QueueArgs>),
    /// Show a queue's limits, its running and waiting activities, and the keys that are at their limit.
    Describe(DescribeArgs<QueueArgs>),
    /// List the task queues of a namespace that have limits.
    List(Scope),
}

#[derive(Debug, clap::Args)]
pub(super) struct Scope {
    /// The namespace [default: default].
    #[arg(long, short, env = "TEMPORAL_NAMESPACE", value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    pub(super) target: Target,
}

/// The arguments that select what is limited.
pub(super) trait Subject: clap::Args {
    /// Returns the subject's task queue or workflow type, without a limit.
    fn into_parts(self) -> (LimitedQueue, Scope);
}

#[derive(Debug, clap::Args)]
pub(super) struct QueueArgs {
    /// The task queue.
    #[arg(long, short, value_name = "NAME")]
    task_queue: String,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(super) struct SetArgs<S: Subject> {
    /// Limit for all fairness keys together.
    #[arg(long, value_name = "COUNT", group = "limits")]
    max: Option<u32>,
    /// Limit for each fairness key that has no limit of its own. All tasks and workflows without a key count as one
    /// key.
    #[arg(long, value_name = "COUNT", group = "limits")]
    per_key: Option<u32>,
    /// Limit for one fairness key. May be repeated. An empty KEY stands for the tasks and workflows that have no key.
    #[arg(long, value_name = "KEY=COUNT", value_parser = parse_key_limit, group = "limits")]
    key: Vec<(String, u32)>,
    /// A note that `describe` shows until the next change.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    subject: S,
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(super) struct UnsetArgs<S: Subject> {
    /// Remove all limits: the total, the per-key default, and the limits of individual keys.
    #[arg(long, group = "limits", conflicts_with_all = ["max", "per_key", "key"])]
    all: bool,
    /// Remove the limit for all fairness keys together.
    #[arg(long, group = "limits")]
    max: bool,
    /// Remove the limit for fairness keys that have no limit of their own.
    #[arg(long, group = "limits")]
    per_key: bool,
    /// Remove the limit of one fairness key. May be repeated.
    #[arg(long, value_name = "KEY", group = "limits")]
    key: Vec<String>,
    /// A note that `describe` shows until the next change.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    subject: S,
}

#[derive(Debug, clap::Args)]
pub(super) struct DescribeArgs<S: Subject> {
    /// Show this fairness key instead of the 100 busiest. May be repeated.
    #[arg(long, value_name = "KEY")]
    key: Vec<String>,
    #[command(flatten)]
    subject: S,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::List(args) => list::run(args).await,
            Command::Limit(LimitCommand::Set(args)) => set(args).await,
            Command::Limit(LimitCommand::Unset(args)) => unset(args).await,
            Command::Limit(LimitCommand::Describe(args)) => describe(args).await,
            Command::Limit(LimitCommand::List(scope)) => list(scope, false).await,
        }
    })
}

pub(super) async fn set(args: SetArgs<impl Subject>) -> anyhow::Result<Outcome> {
    let (subject, scope) = args.subject.into_parts();
    let request = SetConcurrencyLimitRequest {
        namespace: scope.namespace()?,
        task_queue: subject.task_queue.clone(),
        workflow_type: subject.workflow_type.clone(),
        queue_max: args.max,
        key_default_max: args.per_key,
        key_max: args.key.into_iter().collect(),
        reason: args.reason.unwrap_or_default(),
    };
    let set = call_with_retries(&scope.target, async |admin| {
        admin.set_concurrency_limit(request.clone()).await
    })
    .await?;
    view::print_limit(
        scope.target.output,
        &LimitedQueue {
            limit: set.limit,
            ..subject.clone()
        },
    );
    unused::warn_if_unused(&scope.target, request.namespace, &subject).await;
    Ok(Outcome::Done)
}

pub(super) async fn unset(args: UnsetArgs<impl Subject>) -> anyhow::Result<Outcome> {
    let (subject, scope) = args.subject.into_parts();
    let request = UnsetConcurrencyLimitRequest {
        namespace: scope.namespace()?,
        task_queue: subject.task_queue.clone(),
        workflow_type: subject.workflow_type.clone(),
        queue_max: args.max,
        key_default_max: args.per_key,
        keys: args.key,
        all: args.all,
        reason: args.reason.unwrap_or_default(),
    };
    let left = call_with_retries(&scope.target, async |admin| {
        admin.unset_concurrency_limit(request.clone()).await
    })
    .await?;
    view::print_limit(
        scope.target.output,
        &LimitedQueue {
            limit: left.limit,
            ..subject
        },
    );
    Ok(Outcome::Done)
}

pub(super) async fn describe(args: DescribeArgs<impl Subject>) -> anyhow::Result<Outcome> {
    let (subject, scope) = args.subject.into_parts();
    let request = DescribeConcurrencyLimitRequest {
        namespace: scope.namespace()?,
        task_queue: subject.task_queue.clone(),
        workflow_type: subject.workflow_type.clone(),
        fairness_keys: args.key,
    };
    let described = call_with_retries(&scope.target, async |admin| {
        admin.describe_concurrency_limit(request.clone()).await
    })
    .await?;
    match &described.queue {
        Some(queue) => view::print_queue(scope.target.output, queue),
        None => view::print_limit(scope.target.output, &subject),
    }
    Ok(view::outcome(described.queue.as_slice()))
}

/// Lists a namespace's limits on workflows if `of_workflows` is set, and otherwise its limits on task queues.
pub(super) async fn list(scope: Scope, of_workflows: bool) -> anyhow::Result<Outcome> {
    let mut request = ListConcurrencyLimitsRequest {
        namespace: scope.namespace()?,
        ..Default::default()
    };
    let mut admin = scope.target.connect(REQUEST_TIMEOUT).await?;
    let mut limits = Vec::new();
    loop {
        let page = retry(&mut admin, async |admin| {
            admin.list_concurrency_limits(request.clone()).await
        })
        .await;
        let page = page.map_err(rpc_error)?;
        limits.extend(if of_workflows { page.workflows } else { page.queues });
        if page.next_page_token.is_empty() {
            break;
        }
        request.next_page_token = page.next_page_token;
    }
    let title = if of_workflows { "WORKFLOW TYPE" } else { "TASK QUEUE" };
    view::print_list(scope.target.output, title, &limits);
    Ok(view::outcome(&limits))
}

impl Subject for QueueArgs {
    fn into_parts(self) -> (LimitedQueue, Scope) {
        (
            LimitedQueue {
                task_queue: self.task_queue,
                ..LimitedQueue::default()
            },
            self.scope,
        )
    }
}

impl Scope {
    pub(super) fn namespace(&self) -> anyhow::Result<String> {
        Ok(self
            .namespace
            .clone()
            .or(self.target.profile_namespace()?)
            .unwrap_or_else(|| "default".to_owned()))
    }
}

/// Parses `KEY=COUNT`. The key may itself contain `=`.
fn parse_key_limit(text: &str) -> anyhow::Result<(String, u32)> {
    let (key, count) = text.rsplit_once('=').context("expected KEY=COUNT")?;
    Ok((key.to_owned(), count.parse().context("COUNT must be a whole number")?))
}

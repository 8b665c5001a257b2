//! `bristlecone workflow limit`: changes and shows the limits on running workflows.

use bristlecone_proto::admin::LimitedQueue;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Subcommand};

use crate::Outcome;
use crate::task_queue::{self, DescribeArgs, Scope, SetArgs, Subject, UnsetArgs};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set limits, and keep the type's other limits. Requires the namespace's admin role.
    ///
    /// Starts above the limit still succeed, but their runs wait in a queue until there is room. A limit of 0 makes all
    /// new runs wait. Runs that are already running count towards the limit, but are never interrupted.
    Set(SetArgs<TypeArgs>),
    /// Remove limits. Requires the namespace's admin role.
    Unset(UnsetArgs<TypeArgs>),
    /// Show a type's limits, its running and waiting workflows, and the keys that are at their limit.
    Describe(DescribeArgs<TypeArgs>),
    /// List the workflow limits of a namespace.
    List(Scope),
}

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("types").required(true)))]
pub(crate) struct TypeArgs {
    /// The workflow type.
    #[arg(long = "type", value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), group = "types")]
    workflow_type: Option<String>,
    /// Select the limits on all workflow types together. They apply in addition to each type's own limits.
    #[arg(long, group = "types")]
    all_types: bool,
    #[command(flatten)]
    scope: Scope,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    crate::serve::block_on(async {
        match command {
            Command::Set(args) => task_queue::set(args).await,
            Command::Unset(args) => task_queue::unset(args).await,
            Command::Describe(args) => task_queue::describe(args).await,
            Command::List(scope) => task_queue::list(scope, true).await,
        }
    })
}

impl Subject for TypeArgs {
    fn into_parts(self) -> (LimitedQueue, Scope) {
        // The empty type stands for all workflow types together.
        let workflow_type = if self.all_types {
            Some(String::new())
        } else {
            self.workflow_type
        };
        (
            LimitedQueue {
                workflow_type,
                ..LimitedQueue::default()
            },
            self.scope,
        )
    }
}

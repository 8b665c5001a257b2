//! Test workflows that interact with child and external workflows.

use temporalio_macros::{workflow, workflow_methods};
use temporalio_sdk::{ChildWorkflowOptions, ParentClosePolicy, SignalWorkflowOptions, WorkflowContext, WorkflowResult};

use super::workflows::{Fails, Greeting, Inbox, Sleeper};

/// Runs a child to completion, signals a child through both signal APIs, cancels a child, awaits a child that fails,
/// and signals a workflow that does not exist. Returns the outcome of each step.
#[workflow]
#[derive(Default)]
pub struct Parent;

#[workflow_methods]
impl Parent {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, prefix: String) -> WorkflowResult<Vec<String>> {
        let id = |name: &str| ChildWorkflowOptions::workflow_id(format!("{prefix}-{name}"));
        let mut outcomes = Vec::new();
        let greeting = ctx
            .start_child_workflow(Greeting::run, "child".to_string(), id("greeting"))
            .await?;
        outcomes.push(greeting.result().await?);

        let inbox = ctx.start_child_workflow(Inbox::run, (), id("inbox")).await?;
        inbox
            .signal(Inbox::put, "one".to_string(), SignalWorkflowOptions::default())
            .await?;
        let outside = ctx.external_workflow(format!("{prefix}-inbox"), None);
        outside
            .signal(Inbox::put, "done".to_string(), SignalWorkflowOptions::default())
            .await?;
        outcomes.push(inbox.result().await?.join(" "));

        let sleeper = ctx.start_child_workflow(Sleeper::run, (), id("sleeper")).await?;
        sleeper.cancel("enough".to_string());
        outcomes.push(match sleeper.result().await {
            Err(error) if error.as_cancelled().is_some() => "cancelled".to_string(),
            other => format!("{other:?}"),
        });

        let fails = ctx
            .start_child_workflow(Fails::run, "child".to_string(), id("fails"))
            .await?;
        outcomes.push(match fails.result().await {
            Err(error) => error
                .cause()
                .map_or_else(String::new, |cause| cause.failure().message.clone()),
            Ok(()) => "ended".to_string(),
        });

        let missing = ctx.external_workflow(format!("{prefix}-missing"), None);
        let sent = missing
            .signal(Inbox::put, "x".to_string(), SignalWorkflowOptions::default())
            .await;
        outcomes.push(if sent.is_err() {
            "not found".to_string()
        } else {
            "delivered".to_string()
        });
        Ok(outcomes)
    }
}

/// Starts one child per parent close policy, then completes.
#[workflow]
#[derive(Default)]
pub struct LeavesChildren;

#[workflow_methods]
impl LeavesChildren {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, prefix: String) -> WorkflowResult<()> {
        for (name, policy) in [
            ("abandon", ParentClosePolicy::Abandon),
            ("terminate", ParentClosePolicy::Terminate),
            ("cancel", ParentClosePolicy::RequestCancel),
        ] {
            let options = ChildWorkflowOptions::builder()
                .workflow_id(format!("{prefix}-{name}"))
                .parent_close_policy(policy)
                .build();
            ctx.start_child_workflow(Sleeper::run, (), options).await?;
        }
        Ok(())
    }
}

/// Requests cancellation of another workflow.
#[workflow]
#[derive(Default)]
pub struct CancelsOther;

#[workflow_methods]
impl CancelsOther {
    #[run]
    pub async fn run(ctx: &mut WorkflowContext<Self>, other: String) -> WorkflowResult<String> {
        ctx.external_workflow(other, None)
            .cancel(Some("asked to".to_string()))
            .await?;
        Ok("asked".to_string())
    }
}

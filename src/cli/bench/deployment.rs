//! Runs the workers of `bristlecone bench --versioned` as a version of a worker deployment. The *plan* is the scenario
//! together with the parameters of one benchmark run.

use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_proto::temporal::api::deployment::v1::{WorkerDeploymentOptions, WorkerDeploymentVersion};
use bristlecone_proto::temporal::api::enums::v1::{VersioningBehavior, WorkerVersioningMode};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkerDeploymentVersionRequest, PollActivityTaskQueueRequest, PollWorkflowTaskQueueRequest,
    SetWorkerDeploymentCurrentVersionRequest,
};
use tonic::Request;

use super::client::Client;
use super::plan::Plan;

/// All benchmark runs share one deployment, because the number of deployments in a namespace is limited. Each benchmark
/// run is a version of it.
const DEPLOYMENT: &str = "bristlecone-bench";
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The versioning behavior of the workflows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Versioning {
    /// Workflows stay on the version that ran their first task.
    Pinned,
    /// Workflows follow the current version.
    AutoUpgrade,
}

impl From<Versioning> for VersioningBehavior {
    fn from(versioning: Versioning) -> Self {
        match versioning {
            Versioning::Pinned => Self::Pinned,
            Versioning::AutoUpgrade => Self::AutoUpgrade,
        }
    }
}

/// Returns the deployment options of the plan's workers.
pub fn options(plan: &Plan) -> WorkerDeploymentOptions {
    WorkerDeploymentOptions {
        deployment_name: DEPLOYMENT.into(),
        build_id: plan.run.clone(),
        worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
    }
}

/// Registers the plan's version with its task queues, and makes it the current version. Call this before starting any
/// workflow.
///
/// # Errors
/// Fails if the server does not register the version or make it current.
pub async fn make_current(client: &Client, plan: &Plan) -> anyhow::Result<()> {
    tokio::select! {
        () = registered(client, plan) => {}
        polled = poll(client, plan) => {
            polled.context("failed to register the workers' deployment version")?;
            bail!("the server did not register the workers' deployment version");
        }
    }
    let request = SetWorkerDeploymentCurrentVersionRequest {
        namespace: client.namespace(),
        deployment_name: DEPLOYMENT.into(),
        build_id: plan.run.clone(),
        identity: DEPLOYMENT.into(),
        // Each benchmark has its own task queues, so the previous version's queues are always missing.
        ignore_missing_task_queues: true,
        ..SetWorkerDeploymentCurrentVersionRequest::default()
    };
    let set = client.call(&request, |mut service, request| async move {
        service.set_worker_deployment_current_version(request).await
    });
    set.await
        .map(drop)
        .context("failed to make the workers' deployment version current")
}

/// Polls the workflow and the activity queue once, which registers them.
async fn poll(client: &Client, plan: &Plan) -> Result<(), tonic::Status> {
    let mut workflow = Request::new(PollWorkflowTaskQueueRequest {
        namespace: client.namespace(),
        task_queue: Some(plan.task_queue()),
        deployment_options: Some(options(plan)),
        ..PollWorkflowTaskQueueRequest::default()
    });
    let mut activity = Request::new(PollActivityTaskQueueRequest {
        namespace: client.namespace(),
        task_queue: Some(plan.task_queue()),
        deployment_options: Some(options(plan)),
        ..PollActivityTaskQueueRequest::default()
    });
    workflow.set_timeout(POLL_TIMEOUT);
    activity.set_timeout(POLL_TIMEOUT);
    let mut first = client.service();
    let mut second = client.service();
    tokio::try_join!(
        first.poll_workflow_task_queue(workflow),
        second.poll_activity_task_queue(activity)
    )
    .map(drop)
}

/// Waits until the version has both the workflow and the activity task queue.
async fn registered(client: &Client, plan: &Plan) {
    let version = WorkerDeploymentVersion {
        deployment_name: DEPLOYMENT.into(),
        build_id: plan.run.clone(),
    };
    let request = DescribeWorkerDeploymentVersionRequest {
        namespace: client.namespace(),
        deployment_version: Some(version),
        ..DescribeWorkerDeploymentVersionRequest::default()
    };
    loop {
        let described = client
            .service()
            .describe_worker_deployment_version(request.clone())
            .await;
        if described.is_ok_and(|described| described.get_ref().version_task_queues.len() >= 2) {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

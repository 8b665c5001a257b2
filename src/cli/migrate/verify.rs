//! `bristlecone migrate verify`: requests a comparison of every run in Temporal with its copy in this cluster, and
//! waits for its result.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use anyhow::Context;
use bristlecone_migrate::temporal::RESPONSE_BYTES_MAX;
use bristlecone_proto::grpc::WorkflowServiceClient;
use bristlecone_proto::migration::{Migration, VerifyMigrationRequest};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::Code;

use super::status;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, call_with_retries, retry, rpc_error};
use crate::task_queue::Scope;
use crate::{Outcome, output};

const CONCURRENT_READS: usize = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// File with one workflow id per line, for example from Temporal's database. The current runs of these workflows
    /// are also copied and compared, even if Temporal does not list them.
    #[arg(long, value_name = "FILE")]
    workflow_ids: Option<PathBuf>,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn run(Args { workflow_ids, scope }: Args) -> anyhow::Result<Outcome> {
    let target = &scope.target;
    let request = VerifyMigrationRequest {
        namespace: scope.namespace()?,
    };
    if let Some(path) = &workflow_ids {
        describe_all(target, &request.namespace, path).await?;
    }
    let status = call_with_retries(target, async |admin| admin.verify_migration(request.clone()).await).await?;
    let verification_of = |migration: &Migration| migration.verification.clone().unwrap_or_default();
    let number = status
        .migration
        .as_ref()
        .map_or(0, |migration| verification_of(migration).number);
    let status = status::wait(target, status, |migration| {
        verification_of(migration).number >= number && verification_of(migration).finished.is_some()
    })
    .await?;
    let result = status.migration.as_ref().map_or_default(verification_of);
    status::print(target.output, &[status]);
    Ok(if result.runs_different == 0 && result.failure.is_empty() {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

/// Describes the workflows in a file through this cluster. The cluster forwards each call to Temporal and then copies
/// the workflow that it found, even if Temporal's listings leave it out.
async fn describe_all(target: &Target, namespace: &str, path: &Path) -> anyhow::Result<()> {
    let unreadable = || format!("cannot read {}", path.display());
    let lines = BufReader::new(File::open(path).with_context(unreadable)?).lines();
    let client = WorkflowServiceClient::new(target.channel(REQUEST_TIMEOUT).await?)
        .max_decoding_message_size(RESPONSE_BYTES_MAX);
    let describe = async |line: std::io::Result<String>| {
        let id = line.with_context(unreadable)?;
        let execution = Some(WorkflowExecution {
            workflow_id: id.clone(),
            run_id: String::new(),
        });
        let request = DescribeWorkflowExecutionRequest {
            namespace: namespace.to_owned(),
            execution,
        };
        match retry(&mut client.clone(), async |client| {
            client.describe_workflow_execution(request.clone()).await
        })
        .await
        {
            Err(status) if status.code() == Code::NotFound => {
                output::note(format_args!("Temporal has no workflow {id:?}"));
            }
            described => {
                drop(
                    described
                        .map_err(rpc_error)
                        .with_context(|| format!("cannot describe workflow {id:?}"))?,
                );
            }
        }
        anyhow::Ok(())
    };
    let ids = lines.filter(|line| !line.as_ref().is_ok_and(String::is_empty));
    stream::iter(ids)
        .map(&describe)
        .buffer_unordered(CONCURRENT_READS)
        .try_collect()
        .await
}

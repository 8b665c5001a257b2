//! Restores individual workflows and schedules into a running cluster, from a backup, an archive or a history file.
//!
//! This is the library behind `bristlecone workflow restore`. It runs in the CLI, and sends the runs through the
//! cluster's admin service in the same form as a migration imports them. Restoring a whole cluster is the job of
//! `src/node`.
//!
//! # Contract
//! Nothing that exists is changed, and a run appears whole or not at all, so an interrupted restore can be repeated. A
//! run that cannot be restored is reported, and does not stop the others.
//!
//! A restored parent asks its children for their outcomes, and treats a missing child as failed. Children must
//! therefore be restored before their parents: closed runs come first, and then open runs, youngest first. A parent is
//! refused if one of its children is still missing, or has been terminated (which happens when the parent is deleted).

mod archive;
mod backup;
mod json;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use bristlecone_base::tls::client::ApiChannel;
use bristlecone_migrate::rename::Rename;
use bristlecone_migrate::temporal::RESPONSE_BYTES_MAX;
use bristlecone_proto::admin::{
    RecreateNamespaceRequest, RecreateNamespaceResponse, RestoreEntityRequest, RestoreEntityResponse,
};
use bristlecone_proto::entity::{Import, ImportRun, RunState, import};
use bristlecone_proto::google::rpc;
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::grpc::{AdminServiceClient, WorkflowServiceClient};
use bristlecone_proto::record::Namespace;
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::enums::v1::{ResourceExhaustedCause, WorkflowExecutionStatus};
use bristlecone_proto::temporal::api::errordetails::v1::ResourceExhaustedFailure;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use bristlecone_proto::{EntityKind, Message};
use bristlecone_runtime::Entropy;
use bristlecone_runtime::retry::RetryPolicy;
use futures::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Response, Status};

pub use self::backup::Selection;
pub use self::json::JsonRun;

/// The size at which a chunk of history is sent.
const CHUNK_BYTES: usize = 512 << 10;
const CONCURRENT_WORKFLOWS: usize = 16;
/// How a call is retried while the cluster is unavailable or busy.
const RETRY: RetryPolicy =
    RetryPolicy::constant("restore", Duration::from_millis(250)).with_time_limit(Duration::from_secs(60));

/// The result of restoring a run or a schedule.
#[derive(Debug)]
pub enum Outcome {
    /// It has been written.
    Restored,
    /// It was already there.
    Existed,
    /// It cannot be restored, for this reason.
    Failed(String),
}

/// A callback for each run or schedule: a description, such as `workflow "a", run 0199…`, and its outcome.
pub type Observer<'a> = &'a dyn Fn(&str, Outcome);

/// The namespace that runs come from.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its id, or empty if that is unknown.
    pub id: &'a str,
    /// The settings to create the namespace with if it does not exist, and the id of the cluster that they come from.
    pub settings: Option<(&'a Namespace, &'a str)>,
}

/// Restores into one namespace.
pub struct Restorer<'a> {
    admin: AdminServiceClient<ApiChannel>,
    workflows: WorkflowServiceClient<ApiChannel>,
    rename: Rename,
    is_held: bool,
    needs_children: bool,
    entropy: Arc<dyn Entropy>,
    observer: Observer<'a>,
}

/// Why a run or a schedule has not been restored.
enum NotRestored {
    Existed,
    /// Only this run or schedule has failed, and the restore continues.
    Failed(String),
    /// A quota or a full disk ends the restore.
    NoRoom(String),
    Fatal(anyhow::Error),
}

/// Sends one run in chunks.
struct Upload<'a> {
    restorer: &'a Restorer<'a>,
    workflow_id: &'a str,
    import_id: u64,
    chunk: ImportRun,
    chunk_bytes: usize,
    /// The bytes of events that have not been pushed yet, or 0 if the source does not know them.
    expected_bytes: i64,
    next_event_id: i64,
    /// The events of earlier chunks that initiate a request to another workflow which is still unanswered.
    pending: Vec<HistoryEvent>,
    /// The namespace and first run of each child that the run waits for, by the id of the event that initiated the
    /// child.
    children: BTreeMap<i64, (String, WorkflowExecution)>,
}

impl<'a> Restorer<'a> {
    /// Finds the namespace `name`. If it does not exist and `origin` has settings, creates it as a held namespace, in
    /// which nothing runs until [`Restorer::finish`].
    ///
    /// # Errors
    /// The call failed, or the namespace does not exist or accepts no restores.
    pub async fn open(
        channel: ApiChannel,
        name: &str,
        origin: Origin<'_>,
        entropy: Arc<dyn Entropy>,
        observer: Observer<'a>,
    ) -> Result<Self, Status> {
        let admin = AdminServiceClient::new(channel.clone());
        let workflows = WorkflowServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let request = RecreateNamespaceRequest {
            namespace: name.to_owned(),
            settings: origin.settings.map(|(settings, _)| Namespace {
                migration: None,
                ..settings.clone()
            }),
            source_cluster_id: origin.settings.map_or("", |(_, cluster_id)| cluster_id).to_owned(),
            ..RecreateNamespaceRequest::default()
        };
        let RecreateNamespaceResponse {
            namespace_id: to_id,
            is_held,
        } = retry(async || admin.clone().recreate_namespace(request.clone()).await).await?;
        let rename = Rename {
            from_name: origin.name.into(),
            from_id: origin.id.into(),
            to_name: name.into(),
            to_id,
        };
        // Nothing runs in a held namespace, so its runs are restored in any order, and children are not checked.
        Ok(Self {
            admin,
            workflows,
            rename,
            is_held,
            needs_children: !is_held,
            entropy,
            observer,
        })
    }

    /// Restores open runs even if their open children do not exist, or have been terminated.
    pub fn allow_missing_children(&mut self) {
        self.needs_children = false;
    }

    /// Returns whether the namespace was created for a restore, and waits for [`Restorer::finish`].
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// Ends the hold of the namespace, so that its workflows continue.
    ///
    /// # Errors
    /// The call failed.
    pub async fn finish(&self) -> Result<(), Status> {
        let namespace = self.rename.to_name.clone();
        let request = RecreateNamespaceRequest {
            namespace,
            finish: true,
            ..RecreateNamespaceRequest::default()
        };
        retry(async || self.admin.clone().recreate_namespace(request.clone()).await)
            .await
            .map(drop)
    }

    /// Restores runs, given by workflow id and run id, several at a time. The runs of one workflow id keep their order.
    async fn restore_runs<T>(
        &self,
        runs: impl IntoIterator<Item = (String, String, T)>,
        read: impl AsyncFn(&mut Upload<'_>, T) -> Result<RunState, NotRestored>,
    ) -> anyhow::Result<()> {
        let mut by_workflow: BTreeMap<String, Vec<(String, T)>> = BTreeMap::new();
        for (workflow_id, run_id, source) in runs {
            by_workflow.entry(workflow_id).or_default().push((run_id, source));
        }
        let restore = async |(workflow_id, runs): (String, Vec<(String, T)>)| {
            for (run_id, source) in runs {
                let subject = format!("workflow {workflow_id:?}, run {run_id}");
                let mut upload = self.upload(&workflow_id, run_id);
                let result = match read(&mut upload, source).await {
                    Ok(state) => upload.finish(state).await,
                    Err(reason) => Err(reason),
                };
                if matches!(result, Err(NotRestored::Failed(_) | NotRestored::NoRoom(_))) {
                    upload.discard().await;
                }
                self.observe(&subject, result)?;
            }
            anyhow::Ok(())
        };
        let restores = stream::iter(by_workflow).map(&restore);
        restores.buffer_unordered(CONCURRENT_WORKFLOWS).try_collect().await
    }

    fn upload<'u>(&'u self, workflow_id: &'u str, run_id: String) -> Upload<'u> {
        Upload {
            restorer: self,
            workflow_id,
            import_id: self.new_import_id(),
            chunk: ImportRun {
                run_id,
                ..ImportRun::default()
            },
            chunk_bytes: 0,
            expected_bytes: 0,
            next_event_id: 1,
            pending: Vec::new(),
            children: BTreeMap::new(),
        }
    }

    fn new_import_id(&self) -> u64 {
        // Setting the lowest bit keeps the id from being 0.
        self.entropy.next() as u64 | 1
    }

    fn observe(&self, subject: &str, result: Result<(), NotRestored>) -> anyhow::Result<()> {
        let outcome = match result {
            Ok(()) => Outcome::Restored,
            Err(NotRestored::Existed) => Outcome::Existed,
            Err(NotRestored::Failed(reason)) => Outcome::Failed(reason),
            Err(NotRestored::NoRoom(reason)) => bail!("cannot restore {subject}: {reason}; then run the command again"),
            Err(NotRestored::Fatal(error)) => return Err(error.context(format!("cannot restore {subject}"))),
        };
        (self.observer)(subject, outcome);
        Ok(())
    }

    /// Describes a run, or returns `None` if it does not exist. An empty `namespace` means the destination namespace,
    /// and an empty `run_id` means the current run.
    async fn describe(
        &self,
        namespace: &str,
        workflow_id: &str,
        run_id: &str,
    ) -> Result<Option<WorkflowExecutionInfo>, NotRestored> {
        let request = DescribeWorkflowExecutionRequest {
            namespace: if namespace.is_empty() {
                &self.rename.to_name
            } else {
                namespace
            }
            .to_owned(),
            execution: Some(WorkflowExecution {
                workflow_id: workflow_id.to_owned(),
                run_id: run_id.to_owned(),
            }),
        };
        match retry(async || {
            self.workflows
                .clone()
                .describe_workflow_execution(request.clone())
                .await
        })
        .await
        {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            described => Ok(described?.workflow_execution_info),
        }
    }

    async fn send(
        &self,
        encoded_id: String,
        id: u64,
        kind: import::Kind,
    ) -> Result<RestoreEntityResponse, NotRestored> {
        let request = RestoreEntityRequest {
            namespace: self.rename.to_name.clone(),
            namespace_id: self.rename.to_id.clone(),
            encoded_id,
            import: Some(Import {
                id,
                kind: Some(kind),
                ..Import::default()
            }),
        };
        let response = retry(async || self.admin.clone().restore_entity(request.clone()).await).await?;
        if response.existed {
            Err(NotRestored::Existed)
        } else {
            Ok(response)
        }
    }
}

impl From<Status> for NotRestored {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::InvalidArgument | Code::AlreadyExists | Code::FailedPrecondition => {
                Self::Failed(status.message().to_owned())
            }
            _ if is_no_room(&status) => Self::NoRoom(status.message().to_owned()),
            _ => Self::Fatal(anyhow!("{}; run the command again to continue", status.message())),
        }
    }
}

impl Upload<'_> {
    /// Adds the next batch of events.
    async fn push(&mut self, mut batch: History) -> Result<(), NotRestored> {
        let bytes = batch.encoded_len();
        if self.chunk_bytes > 0 && self.chunk_bytes + bytes > CHUNK_BYTES {
            let batches = std::mem::take(&mut self.chunk.batches);
            self.pending
                .extend(batches.iter().flat_map(|batch| &batch.events).cloned());
            let run_id = self.chunk.run_id.clone();
            let expected_bytes = self.expected_bytes;
            let ids = self
                .send(ImportRun {
                    run_id,
                    batches,
                    expected_bytes,
                    ..ImportRun::default()
                })
                .await?;
            self.pending.retain(|event| ids.binary_search(&event.event_id).is_ok());
            self.chunk_bytes = 0;
        }
        batch
            .events
            .iter_mut()
            .for_each(|event| self.rename_and_track_children(event));
        self.next_event_id += batch.events.len() as i64;
        self.chunk_bytes += bytes;
        self.expected_bytes = (self.expected_bytes - bytes as i64).max(0);
        self.chunk.batches.push(batch);
        Ok(())
    }

    /// Like [`Upload::push`], for an encoded batch.
    async fn push_encoded(&mut self, batch: bytes::Bytes) -> Result<(), NotRestored> {
        self.push(
            History::decode(batch).map_err(|error| NotRestored::Failed(format!("its history is corrupt: {error}")))?,
        )
        .await
    }

    /// Returns the state of a run of which only the history is known.
    fn state_of_history(&self) -> RunState {
        RunState {
            next_event_id: self.next_event_id,
            is_current: true,
            ..RunState::default()
        }
    }

    async fn finish(&mut self, mut state: RunState) -> Result<(), NotRestored> {
        state
            .buffered_events
            .iter_mut()
            .for_each(|event| self.rename_and_track_children(event));
        self.check_children().await?;
        let last = ImportRun {
            run_id: self.chunk.run_id.clone(),
            batches: std::mem::take(&mut self.chunk.batches),
            state: Some(state),
            pending_events: std::mem::take(&mut self.pending),
            expected_bytes: 0,
        };
        self.send(last).await.map(drop)
    }

    /// Renames the namespace in an event, and notes which children the run waits for after it.
    fn rename_and_track_children(&mut self, event: &mut HistoryEvent) {
        self.restorer.rename.apply(event);
        let Some(attributes) = &event.attributes else { return };
        let ended = match attributes {
            A::ChildWorkflowExecutionStartedEventAttributes(started) => {
                let child = started.workflow_execution.clone().unwrap_or_default();
                self.children
                    .insert(started.initiated_event_id, (started.namespace.clone(), child));
                return;
            }
            A::ChildWorkflowExecutionCompletedEventAttributes(completed) => completed.initiated_event_id,
            A::ChildWorkflowExecutionFailedEventAttributes(failed) => failed.initiated_event_id,
            A::ChildWorkflowExecutionCanceledEventAttributes(canceled) => canceled.initiated_event_id,
            A::ChildWorkflowExecutionTimedOutEventAttributes(timed_out) => timed_out.initiated_event_id,
            A::ChildWorkflowExecutionTerminatedEventAttributes(terminated) => terminated.initiated_event_id,
            A::WorkflowExecutionCompletedEventAttributes(_)
            | A::WorkflowExecutionFailedEventAttributes(_)
            | A::WorkflowExecutionCanceledEventAttributes(_)
            | A::WorkflowExecutionTimedOutEventAttributes(_)
            | A::WorkflowExecutionTerminatedEventAttributes(_)
            | A::WorkflowExecutionContinuedAsNewEventAttributes(_) => return self.children.clear(),
            _ => return,
        };
        self.children.remove(&ended);
    }

    async fn check_children(&self) -> Result<(), NotRestored> {
        let restorer = self.restorer;
        if !restorer.needs_children {
            return Ok(());
        }

        let mut missing = Vec::new();
        let mut terminated = Vec::new();
        for (namespace, child) in self.children.values() {
            let WorkflowExecution { workflow_id, run_id } = child;
            // Retention may have deleted the first run of a child that is still open. So look at the child's current
            // run before looking for its first run.
            match restorer
                .describe(namespace, workflow_id, "")
                .await?
                .filter(|current| current.first_run_id == *run_id)
            {
                Some(current) if current.status() == WorkflowExecutionStatus::Terminated => {
                    terminated.push(workflow_id);
                }
                None if restorer.describe(namespace, workflow_id, run_id).await?.is_none() => missing.push(workflow_id),
                Some(_) | None => {}
            }
        }

        let is_complete = missing.is_empty() && terminated.is_empty();
        // The empty name means the destination namespace.
        if is_complete
            || restorer
                .describe("", self.workflow_id, &self.chunk.run_id)
                .await?
                .is_some()
        {
            return Ok(());
        }
        if missing.is_empty() {
            return Err(NotRestored::Failed(format!(
                "it waits for the children {terminated:?}, which have been terminated since; delete them and restore \
                 them too, or pass --allow-missing-children to restore the parent anyway"
            )));
        }
        Err(NotRestored::Failed(format!(
            "it waits for the children {missing:?}, which do not exist; restore them too, or pass \
             --allow-missing-children to treat them as failed"
        )))
    }

    /// Deletes the chunks that have been sent. A failure is ignored, because the cluster deletes abandoned chunks after
    /// a while.
    async fn discard(&self) {
        let discard = import::Kind::Discard(self.chunk.run_id.clone());
        drop(
            self.restorer
                .send(EntityKind::Workflow.encode(self.workflow_id), self.import_id, discard)
                .await,
        );
    }

    /// Sends one chunk. Returns the ids of the events whose requests to other workflows are still unanswered.
    async fn send(&self, chunk: ImportRun) -> Result<Vec<i64>, NotRestored> {
        let encoded_id = EntityKind::Workflow.encode(self.workflow_id);
        let kind = import::Kind::Run(Box::new(chunk));
        Ok(self
            .restorer
            .send(encoded_id, self.import_id, kind)
            .await?
            .pending_event_ids)
    }
}

impl std::fmt::Debug for Restorer<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restorer")
            .field("rename", &self.rename)
            .finish_non_exhaustive()
    }
}

async fn retry<T>(call: impl AsyncFn() -> Result<Response<T>, Status>) -> Result<T, Status> {
    let is_retried = |status: &Status| is_transient(status) && !is_no_room(status);
    RETRY.begin().run(|| call(), is_retried).await.map(Response::into_inner)
}

/// Returns whether a quota or a full disk has rejected a call. No other limit on these calls uses the same
/// `ResourceExhaustedCause` values.
fn is_no_room(status: &Status) -> bool {
    let detail = rpc::Status::decode(status.details())
        .ok()
        .and_then(|status| status.details.into_iter().next());
    let failure = detail.and_then(|detail| ResourceExhaustedFailure::decode(&detail.value[..]).ok());
    let causes = [
        ResourceExhaustedCause::PersistenceStorageLimit,
        ResourceExhaustedCause::ConcurrentLimit,
    ];
    status.code() == Code::ResourceExhausted && failure.is_some_and(|failure| causes.contains(&failure.cause()))
}

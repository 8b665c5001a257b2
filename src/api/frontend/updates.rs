//! Shared code for updates and update-with-start: validation and waiting.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::Duration;

use bristlecone_machine::validate;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::update::v1::{UpdateRef, WaitPolicy};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    PollWorkflowExecutionUpdateRequest, StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest,
    execute_multi_operation_request,
};
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until};

use super::long_poll::Found;
use super::{Call, Frontend, Result, check};
use crate::auth::api_key::{Digest, digest};

/// How long an update waits before its stage is first read. Most have completed by then.
const FIRST_READ_AFTER: Duration = Duration::from_millis(250);
/// Entries in each generation of [`StartedRuns`]. An entry takes about 100 bytes.
const STARTED_RUNS_MAX: usize = 8_192;

/// The runs of recent update-with-start calls that no worker has accepted yet, in a newer and an older generation. SDKs
/// repeat such a call, and its response must name the run even while the shard is unavailable.
#[derive(Debug, Default)]
pub(super) struct StartedRuns(Mutex<[HashMap<Digest, String>; 2]>);

impl StartedRuns {
    /// Returns the key that identifies a start request.
    pub fn key(namespace: &str, start: &StartWorkflowExecutionRequest) -> Digest {
        digest(&format!("{:?}", (namespace, &start.workflow_id, &start.request_id)))
    }

    pub fn get(&self, namespace: &str, start: &StartWorkflowExecutionRequest) -> Option<Found> {
        let key = Self::key(namespace, start);
        let run_id = self
            .0
            .lock()
            .iter()
            .find_map(|generation| generation.get(&key).cloned())?;
        Some(Found {
            run_id,
            is_accepted: false,
        })
    }

    fn insert(&self, key: Digest, run_id: String) {
        let [newer, older] = &mut *self.0.lock();
        if newer.len() >= STARTED_RUNS_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(key, run_id);
    }
}

/// Validates an update request and fills in its defaults. Returns the request and its workflow id.
pub fn prepare_update(
    frontend: &Frontend,
    mut request: UpdateWorkflowExecutionRequest,
) -> Result<(UpdateWorkflowExecutionRequest, String)> {
    frontend.check_updates(&request.namespace)?;
    let workflow_id = check::execution(request.workflow_execution.as_ref(), &frontend.settings().core)?
        .workflow_id
        .clone();
    if request.request.as_ref().is_none_or(|request| request.meta.is_none()) {
        return Err(reply::invalid_argument("Update meta is not set on request."));
    }
    let limits = &frontend.settings_of(&request.namespace).core;
    validate::update(request.request.as_ref(), limits).map_err(reply::invalid_argument)?;
    let policy = request.wait_policy.get_or_insert_default();
    match policy.lifecycle_stage() {
        Stage::Unspecified => policy.set_lifecycle_stage(Stage::Completed),
        Stage::Admitted => {
            let message =
                "UpdateWorkflowExecution issued asynchronously and waiting on update admitted is not supported.";
            return Err(reply::permission_denied(message));
        }
        Stage::Accepted => frontend.check_async_updates(&request.namespace)?,
        Stage::Completed => {}
    }
    Ok((request, workflow_id))
}

impl Frontend {
    /// Sends an update by calling `send`, and waits for the response. If the node drains meanwhile, or the call reaches
    /// [`Call::polls_end`], the wait ends like an expired long poll. To do that, `stop_waiting` changes the request so
    /// that it does not wait, and the request is sent again, which is safe because it is idempotent. The response
    /// reports the stage reached so far, and SDKs then call again. `watch` runs during the wait.
    pub(super) async fn wait_for_update<Q: Clone, A, F: Future<Output = Result<A>>>(
        &self,
        call: &Call,
        mut request: Q,
        send: impl Fn(Q) -> F,
        stop_waiting: impl FnOnce(&mut Q),
        watch: impl Future<Output = Infallible>,
    ) -> Result<A> {
        let polls_end = async {
            let Some(end) = call.polls_end else {
                return std::future::pending().await;
            };
            sleep_until(end).await;
        };
        tokio::select! {
            biased;
            response = send(request.clone()) => return response,
            _ = self.unless_draining_with_grace(polls_end) => {}
            () = self.health().clients_sent_away() => {}
            never = watch => match never {},
        }
        stop_waiting(&mut request);
        send(request).await
    }

    /// Reads the run and the stage of a slow update until it is accepted. If the call's wait is interrupted,
    /// `long_poll.rs` uses them for the response that makes the caller ask again. `start` is the [`StartedRuns::key`]
    /// of an update-with-start.
    pub(super) async fn watch_update(
        &self,
        call: &Call,
        entity: &EntityId,
        update: UpdateRef,
        start: Option<Digest>,
    ) -> Infallible {
        let read = PollWorkflowExecutionUpdateRequest {
            update_ref: Some(update),
            ..Default::default()
        };
        let mut pause = FIRST_READ_AFTER;
        loop {
            sleep(pause).await;
            pause *= 2;
            let status = Box::pin(self.router().call(entity, read.clone(), call.work_deadline())).await;
            let Ok(status) = status else { continue };
            let is_accepted = status.stage() >= Stage::Accepted;
            call.progress.note(Found {
                run_id: status.run_id.clone(),
                is_accepted,
            });
            match start {
                _ if is_accepted => std::future::pending().await,
                Some(key) => self.started_runs().insert(key, status.run_id),
                None => {}
            }
        }
    }
}

/// Returns the reference to a request's update.
pub fn update_ref(request: &UpdateWorkflowExecutionRequest) -> UpdateRef {
    let update_id = request
        .request
        .as_ref()
        .and_then(|request| Some(request.meta.as_ref()?.update_id.clone()));
    UpdateRef {
        workflow_execution: request.workflow_execution.clone(),
        update_id: update_id.unwrap_or_default(),
    }
}

/// Returns the two operations of an update-with-start, or `None` for any other combination.
pub fn start_and_update(
    operations: Vec<execute_multi_operation_request::Operation>,
) -> Option<(StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest)> {
    use execute_multi_operation_request::operation::Operation;
    let [first, second] = <[_; 2]>::try_from(operations).ok()?;
    match (first.operation?, second.operation?) {
        (Operation::StartWorkflow(start), Operation::UpdateWorkflow(update)) => Some((start, update)),
        _ => None,
    }
}

/// Returns a wait policy that causes no waiting, because every update that the workflow knows of already satisfies it.
pub fn no_wait() -> Option<WaitPolicy> {
    Some(WaitPolicy {
        lifecycle_stage: Stage::Admitted.into(),
    })
}

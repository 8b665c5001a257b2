//! Shared code for updates and update-with-start: validation and waiting.

use bristlecone_machine::{reply, validate};
use bristlecone_proto::temporal::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use bristlecone_proto::temporal::api::update::v1::WaitPolicy;
use bristlecone_proto::temporal::api::workflowservice::v1::UpdateWorkflowExecutionRequest;

use super::{Frontend, Result, check};

/// Validates an update request and fills in its defaults. Returns the request and its workflow id.
pub fn prepare_update(
    frontend: &Frontend,
    mut request: UpdateWorkflowExecutionRequest,
) -> Result<(UpdateWorkflowExecutionRequest, String)> {
    frontend.check_updates(&request.namespace)?;
    let workflow_id =
        check::execution(request.workflow_execution.as_ref(), &frontend.settings().core)?.workflow_id.clone();
    let Some(meta) = request.request.as_mut().and_then(|request| request.meta.as_mut()) else {
        return Err(reply::invalid_argument("Update meta is not set on request."));
    };
    if meta.update_id.is_empty() {
        meta.update_id = frontend.new_id();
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
    /// Sends an update by calling `send`, and waits for the response. If the node drains meanwhile, the wait ends like
    /// an expired long poll. To do that, `stop_waiting` changes the request so that it does not wait, and the request
    /// is sent again, which is safe because it is idempotent. The response reports the stage reached so far, and SDKs
    /// then call again.
    pub(super) async fn wait_for_update<Q: Clone, A, F: Future<Output = Result<A>>>(
        &self,
        mut request: Q,
        send: impl Fn(Q) -> F,
        stop_waiting: impl FnOnce(&mut Q),
    ) -> Result<A> {
        if let Some(response) = self.unless_draining_with_grace(send(request.clone())).await {
            return response;
        }
        stop_waiting(&mut request);
        send(request).await
    }
}

/// Returns a wait policy that causes no waiting, because every update that the workflow knows of already satisfies it.
pub fn no_wait() -> Option<WaitPolicy> {
    Some(WaitPolicy { lifecycle_stage: Stage::Admitted.into() })
}

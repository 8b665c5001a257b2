//! Checks for features that operators can disable per namespace. The rejections match Temporal's.

use bristlecone_config::Settings;
use bristlecone_machine::validate;
use bristlecone_machine::workflow::time_skipping;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply::{code, invalid_argument, permission_denied, plain};
use bristlecone_proto::temporal::api::workflow::v1::{
    PostResetOperation, WorkflowExecutionOptions, post_reset_operation,
};

use super::{Frontend, Result};

impl Frontend {
    pub(super) fn check_batches(&self, namespace: &str) -> Result<()> {
        let rejection = "Batch operation feature are disabled on this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.core.batch_enabled,
            || permission_denied(rejection),
        )
    }

    pub(super) fn check_deployments(&self, namespace: &str) -> Result<()> {
        let rejection = "Worker Deployment Versions are disabled on this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.deployments.enabled,
            || permission_denied(rejection),
        )
    }

    pub(super) fn check_schedules(&self, namespace: &str) -> Result<()> {
        let rejection = "Schedules are disabled on this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.frontend.schedules,
            || permission_denied(rejection),
        )
    }

    /// Fails if the namespace disallows listing schedules, and listing executions by workflow id, type or status.
    pub(super) fn check_filtered_lists(&self, namespace: &str) -> Result<()> {
        let rejection = "List is disabled on this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.frontend.filtered_lists,
            || permission_denied(rejection),
        )
    }

    /// Fails if the namespace disallows updates whose caller waits only until the update is accepted.
    pub(super) fn check_async_updates(&self, namespace: &str) -> Result<()> {
        let rejection = "UpdateWorkflowExecution issued asynchronously and waiting on update accepted is disabled on \
                         this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.frontend.async_updates,
            || permission_denied(rejection),
        )
    }

    pub(super) fn check_updates(&self, namespace: &str) -> Result<()> {
        let rejection = "UpdateWorkflowExecution operation is disabled on this namespace.";
        self.check_enabled(
            namespace,
            |settings| settings.frontend.updates,
            || permission_denied(rejection),
        )
    }

    pub(super) fn check_standalone_activities(&self, namespace: &str) -> Result<()> {
        let rejected = || plain(code::UNIMPLEMENTED, "Standalone activity is disabled");
        self.check_enabled(namespace, |settings| settings.frontend.standalone_activities, rejected)
    }

    pub(super) fn check_standalone_operations(&self, namespace: &str) -> Result<()> {
        let rejected = || plain(code::UNIMPLEMENTED, "Standalone Nexus operation is disabled");
        self.check_enabled(namespace, |settings| settings.frontend.standalone_operations, rejected)
    }

    pub(super) fn check_pauses(&self, namespace: &str) -> Result<()> {
        let rejected = || {
            plain(
                code::UNIMPLEMENTED,
                format!("workflow pause is not enabled for namespace: {namespace}"),
            )
        };
        self.check_enabled(namespace, |settings| settings.core.pause_enabled, rejected)
    }

    /// Validates the time skipping settings among `options`, before an operation that applies them later.
    pub(super) fn check_time_skipping(
        &self,
        namespace: &str,
        options: Option<&WorkflowExecutionOptions>,
    ) -> Result<()> {
        let mut config = options.and_then(|options| options.time_skipping_config.clone());
        time_skipping::check_config(config.as_mut(), &self.settings_of(namespace).core)
    }

    /// Like [`Frontend::check_time_skipping`], for the operations that follow a reset.
    pub(super) fn check_time_skipping_after_reset(&self, namespace: &str, after: &[PostResetOperation]) -> Result<()> {
        after.iter().try_for_each(|operation| match &operation.variant {
            Some(post_reset_operation::Variant::UpdateWorkflowOptions(update)) => {
                self.check_time_skipping(namespace, update.workflow_execution_options.as_ref())
            }
            _ => Ok(()),
        })
    }

    pub(super) fn check_workflow_rules(&self, namespace: &str, rpc: &str) -> Result<()> {
        let rejected = || plain(code::UNIMPLEMENTED, format!("method {rpc} not supported"));
        self.check_enabled(namespace, |settings| settings.frontend.workflow_rules, rejected)
    }

    pub(super) fn check_queries(&self, namespace: &str) -> Result<()> {
        let rejection = "Namespace is not allowed to query, please contact temporal team to re-enable queries.";
        self.check_enabled(
            namespace,
            |settings| settings.frontend.queries,
            || invalid_argument(rejection),
        )
    }

    pub(super) fn check_completion_pages(&self, namespace: &str) -> Result<()> {
        if self.settings_of(namespace).protocol.completion_pages {
            return Ok(());
        }
        let message = format!("workflow task completion pagination is disabled for this namespace {namespace}");
        Err(plain(code::FAILED_PRECONDITION, message))
    }

    /// Validates the queue on which a worker receives commands. Returns no name if the namespace sends none.
    pub(super) fn control_queue(&self, namespace: &str, name: String) -> Result<String> {
        let settings = self.settings_of(namespace);
        if !settings.protocol.cancel_commands {
            return Ok(String::new());
        }
        validate::length(&name, "WorkerControlTaskQueue", &settings.core).map_err(invalid_argument)?;
        Ok(name)
    }

    fn check_enabled(
        &self,
        namespace: &str,
        is_enabled: fn(&Settings) -> bool,
        rejection: impl FnOnce() -> Rejection,
    ) -> Result<()> {
        if is_enabled(&self.settings_of(namespace)) {
            Ok(())
        } else {
            Err(rejection())
        }
    }
}

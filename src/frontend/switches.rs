//! Features that operators switch off and on, each refused in the words of the API.

use bristlecone_machine::reply::{code, invalid_argument, permission_denied, plain};
use bristlecone_proto::entity::Rejection;

use super::{Frontend, Result};
use crate::config::Settings;

impl Frontend {
    pub(super) fn check_batches(&self, namespace: &str) -> Result<()> {
        let refusal = "Batch operation feature are disabled on this namespace.";
        self.check_switch(namespace, |settings| settings.core.batch_enabled, || permission_denied(refusal))
    }

    pub(super) fn check_schedules(&self, namespace: &str) -> Result<()> {
        let refusal = "Schedules are disabled on this namespace.";
        self.check_switch(namespace, |settings| settings.frontend.schedules, || permission_denied(refusal))
    }

    pub(super) fn check_filtered_lists(&self, namespace: &str) -> Result<()> {
        let refusal = "List is disabled on this namespace.";
        self.check_switch(namespace, |settings| settings.frontend.filtered_lists, || permission_denied(refusal))
    }

    pub(super) fn check_async_updates(&self, namespace: &str) -> Result<()> {
        let refusal = "UpdateWorkflowExecution issued asynchronously and waiting on update accepted is disabled on this \
                       namespace.";
        self.check_switch(namespace, |settings| settings.frontend.async_updates, || permission_denied(refusal))
    }

    pub(super) fn check_updates(&self, namespace: &str) -> Result<()> {
        let refusal = "UpdateWorkflowExecution operation is disabled on this namespace.";
        self.check_switch(namespace, |settings| settings.frontend.updates, || permission_denied(refusal))
    }

    pub(super) fn check_standalone_activities(&self, namespace: &str) -> Result<()> {
        let refused = || plain(code::UNIMPLEMENTED, "Standalone activity is disabled");
        self.check_switch(namespace, |settings| settings.frontend.standalone_activities, refused)
    }

    pub(super) fn check_pauses(&self, namespace: &str) -> Result<()> {
        let refused =
            || plain(code::UNIMPLEMENTED, format!("workflow pause is not enabled for namespace: {namespace}"));
        self.check_switch(namespace, |settings| settings.core.pause_enabled, refused)
    }

    pub(super) fn check_workflow_rules(&self, namespace: &str, rpc: &str) -> Result<()> {
        let refused = || plain(code::UNIMPLEMENTED, format!("method {rpc} not supported"));
        self.check_switch(namespace, |settings| settings.frontend.workflow_rules, refused)
    }

    pub(super) fn check_queries(&self, namespace: &str) -> Result<()> {
        let refusal = "Namespace is not allowed to query, please contact temporal team to re-enable queries.";
        self.check_switch(namespace, |settings| settings.frontend.queries, || invalid_argument(refusal))
    }

    fn check_switch(
        &self,
        namespace: &str,
        is_on: fn(&Settings) -> bool,
        refusal: impl FnOnce() -> Rejection,
    ) -> Result<()> {
        if is_on(&self.settings_of(namespace)) { Ok(()) } else { Err(refusal()) }
    }
}

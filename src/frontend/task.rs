//! From what a worker sends back (a token, or the ids of an activity) to the chain that waits for it.

use bristlecone_machine::activity::standalone;
use bristlecone_machine::reply;
use bristlecone_proto::entity::{
    ActivityRef, ActivityTaskToken, EntityId, QueryTaskToken, Rejection, WorkflowTaskToken,
};

use super::namespaces::entity_id;
use super::{Frontend, Result, activities, check, errors};
use crate::token::{BadToken, Token};

impl Frontend {
    /// Opens a task token. `namespace` is the request's and may be empty; an unknown one is reported first.
    pub(super) fn open_task<T: Token>(&self, token: &[u8], namespace: &str) -> Result<T> {
        if !namespace.is_empty() {
            self.find_namespace(namespace)?;
        }
        if token.is_empty() {
            return Err(reply::invalid_argument("Task token not set on request."));
        }
        self.tokens().open(token).map_err(|BadToken| self.wrong_token::<T>(token))
    }

    /// The error for a token that does not open as a `T`. A valid token of another kind of task is NOT_FOUND, as in
    /// Temporal: the Go SDK reports a failed query replay through RespondWorkflowTaskFailed.
    fn wrong_token<T: Token>(&self, token: &[u8]) -> Rejection {
        let tokens = self.tokens();
        let is_task_token = tokens.open::<WorkflowTaskToken>(token).is_ok()
            || tokens.open::<ActivityTaskToken>(token).is_ok()
            || tokens.open::<QueryTaskToken>(token).is_ok();
        match T::KIND {
            _ if !is_task_token => errors::bad_task_token(),
            WorkflowTaskToken::KIND => reply::workflow_task_not_found(),
            ActivityTaskToken::KIND => reply::activity_not_found(),
            _ => reply::not_found("query task not found, or already expired"),
        }
    }

    /// The activity that a token was given out for. `namespace` is the request's and may be empty.
    pub(super) fn activity_by_token(&self, token: &[u8], namespace: &str) -> Result<(EntityId, ActivityRef)> {
        let token: ActivityTaskToken = self.open_task(token, namespace)?;
        let namespace = self.token_namespace(&token.namespace_id, namespace)?;
        if standalone::activity_id(&token.workflow_id).is_some() {
            self.check_standalone_activities(&namespace.record.name)?;
        }
        let entity = entity_id(&namespace.record, &token.workflow_id);
        let activity = ActivityRef {
            run_id: token.run_id,
            scheduled_event_id: token.scheduled_event_id,
            activity_id: token.activity_id,
            attempt: token.attempt,
            by_id: false,
            started_time: token.started_time,
        };
        Ok((entity, activity))
    }

    /// The activity with this id in a workflow, or the standalone one when no workflow is named; an empty run id is
    /// the current run.
    pub(super) fn activity_by_id(
        &self,
        namespace: &str,
        workflow_id: &str,
        run_id: String,
        activity_id: String,
    ) -> Result<(EntityId, ActivityRef)> {
        let namespace = self.namespace(namespace)?;
        if activity_id.is_empty() {
            return Err(reply::invalid_argument("ActivityId is not set on request."));
        }
        check::run_id(&run_id)?;
        let alone = workflow_id.is_empty() && self.check_standalone_activities(&namespace.record.name).is_ok();
        let entity = if alone {
            activities::entity(&namespace.record, &activity_id)
        } else {
            check::workflow_id(workflow_id, &self.settings().core)?;
            entity_id(&namespace.record, workflow_id)
        };
        Ok((entity, ActivityRef { run_id, activity_id, by_id: true, ..ActivityRef::default() }))
    }
}

//! Settings for the optional parts of the protocol with SDKs.

/// Optional features of the protocol with SDKs. All are off by default, as in Temporal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProtocolSettings {
    /// Whether events record their authenticated caller (`frontend.enablePrincipalPropagation`).
    pub principals: bool,
    /// Whether a workflow task completion may have several pages (`history.enableWorkflowTaskCompletionPagination`).
    pub completion_pages: bool,
    /// Whether workers are asked to poll for commands (`frontend.WorkerCommandsEnabled`).
    pub worker_commands: bool,
    /// Whether canceling an activity sends a command to its worker (`system.enableCancelActivityWorkerCommand`).
    pub cancel_commands: bool,
    /// Whether batch jobs may act on standalone activities (`frontend.enableBatchOperationsForStandaloneActivities`).
    pub activity_batches: bool,
    /// Whether workers scale their pollers unless they are configured not to (`frontend.pollerAutoscalingAutoEnroll`).
    pub poller_autoscaling: bool,
}

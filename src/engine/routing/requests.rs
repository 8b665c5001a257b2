//! Pairs each request to an entity with the type of its reply.
//!
//! To route a new input, add a row to the table at the end of this file.

use bristlecone_proto::entity::reply::Kind;
use bristlecone_proto::entity::{self, Reply, input};
use bristlecone_proto::reply::{code, plain};
use bristlecone_proto::temporal::api::workflowservice::v1 as api;

use super::Result;

/// A message that [`Router::call`](super::Router::call) can send to an entity.
pub trait EntityRequest {
    /// The reply to a request that the entity accepts.
    type Reply;

    /// Wraps the request in its variant of the input message.
    fn into_input(self) -> input::Kind;

    /// Unwraps the reply. Returns `None` if it is not a reply to this type of request.
    fn unwrap_reply(reply: Kind) -> Option<Self::Reply>;
}

/// The reply to the start of a standalone activity.
#[derive(Debug)]
pub enum StandaloneStart {
    /// The activity's tasks go through its queue, or the request found an existing activity.
    Queued(Box<api::StartActivityExecutionResponse>),
    /// The caller runs the first attempt.
    Eager(Box<entity::ActivityStarted>),
}

/// Converts an entity's reply to a request of type `R`.
///
/// # Errors
/// Returns the entity's rejection, or `INTERNAL` if the reply has the wrong type, which is a bug.
pub(super) fn typed_reply<R: EntityRequest>(reply: Reply) -> Result<R::Reply> {
    match reply.kind {
        Some(Kind::Rejected(rejection)) => Err(rejection),
        kind => kind.and_then(R::unwrap_reply).ok_or_else(|| {
            tracing::error!(
                request = std::any::type_name::<R>(),
                "shard sent a reply of the wrong type"
            );
            plain(code::INTERNAL, "the shard sent a reply of the wrong type")
        }),
    }
}

/// Implements [`EntityRequest`]. A row is `InputVariant(RequestType)`, then one of:
/// - nothing, if the reply is `Done`;
/// - `-> ReplyVariant(ReplyType)`;
/// - `-> { ReplyType: pattern => value, ... }`, if the reply needs converting.
macro_rules! entity_requests {
    ($($input:ident($request:ty) $(-> $($reply:ident($reply_type:ty))? $({ $($custom:tt)* })?)?;)*) => {
        $(entity_requests!(@row $input($request) $($($reply($reply_type))? $($($custom)*)?)?);)*
    };
    (@row $input:ident($request:ty)) => {
        entity_requests!(@impl $input($request) (): Kind::Done(_) => ());
    };
    (@row $input:ident($request:ty) $reply:ident($reply_type:ty)) => {
        entity_requests!(@impl $input($request) $reply_type: Kind::$reply(reply) => reply);
    };
    (@row $input:ident($request:ty) $($custom:tt)+) => {
        entity_requests!(@impl $input($request) $($custom)+);
    };
    (@impl $input:ident($request:ty) $reply_type:ty: $($pattern:pat => $value:expr),+) => {
        impl EntityRequest for $request {
            type Reply = $reply_type;

            fn into_input(self) -> input::Kind {
                // Boxes the request if its variant is boxed.
                input::Kind::$input(self.into())
            }

            fn unwrap_reply(reply: Kind) -> Option<Self::Reply> {
                match reply {
                    $($pattern => Some($value),)+
                    _ => None,
                }
            }
        }
    };
}

entity_requests! {
    // Workflows
    Start(api::StartWorkflowExecutionRequest) -> Start(Box<api::StartWorkflowExecutionResponse>);
    SignalWithStart(api::SignalWithStartWorkflowExecutionRequest)
        -> SignalWithStart(api::SignalWithStartWorkflowExecutionResponse);
    Signal(api::SignalWorkflowExecutionRequest) -> {
        api::SignalWorkflowExecutionResponse:
        Kind::Signal(response) => response,
        Kind::Done(_) => api::SignalWorkflowExecutionResponse::default()
    };
    RequestCancel(api::RequestCancelWorkflowExecutionRequest);
    Terminate(api::TerminateWorkflowExecutionRequest);
    Delete(api::DeleteWorkflowExecutionRequest);
    Describe(api::DescribeWorkflowExecutionRequest) -> Describe(Box<api::DescribeWorkflowExecutionResponse>);
    HistoryHead(entity::HistoryHead) -> HistoryEnd(entity::HistoryEnd);
    Query(api::QueryWorkflowRequest) -> Query(api::QueryWorkflowResponse);
    ReadFastForward(api::PollWorkflowExecutionTimeSkippingRequest) -> FastForward(entity::FastForwardState);
    Reset(entity::Reset) -> Reset(api::ResetWorkflowExecutionResponse);
    Stage(entity::Stage) -> Staged(entity::StageProgress);
    ResetSticky(api::ResetStickyTaskQueueRequest);
    DescribeProblems(entity::DescribeProblems) -> Problems(entity::RunProblems);
    RetryWorkflowTask(entity::RetryWorkflowTask) -> IsRetried(bool);
    PauseWorkflow(api::PauseWorkflowExecutionRequest);
    UnpauseWorkflow(api::UnpauseWorkflowExecutionRequest);
    UpdateWorkflowOptions(api::UpdateWorkflowExecutionOptionsRequest)
        -> WorkflowOptions(api::UpdateWorkflowExecutionOptionsResponse);

    // Updates
    Update(api::UpdateWorkflowExecutionRequest) -> Update(entity::UpdateStatus);
    PollUpdate(api::PollWorkflowExecutionUpdateRequest) -> Update(entity::UpdateStatus);
    UpdateWithStart(entity::UpdateWithStart) -> {
        (api::StartWorkflowExecutionResponse, entity::UpdateStatus):
        Kind::UpdateWithStart(status) => (status.start?, status.update?)
    };

    // Task results from workers
    CompleteWorkflowTask(entity::CompleteWorkflowTask) -> WorkflowTaskCompleted(Box<entity::WorkflowTaskCompleted>);
    FailWorkflowTask(entity::FailWorkflowTask);
    CompleteActivity(entity::CompleteActivity);
    FailActivity(entity::FailActivity) -> ActivityFailed(api::RespondActivityTaskFailedResponse);
    CancelActivity(entity::CancelActivity);
    HeartbeatActivity(entity::HeartbeatActivity) -> Heartbeat(api::RecordActivityTaskHeartbeatResponse);

    // Activity operations
    PauseActivity(api::PauseActivityRequest);
    UnpauseActivity(api::UnpauseActivityRequest);
    ResetActivity(api::ResetActivityRequest);
    UpdateActivityOptions(api::UpdateActivityOptionsRequest) -> ActivityOptions(api::UpdateActivityOptionsResponse);

    // Standalone activities
    StartStandalone(api::StartActivityExecutionRequest) -> {
        StandaloneStart:
        Kind::StartStandalone(response) => StandaloneStart::Queued(response),
        Kind::ActivityStarted(task) => StandaloneStart::Eager(task)
    };
    DescribeStandalone(api::DescribeActivityExecutionRequest)
        -> DescribeStandalone(Box<api::DescribeActivityExecutionResponse>);
    CancelStandalone(api::RequestCancelActivityExecutionRequest);
    TerminateStandalone(api::TerminateActivityExecutionRequest);
    DeleteStandalone(api::DeleteActivityExecutionRequest);
    PauseStandalone(api::PauseActivityExecutionRequest);
    UnpauseStandalone(api::UnpauseActivityExecutionRequest);
    ResetStandalone(api::ResetActivityExecutionRequest);
    UpdateStandalone(api::UpdateActivityExecutionOptionsRequest) -> ActivityOptions(api::UpdateActivityOptionsResponse);

    // Nexus operations
    CompleteNexusOperation(entity::CompleteNexusOperation);
    StartNexus(api::StartNexusOperationExecutionRequest) -> StartNexus(api::StartNexusOperationExecutionResponse);
    DescribeNexus(api::DescribeNexusOperationExecutionRequest)
        -> DescribeNexus(Box<api::DescribeNexusOperationExecutionResponse>);
    CancelNexus(api::RequestCancelNexusOperationExecutionRequest);
    TerminateNexus(api::TerminateNexusOperationExecutionRequest);
    DeleteNexus(api::DeleteNexusOperationExecutionRequest);

    // Schedules
    CreateSchedule(api::CreateScheduleRequest) -> ScheduleCreated(api::CreateScheduleResponse);
    DescribeSchedule(api::DescribeScheduleRequest) -> Schedule(Box<entity::ScheduleDescription>);
    UpdateSchedule(api::UpdateScheduleRequest);
    PatchSchedule(api::PatchScheduleRequest);
    ScheduleMatchingTimes(api::ListScheduleMatchingTimesRequest)
        -> ScheduleMatchingTimes(api::ListScheduleMatchingTimesResponse);
    DeleteSchedule(api::DeleteScheduleRequest);

    // Migrations and restores
    Import(entity::Import) -> Imported(Box<entity::ImportProgress>);
    InspectImport(entity::InspectImport) -> Imported(Box<entity::ImportProgress>);
    AddDirtyMarker(entity::AddDirtyMarker) -> IsDirty(bool);
    ClearDirtyMarker(entity::ClearDirtyMarker) -> IsDirty(bool);

    // Maintenance
    Quarantine(entity::Quarantine);
    Release(entity::Release);
    CountWorkflow(entity::CountWorkflow) -> HasPermit(bool);
    Fence(entity::Fence) -> Fenced(entity::SlotRange);
    PurgeEntity(entity::PurgeEntity);
}

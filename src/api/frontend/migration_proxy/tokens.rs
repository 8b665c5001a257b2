//! Keeps task tokens and history page tokens usable when a namespace moves between Temporal and this cluster.
//!
//! Temporal's tokens are unsigned messages, from `token/v1/message.proto` in its server. Ours begin with a byte that
//! cannot begin a protobuf field, so the two cannot be confused. An unsigned token proves nothing: its caller must be
//! authorized in the namespace that it names, and the state machine accepts it only for an imported attempt.

use bristlecone_base::token::Tokens;
use bristlecone_proto::entity::{ActivityTaskToken, EntityId, HistoryPageToken, WorkflowTaskToken};
use bristlecone_proto::temporal::api::workflowservice::v1::GetWorkflowExecutionHistoryRequest;
use bristlecone_proto::{Message, impl_message};
use bytes::Bytes;

use super::layout::find;
use crate::frontend::history::{HistoryResponse, is_first_page};

/// Temporal's token for a workflow task or an activity task.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TaskToken {
    #[prost(string, tag = "1")]
    pub namespace_id: String,
    #[prost(string, tag = "2")]
    pub workflow_id: String,
    #[prost(string, tag = "3")]
    pub run_id: String,
    #[prost(int64, tag = "4")]
    pub scheduled_event_id: i64,
    #[prost(int32, tag = "5")]
    attempt: i32,
    /// Empty for a workflow task.
    #[prost(string, tag = "6")]
    activity_id: String,
    /// 0 for an activity task.
    #[prost(int64, tag = "10")]
    started_event_id: i64,
}

/// Temporal's token for the next page of a history, oldest event first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct HistoryToken {
    #[prost(string, tag = "1")]
    run_id: String,
    /// The exclusive end of the events that are being read.
    #[prost(int64, tag = "3")]
    end_event_id: i64,
    #[prost(bool, tag = "5")]
    is_running: bool,
    /// JSON, with the `LastEventID` that was returned. Empty once all events up to the end were returned.
    #[prost(bytes = "bytes", tag = "6")]
    position: Bytes,
}

impl_message!(TaskToken, HistoryToken);

impl TaskToken {
    pub fn parse(token: &[u8]) -> Option<Self> {
        Self::decode(token)
            .ok()
            .filter(|token| token.scheduled_event_id > 0 && is_uuid(&token.namespace_id))
    }

    /// Returns our token for the imported attempt, if this is an activity's.
    pub fn of_activity(self) -> Option<ActivityTaskToken> {
        let Self {
            namespace_id,
            workflow_id,
            run_id,
            scheduled_event_id,
            attempt,
            activity_id,
            ..
        } = self;
        let rest = ActivityTaskToken {
            scheduled_event_id,
            attempt,
            is_imported: true,
            ..Default::default()
        };
        (!activity_id.is_empty()).then_some(ActivityTaskToken {
            namespace_id,
            workflow_id,
            run_id,
            activity_id,
            ..rest
        })
    }

    /// Returns our token for the imported attempt, if this is a workflow task's.
    pub fn of_workflow_task(self) -> Option<WorkflowTaskToken> {
        let Self {
            namespace_id,
            workflow_id,
            run_id,
            scheduled_event_id,
            attempt,
            started_event_id,
            ..
        } = self;
        let rest = WorkflowTaskToken {
            imported_started_event_id: started_event_id,
            ..Default::default()
        };
        let token = WorkflowTaskToken {
            namespace_id,
            workflow_id,
            run_id,
            scheduled_event_id,
            attempt,
            ..rest
        };
        (started_event_id > 0).then_some(token)
    }
}

/// Returns the namespace id in Temporal's token for any kind of task.
pub fn namespace_id(token: &[u8]) -> Option<&str> {
    str::from_utf8(find(token, &[1])?).ok().filter(|id| is_uuid(id))
}

/// Returns our token for the position that Temporal's history token has, or `None` if `token` is not one.
pub fn history_from_temporal(token: &[u8], entity: &EntityId, tokens: &Tokens) -> Option<Bytes> {
    let HistoryToken {
        run_id,
        end_event_id,
        is_running,
        position,
    } = HistoryToken::decode(token).ok()?;
    let next_event_id = if position.is_empty() {
        end_event_id
    } else {
        serde_json::from_slice::<serde_json::Value>(&position)
            .ok()?
            .get("LastEventID")?
            .as_i64()?
            .checked_add(1)?
    };
    if !(is_uuid(&run_id) || (run_id.is_empty() && end_event_id == 1)) || !(1..=end_event_id).contains(&next_event_id) {
        return None;
    }
    Some(tokens.seal(&HistoryPageToken {
        namespace_id: entity.namespace_id.clone(),
        workflow_id: entity.encoded_id.clone(),
        run_id,
        next_event_id,
        end_event_id,
        running: is_running,
        ..HistoryPageToken::default()
    }))
}

/// Returns an empty page with Temporal's token in place of ours, or `None` if the request has none of ours. Only the
/// position of a long poll can be expressed without the internals of Temporal's database.
pub(super) fn converted_page(request: &[u8], tokens: &Tokens) -> Option<Bytes> {
    let request = GetWorkflowExecutionHistoryRequest::decode(request)
        .ok()
        .filter(|request| request.wait_new_event)?;
    let own: HistoryPageToken = tokens.open(&request.next_page_token).ok()?;
    let next_event_id = if is_first_page(&own) { 1 } else { own.next_event_id };
    let run_id = if own.run_id.is_empty() {
        request.execution?.run_id
    } else {
        own.run_id
    };
    Some(empty_page(token_from(run_id, next_event_id)))
}

/// Returns the empty page after which a client repeats this long poll. Its token is valid on both sides, so that the
/// client can be pointed at either.
pub(super) fn pending_page(request: &[u8]) -> Option<Bytes> {
    let request = GetWorkflowExecutionHistoryRequest::decode(request).ok()?;
    let token = Some(request.next_page_token).filter(|token| !token.is_empty());
    Some(empty_page(token.unwrap_or_else(|| {
        token_from(request.execution.unwrap_or_default().run_id, 1)
    })))
}

/// Returns Temporal's token for a long poll that has read all events before `end_event_id`. Temporal continues from
/// there once the history has grown or the run has closed.
fn token_from(run_id: String, end_event_id: i64) -> Bytes {
    HistoryToken {
        run_id,
        end_event_id,
        is_running: true,
        position: Bytes::new(),
    }
    .encode_to_vec()
    .into()
}

fn empty_page(token: Bytes) -> Bytes {
    HistoryResponse::empty(token).encode_to_vec().into()
}

fn is_uuid(id: &str) -> bool {
    uuid::Uuid::try_parse(id).is_ok()
}

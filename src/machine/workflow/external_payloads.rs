//! Tracks the number and total size of the external payloads that a run's history refers to. Workers keep these
//! payloads in their own storage.

use alloc::collections::BTreeMap;
use alloc::string::String;

use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::{Header, Memo, Payload, Payloads};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::failure::v1::failure::FailureInfo;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as A;
use bristlecone_proto::temporal::api::update::v1::{Request, outcome};

/// Adds the external payloads in `event` to the run's totals. Called for every event appended to the history.
pub(crate) fn count(head: &mut record::Head, event: &HistoryEvent) {
    let mut sum = Sum::default();
    if let Some(metadata) = &event.user_metadata {
        sum.all(metadata.summary.iter().chain(&metadata.details));
    }
    if let Some(attributes) = &event.attributes {
        sum.attributes(attributes);
    }
    if sum.count > 0 {
        head.external_payload_count += sum.count;
        head.external_payload_bytes += sum.bytes;
    }
}

#[derive(Debug, Default)]
struct Sum {
    count: i64,
    bytes: i64,
}

impl Sum {
    fn all<'a>(&mut self, payloads: impl Iterator<Item = &'a Payload>) {
        for external in payloads.flat_map(|payload| &payload.external_payloads) {
            self.count += 1;
            self.bytes = self.bytes.saturating_add(external.size_bytes);
        }
    }

    fn payloads(&mut self, payloads: Option<&Payloads>) {
        self.all(payloads.into_iter().flat_map(|payloads| &payloads.payloads));
    }

    fn fields(&mut self, fields: Option<&BTreeMap<String, Payload>>) {
        self.all(fields.into_iter().flat_map(BTreeMap::values));
    }

    fn header(&mut self, header: Option<&Header>) {
        self.fields(header.map(|header| &header.fields));
    }

    fn memo(&mut self, memo: Option<&Memo>) {
        self.fields(memo.map(|memo| &memo.fields));
    }

    fn failure(&mut self, failure: Option<&Failure>) {
        let mut next = failure;
        while let Some(failure) = next {
            self.all(failure.encoded_attributes.iter());
            self.payloads(match &failure.failure_info {
                Some(FailureInfo::ApplicationFailureInfo(info)) => info.details.as_ref(),
                Some(FailureInfo::CanceledFailureInfo(info)) => info.details.as_ref(),
                Some(FailureInfo::TimeoutFailureInfo(info)) => info.last_heartbeat_details.as_ref(),
                Some(FailureInfo::ResetWorkflowFailureInfo(info)) => info.last_heartbeat_details.as_ref(),
                _ => None,
            });
            next = failure.cause.as_deref();
        }
    }

    fn update(&mut self, request: Option<&Request>) {
        let Some(input) = request.and_then(|request| request.input.as_ref()) else {
            return;
        };
        self.payloads(input.args.as_ref());
        self.header(input.header.as_ref());
    }

    fn attributes(&mut self, attributes: &A) {
        match attributes {
            A::WorkflowExecutionStartedEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.payloads(a.last_completion_result.as_ref());
                self.failure(a.continued_failure.as_ref());
                self.header(a.header.as_ref());
                self.memo(a.memo.as_ref());
            }
            A::WorkflowExecutionContinuedAsNewEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.payloads(a.last_completion_result.as_ref());
                self.failure(a.failure.as_ref());
                self.header(a.header.as_ref());
                self.memo(a.memo.as_ref());
            }
            A::StartChildWorkflowExecutionInitiatedEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.header(a.header.as_ref());
                self.memo(a.memo.as_ref());
            }
            A::ActivityTaskScheduledEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.header(a.header.as_ref());
            }
            A::WorkflowExecutionSignaledEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.header(a.header.as_ref());
            }
            A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => {
                self.payloads(a.input.as_ref());
                self.header(a.header.as_ref());
            }
            A::MarkerRecordedEventAttributes(a) => {
                for details in a.details.values() {
                    self.payloads(Some(details));
                }
                self.failure(a.failure.as_ref());
                self.header(a.header.as_ref());
            }
            A::WorkflowExecutionCompletedEventAttributes(a) => self.payloads(a.result.as_ref()),
            A::ActivityTaskCompletedEventAttributes(a) => self.payloads(a.result.as_ref()),
            A::ChildWorkflowExecutionCompletedEventAttributes(a) => self.payloads(a.result.as_ref()),
            A::WorkflowExecutionCanceledEventAttributes(a) => self.payloads(a.details.as_ref()),
            A::WorkflowExecutionTerminatedEventAttributes(a) => self.payloads(a.details.as_ref()),
            A::ActivityTaskCanceledEventAttributes(a) => self.payloads(a.details.as_ref()),
            A::ChildWorkflowExecutionCanceledEventAttributes(a) => self.payloads(a.details.as_ref()),
            A::WorkflowExecutionFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::WorkflowTaskFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::ActivityTaskStartedEventAttributes(a) => self.failure(a.last_failure.as_ref()),
            A::ActivityTaskFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::ActivityTaskTimedOutEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::ChildWorkflowExecutionFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::ChildWorkflowExecutionStartedEventAttributes(a) => self.header(a.header.as_ref()),
            A::NexusOperationScheduledEventAttributes(a) => self.all(a.input.iter()),
            A::NexusOperationCompletedEventAttributes(a) => self.all(a.result.iter()),
            A::NexusOperationFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::NexusOperationCanceledEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::NexusOperationCancelRequestFailedEventAttributes(a) => self.failure(a.failure.as_ref()),
            A::WorkflowPropertiesModifiedEventAttributes(a) => self.memo(a.upserted_memo.as_ref()),
            A::WorkflowExecutionUpdateAdmittedEventAttributes(a) => self.update(a.request.as_ref()),
            A::WorkflowExecutionUpdateAcceptedEventAttributes(a) => self.update(a.accepted_request.as_ref()),
            A::WorkflowExecutionUpdateCompletedEventAttributes(a) => {
                match a.outcome.as_ref().and_then(|outcome| outcome.value.as_ref()) {
                    Some(outcome::Value::Success(result)) => self.payloads(Some(result)),
                    Some(outcome::Value::Failure(failure)) => self.failure(Some(failure)),
                    None => {}
                }
            }
            _ => {}
        }
    }
}

//! Sends commands to workers, as Nexus tasks on their *control queues*. A worker polls its control queue only for such
//! commands. The only command is the cancellation of activity attempts, which a shard requests after the step that
//! canceled them.

use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::entity::ActivityTaskToken;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::temporal::api::nexus::v1::{Request, StartOperationRequest, request};
use bristlecone_proto::temporal::api::nexusservices::workerservice::v1::ExecuteCommandsRequest;
use bristlecone_proto::temporal::api::worker::v1::{CancelActivityCommand, WorkerCommand, worker_command};
use bytes::Bytes;
use tokio::time::Instant;

use super::TaskDispatcher;

const SERVICE: &str = "temporal.api.nexusservices.workerservice.v1.WorkerService";
const OPERATION: &str = "ExecuteCommands";
/// The number of attempts and the time for each, as in Temporal.
const ATTEMPTS_MAX: u32 = 3;
const ATTEMPT_TIME: Duration = Duration::from_secs(10);

impl TaskDispatcher {
    /// Tells the worker that polls `queue` to cancel these attempts. Gives up after a few tries.
    pub(crate) async fn cancel_activities(&self, namespace_id: &str, queue: &str, attempts: &[ActivityTaskToken]) {
        let Some(namespace) = self.router.meta().namespace_by_id(namespace_id).cloned() else {
            return;
        };
        let request = self.cancel_request(attempts);
        let mut outcome = "failed";
        for _ in 0..ATTEMPTS_MAX {
            match self
                .dispatch_nexus(&namespace.record, queue, request.clone(), Instant::now() + ATTEMPT_TIME)
                .await
            {
                Ok(_) => outcome = "success",
                Err(error) if error.is_retryable() => continue,
                Err(_) => {}
            }
            break;
        }
        let sent = metrics::counter!("worker_commands_sent", "command_type" => "cancel_activity", "outcome" => outcome);
        sent.increment(attempts.len() as u64);
    }

    fn cancel_request(&self, attempts: &[ActivityTaskToken]) -> Request {
        // A worker finds the attempt by comparing bytes. Signing a token is deterministic, so these are the same bytes
        // as the task token that the worker received.
        let cancel = |token: &ActivityTaskToken| CancelActivityCommand {
            task_token: self.tokens.seal(token),
        };
        let command = |cancel| WorkerCommand {
            r#type: Some(worker_command::Type::CancelActivity(cancel)),
        };
        let commands = attempts.iter().map(cancel).map(command).collect();
        let payload = Payload {
            metadata: [("encoding".to_owned(), Bytes::from_static(b"binary/protobuf"))].into(),
            data: ExecuteCommandsRequest { commands }.encode_to_vec().into(),
            ..Payload::default()
        };
        let start = StartOperationRequest {
            service: SERVICE.into(),
            operation: OPERATION.into(),
            payload: Some(payload),
            ..StartOperationRequest::default()
        };
        Request {
            variant: Some(request::Variant::StartOperation(start)),
            ..Request::default()
        }
    }
}

//! The update handler of the workers in `bristlecone bench`. It accepts every update and echoes its input.

use bristlecone_proto::Name;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::{Command, ProtocolMessageCommandAttributes};
use bristlecone_proto::temporal::api::enums::v1::CommandType;
use bristlecone_proto::temporal::api::protocol::v1::Message;
use bristlecone_proto::temporal::api::protocol::v1::message::SequencingId;
use bristlecone_proto::temporal::api::update::v1::{Acceptance, Outcome, Request, Response, outcome};
use prost_types::Any;

use super::plan::command;

/// The update responses to send with a workflow task completion.
#[derive(Debug, Default)]
pub struct UpdateResponses {
    /// Number of updates handled.
    pub count: u64,
    pub commands: Vec<Command>,
    pub messages: Vec<Message>,
}

impl UpdateResponses {
    /// Accepts and completes every update request in `messages`.
    pub fn new(messages: &[Message]) -> Self {
        let mut responses = Self::default();
        for message in messages {
            let Some(request) = message.body.as_ref().and_then(|body| body.to_msg::<Request>().ok()) else {
                continue;
            };
            responses.count += 1;
            let acceptance = Acceptance {
                accepted_request_message_id: message.id.clone(),
                accepted_request_sequencing_event_id: match message.sequencing_id {
                    Some(SequencingId::EventId(event)) => event,
                    Some(SequencingId::CommandIndex(_)) | None => 0,
                },
                accepted_request: Some(request.clone()),
            };
            let result = request.input.and_then(|input| input.args).unwrap_or_default();
            let response = Response {
                meta: request.meta,
                outcome: Some(Outcome {
                    value: Some(outcome::Value::Success(result)),
                }),
            };
            responses.push_message(message, "accept", &acceptance);
            responses.push_message(message, "complete", &response);
        }
        responses
    }

    fn push_message<M: Name>(&mut self, to: &Message, what: &str, body: &M) {
        let id = format!("{}/{what}", to.protocol_instance_id);
        let attributes = ProtocolMessageCommandAttributes { message_id: id.clone() };
        let attributes = Attributes::ProtocolMessageCommandAttributes(attributes);
        self.commands.push(command(CommandType::ProtocolMessage, attributes));
        self.messages.push(Message {
            id,
            protocol_instance_id: to.protocol_instance_id.clone(),
            body: Some(Any {
                type_url: format!("/{}", M::full_name()),
                value: body.encode_to_vec(),
            }),
            sequencing_id: None,
        });
    }
}

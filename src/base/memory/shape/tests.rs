//! Tests with requests that are small on the wire but expensive or impossible to decode.

use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::common::v1::{Payload, Payloads};
use bristlecone_proto::temporal::api::protocol::v1::Message as ProtocolMessage;
use bristlecone_proto::temporal::api::update::v1::{Outcome, Response, outcome};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    RespondActivityTaskFailedRequest, RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
};
use prost_types::Any;

use super::*;

fn checked<M: Name + Default>(message: &M) -> Result<M> {
    let checked = check::<M>(message.encode_to_vec().into())?;
    Ok(M::decode(checked.bytes).expect("a checked request decodes"))
}

fn failure(causes: usize) -> Failure {
    let level = |number: usize, cause: Option<Failure>| Failure {
        message: number.to_string(),
        cause: cause.map(Box::new),
        encoded_attributes: Some(Payload {
            data: "after the cause".into(),
            ..Payload::default()
        }),
        ..Failure::default()
    };
    (0..causes)
        .rev()
        .fold(level(causes, None), |cause, number| level(number, Some(cause)))
}

fn messages(failure: &Failure) -> Vec<String> {
    let chain = std::iter::successors(Some(failure), |failure| failure.cause.as_deref());
    chain.map(|failure| failure.message.clone()).collect()
}

fn truncated_messages() -> Vec<String> {
    (0..CAUSES_MAX)
        .map(|number| number.to_string())
        .chain([CAUSES_DROPPED.to_owned()])
        .collect()
}

#[test]
fn an_ordinary_request_is_not_copied() {
    let request = RespondActivityTaskFailedRequest {
        failure: Some(failure(CAUSES_MAX - 1)),
        ..Default::default()
    };
    let bytes = Bytes::from(request.encode_to_vec());
    let checked = check::<RespondActivityTaskFailedRequest>(bytes.clone()).expect("it is ordinary");
    assert_eq!(checked.bytes.as_ptr(), bytes.as_ptr());
}

#[test]
fn truncates_long_cause_chains_and_keeps_other_fields() {
    for causes in [CAUSES_MAX, 98, 100, 150, 400] {
        let request = RespondActivityTaskFailedRequest {
            task_token: "token".into(),
            failure: Some(failure(causes)),
            identity: "worker".into(),
            ..Default::default()
        };
        let cut = checked(&request).expect("it is accepted");
        assert_eq!(
            (&cut.task_token, &cut.identity),
            (&request.task_token, &request.identity)
        );
        let failure = cut.failure.clone().expect("it is kept");
        assert_eq!(messages(&failure), truncated_messages());
        assert!(failure.encoded_attributes.is_some());
        assert_eq!(checked(&cut).as_ref(), Ok(&cut), "cutting is idempotent");
    }
}

fn completion_with(body: Any) -> RespondWorkflowTaskCompletedRequest {
    let message = ProtocolMessage {
        body: Some(body),
        ..Default::default()
    };
    RespondWorkflowTaskCompletedRequest {
        messages: vec![message],
        ..Default::default()
    }
}

#[test]
fn packed_messages_are_checked_too() {
    let response = |value| Response {
        outcome: Some(Outcome { value: Some(value) }),
        ..Default::default()
    };
    let deep = Any::from_msg(&response(outcome::Value::Failure(failure(150)))).expect("it encodes");
    let cut = checked(&completion_with(deep)).expect("it is accepted");
    let body = cut
        .messages
        .first()
        .and_then(|message| message.body.as_ref())
        .expect("it is kept");
    let value = body
        .to_msg::<Response>()
        .expect("it decodes")
        .outcome
        .and_then(|outcome| outcome.value);
    let Some(outcome::Value::Failure(failure)) = value else {
        panic!("{value:?}")
    };
    assert_eq!(messages(&failure), truncated_messages());

    let payloads = Payloads {
        payloads: vec![Payload::default(); 1_000_000],
    };
    let wide = Any::from_msg(&response(outcome::Value::Success(payloads))).expect("it encodes");
    assert!(checked(&completion_with(wide)).is_err());

    let malformed = completion_with(Any {
        type_url: format!("/{}", Response::full_name()),
        value: vec![0x0a, 0x7f],
    });
    assert_eq!(
        checked(&malformed).as_ref(),
        Ok(&malformed),
        "the state machine reports it"
    );
}

#[test]
fn two_million_empty_commands_are_rejected() {
    let bytes = Bytes::from([0x12, 0].repeat(2_000_000));
    let rejection = check::<RespondWorkflowTaskCompletedRequest>(bytes).expect_err("they take 2 GB");
    assert_eq!(rejection.code, code::INVALID_ARGUMENT);
    assert!(rejection.message.contains("too many elements"), "{}", rejection.message);
}

#[test]
fn as_many_commands_as_a_history_has_events_are_accepted() {
    let count = 51_200;
    let checked = check::<RespondWorkflowTaskCompletedRequest>([0x12, 0].repeat(count).into()).expect("they fit");
    let real = count * size_of::<Command>();
    assert!(
        (real..real * 3 / 2).contains(&checked.decoded_bytes),
        "{} for {real}",
        checked.decoded_bytes
    );
}

#[test]
fn small_maps_are_charged_for_a_whole_node() {
    let payload = Payload {
        metadata: [(String::new(), Bytes::new())].into(),
        ..Payload::default()
    };
    let input = Some(Payloads {
        payloads: vec![payload; 200_000],
    });
    assert!(
        checked(&StartWorkflowExecutionRequest {
            input,
            ..Default::default()
        })
        .is_err()
    );
}

#[test]
fn malformed_encodings_are_invalid_arguments() {
    for bytes in [
        vec![0x0a, 0x05, 1],
        vec![0xff; 11],
        vec![0x0f],
        [0xfb, 0x7f].repeat(10_000),
    ] {
        let rejection = check::<StartWorkflowExecutionRequest>(bytes.into()).expect_err("it is malformed");
        assert_eq!(rejection.code, code::INVALID_ARGUMENT);
    }
}

#[test]
fn other_deep_nesting_is_rejected() {
    let wrap = |inner: Any, _| Any::from_msg(&inner).expect("it encodes");
    let rejection = checked(&completion_with((0..DEPTH_MAX).fold(Any::default(), wrap))).expect_err("it is too deep");
    assert!(rejection.message.contains("nested"), "{}", rejection.message);
}

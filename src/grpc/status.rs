//! Rejections as gRPC statuses.
//!
//! # Contract
//! A status with a typed detail carries `grpc-status-details-bin`: a `google.rpc.Status` with the same
//! code and message and the detail, which is where SDKs look for it. One without carries none. What is exhausted
//! is said in headers, too.

use bristlecone_machine::reply::code;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::google::rpc;
use bristlecone_proto::temporal::api::errordetails::v1::ResourceExhaustedFailure;
use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use tonic::body::Body;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::frontend::observe::Outcome;

/// Some SDKs compare whole type URLs, with this before the message's name.
const TYPE_URL_PREFIX: &str = "type.googleapis.com/";

/// Bytes of a message, which may repeat what the client sent. It goes in a header, twice with a detail, and clients take
/// 8 KiB of headers.
const MESSAGE_BYTES_MAX: usize = 2 << 10;
/// Bytes of a message and its detail as headers. Clients built on tonic reset a stream with more than 16 KiB of them.
const HEADER_BYTES_MAX: usize = 15 << 10;

pub fn of(rejection: Rejection) -> Status {
    let Rejection { code, mut message, detail } = rejection;
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message.push('…');
    }
    match detail {
        None => Status::new(Code::from_i32(code), message),
        Some(mut detail) => {
            // A detail may repeat the request too. Its type alone still tells an SDK which error this is.
            if header_bytes(&message, &detail) > HEADER_BYTES_MAX {
                detail.value.clear();
            }
            let headers = if code == code::RESOURCE_EXHAUSTED { exhausted(&detail) } else { MetadataMap::new() };
            let details = details(code, &message, detail);
            Status::with_details_and_metadata(Code::from_i32(code), message, details, headers)
        }
    }
}

impl Outcome for http::Response<Body> {
    fn rejected(rejection: Rejection) -> Self {
        of(rejection).into_http()
    }

    fn failure(&self) -> Option<(i32, String)> {
        let status = Status::from_header_map(self.headers()).filter(|status| status.code() != Code::Ok)?;
        Some((status.code().into(), status.message().to_owned()))
    }
}

/// At most this much once the message is percent-encoded, and message and detail together are in base64.
fn header_bytes(message: &str, detail: &Any) -> usize {
    let escaped = message.bytes().filter(|byte| !byte.is_ascii_alphanumeric()).count();
    message.len() + 2 * escaped + (message.len() + detail.encoded_len()) * 4 / 3
}

fn exhausted(detail: &Any) -> MetadataMap {
    let mut headers = MetadataMap::new();
    if let Ok(failure) = ResourceExhaustedFailure::decode(detail.value.as_slice()) {
        let (cause, scope) = (format!("{:?}", failure.cause()), format!("{:?}", failure.scope()));
        for (name, value) in [("x-resource-exhausted-cause", cause), ("x-resource-exhausted-scope", scope)] {
            if let Ok(value) = MetadataValue::try_from(value) {
                headers.insert(name, value);
            }
        }
    }
    headers
}

fn details(code: i32, message: &str, detail: Any) -> Bytes {
    let name = detail.type_url.rsplit('/').next().unwrap_or_default();
    let detail = Any { type_url: format!("{TYPE_URL_PREFIX}{name}"), value: detail.value };
    rpc::Status { code, message: message.to_owned(), details: vec![detail] }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_machine::reply;
    use bristlecone_proto::temporal::api::errordetails::v1::WorkflowExecutionAlreadyStartedFailure;

    #[test]
    fn a_detail_is_found_where_sdks_look_for_it() {
        let status = of(reply::already_started("taken", "request", "run", "first"));
        assert_eq!((status.code(), status.message()), (Code::AlreadyExists, "taken"));
        let details = rpc::Status::decode(status.details()).expect("details are a google.rpc.Status");
        assert_eq!((details.code, details.message.as_str()), (6, "taken"));
        let [detail] = details.details.as_slice() else { panic!("one detail, not {:?}", details.details) };
        assert_eq!(
            detail.type_url,
            "type.googleapis.com/temporal.api.errordetails.v1.WorkflowExecutionAlreadyStartedFailure"
        );
        let failure =
            WorkflowExecutionAlreadyStartedFailure::decode(detail.value.as_slice()).expect("the failure itself");
        assert_eq!((failure.start_request_id.as_str(), failure.run_id.as_str()), ("request", "run"));
    }

    #[test]
    fn headers_tell_what_is_exhausted() {
        let status = of(reply::busy_workflow("wait"));
        let header = |name| status.metadata().get(name).and_then(|value| value.to_str().ok());
        assert_eq!(header("x-resource-exhausted-cause"), Some("BusyWorkflow"));
        assert_eq!(header("x-resource-exhausted-scope"), Some("Namespace"));
        assert!(of(reply::not_found("nothing")).metadata().is_empty());
    }

    #[test]
    fn a_message_fits_into_a_header() {
        let status = of(reply::invalid_argument(format!("invalid: {}", "é".repeat(1 << 20))));
        assert!(status.message().starts_with("invalid: éé") && status.message().len() < 2_100);
    }

    #[test]
    fn a_detail_that_does_not_fit_into_a_header_keeps_only_its_type() {
        let detail = |name_bytes| {
            let status = of(reply::namespace_not_found(&"(".repeat(name_bytes)));
            rpc::Status::decode(status.details()).expect("it has details").details.pop().expect("it has one")
        };
        assert!(detail(1_000).value.len() > 1_000);
        assert_eq!(detail(17_000), Any { value: Vec::new(), ..detail(1) });
    }

    #[test]
    fn every_code_of_the_core_is_a_status_of_its_own() {
        let codes = [
            (code::INVALID_ARGUMENT, Code::InvalidArgument),
            (code::DEADLINE_EXCEEDED, Code::DeadlineExceeded),
            (code::NOT_FOUND, Code::NotFound),
            (code::ALREADY_EXISTS, Code::AlreadyExists),
            (code::PERMISSION_DENIED, Code::PermissionDenied),
            (code::RESOURCE_EXHAUSTED, Code::ResourceExhausted),
            (code::FAILED_PRECONDITION, Code::FailedPrecondition),
            (code::ABORTED, Code::Aborted),
            (code::UNIMPLEMENTED, Code::Unimplemented),
            (code::INTERNAL, Code::Internal),
            (code::UNAVAILABLE, Code::Unavailable),
        ];
        for (number, code) in codes {
            let status = of(reply::plain(number, "why"));
            assert_eq!((status.code(), status.message(), status.details()), (code, "why", b"".as_slice()));
        }
        assert_eq!(of(reply::plain(99, "?")).code(), Code::Unknown);
    }
}

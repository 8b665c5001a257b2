//! Fuzzes the Nexus protocol's decoders. An input is a first line, header lines, an empty line and a body.

use bristlecone_base::token::Tokens;
use bristlecone_engine::nexus::{
    CallError, Completion, CompletionToken, Reply, client, failure, link, payload, server, token,
};
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};

use crate::target::{Target, Verdict};

const LINK: &str = "nexus-link: <temporal:///namespaces/n/workflows/w%2F/r/history?eventID=1&\
                    eventType=WorkflowExecutionStarted&referenceType=EventReference>; \
                    type=\"temporal.api.common.v1.Link.WorkflowEvent\"";
const JSON: &str = "content-type: application/json";
const FAILURE: &str = r#"{"message":"m","metadata":{"type":"nexus.HandlerError"},
    "details":{"type":"INTERNAL","retryableOverride":false,"encodedAttributes":"e30"},
    "cause":{"metadata":{"type":"temporal.api.failure.v1.Failure"},
    "details":{"applicationFailureInfo":{"type":"T","nextRetryDelay":"1s"}},"cause":{"details":[1]}}}"#;
const DICTIONARY: &[&str] = &[
    "%",
    "%2e",
    "/cancel",
    ";",
    ",",
    "\"",
    "\n",
    "{\"cause\":",
    "null",
    "canceled",
    "nexus.OperationError",
    "application/x-temporal-payload",
    "content-language: de\n",
    "99999999999999999999",
    "unwrap-error",
];

#[test]
fn nexus_messages() {
    let tokens = Tokens::new(b"a cluster's key");
    let sealed = token::seal(
        &tokens,
        &CompletionToken {
            request_id: "r".into(),
            ..CompletionToken::default()
        },
    );
    let corpus = [
        format!("/s/o?callback=http%3A%2F%2Fa\n{JSON}\n{LINK}\nrequest-timeout: 1.5s\nnexus-callback-a: b\n\n1"),
        "/s/o/cancel\nnexus-operation-token: t\n\n".to_owned(),
        "200\ncontent-type: application/x-protobuf; message-type=\"a.B\"\n\nx".to_owned(),
        format!("201\n{JSON}\n{LINK}\n\n{{\"token\":\"t\",\"state\":\"running\"}}"),
        format!("424\n{JSON}\nnexus-operation-state: failed\n\n{FAILURE}"),
        format!("500\n{JSON}\n\n{FAILURE}"),
        format!(
            "done\n{JSON}\n{LINK}\nnexus-operation-state: canceled\ntemporal-callback-token: {sealed}\n\
             nexus-operation-start-time: Tue, 14 Nov 2023 22:13:20 GMT\n\
             nexus-operation-close-time: 2023-11-14T22:13:21.500Z\n\n{FAILURE}"
        ),
    ];
    // The descriptors are decoded on first use, which must not count as an input's allocation.
    failure::from_temporal(&Failure::default()).expect("an empty failure converts");
    let corpus = corpus.map(String::into_bytes).into();
    let target = Target {
        name: "nexus",
        corpus,
        dictionary: DICTIONARY,
        inputs: 10_000,
        bytes: 256 << 10,
    };
    target.run(|input| match decode(input, &tokens) {
        Some(kind) => Verdict::Accepted(kind.into()),
        None => Verdict::Rejected(String::new()),
    });
}

/// Decodes a response if the first line is a status, a request if it is a path, and otherwise a completion.
fn decode(input: &[u8], tokens: &Tokens) -> Option<&'static str> {
    let end = input.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = input[..end].split(|byte| *byte == b'\n');
    let body = Bytes::copy_from_slice(&input[end + 2..]);
    let first = lines.next()?;
    let headers: HeaderMap = lines.filter_map(header).collect();
    if let Ok(status) = StatusCode::from_bytes(first) {
        return response(status, headers, body);
    }
    if first.starts_with(b"/") {
        let (mut head, ()) = http::Request::builder()
            .method(Method::POST)
            .uri(first)
            .body(())
            .ok()?
            .into_parts();
        head.headers = headers;
        server::request_timeout(&head.headers).ok()?;
        payload::from_content(&head.headers, body).ok()?;
        return server::request(&head, head.uri.path().strip_prefix('/')?)
            .ok()
            .map(|_| "request");
    }
    let is_sealed = token::open(
        tokens,
        &bristlecone_engine::nexus::header::text(&headers, "temporal-callback-token"),
    )
    .is_ok();
    Completion::from_request(&headers, body)
        .ok()
        .map(|_| if is_sealed { "completion" } else { "forged completion" })
}

fn header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((
        HeaderName::from_bytes(&line[..colon]).ok()?,
        HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?,
    ))
}

fn response(status: StatusCode, headers: HeaderMap, body: Bytes) -> Option<&'static str> {
    let mut response = http::Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    // A caller stores the failure, so it must decode again.
    let storable = |failure: Failure| Failure::decode(failure.encode_to_vec().as_slice()).expect("it decodes");
    Some(match client::start_reply(&response) {
        Ok(Reply::Completed { links, .. } | Reply::Started { links, .. }) => {
            if link::to_temporal(&links).is_empty() {
                "success"
            } else {
                "linked success"
            }
        }
        Ok(Reply::Unsuccessful(error)) => error.cause().ok().map(storable).map(|_| "operation error")?,
        Err(error @ CallError::Handler(_)) => {
            storable(error.to_failure());
            "handler error"
        }
        Ok(Reply::CancelAccepted) | Err(CallError::Unexpected(_)) => return None,
    })
}

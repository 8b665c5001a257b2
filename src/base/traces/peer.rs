//! The spans of calls between nodes: a client span for each attempt, and a server span on the callee.
//!
//! The transport calls [`call`] on the sending node, and the peer service calls [`serve`] on the receiving node.

use bristlecone_proto::node::{Request, Response, request, response};
use tokio::time::Instant;
use tonic::Code;

use super::{Parent, Span, SpanKind, Tracer, attribute};

const SYSTEM: &str = "bristlecone";
const SERVICE: &str = "bristlecone.node";

/// If the current request is traced, starts the span of a call to node `to` and puts its context into `request`.
pub fn call(to: u64, request: &mut Request) -> Option<Span> {
    let span = start(&super::parent()?, SpanKind::Client, to, request);
    request.trace = Some(span.as_parent().to_message());
    Some(span)
}

/// Starts the span of a request from node `from`, if that node traces it and this node exports traces.
pub fn serve(tracer: &Tracer, from: u64, request: &Request) -> Option<Span> {
    Some(start(
        &tracer.follow(request.trace.as_deref())?,
        SpanKind::Server,
        from,
        request,
    ))
}

/// Records how a call ended. An entity's rejection is a reply, and so counts as a success here.
pub fn record_response(span: &Span, response: &Response) {
    let outcome = match &response.kind {
        Some(response::Kind::NotLeader(_)) => "not_leader",
        Some(response::Kind::WrongShard(_)) => "wrong_shard",
        Some(response::Kind::Failed(rejection)) => {
            span.set_grpc_status(Code::from(rejection.code));
            "rejected"
        }
        _ => "ok",
    };
    span.set(attribute::OUTCOME, outcome);
}

fn start(parent: &Parent, kind: SpanKind, peer: u64, request: &Request) -> Span {
    let span = parent.rpc(kind, [SYSTEM, SERVICE, method(request)], Instant::now());
    span.set_number(attribute::PEER, peer);
    // This remains if the call is dropped before it has a response.
    span.set(attribute::OUTCOME, "canceled");
    span
}

/// Names the requests that calls of Temporal's API cause. The others are traced only as parts of admin calls.
fn method(request: &Request) -> &'static str {
    match request.kind {
        Some(request::Kind::Entity(_)) => "Forward",
        Some(request::Kind::AwaitHistory(_)) => "AwaitHistory",
        Some(request::Kind::History(_)) => "ReadHistory",
        Some(request::Kind::List(_)) => "Search",
        Some(request::Kind::Meta(_)) => "Metadata",
        Some(request::Kind::AwaitMetaIndex(_)) => "AwaitMetadata",
        Some(request::Kind::DescribeQueue(_)) => "DescribeQueue",
        Some(request::Kind::QueryTaskResult(_)) => "QueryTaskResult",
        Some(request::Kind::NexusTaskResult(_)) => "NexusTaskResult",
        Some(request::Kind::ListWorkers(_)) => "ListWorkers",
        Some(request::Kind::WorkerShutdown(_)) => "WorkerShutdown",
        _ => "Control",
    }
}

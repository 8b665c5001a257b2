//! Tests of sampling, limits, propagation and the exporter's failure handling.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::Request;
use bristlecone_proto::temporal::api::common::v1::{Header, Payload};
use bristlecone_runtime::{SystemClock, Tasks};
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry_sdk::trace::SpanData;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::export::BATCH_MAX;
use super::span::TEXT_BYTES_MAX;
use super::tracer::QUEUE_MAX;
use super::*;

const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

fn options() -> TraceOptions {
    TraceOptions::new("http://127.0.0.1:4317".parse().expect("a URL"))
}

fn tracer(options: &TraceOptions) -> (Tracer, mpsc::Receiver<SpanData>) {
    let (tracer, spans, _) = Tracer::new(options, Arc::new(SystemClock));
    (tracer, spans)
}

fn start(tracer: &Tracer, caller: Option<&str>) -> Option<Span> {
    let parent = tracer.sample(caller.and_then(|caller| propagation::parse(caller, "vendor=1")))?;
    Some(parent.child("request", SpanKind::Server, Instant::now()))
}

#[test]
fn malformed_contexts_are_ignored() {
    let later_version = SAMPLED.replacen("00", "01", 1) + "-more";
    assert!(
        [SAMPLED, UNSAMPLED, &later_version]
            .iter()
            .all(|parent| propagation::parse(parent, "").is_some())
    );
    for parent in [
        "",
        "00-1-1-01",
        &SAMPLED.to_uppercase(),
        &SAMPLED.replace("0af", "+af"),
        &SAMPLED.replacen("00", "ff", 1),
        &SAMPLED.replace("b7ad6b7169203331", "0000000000000000"),
        &format!("{SAMPLED}-more"),
        &later_version.repeat(10),
    ] {
        assert_eq!(propagation::parse(parent, ""), None, "{parent}");
    }
    let long = (0..5)
        .map(|key| format!("k{key}={}", "x".repeat(200)))
        .collect::<Vec<_>>()
        .join(",");
    for state in ["no value", &long] {
        assert_eq!(
            propagation::parse(SAMPLED, state)
                .expect("valid")
                .trace_state()
                .header(),
            ""
        );
    }
}

#[test]
fn states_are_joined_and_two_parents_are_ambiguous() {
    let state_of = |headers: &[(&'static str, &'static str)]| {
        let header = |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        let headers: HeaderMap = headers.iter().map(header).collect();
        propagation::from_headers(&headers).map(|context| context.trace_state().header())
    };
    let state = state_of(&[("traceparent", SAMPLED), ("tracestate", "a=1"), ("tracestate", "b=2")]);
    assert_eq!(state.as_deref(), Some("a=1,b=2"));
    assert_eq!(state_of(&[("traceparent", SAMPLED), ("traceparent", UNSAMPLED)]), None);
}

#[test]
fn reads_the_header_of_the_sdk_interceptors() {
    let read = |data: String| {
        let payload = Payload {
            data: data.into(),
            ..Payload::default()
        };
        propagation::from_temporal_header(&Header {
            fields: [("_tracer-data".to_owned(), payload)].into(),
        })
    };
    assert!(
        read(format!(
            r#"{{"traceparent":"{SAMPLED}","tracestate":null,"baggage":"a=1"}}"#
        ))
        .is_some()
    );
    assert!(
        read(format!(
            r#"{{"traceparent":"{SAMPLED}","baggage":"{}"}}"#,
            "x".repeat(20_000)
        ))
        .is_none()
    );
    assert!(
        ["", "{}", "encrypted", r#"{"traceparent":7}"#]
            .iter()
            .all(|data| read((*data).to_owned()).is_none())
    );
}

#[tokio::test]
async fn the_caller_decides_unless_the_sampler_ignores_it() {
    for (ratio, is_parent_based, expected) in [
        (1.0, true, [true, true, false]),
        (0.0, true, [false, true, false]),
        (1.0, false, [true, true, true]),
        (0.0, false, [false, false, false]),
    ] {
        let (tracer, _spans) = tracer(&TraceOptions {
            sampling: Sampling { ratio, is_parent_based },
            ..options()
        });
        assert_eq!(
            [None, Some(SAMPLED), Some(UNSAMPLED)].map(|caller| start(&tracer, caller).is_some()),
            expected
        );
    }
    assert!(start(&Tracer::default(), Some(SAMPLED)).is_none());
}

#[tokio::test(start_paused = true)]
async fn the_limit_skips_whole_requests_and_prefers_the_traces_of_callers() {
    let (tracer, spans) = tracer(&TraceOptions {
        spans_per_second: 100,
        ..options()
    });
    let flood = |caller| {
        let admitted = (0..1_000).filter_map(|_| start(&tracer, caller));
        admitted
            .inspect(|span| drop(span.as_parent().child("child", SpanKind::Internal, Instant::now())))
            .count()
    };
    let roots = flood(None);
    let continued = flood(Some(SAMPLED));
    assert!(roots > 0 && continued > 0 && spans.len() <= 100, "{roots}, {continued}");
    assert_eq!(spans.len(), 2 * (roots + continued));
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(flood(None), roots);
}

#[tokio::test(start_paused = true)]
async fn other_nodes_are_limited_too_and_a_burst_is_forgotten() {
    let (tracer, _spans) = tracer(&TraceOptions {
        spans_per_second: 100,
        ..options()
    });
    let request = start(&tracer, None).expect("sampled");
    let message = request.as_parent().to_message();
    assert!((1..=200).contains(&(0..1_000).filter_map(|_| tracer.follow(Some(&message))).count()));
    for _ in 0..QUEUE_MAX {
        drop(request.as_parent().child("child", SpanKind::Internal, Instant::now()));
    }
    tokio::time::advance(Duration::from_secs(10)).await;
    assert!(start(&tracer, None).is_some());
}

#[tokio::test]
async fn the_queue_and_its_spans_are_bounded() {
    let (tracer, mut spans) = tracer(&options());
    let request = start(&tracer, None).expect("sampled");
    for _ in 0..2 * QUEUE_MAX {
        let span = request.as_parent().child("child", SpanKind::Internal, Instant::now());
        span.set_text(attribute::WORKFLOW_ID, &"€".repeat(1_000));
    }
    assert_eq!(spans.len(), QUEUE_MAX);
    assert_eq!(
        spans.try_recv().expect("queued").attributes[0].value.as_str(),
        "€".repeat(TEXT_BYTES_MAX / 3)
    );
}

#[tokio::test]
async fn a_call_between_nodes_continues_the_trace() {
    let (tracer, mut spans) = tracer(&options());
    let mut request = Request::default();
    assert!(
        peer::call(2, &mut request).is_none() && request.trace.is_none(),
        "no current span"
    );
    within(
        start(&tracer, Some(SAMPLED)),
        async { drop(peer::call(2, &mut request)) },
        |_, ()| {},
    )
    .await;
    assert!(peer::serve(&Tracer::default(), 1, &request).is_none());
    drop(peer::serve(&tracer, 1, &request));
    let [client, root, server] = std::array::from_fn(|_| spans.try_recv().expect("three spans"));
    assert_eq!(root.parent_span_id.to_string(), "b7ad6b7169203331");
    assert_eq!(client.parent_span_id, root.span_context.span_id());
    assert_eq!(server.parent_span_id, client.span_context.span_id());
    assert_eq!(server.span_context.trace_id(), root.span_context.trace_id());
    assert_eq!(server.span_context.trace_state().header(), "vendor=1");
}

#[tokio::test]
async fn a_span_that_is_not_kept_leaves_no_children() {
    let (tracer, spans) = tracer(&options());
    let poll = start(&tracer, None).inspect(|span| span.set_kept(false));
    within(poll, async { drop(child("child")) }, |_, ()| {}).await;
    assert!(spans.is_empty());
}

#[test]
fn tracing_adds_at_most_a_pointer_to_a_future() {
    let work = std::future::ready([0_u64; 512]);
    let bytes = size_of_val(&work);
    assert!(size_of_val(&within(None, work, |_, _| {})) <= bytes + size_of::<usize>());
    assert_eq!(
        [size_of::<Option<Span>>(), size_of::<Tracer>()],
        [size_of::<usize>(); 2]
    );
}

/// The collector accepts connections and never responds.
#[tokio::test]
async fn a_hung_collector_gets_a_new_connection_and_does_not_block_the_flush() {
    for protocol in [Protocol::Grpc, Protocol::HttpProtobuf] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let endpoint = format!("http://{}", listener.local_addr().expect("bound"))
            .parse()
            .expect("a URL");
        let options = TraceOptions {
            protocol,
            timeout: Duration::from_millis(200),
            ..TraceOptions::new(endpoint)
        };
        let node = NodeIdentity {
            cluster_id: "c",
            node_id: 1,
            name: "n1",
            version: "1",
        };
        let tasks = Tasks::threaded();
        let tracer = Tracer::start(&options, node, Arc::new(SystemClock), &tasks);
        let request = start(&tracer, None).expect("sampled");
        let keep_tracing = async {
            loop {
                for _ in 0..BATCH_MAX {
                    drop(request.as_parent().child("child", SpanKind::Internal, Instant::now()));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let check = async {
            let (mut first, _) = listener.accept().await.expect("a connection");
            let _second = listener.accept().await.expect("another connection");
            // This returns once the exporter has closed the first connection.
            drop(first.read_to_end(&mut Vec::new()).await);
            tracer.flush().await;
        };
        tokio::select! {
            () = keep_tracing => {}
            checked = timeout(Duration::from_secs(60), check) => checked.expect("the exporter is stuck"),
        }
        tasks.stop();
    }
}

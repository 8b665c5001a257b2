//! Reads a caller's W3C trace context, and converts contexts to and from the messages between nodes.
//!
//! # Contract
//! A context never makes a request fail. An invalid `traceparent` counts as absent, and an invalid or oversized
//! `tracestate` as empty.

use bristlecone_proto::entity::TraceContext;
use bristlecone_proto::temporal::api::common::v1::Header;
use bytes::Bytes;
use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{SpanContext, TraceContextExt, TraceFlags};
use opentelemetry::{Context, SpanId, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use serde::Deserialize;

/// The header that names the caller's trace and span.
pub const TRACEPARENT: &str = "traceparent";
/// The header with the data of tracing vendors.
pub const TRACESTATE: &str = "tracestate";

/// The field of a Temporal header in which the SDKs' tracing interceptors put the context, as a JSON object.
const TRACER_DATA: &str = "_tracer-data";
/// The largest such object that is parsed. It may also hold baggage, which W3C limits to 8 KiB.
const TRACER_DATA_BYTES_MAX: usize = 16 << 10;
/// The longest `tracestate` that is kept, which is the size that W3C requires every system to pass on. Each span has a
/// copy of it.
const TRACESTATE_BYTES_MAX: usize = 512;
/// The longest `traceparent` that is accepted. It leaves room for the fields of later versions of the format.
const TRACEPARENT_BYTES_MAX: usize = 256;
/// The lengths of the version, trace id, span id and flags in a `traceparent`.
const TRACEPARENT_FIELD_LENGTHS: [usize; 4] = [2, 32, 16, 2];

/// Reads the context in gRPC metadata or HTTP headers.
pub fn from_headers(headers: &HeaderMap) -> Option<SpanContext> {
    let mut parents = headers.get_all(TRACEPARENT).iter();
    let (Some(parent), None) = (parents.next(), parents.next()) else {
        return None;
    };
    let states: Vec<&str> = headers
        .get_all(TRACESTATE)
        .iter()
        .filter_map(|state| state.to_str().ok())
        .collect();
    parse(parent.to_str().ok()?, &states.join(","))
}

/// Reads the context that an SDK's tracing interceptor has put into a Temporal header.
pub fn from_temporal_header(header: &Header) -> Option<SpanContext> {
    #[derive(Deserialize)]
    struct TracerData {
        traceparent: String,
        tracestate: Option<String>,
    }
    let payload = header
        .fields
        .get(TRACER_DATA)
        .filter(|payload| payload.data.len() <= TRACER_DATA_BYTES_MAX)?;
    let data: TracerData = serde_json::from_slice(&payload.data).ok()?;
    parse(&data.traceparent, &data.tracestate.unwrap_or_default())
}

/// Parses the values of the two headers.
pub fn parse(parent: &str, state: &str) -> Option<SpanContext> {
    // The OpenTelemetry library also accepts numbers that are too short or have a sign, so check the fields first.
    let mut fields = parent.trim().split('-');
    let is_hex = |field: &str, length| field.len() == length && field.bytes().all(|byte| byte.is_ascii_hexdigit());
    let has_next_field = |length| fields.next().is_some_and(|field| is_hex(field, length));
    if parent.len() > TRACEPARENT_BYTES_MAX || !TRACEPARENT_FIELD_LENGTHS.into_iter().all(has_next_field) {
        return None;
    }
    let values = Values {
        parent,
        state: Some(state).filter(|state| state.len() <= TRACESTATE_BYTES_MAX),
    };
    let extracted = TraceContextPropagator::new().extract_with_context(&Context::new(), &values);
    let context = extracted.span().span_context().clone();
    context.is_valid().then_some(context)
}

pub(super) fn to_message(context: &SpanContext) -> TraceContext {
    TraceContext {
        trace_id: Bytes::copy_from_slice(&context.trace_id().to_bytes()),
        span_id: u64::from_be_bytes(context.span_id().to_bytes()),
        trace_state: context.trace_state().header(),
    }
}

pub(super) fn from_message(message: &TraceContext) -> Option<SpanContext> {
    let trace_id = TraceId::from_bytes(message.trace_id.as_ref().try_into().ok()?);
    let state = Some(&message.trace_state).filter(|state| state.len() <= TRACESTATE_BYTES_MAX);
    let state = state.and_then(|state| state.parse().ok()).unwrap_or_default();
    let context = SpanContext::new(
        trace_id,
        SpanId::from(message.span_id),
        TraceFlags::SAMPLED,
        true,
        state,
    );
    context.is_valid().then_some(context)
}

struct Values<'a> {
    parent: &'a str,
    state: Option<&'a str>,
}

impl Extractor for Values<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        match key {
            TRACEPARENT => Some(self.parent),
            TRACESTATE => self.state,
            _ => None,
        }
    }

    fn keys(&self) -> Vec<&str> {
        vec![TRACEPARENT, TRACESTATE]
    }
}

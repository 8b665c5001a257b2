//! A span that is being recorded, and the context from which its children start.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::SystemTime;

use bristlecone_proto::entity::TraceContext;
use opentelemetry::trace::{Link, SpanContext, SpanKind, Status, TraceFlags};
use opentelemetry::{KeyValue, SpanId, Value};
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SpanData, SpanEvents, SpanLinks};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;

use super::tracer::Shared;
use super::{attribute, propagation};

/// Longer text is truncated. With this limit, a full export of spans stays well below the 4 MiB that collectors accept.
pub(super) const TEXT_BYTES_MAX: usize = 256;

/// A position in a sampled trace, under which spans can start. Holding it does not keep any span open.
#[derive(Debug, Clone)]
pub struct Parent {
    tracer: Arc<Shared>,
    /// The span id is invalid if the children are the roots of their trace.
    context: SpanContext,
    /// One reading of both clocks. A request's spans on this node all count from it, so they nest exactly even if the
    /// wall clock jumps.
    origin: (SystemTime, Instant),
}

/// A handle to an open span, which ends when its last handle is dropped.
#[derive(Debug, Clone)]
pub struct Span(Arc<Recording>);

#[derive(Debug)]
struct Recording {
    own: Parent,
    parent_id: SpanId,
    is_parent_remote: bool,
    name: Cow<'static, str>,
    kind: SpanKind,
    start: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    attributes: Vec<KeyValue>,
    links: SpanLinks,
    status: Status,
    end: Option<Instant>,
    is_discarded: bool,
}

impl Parent {
    pub(super) fn new(tracer: &Arc<Shared>, context: SpanContext) -> Self {
        Self {
            tracer: Arc::clone(tracer),
            context,
            origin: (tracer.wall_time(), Instant::now()),
        }
    }

    /// Starts a span. `start` may be in the past.
    pub fn child(&self, name: impl Into<Cow<'static, str>>, kind: SpanKind, start: Instant) -> Span {
        let id = RandomIdGenerator::default().new_span_id();
        let state = self.context.trace_state().clone();
        let context = SpanContext::new(self.context.trace_id(), id, TraceFlags::SAMPLED, false, state);
        Span(Arc::new(Recording {
            own: Self {
                tracer: Arc::clone(&self.tracer),
                context,
                origin: self.origin,
            },
            parent_id: self.context.span_id(),
            is_parent_remote: self.context.is_remote(),
            name: name.into(),
            kind,
            start,
            state: Mutex::default(),
        }))
    }

    /// Starts the server span of a call, as OpenTelemetry's conventions for RPCs describe it.
    pub fn serve(&self, system: &'static str, service: &'static str, method: &'static str, start: Instant) -> Span {
        self.rpc(SpanKind::Server, [system, service, method], start)
    }

    /// Starts the server span of a gRPC call. It counts as canceled until [`Span::set_grpc_status`] is called.
    pub fn serve_grpc(&self, service: &'static str, method: &'static str, start: Instant) -> Span {
        let span = self.serve("grpc", service, method, start);
        span.set_grpc_status(Code::Cancelled);
        span
    }

    /// Returns the form in which a message carries this context to another node.
    pub fn to_message(&self) -> Box<TraceContext> {
        Box::new(propagation::to_message(&self.context))
    }

    pub(super) fn rpc(&self, kind: SpanKind, [system, service, method]: [&'static str; 3], start: Instant) -> Span {
        let span = self.child(format!("{service}/{method}"), kind, start);
        span.set("rpc.system", system);
        span.set("rpc.service", service);
        span.set("rpc.method", method);
        span
    }

    fn wall_time(&self, at: Instant) -> SystemTime {
        let (wall, instant) = self.origin;
        wall + at.saturating_duration_since(instant) - instant.saturating_duration_since(at)
    }
}

impl Span {
    /// Returns the context for this span's children.
    pub fn as_parent(&self) -> &Parent {
        &self.0.own
    }

    /// Sets an attribute to a word from a fixed set.
    pub fn set(&self, key: &'static str, word: &'static str) {
        self.set_value(key, word.into());
    }

    /// Sets an attribute to a name or id, truncated to 256 bytes. Does nothing if it is empty.
    pub fn set_text(&self, key: &'static str, text: &str) {
        if let Some(text) = text
            .get(..text.floor_char_boundary(TEXT_BYTES_MAX))
            .filter(|text| !text.is_empty())
        {
            self.set_value(key, text.to_owned().into());
        }
    }

    /// Sets an attribute to a number.
    pub fn set_number(&self, key: &'static str, number: impl TryInto<i64>) {
        self.set_value(key, Value::I64(number.try_into().unwrap_or(i64::MAX)));
    }

    /// Marks the span as failed. `error_type` is static, so that no error message can end up in a span.
    pub fn fail(&self, error_type: &'static str) {
        self.set("error.type", error_type);
        self.0.state.lock().status = Status::error("");
    }

    /// Records the status of a gRPC call. By convention, only the codes that blame the server make its span fail.
    pub fn set_grpc_status(&self, code: Code) {
        self.set_number(attribute::GRPC_STATUS, i32::from(code));
        match code {
            Code::Unknown => self.fail("UNKNOWN"),
            Code::DeadlineExceeded => self.fail("DEADLINE_EXCEEDED"),
            Code::Unimplemented => self.fail("UNIMPLEMENTED"),
            Code::Internal => self.fail("INTERNAL"),
            Code::Unavailable => self.fail("UNAVAILABLE"),
            Code::DataLoss => self.fail("DATA_LOSS"),
            _ => {}
        }
    }

    /// Links this span to one in another trace.
    pub fn link_to(&self, other: &Self) {
        self.0
            .state
            .lock()
            .links
            .links
            .push(Link::with_context(other.0.own.context.clone()));
    }

    /// Sets whether the span is exported when it ends, as it is by default. While a span is not kept, it gets no
    /// children from [`super::child`], because they might lose their parent.
    pub fn set_kept(&self, is_kept: bool) {
        self.0.state.lock().is_discarded = !is_kept;
    }

    /// Sets the end time, which is otherwise the time of the drop.
    pub fn set_end(&self, end: Instant) {
        self.0.state.lock().end = Some(end);
    }

    pub(super) fn is_kept(&self) -> bool {
        !self.0.state.lock().is_discarded
    }

    fn set_value(&self, key: &'static str, value: Value) {
        let attributes = &mut self.0.state.lock().attributes;
        attributes.retain(|attribute| attribute.key.as_str() != key);
        attributes.push(KeyValue::new(key, value));
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let State {
            attributes,
            links,
            status,
            end,
            is_discarded,
        } = std::mem::take(self.state.get_mut());
        if is_discarded {
            return;
        }
        let tracer = &self.own.tracer;
        tracer.submit(SpanData {
            span_context: self.own.context.clone(),
            parent_span_id: self.parent_id,
            parent_span_is_remote: self.is_parent_remote,
            span_kind: self.kind.clone(),
            name: std::mem::take(&mut self.name),
            start_time: self.own.wall_time(self.start),
            end_time: self.own.wall_time(end.unwrap_or_else(Instant::now)),
            attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links,
            status,
            instrumentation_scope: tracer.scope(),
        });
    }
}

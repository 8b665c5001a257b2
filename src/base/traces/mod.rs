//! OpenTelemetry traces, exported over OTLP. See `docs/operate/tracing.md`.
//!
//! A [`Tracer`] samples a request and returns the [`Parent`] of its first [`Span`]. The request then runs [`within`]
//! that span, which is task-local, so lower layers add their spans with [`child`]. Mailboxes and peer messages carry
//! the context explicitly. A sampled request is the only kind that has a current span.
//!
//! # Contract
//! - Each node has its own tracer. Nothing is registered globally, so an embedding application keeps its own provider.
//! - A tracer that is off allocates nothing, starts no task, and reads neither the clock nor a source of randomness.
//! - Ending a span never blocks: it goes into a bounded queue, or is dropped and counted.
//! - A span holds names, ids and status codes, but never payloads, credentials or error messages. Text that a caller
//!   chose is truncated, which bounds the size of the queue and of each export.

pub mod attribute;
mod collector;
mod export;
mod options;
pub mod peer;
pub mod propagation;
mod span;
#[cfg(test)]
mod tests;
mod tracer;

use futures::future::Either;
pub use opentelemetry::trace::{SpanContext, SpanKind};
use tokio::time::Instant;

pub use options::{Protocol, Sampling, TraceOptions, parse_headers, parse_pairs};
pub use span::{Parent, Span};
pub use tracer::{NodeIdentity, Tracer};

tokio::task_local! {
    static CURRENT: Span;
}

/// Runs `work` with `span` as the current span, and then lets `finish` record its output. Without a span, the result is
/// `work` itself. With one it is boxed, so that tracing does not enlarge the futures of other requests.
pub fn within<F: Future>(
    span: Option<Span>,
    work: F,
    finish: fn(&Span, &F::Output),
) -> impl Future<Output = F::Output> {
    let Some(span) = span else { return Either::Left(work) };
    Either::Right(Box::pin(async move {
        let output = CURRENT.scope(span.clone(), work).await;
        finish(&span, &output);
        output
    }))
}

/// Calls `action` with the current span, if there is one.
pub fn with_current<T>(action: impl FnOnce(&Span) -> T) -> Option<T> {
    CURRENT.try_with(action).ok()
}

/// Returns the parent for work that the current span causes, or `None` if that work must not be traced.
pub fn parent() -> Option<Parent> {
    with_current(|span| span.is_kept().then(|| span.as_parent().clone())).flatten()
}

/// Starts an internal span under the current one. It ends when it is dropped.
pub fn child(name: &'static str) -> Option<Span> {
    parent().map(|parent| parent.child(name, SpanKind::Internal, Instant::now()))
}

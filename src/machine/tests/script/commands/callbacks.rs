//! The completion callbacks of requests, and the outcomes of their attempts.

use bristlecone_proto::entity::CallbackAttempted;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::temporal::api::common::v1::{Callback, callback};
use bristlecone_proto::temporal::api::update::v1::Request;

use super::{Commands, Line, payload};

/// The number of a run's first update callback.
const FIRST_UPDATE_NUMBER: i64 = 1 << 32;

/// Builds the callbacks that `callback=` and `handler=` describe.
pub fn of(line: &Line) -> Vec<Callback> {
    let urls = line.value("callback").into_iter().flat_map(|urls| urls.split(','));
    let nexus = urls.map(|url| {
        callback::Variant::Nexus(callback::Nexus {
            url: url.into(),
            ..Default::default()
        })
    });
    let handler = line.value("handler").map(|queue| {
        callback::Variant::NexusHandler(callback::NexusHandler {
            task_queue_name: queue.into(),
            service: "notifications".into(),
            operation: "done".into(),
            source_context: line.value("context").map(payload),
        })
    });
    nexus
        .chain(handler)
        .map(|variant| Callback {
            variant: Some(variant),
            links: Vec::new(),
        })
        .collect()
}

/// Adds the line's callbacks and request id to an update, if it has callbacks.
pub fn with_update(request: Request, line: &Line) -> Request {
    let completion_callbacks = of(line);
    if completion_callbacks.is_empty() {
        return request;
    }
    Request {
        completion_callbacks,
        request_id: line.or("request", ""),
        ..request
    }
}

impl Commands {
    /// With `update`, the number counts the callbacks of updates.
    pub fn callback_attempted(&self, line: &Line) -> Kind {
        let first = if line.has("update") { FIRST_UPDATE_NUMBER } else { 0 };
        Kind::CallbackAttempted(CallbackAttempted {
            run_id: self.names.id(&line.or("run", "")),
            number: first + line.arg().parse::<i64>().expect("the number of a callback"),
            attempt: line.number("attempt").unwrap_or(0) as i32,
            error: line.value("error").map(str::to_string),
            retryable: line.has("retry"),
        })
    }
}

//! Limits the memory of unsent responses that are not charged to the memory budget: errors, and responses to anonymous
//! callers. `serve.rs` passes every response through [`Uncharged::track`].
//!
//! # Contract
//! Such a response cannot be rejected, because the rejection would itself be an uncharged response. Instead, a
//! connection is closed if it has more than [`CONNECTION_BYTES_MAX`] of these responses waiting for its client, while
//! all connections together have more than [`BYTES_MAX`]. This applies to every response of every port, unless it is
//! marked [`Paid`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::HeaderValue;
use http_body::Body as _;
use http_body_util::BodyExt;
use tonic::body::Body;

use super::client::{Client, tie};

const BYTES_MAX: usize = 8 << 20;
const CONNECTION_BYTES_MAX: usize = 64 << 10;
/// Memory for the HTTP/2 stream of an unsent response.
const STREAM_BYTES: usize = 2 << 10;

/// The response extension that says how much of a response needs no further limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Paid {
    /// A memory account has admitted the response.
    Whole,
    /// The body is a static file, which all responses share.
    Body,
}

/// A count of the bytes of unsent responses. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct ByteCount(Arc<AtomicUsize>);

/// The uncharged responses of one connection.
#[derive(Debug, Clone)]
pub(super) struct Uncharged {
    own: ByteCount,
    all: ByteCount,
}

struct Counted {
    counts: Uncharged,
    bytes: usize,
}

impl Uncharged {
    pub fn new(all: ByteCount) -> Self {
        Self {
            own: ByteCount::default(),
            all,
        }
    }

    /// Counts `response` until it is written.
    pub fn track(self, client: &Client, mut response: http::Response<Body>) -> http::Response<Body> {
        let body_bytes = match response.extensions().get::<Paid>() {
            Some(Paid::Whole) => return response,
            Some(Paid::Body) => 0,
            None => usize::try_from(response.body().size_hint().lower()).unwrap_or(BYTES_MAX),
        };
        let header_bytes: usize = response.headers().values().map(HeaderValue::len).sum();
        let bytes = STREAM_BYTES + header_bytes + body_bytes;
        let has_body = !response.body().is_end_stream();
        let [own, all] = [&self.own, &self.all].map(|count| count.0.fetch_add(bytes, Ordering::Relaxed));
        // A response without a body is only headers, to which flow control does not apply. The client can delay it only
        // by letting the socket fill up, so otherwise it is no reason to close the connection.
        if own > CONNECTION_BYTES_MAX && all > BYTES_MAX && (has_body || client.is_blocked()) {
            client.close();
        }
        let counted = Arc::new(Counted { counts: self, bytes });
        if has_body {
            let size = response.body().size_hint().exact();
            if let Some(size) = size {
                // The mapped body no longer knows its size.
                response
                    .headers_mut()
                    .entry(http::header::CONTENT_LENGTH)
                    .or_insert(size.into());
            }
            let tie_frame =
                move |frame: http_body::Frame<Bytes>| frame.map_data(|data| tie(data, Arc::clone(&counted)));
            return response.map(|body| Body::new(body.map_frame(tie_frame)));
        }
        // The response has no body, so tie the count to a header's value, which the HTTP library keeps until it has
        // written it.
        if let Some(value) = response.headers_mut().values_mut().next()
            && let Ok(tied) = HeaderValue::from_maybe_shared(tie(Bytes::copy_from_slice(value.as_bytes()), counted))
        {
            *value = tied;
            // Marking the value as sensitive keeps it out of the table for header compression, which would hold it for
            // longer.
            value.set_sensitive(true);
        }
        response
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        for count in [&self.counts.own, &self.counts.all] {
            count.0.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

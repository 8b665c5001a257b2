//! Receives the message of a gRPC request, for `service.rs` and `unjoined.rs`. The memory budget is charged for the
//! length that the message's prefix declares. An upload that is too slow may be *evicted*, which fails its call, to
//! free memory for other calls.

use std::sync::Arc;

use bristlecone_base::memory::Tenant;
use bytes::{Bytes, BytesMut};
use http_body_util::Full;
use tonic::Status;
use tonic::body::Body;

use super::codec::{self, PREFIX_BYTES, REQUEST_BYTES_MAX};
use super::status;
use crate::auth::Caller;
use crate::connection::{Client, STREAM_BYTES, Uploads};

/// Reads a body that holds one gRPC message. A truncated or oversized message is returned as far as it was read,
/// and the decoder rejects it. A `bytes_max` below the default limit for requests is enforced here.
///
/// # Errors
/// `RESOURCE_EXHAUSTED` if memory is short or the upload was evicted, `INVALID_ARGUMENT` if the body holds more
/// than one message or exceeds that lower limit, `DEADLINE_EXCEEDED` if it is too slow, or the stream's own error.
pub(super) async fn receive(
    uploads: &Uploads,
    connection: Tenant,
    mut body: Body,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    let mut upload = uploads.begin(connection);
    upload.reserve(STREAM_BYTES).map_err(status::of)?;
    let mut buffer = BytesMut::new();
    let mut declared = None;
    while let Some(data) = upload.next_data(&mut body).await.map_err(status::of)? {
        buffer.extend_from_slice(&data);
        if declared.is_none()
            && let Some([_, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>()
        {
            let length = u32::from_be_bytes(*length) as usize;
            if length > REQUEST_BYTES_MAX.max(bytes_max) {
                break;
            }
            if length > bytes_max {
                return Err(Status::invalid_argument(format!(
                    "this request may have at most {bytes_max} bytes"
                )));
            }
            let whole = *declared.insert(PREFIX_BYTES + length);
            if let Err(exhausted) = upload.reserve(STREAM_BYTES + whole) {
                drop((buffer, data));
                upload.discard(&mut body, whole).await;
                return Err(status::of(exhausted));
            }
            buffer.reserve(whole.saturating_sub(buffer.len()));
        }
        if declared.is_some_and(|whole| buffer.len() > whole) {
            return Err(Status::invalid_argument("the request has more than one message"));
        }
    }
    Ok(buffer.freeze())
}

/// Receives the only message of a call to a service that tonic implements, and checks the caller's credentials again.
/// Returns the request without compression.
///
/// # Errors
/// As for [`receive`], or the message cannot be decompressed, or the credentials are no longer valid.
pub(super) async fn receive_plain(
    uploads: &Uploads,
    request: http::Request<Body>,
    bytes_max: usize,
) -> Result<http::Request<Body>, Status> {
    let (head, body) = request.into_parts();
    let connection = head.extensions.get::<Client>().map_or(Tenant::NONE, Client::tenant);
    let body = codec::plain_body(
        &head.headers,
        receive(uploads, connection, body, bytes_max).await?,
        bytes_max,
    )?;
    let mut plain = http::Request::new(Body::new(Full::new(body)));
    *plain.method_mut() = head.method;
    *plain.uri_mut() = head.uri;
    if let Some(timeout) = head.headers.get("grpc-timeout") {
        plain.headers_mut().insert("grpc-timeout", timeout.clone());
    }
    if let Some(caller) = head.extensions.get::<Arc<Caller>>() {
        caller.confirm().await.map_err(|refusal| status::of(refusal.into()))?;
        plain.extensions_mut().insert(Arc::clone(caller));
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bristlecone_base::memory::{Budget, Plan};
    use futures::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyStream, StreamBody};
    use tonic::Code;

    use super::*;

    fn message(declared: usize, sent: usize) -> Full<Bytes> {
        let length = u32::try_from(declared).expect("small").to_be_bytes();
        Full::new([&[0], &length[..], &vec![7; sent][..]].concat().into())
    }

    fn unfinished(declared: usize) -> Body {
        Body::new(StreamBody::new(
            BodyStream::new(message(declared, 1)).chain(stream::pending()),
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_bodies_stay_within_budget_and_block_no_requests() {
        for declared in [10, 100_000, REQUEST_BYTES_MAX] {
            let account = Budget::new(Plan::of(512 << 20).expect("enough")).uploads.clone();
            let uploads = Uploads::new(account.clone());
            let mut stalled = Vec::new();
            for connection in (0..5_000).map(Tenant::numbered) {
                let mut upload = Box::pin(tokio::task::unconstrained(receive(
                    &uploads,
                    connection,
                    unfinished(declared),
                    REQUEST_BYTES_MAX,
                )));
                if (&mut upload).now_or_never().is_none() {
                    stalled.push(upload);
                }
                assert!(account.used() <= account.capacity());
            }
            let whole = |bytes| {
                receive(
                    &uploads,
                    Tenant::of("honest"),
                    Body::new(message(bytes, bytes)),
                    REQUEST_BYTES_MAX,
                )
            };
            assert_eq!(
                whole(1_000)
                    .await
                    .expect("a small upload is admitted immediately")
                    .len(),
                1_005
            );
            tokio::time::advance(Duration::from_secs(2)).await;
            assert_eq!(
                whole(REQUEST_BYTES_MAX)
                    .await
                    .expect("stalled uploads are evicted")
                    .len(),
                REQUEST_BYTES_MAX + 5
            );
            assert_eq!(
                stalled.remove(0).await.expect_err("evicted").code(),
                Code::ResourceExhausted
            );
            drop(stalled);
            assert_eq!(account.used(), 0);
        }
    }

    #[tokio::test]
    async fn bytes_beyond_the_message_are_rejected() {
        let uploads = Uploads::new(Budget::new(Plan::development()).uploads.clone());
        let rejected = receive(&uploads, Tenant::NONE, Body::new(message(10, 11)), REQUEST_BYTES_MAX)
            .await
            .expect_err("too long");
        assert_eq!(rejected.code(), Code::InvalidArgument);
    }
}

//! Framing and compression of unary gRPC calls.
//!
//! # Contract
//! Messages pass through as bytes. This lets the frontend check a request before decoding it, and lets tonic's code be
//! compiled once instead of once per RPC.

use std::ops::RangeInclusive;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;
use tonic::{Code, Status};

use super::status;
use crate::frontend::encoded::EncodedResponse;

/// Maximum size of a request in bytes, both before and after decompression.
pub(super) const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The sizes in bytes of the responses that are worth compressing. A smaller one fits into a few packets anyway, and a
/// larger one would occupy a runtime thread, which Raft shares, for too long.
const COMPRESSED_BYTES: RangeInclusive<usize> = 8 << 10..=256 << 10;

/// Maps an encoded request to an encoded response.
type Handle = Box<dyn FnOnce(Bytes) -> EncodedResponse + Send>;

/// Extracts the message from a gRPC request, passes it to `handle`, and frames the result as a gRPC response.
/// The message may have `bytes_max` bytes, both before and after decompression.
pub(super) fn serve(
    request: http::Request<Body>,
    bytes_max: usize,
    handle: Handle,
) -> BoxFuture<'static, http::Response<Body>> {
    let mut grpc = Grpc::new(Raw)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Zstd)
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(usize::MAX);
    // As on Temporal, a client asks for compression by using it. Many more accept it than would gain from it.
    if request.headers().get("grpc-encoding").is_some_and(|encoding| encoding == "gzip") {
        grpc = grpc.send_compressed(CompressionEncoding::Gzip);
    }
    Box::pin(async move { reword_size_errors(grpc.unary(Handler(Some(handle)), request).await, bytes_max) })
}

/// Replaces tonic's errors for oversized requests with those of grpc-go. SDKs recognize grpc-go's errors by their code
/// and text. Given tonic's errors, they would retry the oversized request.
fn reword_size_errors(response: http::Response<Body>, bytes_max: usize) -> http::Response<Body> {
    const TOO_LARGE: &str = "Error, decoded message length too large: found ";
    const TOO_LARGE_DECOMPRESSED: &str = "Error decompressing: size limit, of ";
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let message = match status.code() {
        Code::OutOfRange => status.message().strip_prefix(TOO_LARGE).map(|rest| {
            let bytes = rest.split(' ').next().unwrap_or_default();
            format!("grpc: received message larger than max ({bytes} vs. {bytes_max})")
        }),
        Code::ResourceExhausted if status.message().starts_with(TOO_LARGE_DECOMPRESSED) => {
            Some(format!("grpc: message after decompression larger than max {bytes_max}"))
        }
        _ => None,
    };
    match message {
        Some(message) => Status::resource_exhausted(message).into_http(),
        None => response,
    }
}

/// Adapts a one-shot handler to the service interface that tonic calls.
struct Handler(Option<Handle>);

impl tower::Service<tonic::Request<Bytes>> for Handler {
    type Response = tonic::Response<Vec<u8>>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        let Some(handle) = self.0.take() else {
            return std::future::ready(Err(Status::internal("a call has one request"))).boxed();
        };
        handle(request.into_inner()).map(|response| response.map(respond).map_err(status::of)).boxed()
    }
}

fn respond(message: Vec<u8>) -> tonic::Response<Vec<u8>> {
    let mut response = tonic::Response::new(message);
    if !COMPRESSED_BYTES.contains(&response.get_ref().len()) {
        response.disable_compression();
    }
    response
}

/// Passes encoded messages through.
#[derive(Debug, Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};

    use super::*;

    /// Sends an empty message in `encoding`. Returns the encoding of the response, and whether it is compressed.
    async fn compression_of(encoding: &str, response_bytes: usize) -> (Option<http::HeaderValue>, bool) {
        let request = http::Request::builder().header("grpc-encoding", encoding).header("grpc-accept-encoding", "gzip");
        let request = request.body(Body::new(Full::new(Bytes::from_static(&[0; 5])))).expect("valid headers");
        let handle: Handle = Box::new(move |_| std::future::ready(Ok(vec![0; response_bytes])).boxed());
        let (head, body) = serve(request, REQUEST_BYTES_MAX, handle).await.into_parts();
        let frame = body.collect().await.expect("a body").to_bytes();
        (head.headers.get("grpc-encoding").cloned(), frame.first() == Some(&1))
    }

    #[tokio::test]
    async fn only_medium_responses_to_gzip_requests_are_compressed() {
        let gzip = Some(http::HeaderValue::from_static("gzip"));
        assert_eq!(compression_of("gzip", 100).await, (gzip.clone(), false));
        assert_eq!(compression_of("gzip", 10_000).await, (gzip.clone(), true));
        assert_eq!(compression_of("gzip", 1 << 20).await, (gzip, false));
        assert_eq!(compression_of("identity", 10_000).await, (None, false));
    }

    #[test]
    fn other_out_of_range_errors_are_not_reworded() {
        let response = reword_size_errors(Status::out_of_range("newer build exists").into_http(), REQUEST_BYTES_MAX);
        let status = Status::from_header_map(response.headers()).expect("the response has a status");
        assert_eq!((status.code(), status.message()), (Code::OutOfRange, "newer build exists"));
    }
}

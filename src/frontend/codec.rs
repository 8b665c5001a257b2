//! One unary call, from its gRPC frames to its handler and back.
//!
//! # Contract
//! The transport sees only bytes. That lets a request be checked before it is decoded, and compiles the transport once
//! instead of once for each RPC.

use std::future::Future;
use std::task::{Context, Poll};

use bristlecone_machine::reply::invalid_argument;
use bristlecone_storage::runtime::compute;
use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::{Message, Name};
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::Grpc;

use super::observe::REQUEST_BYTES_MAX;
use super::{Result, shape, status};
use crate::memory;

/// Memory of a call apart from its handler and its request: the HTTP/2 stream, the task, a parked poll's registration.
const CALL_BYTES: usize = 8 << 10;
/// The transport's buffer for a response is at least this large.
const RESPONSE_BUFFER_BYTES: usize = 8 << 10;

/// Encoded size up to which the frontend's work on a request takes no more than a few milliseconds.
const SHORT_REQUEST_BYTES: usize = 64 << 10;

/// A handler from an encoded request to an encoded response.
type Handle = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<Vec<u8>>> + Send>;

/// Reads the request, checks and decodes it, and responds with what `handle` returns.
pub(super) fn serve<Q, A, F, W>(request: http::Request<Body>, handle: F) -> BoxFuture<'static, http::Response<Body>>
where
    Q: Message + Name + Default,
    A: Message + 'static,
    F: FnOnce(Q) -> W + Send + 'static,
    W: Future<Output = Result<A>> + Send + 'static,
{
    let handle: Handle = Box::new(|bytes| match decode(bytes, size_of::<W>()) {
        Ok(message) => handle(message).map(|response| encode(&response?)).boxed(),
        Err(rejection) => std::future::ready(Err(rejection)).boxed(),
    });
    serve_bytes(request, handle)
}

fn decode<Q: Message + Name + Default>(bytes: Bytes, handler_bytes: usize) -> Result<Q> {
    let checked = shape::check::<Q>(bytes)?;
    // Each attempt to reach the shard works on a copy, which shares the payloads.
    let copy_bytes = checked.decoded_bytes.saturating_sub(checked.bytes.len());
    memory::charge_request(checked.decoded_bytes, copy_bytes + handler_bytes + CALL_BYTES)?;
    // Decoded from a slice, payloads are copied: one that is kept must not keep the whole request alive.
    Q::decode(&checked.bytes[..]).map_err(|error| invalid_argument(error.to_string()))
}

fn encode(response: &impl Message) -> Result<Vec<u8>> {
    memory::charge_response(response.encoded_len().max(RESPONSE_BUFFER_BYTES))?;
    Ok(response.encode_to_vec())
}

fn serve_bytes(request: http::Request<Body>, handle: Handle) -> BoxFuture<'static, http::Response<Body>> {
    // Responses are not compressed: most are small, and compressing large ones costs more than it saves.
    let mut grpc = Grpc::new(Raw)
        .accept_compressed(CompressionEncoding::Gzip)
        .accept_compressed(CompressionEncoding::Zstd)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    Box::pin(async move { grpc.unary(Handler(Some(handle)), request).await })
}

/// A handler as tonic calls it: once.
struct Handler(Option<Handle>);

impl tower::Service<tonic::Request<Bytes>> for Handler {
    type Response = tonic::Response<Vec<u8>>;
    type Error = Status;
    type Future = BoxFuture<'static, std::result::Result<Self::Response, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: tonic::Request<Bytes>) -> Self::Future {
        let Some(handle) = self.0.take() else {
            return std::future::ready(Err(Status::internal("a call has one request"))).boxed();
        };
        let bytes = request.into_inner();
        let work = if bytes.len() > SHORT_REQUEST_BYTES { handle_large(handle, bytes) } else { handle(bytes) };
        work.map(|response| response.map(tonic::Response::new).map_err(status::of)).boxed()
    }
}

/// Decoding, validating and copying a large request takes up to tenths of a second. Raft must not wait for that.
fn handle_large(handle: Handle, bytes: Bytes) -> BoxFuture<'static, Result<Vec<u8>>> {
    let mut work = async move { handle(bytes).await }.boxed();
    std::future::poll_fn(move |context| compute(|| work.poll_unpin(context))).boxed()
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

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> std::result::Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> std::result::Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

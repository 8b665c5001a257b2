//! One unary call, from its gRPC frames to its handler and back.
//!
//! # Contract
//! The transport sees only bytes. That lets a request be checked before it is decoded, and compiles the transport once
//! instead of once for each RPC.

use std::future::Future;
use std::task::{Context, Poll};

use bristlecone_machine::reply::invalid_argument;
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
    let handle: Handle = Box::new(|bytes| match decode(bytes) {
        Ok(message) => handle(message).map(|response| Ok(response?.encode_to_vec())).boxed(),
        Err(rejection) => std::future::ready(Err(rejection)).boxed(),
    });
    serve_bytes(request, handle)
}

fn decode<Q: Message + Name + Default>(bytes: Bytes) -> Result<Q> {
    let checked = shape::check::<Q>(bytes)?;
    Q::decode(checked.bytes).map_err(|error| invalid_argument(error.to_string()))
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
        match self.0.take() {
            Some(handle) => handle(request.into_inner())
                .map(|response| response.map(tonic::Response::new).map_err(status::of))
                .boxed(),
            None => std::future::ready(Err(Status::internal("a call has one request"))).boxed(),
        }
    }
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

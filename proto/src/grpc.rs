//! gRPC clients for Temporal's workflow and operator services and for our admin service, and codecs for tonic.
//!
//! A client that tonic generates compiles a separate copy of tonic's call path for each method, which slows the build.
//! Our clients encode the request to bytes first, so that all methods share one copy.

use std::error::Error;
use std::iter;
use std::marker::PhantomData;
use std::pin::Pin;

use bytes::{Buf, BufMut, Bytes};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::StdError;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{self, Channel, Endpoint};
use tonic::{IntoRequest, Request, Response, Status};

use crate::Message;

/// How often a request is sent while closing connections reject it. The second attempt may still get the connection of
/// the first.
const SEND_ATTEMPTS: u32 = 3;

/// The future of [`Transport::unary`].
pub type Call<'a> = Pin<Box<dyn Future<Output = Result<Response<Bytes>, Status>> + Send + 'a>>;

/// A connection that clients can use, such as a [`Channel`].
pub trait Transport: Sized {
    /// Calls the method at `path` with an encoded request, and returns the encoded response.
    ///
    /// If the connection closes before the server has accepted the request, the request is sent on a new one. That is
    /// safe for every call. Other gRPC libraries call it a transparent retry, but tonic does not have it.
    fn unary<'a>(grpc: &'a mut Grpc<Self>, path: &'static str, request: Request<Bytes>) -> Call<'a>;
}

impl<T> Transport for T
where
    T: GrpcService<Body, Future: Send, Error: Send> + Send,
    T::ResponseBody: tonic::codegen::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
{
    fn unary<'a>(grpc: &'a mut Grpc<Self>, path: &'static str, request: Request<Bytes>) -> Call<'a> {
        Box::pin(async move {
            let (metadata, extensions, message) = request.into_parts();
            let mut attempt = 1;
            loop {
                grpc.ready()
                    .await
                    .map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))?;
                let request = Request::from_parts(metadata.clone(), extensions.clone(), message.clone());
                match grpc.unary(request, PathAndQuery::from_static(path), RawCodec).await {
                    Err(status) if was_not_accepted(&status) && attempt < SEND_ATTEMPTS => attempt += 1,
                    outcome => return outcome,
                }
            }
        })
    }
}

/// Returns whether a call failed because its connection closed, and the server has certainly not processed it.
fn was_not_accepted(status: &Status) -> bool {
    iter::successors(status.source(), |&error| error.source()).any(|error| {
        // Hyper cancels only requests that it has not sent.
        let was_not_sent = error.downcast_ref().is_some_and(hyper::Error::is_canceled);
        // A server's GOAWAY fails only the streams that it has not accepted. See RFC 9113, section 8.7.
        let was_refused = error
            .downcast_ref::<h2::Error>()
            .is_some_and(|error| error.is_go_away() && error.is_remote());
        was_not_sent || was_refused
    })
}

macro_rules! client {
    ($client:ident { $($method:ident $path:literal $request:ty => $response:ty;)* }) => {
        /// A client of the gRPC service of the same name.
        #[derive(Debug, Clone)]
        pub struct $client<T>(Grpc<T>);

        impl $client<Channel> {
            /// Connects to `url`, such as `http://127.0.0.1:7233`.
            ///
            /// # Errors
            /// Fails if the URL is invalid or the server is unreachable.
            pub async fn connect(url: String) -> Result<Self, transport::Error> {
                Ok(Self::new(Endpoint::new(url)?.connect().await?))
            }
        }

        impl<T: Transport> $client<T> {
            /// Creates a client that accepts responses of up to 4 MiB.
            pub fn new(transport: T) -> Self {
                Self(Grpc::new(transport))
            }

            /// Sets the largest response that is accepted, in bytes.
            #[must_use]
            pub fn max_decoding_message_size(self, limit: usize) -> Self {
                Self(self.0.max_decoding_message_size(limit))
            }

            /// Compresses requests.
            #[must_use]
            pub fn send_compressed(self, encoding: CompressionEncoding) -> Self {
                Self(self.0.send_compressed(encoding))
            }

            $(
                #[doc = concat!("Calls `", $path, "`.\n\n# Errors\nThe status of a failed call.")]
                pub async fn $method(
                    &mut self,
                    request: impl IntoRequest<$request>,
                ) -> Result<Response<$response>, Status> {
                    decode_response(T::unary(&mut self.0, $path, encode_request(request.into_request())).await?)
                }
            )*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/clients.rs"));

fn encode_request(request: Request<impl Message>) -> Request<Bytes> {
    request.map(|message| message.encode_to_vec().into())
}

fn decode_response<M: Message + Default>(response: Response<Bytes>) -> Result<Response<M>, Status> {
    let (metadata, encoded, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(encoded)?, extensions))
}

/// Decodes a message. A failure has the status `INTERNAL`, as usual in gRPC.
fn decode<M: Message + Default>(encoded: Bytes) -> Result<M, Status> {
    M::decode(encoded).map_err(|error| Status::internal(error.to_string()))
}

/// A codec that passes encoded messages through.
#[derive(Debug)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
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

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A codec that sends messages of type `E`, and receives those of type `D`.
#[derive(Debug)]
pub struct MessageCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for MessageCodec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Message + 'static, D: Message + Default + 'static> Codec for MessageCodec<E, D> {
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Message, D> Encoder for MessageCodec<E, D> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        RawCodec.encode(message.encode_to_vec().into(), buffer)
    }
}

impl<E, D: Message + Default> Decoder for MessageCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        RawCodec.decode(buffer)?.map(decode).transpose()
    }
}

/// Returns whether a gRPC call may succeed later. It may also have taken effect, so retry only an idempotent one.
pub fn is_transient(status: &Status) -> bool {
    match status.code() {
        _ if is_too_large(status) => false,
        tonic::Code::DeadlineExceeded
        | tonic::Code::Aborted
        | tonic::Code::Cancelled
        | tonic::Code::ResourceExhausted => true,
        _ => is_unavailable(status),
    }
}

/// Returns whether the server was unavailable or its connection failed. The client reports the latter under various
/// codes, such as `INTERNAL` or `UNKNOWN`, but the status then always has a source error.
pub fn is_unavailable(status: &Status) -> bool {
    status.code() == tonic::Code::Unavailable || status.source().is_some()
}

/// Returns whether a message exceeded the size limit of the client, the server or a proxy. Go's gRPC library reports
/// this with the code of a rate limit, and only its text differs.
pub fn is_too_large(status: &Status) -> bool {
    status.code() == tonic::Code::OutOfRange
        || (status.code() == tonic::Code::ResourceExhausted && status.message().contains("larger than max"))
}

//! Connections to Temporal over gRPC, with TLS and an API key if the endpoint has them.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bristlecone_base::tls::client::{ApiChannel, ApiKey, ClientTls, Connector, Flags, Trust};
use bristlecone_base::tls::pem::{self, Pem};
use bristlecone_base::tls::{Purpose, unix_now};
use bristlecone_proto::grpc::RawCodec;
use bristlecone_proto::record::TemporalEndpoint;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::{Request, Status};

use super::{Call, Dialer, RESPONSE_BYTES_MAX, Temporal};

/// A call that times out after this much silence replaces the connection. TCP takes many minutes to notice that its
/// peer has vanished.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Connects over the operating system's network.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemDialer;

#[derive(Debug)]
struct Connection {
    address: String,
    connector: Connector,
    /// The channel, and when it was created or last carried a response.
    channel: Mutex<(ApiChannel, Instant)>,
}

impl Dialer for SystemDialer {
    fn dial(&self, endpoint: &TemporalEndpoint) -> Result<Arc<dyn Temporal>, Status> {
        let invalid = |error: anyhow::Error| Status::invalid_argument(format!("{error:#}"));
        let connector = connector(endpoint).map_err(invalid)?;
        let channel = Mutex::new((connector.channel(&endpoint.address, None).map_err(invalid)?, Instant::now()));
        Ok(Arc::new(Connection { address: endpoint.address.clone(), connector, channel }))
    }
}

/// Checks that the endpoint accepts connections with its TLS settings.
///
/// # Errors
/// Says whether it is unreachable, or which flag to change.
pub async fn check_connection(endpoint: &TemporalEndpoint) -> Result<(), String> {
    let connector = connector(endpoint).map_err(|error| format!("{error:#}"))?;
    connector.check(&endpoint.address).await.map_err(|error| unreachable(&endpoint.address, &error))
}

impl Temporal for Connection {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Bytes, Status>> {
        async move {
            let deadline = Instant::now() + call.timeout;
            match timeout_at(deadline, self.send(call)).await.map_err(|_| self.timed_out())? {
                // Only a status that was made on this side has a source. Its code is arbitrary.
                Err(status) if status.source().is_some() && Instant::now() >= deadline => Err(self.timed_out()),
                Err(status) if status.source().is_some() => Err(self.broken(&status)),
                outcome => {
                    self.channel.lock().1 = Instant::now();
                    outcome
                }
            }
        }
        .boxed()
    }
}

impl Connection {
    async fn send(&self, call: Call) -> Result<Bytes, Status> {
        let path = PathAndQuery::try_from(call.path).map_err(|_| Status::invalid_argument("invalid method name"))?;
        let mut request = Request::new(call.request);
        *request.metadata_mut() = call.metadata;
        request.set_timeout(call.timeout);
        let channel = self.channel.lock().0.clone();
        let mut grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        grpc.ready().await.map_err(|error| self.broken(&error))?;
        Ok(grpc.unary(request, path, RawCodec).await?.into_inner())
    }

    /// Returns the error for a timeout, and replaces a silent connection. Calls in flight keep the old one.
    fn timed_out(&self) -> Status {
        let mut current = self.channel.lock();
        if current.1.elapsed() >= SILENCE_MAX
            && let Ok(channel) = self.connector.channel(&self.address, None)
        {
            *current = (channel, Instant::now());
        }
        Status::deadline_exceeded(format!("Temporal at {} did not respond in time", self.address))
    }

    fn broken(&self, mut error: &(dyn Error + 'static)) -> Status {
        while let Some(cause) = error.source() {
            error = cause;
        }
        Status::unavailable(unreachable(&self.address, error))
    }
}

fn connector(endpoint: &TemporalEndpoint) -> anyhow::Result<Connector> {
    let flags = Flags::Temporal;
    let api_key = if endpoint.api_key.is_empty() { ApiKey::default() } else { ApiKey::new(&endpoint.api_key, flags)? };
    if !endpoint.tls {
        return Ok(Connector { tls: None, api_key, flags });
    }
    let trust = match endpoint.tls_ca.as_str() {
        "" => Trust::System,
        ca => Trust::Only(Pem::new("--temporal-tls-ca-path", ca).authorities(unix_now())?),
    };
    let identity = match (endpoint.tls_cert.as_str(), endpoint.tls_key.as_str()) {
        ("", "") => None,
        ("", _) | (_, "") => {
            bail!("a client certificate needs both --temporal-tls-cert-path and --temporal-tls-key-path")
        }
        (cert, key) => {
            let (cert, key) = (Pem::new("--temporal-tls-cert-path", cert), Pem::new("--temporal-tls-key-path", key));
            Some(pem::certified_key(&cert, &key, Purpose::Client, unix_now())?)
        }
    };
    let server_name = Some(endpoint.tls_server_name.as_str()).filter(|name| !name.is_empty());
    Ok(Connector { tls: Some(ClientTls::new(trust, identity, server_name, flags)?), api_key, flags })
}

fn unreachable(address: &str, error: &dyn Error) -> String {
    format!("cannot reach Temporal at {address}: {error}")
}

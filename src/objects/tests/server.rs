//! An HTTP server that sends scripted responses, and records the requests.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Serves requests that have no body, or whose body may be ignored.
pub struct Server {
    pub url: String,
    /// Holds the certificate to trust.
    pub ca_file: NamedTempFile,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    responses: VecDeque<String>,
    requests: Vec<String>,
}

impl Server {
    /// `scheme` is `http` or `https`.
    pub async fn start(scheme: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_string()]).unwrap();
        let ca_file = file(&identity.cert.pem());
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let tls = rustls::ServerConfig::builder_with_provider(bristlecone_base::tls::provider());
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = TlsAcceptor::from(Arc::new(
            tls.with_single_cert(vec![identity.cert.der().clone()], key).unwrap(),
        ));
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let tls = tls.clone();
                let state = Arc::clone(&shared);
                tokio::spawn(async move {
                    match scheme {
                        "https" => respond(tls.accept(stream).await?, &state).await,
                        _ => respond(stream, &state).await,
                    }
                });
            }
        });
        Self { url, ca_file, state }
    }

    /// Queues a response. `head` is the status, optionally followed by header lines.
    pub fn queue(&self, head: &str, body: &str) {
        self.queue_truncated(head, body, body.len());
    }

    /// Queues a response that claims to have `length` bytes.
    pub fn queue_truncated(&self, head: &str, body: &str, length: usize) {
        let common = "connection: close\r\netag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT";
        let response = format!("HTTP/1.1 {head}\r\n{common}\r\ncontent-length: {length}\r\n\r\n{body}");
        self.state.lock().responses.push_back(response);
    }

    /// Returns the heads of the requests since the last call.
    pub fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.state.lock().requests)
    }
}

/// Creates a temporary file.
pub fn file(content: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    file
}

async fn respond(stream: impl AsyncRead + AsyncWrite + Unpin, state: &Mutex<State>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head).await? > 2 {}
    let response = {
        let mut state = state.lock();
        state.requests.push(head);
        state.responses.pop_front().unwrap_or_default()
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread bytes would reset the connection.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

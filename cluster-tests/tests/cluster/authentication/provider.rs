//! A web server that plays an identity provider, with responses that a test can change.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// Serves until the test ends. For a path without a response, it closes the connection.
pub struct Provider {
    /// The scheme, host and port.
    pub url: String,
    /// The server's self-signed certificate in PEM format.
    pub certificate: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    responses: HashMap<String, String>,
    requests: HashMap<String, usize>,
}

impl Provider {
    /// `scheme` is `http` or `https`.
    pub async fn start(scheme: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("{scheme}://{}", listener.local_addr().expect("bound"));
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_string()]).expect("a certificate");
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let tls = rustls::ServerConfig::builder_with_provider(bristlecone_cluster_tests::secure::tls_provider());
        let tls = tls
            .with_safe_default_protocol_versions()
            .expect("supported")
            .with_no_client_auth();
        let tls = tls
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .expect("a matching key");
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let state = Arc::clone(&shared);
                tokio::spawn(async move {
                    match scheme {
                        "https" => respond(acceptor.accept(stream).await?, &state).await,
                        _ => respond(stream, &state).await,
                    }
                });
            }
        });
        Self {
            url,
            certificate: identity.cert.pem(),
            state,
        }
    }

    pub fn serve(&self, path: &str, body: &str) {
        self.serve_with(path, "200 OK", body);
    }

    /// `head` is the status, optionally followed by header lines.
    pub fn serve_with(&self, path: &str, head: &str, body: &str) {
        let response = format!(
            "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.state.lock().responses.insert(path.to_string(), response);
    }

    /// Serves a discovery document under `prefix`.
    pub fn serve_discovery(&self, prefix: &str, issuer: &str, jwks_uri: &str) {
        let document = serde_json::json!({ "issuer": issuer, "jwks_uri": jwks_uri });
        self.serve(
            &format!("{prefix}/.well-known/openid-configuration"),
            &document.to_string(),
        );
    }

    /// Returns how often `path` has been requested.
    pub fn requests(&self, path: &str) -> usize {
        self.state.lock().requests.get(path).copied().unwrap_or(0)
    }
}

async fn respond(stream: impl AsyncRead + AsyncWrite + Unpin, state: &Mutex<State>) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
    let path = head.split(' ').nth(1).unwrap_or_default();
    let response = {
        let mut state = state.lock();
        *state.requests.entry(path.to_string()).or_default() += 1;
        state.responses.get(path).cloned().unwrap_or_default()
    };
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

//! Certificates for secured clusters, and clients that use them.
//!
//! [`Cluster::secured`](crate::Cluster::secured) registers an admin [`TlsClient`] for each of its API addresses. The
//! rest of the harness looks it up by address, so [`Api`](crate::api::Api), workers and CLI commands work unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::Context;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::node::{Node, server_binary};

/// The name in every server certificate from `cert init`.
pub const SERVER_NAME: &str = "localhost";

/// The client that the harness uses for each TLS address. No two nodes of a test process share a port.
static CLIENTS: Mutex<BTreeMap<String, TlsClient>> = Mutex::new(BTreeMap::new());

/// A directory that `bristlecone cert init` created.
#[derive(Debug, Clone)]
pub struct Certs {
    /// Its path.
    pub dir: PathBuf,
}

/// The files of a TLS client. They are read for each new channel or connection.
#[derive(Debug, Clone)]
pub struct TlsClient {
    /// The CAs that it trusts.
    pub ca: PathBuf,
    /// Its certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Certs {
    /// Runs `cert init`.
    pub fn init(dir: PathBuf) -> Self {
        Self::init_for(dir, &[])
    }

    /// Like [`Certs::init`], for nodes that are also reached at `hosts`.
    pub fn init_for(dir: PathBuf, hosts: &[&str]) -> Self {
        let certs = Self { dir };
        certs.run(&Vec::from_iter(
            ["init"]
                .into_iter()
                .chain(hosts.iter().flat_map(|host| ["--host", host])),
        ));
        certs
    }

    /// Runs a `cert` command on the directory, and panics if it fails.
    pub fn run(&self, arguments: &[&str]) {
        let output = Command::new(server_binary())
            .arg("cert")
            .args(arguments)
            .arg("--dir")
            .arg(&self.dir)
            .output();
        let output = output.expect("run the CLI");
        assert!(output.status.success(), "{output:?}");
    }

    /// Returns the path of a file in the directory.
    pub fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// Returns the content of a file in the directory.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).expect("a file from `cert init`")
    }

    /// Turns on API TLS, authorization and node TLS for the node's next start, and registers the admin for its address.
    pub fn secure(&self, node: &mut Node) {
        for (flag, name) in [
            ("--tls-dir", ""),
            ("--auth-config", "auth.toml"),
            ("--admin-key-file", "admin-key"),
            ("--join-token-file", "join-token"),
        ] {
            node.flags.extend([flag.to_string(), self.path(name)]);
        }
        self.client("admin").register(&node.location.api);
    }

    /// Returns a client without a certificate.
    pub fn anonymous(&self) -> TlsClient {
        TlsClient {
            ca: self.dir.join("ca.crt"),
            identity: None,
        }
    }

    /// Returns the client with this common name: `admin`, or one that was issued with `cert issue-client`.
    pub fn client(&self, name: &str) -> TlsClient {
        let file = |extension| self.dir.join(format!("clients/{name}.{extension}"));
        TlsClient {
            identity: Some((file("crt"), file("key"))),
            ..self.anonymous()
        }
    }
}

impl TlsClient {
    /// Makes the harness use this client for new connections to `address`.
    pub fn register(&self, address: &str) {
        CLIENTS.lock().insert(address.to_string(), self.clone());
    }

    /// Returns the client that is registered for `address`.
    pub fn of(address: &str) -> Option<Self> {
        CLIENTS.lock().get(address).cloned()
    }

    /// Returns a gRPC channel that connects on first use.
    pub fn channel(&self, address: &str) -> Channel {
        self.endpoint(address).expect("valid TLS files").connect_lazy()
    }

    /// Returns the variables that configure our CLI, the Temporal CLI and the SDKs.
    pub fn environment(&self) -> Vec<(&'static str, &Path)> {
        let mut variables = vec![("TEMPORAL_TLS_SERVER_CA_CERT_PATH", self.ca.as_path())];
        if let Some((cert, key)) = &self.identity {
            variables.push(("TEMPORAL_TLS_CLIENT_CERT_PATH", cert));
            variables.push(("TEMPORAL_TLS_CLIENT_KEY_PATH", key));
        }
        variables
    }

    /// Returns a connector for raw TLS connections, which offers to resume its earlier sessions.
    ///
    /// # Errors
    /// Fails if a file is invalid.
    pub fn connector(&self) -> anyhow::Result<TlsConnector> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_file_iter(&self.ca)?.flatten());
        let builder = ClientConfig::builder_with_provider(tls_provider());
        let builder = builder
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match &self.identity {
            Some((cert, key)) => {
                let chain = CertificateDer::pem_file_iter(cert)?.collect::<Result<_, _>>()?;
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key)?)?
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Arc::new(config).into())
    }

    /// Sends a GET request to a local HTTPS port, and returns the status code and the body.
    ///
    /// # Errors
    /// Fails if the connection fails.
    pub async fn get(&self, port: u16, path: &str) -> anyhow::Result<(u16, String)> {
        let mut stream = handshake(&self.connector()?, &format!("127.0.0.1:{port}")).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
        Ok((head.split(' ').nth(1).context("no status")?.parse()?, body.to_owned()))
    }

    fn endpoint(&self, address: &str) -> anyhow::Result<Endpoint> {
        let ca = Certificate::from_pem(fs::read(&self.ca)?);
        let mut config = ClientTlsConfig::new().ca_certificate(ca).domain_name(SERVER_NAME);
        if let Some((cert, key)) = &self.identity {
            config = config.identity(Identity::from_pem(fs::read(cert)?, fs::read(key)?));
        }
        Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(config)?)
    }
}

/// Returns the endpoint for a node's API address, with TLS if a client is registered for it.
///
/// # Errors
/// Fails if the address or a file is invalid.
pub fn endpoint(address: &str) -> anyhow::Result<Endpoint> {
    match TlsClient::of(address) {
        Some(client) => client.endpoint(address),
        None => Ok(Endpoint::from_shared(format!("http://{address}"))?),
    }
}

/// Opens a raw TLS connection.
///
/// # Errors
/// Fails if the connection or the client's side of the handshake fails.
pub async fn handshake(connector: &TlsConnector, address: &str) -> anyhow::Result<TlsStream<TcpStream>> {
    Ok(connector
        .connect(ServerName::try_from(SERVER_NAME)?, TcpStream::connect(address).await?)
        .await?)
}

/// Returns the cryptography for the TLS clients and servers of tests.
#[expect(deprecated, reason = "the server uses ring too")]
pub fn tls_provider() -> Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}

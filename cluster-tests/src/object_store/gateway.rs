//! A TCP proxy in front of an object store. It adds TLS, and injects outages.
//!
//! It has its own thread, because tests block theirs while they run a command.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio_rustls::TlsAcceptor;

/// The gateway's treatment of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Running,
    /// Forwards this many more bytes.
    PausesAfter(u64),
    /// Keeps connections open, and forwards nothing.
    Paused,
    /// Closes all connections.
    Stopped,
}

/// A running proxy. Stops on drop.
#[derive(Debug)]
pub struct Gateway {
    pub url: String,
    mode: watch::Sender<Mode>,
    _running: oneshot::Sender<()>,
}

impl Gateway {
    /// Forwards from `host` to a local `port`. Given `ca_file`, it serves https and writes the certificate there.
    pub fn start(host: &str, port: u16, ca_file: Option<&Path>) -> Self {
        let listener = std::net::TcpListener::bind((host, 0)).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let tls = ca_file.map(|ca_file| acceptor(host, ca_file));
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().expect("bound"));
        let mode = watch::Sender::new(Mode::Running);
        let (running, dropped) = oneshot::channel::<()>();
        let shared = mode.clone();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.spawn(accept(listener, tls, port, shared));
            runtime.block_on(dropped)
        });
        Self {
            url,
            mode,
            _running: running,
        }
    }

    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    pub fn mode(&self) -> Mode {
        *self.mode.borrow()
    }
}

fn acceptor(host: &str, ca_file: &Path) -> TlsAcceptor {
    let identity = rcgen::generate_simple_self_signed([host.to_string()]).expect("a certificate");
    std::fs::write(ca_file, identity.cert.pem()).expect("write the certificate");
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder_with_provider(crate::secure::tls_provider());
    let tls = tls
        .with_safe_default_protocol_versions()
        .expect("supported")
        .with_no_client_auth();
    TlsAcceptor::from(Arc::new(
        tls.with_single_cert(vec![identity.cert.der().clone()], key)
            .expect("a matching key"),
    ))
}

async fn accept(listener: std::net::TcpListener, tls: Option<TlsAcceptor>, port: u16, mode: watch::Sender<Mode>) {
    let listener = TcpListener::from_std(listener).expect("a runtime");
    while let Ok((client, _)) = listener.accept().await {
        let tls = tls.clone();
        let mode = mode.clone();
        tokio::spawn(async move {
            client.set_nodelay(true)?;
            match tls {
                Some(tls) => forward(tls.accept(client).await?, port, &mode).await,
                None => forward(client, port, &mode).await,
            }
        });
    }
}

/// Forwards one connection until either side closes it, or the gateway is stopped.
async fn forward(client: impl AsyncRead + AsyncWrite, port: u16, mode: &watch::Sender<Mode>) -> io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", port)).await?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, to_server) = server.into_split();
    let mut changes = mode.subscribe();
    tokio::select! {
        biased;
        () = async { drop(changes.wait_for(|mode| *mode == Mode::Stopped).await) } => Ok(()),
        sent = forward_requests(from_client, to_server, mode) => sent,
        received = tokio::io::copy(&mut from_server, &mut to_client) => received.map(drop),
    }
}

async fn forward_requests(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mode: &watch::Sender<Mode>,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    let mut changes = mode.subscribe();
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        mode.send_modify(|mode| {
            if let Mode::PausesAfter(left) = *mode {
                *mode = left.checked_sub(count as u64).map_or(Mode::Paused, Mode::PausesAfter);
            }
        });
        drop(changes.wait_for(|mode| *mode != Mode::Paused).await);
        to.write_all(&buffer[..count]).await?;
    }
}

//! Mutual TLS between nodes: encrypts a connection, and authenticates both sides by certificate or by join token.
//!
//! # Contract
//! ```text
//! 1. TLS 1.3    Each side proves that it holds the key of its certificate. The certificates are not judged yet.
//! 2. Verdicts   The dialler, then the acceptor, says whether it accepts the other side (`exchange.rs`).
//! 3. Frames     Only if both do. The first frames are the Hellos, which must match the certificates.
//! ```
//! Judging after the TLS handshake lets both sides learn why a connection failed, and lets a node that has no CA yet
//! use a join token. The stream leaves this module only together with a `Proof`.
//!
//! - With the built-in CA, the acceptor shows its certificate only to a dialler that names that CA. Any other dialler
//!   gets an anonymous certificate, and must prove a token before the acceptor sends anything else.
//! - Steps 1 and 2 have a time limit, and inbound handshakes have a rate limit.
//! - A connection closes when new [`Credentials`] no longer accept its peer.

pub mod authority;
mod credentials;
mod exchange;
mod failure;
mod proof;
mod session;
pub mod token;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{PeerTlsStatus, Refusal};
use bristlecone_runtime::Clock;
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

pub use credentials::{Credentials, Trust, named_node};
pub use proof::PeerCredential;
pub(super) use proof::{CLOSE_TIMEOUT, Proof};

use bristlecone_base::rate_limit::RateLimiter;
use bristlecone_base::tls::rustls_error;
use failure::{Failure, Rejection};

use super::link::Context;
use super::network::ByteStream;

/// The first bytes that a dialler with TLS sends: the type of a handshake record, and the major version.
pub(super) const HANDSHAKE_RECORD: [u8; 2] = [22, 3];

/// Time limit for TLS and the verdicts. It is separate from the limits on connecting and on the Hello, and longer,
/// because it covers two round trips that each wait for both nodes to be scheduled.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);
/// Inbound handshakes per second. Each costs a fraction of a millisecond of CPU time.
const HANDSHAKES_PER_SECOND: f64 = 500.0;

/// A node's TLS state, shared by all its connections.
#[derive(Debug)]
pub struct PeerTls {
    credentials: watch::Sender<Arc<Credentials>>,
    /// Shown to diallers that do not know the CA. Its key is unrelated to the node's.
    anonymous: Arc<CertifiedKey>,
    clock: Arc<dyn Clock>,
    /// Limits diallers that name a trusted CA. A flood by others then cannot keep members from connecting.
    member_handshakes: RateLimiter,
    other_handshakes: RateLimiter,
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Dialler,
    Acceptor,
}

/// Why a connection could not be secured.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    /// One side does not accept the other. An operator has to act.
    #[error("{0}")]
    Rejected(Rejection),
    #[error("TLS handshake timeout after {} s", HANDSHAKE_TIME_MAX.as_secs())]
    TimedOut,
    #[error("TLS handshake failed: {0}")]
    Io(io::Error),
}

/// A stream on which both sides are authenticated, if this node uses TLS.
type Secured = (Box<dyn ByteStream>, Proof);

impl PeerTls {
    /// Creates the state. Certificates and tokens are checked against `clock`.
    ///
    /// # Errors
    /// The operating system provides no randomness for a key.
    pub fn new(credentials: Credentials, clock: Arc<dyn Clock>) -> anyhow::Result<Self> {
        let limiter = || RateLimiter::new(HANDSHAKES_PER_SECOND, Instant::now());
        Ok(Self {
            credentials: watch::Sender::new(Arc::new(credentials)),
            anonymous: authority::anonymous_certificate(&authority::generate_key()?)?,
            clock,
            member_handshakes: limiter(),
            other_handshakes: limiter(),
        })
    }

    /// Uses `credentials` from now on, and closes the connections whose peers they do not accept.
    pub fn update(&self, credentials: Credentials) {
        self.credentials.send_if_modified(|current| {
            let has_changed = !current.same_as(&credentials);
            *current = Arc::new(credentials);
            has_changed
        });
    }

    /// Describes the current credentials, without secrets.
    pub fn status(&self) -> PeerTlsStatus {
        self.current().status(self.now())
    }

    pub(super) fn current(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.borrow())
    }

    /// Returns the time in seconds since the Unix epoch.
    fn now(&self) -> i64 {
        self.clock.wall() / 1_000_000_000
    }
}

/// Secures a connection that this node dialled to `address`. Without TLS, returns the stream as it is.
pub(super) async fn connect(
    context: &Context,
    stream: Box<dyn ByteStream>,
    address: &str,
) -> Result<Secured, TlsError> {
    let Some(tls) = context.tls.get() else {
        return Ok((stream, Proof::Plaintext));
    };
    let secured = bounded(exchange::as_dialler(tls, stream)).await;
    if let Err(TlsError::Rejected(rejection)) = &secured {
        context
            .rejections
            .log(address, Refusal::Unspecified, &rejection.to_string());
    }
    secured
}

/// Secures a connection that this node accepted. Without TLS, returns the stream as it is.
pub(super) async fn accept(context: &Context, stream: Box<dyn ByteStream>) -> Result<Secured, TlsError> {
    let Some(tls) = context.tls.get() else {
        return Ok((stream, Proof::Plaintext));
    };
    bounded(exchange::as_acceptor(tls, &*context.policy, stream)).await
}

/// Applies the time limit to a handshake, and counts its failure.
async fn bounded(handshake: impl Future<Output = Result<Secured, TlsError>>) -> Result<Secured, TlsError> {
    // Box the handshake, whose state would otherwise enlarge the task of every connection for its whole life.
    let secured = timeout(HANDSHAKE_TIME_MAX, Box::pin(handshake))
        .await
        .unwrap_or(Err(TlsError::TimedOut));
    match &secured {
        Err(TlsError::Rejected(rejection)) => count_failure(rejection.failure.label()),
        Err(TlsError::TimedOut) => count_failure("timeout"),
        // An I/O error is not counted. It comes from a port scan, a TCP health check, or a peer that has gone away.
        Err(TlsError::Io(_)) | Ok(_) => {}
    }
    secured
}

fn count_failure(reason: &'static str) {
    metrics::counter!("peer_tls_handshake_failures", "reason" => reason).increment(1);
}

impl From<Failure> for TlsError {
    fn from(failure: Failure) -> Self {
        Self::Rejected(Rejection {
            failure,
            is_remote: false,
        })
    }
}

impl From<io::Error> for TlsError {
    fn from(error: io::Error) -> Self {
        if rustls_error(&error).is_some() {
            Failure::Protocol.into()
        } else {
            Self::Io(error)
        }
    }
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        Self::Io(io::Error::other(error))
    }
}

/// Formats the first eight bytes of a digest as an id for operators.
fn short_id(digest: &[u8]) -> String {
    digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

//! Records how the peer of a connection was authenticated: by certificate or by join token. The handshake checks the
//! peer's claimed identity against this record, and the connection closes if the credential is no longer accepted.
//!
//! A certificate is from the cluster's built-in CA, or is *external*: supplied by the operator.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::Hello;
use bytes::Bytes;
use rustls::pki_types::CertificateDer;

use super::authority::cluster_digest;
use super::credentials::{Names, key_digest};
use super::{Credentials, PeerTls, Side, count_failure};
use crate::stream::ConnectionError;

/// How long a connection that ends after a change of the credentials may take to deliver the notices (messages without
/// a response) that are already on their way. A CA rotation ends healthy connections, and a lost task delivery would
/// stall its activity until it times out.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A peer's proof of identity. It holds no secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerCredential {
    /// The digest of the public key whose private key the peer holds. Empty if it presented no certificate.
    pub key: Bytes,
    /// The join token that the peer proved. Empty if its certificate was accepted instead.
    pub token_id: String,
}

/// The evidence on which a peer was accepted.
#[derive(Debug)]
pub(crate) enum Proof {
    /// This node does not use TLS.
    Plaintext,
    Tls(Box<Evidence>),
}

/// The credentials that the peer presented in a TLS handshake.
#[derive(Debug)]
pub(crate) struct Evidence {
    pub(super) tls: Arc<PeerTls>,
    /// The peer's side of the connection.
    pub(super) side: Side,
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// When the peer was accepted, in seconds since the Unix epoch.
    pub(super) accepted_at: i64,
    pub(super) basis: Basis,
}

#[derive(Debug)]
pub(super) enum Basis {
    Certificate(Names),
    /// The token's id.
    Token(String),
}

impl Proof {
    /// Returns whether the peer proved only a join token, so that its claim to be a member cannot be believed.
    pub(crate) fn is_token(&self) -> bool {
        matches!(self.basis(), Some(Basis::Token(_)))
    }

    /// Checks that the Hello of the peer, which is the connection's `side`, claims only what its certificate says.
    pub(crate) fn check(&self, hello: &Hello, side: Side) -> Result<(), String> {
        let Some(Basis::Certificate(Names {
            node_id: Some(node_id),
            cluster_digest: cluster,
        })) = self.basis()
        else {
            return Ok(());
        };
        // An acceptor claims no id while it starts, and a node with an external certificate has none before it joins.
        if hello.node_id == 0 && (side == Side::Acceptor || cluster.is_none()) {
            return Ok(());
        }
        let problem = if hello.node_id != *node_id {
            format!(
                "a certificate for node {node_id} was used by node {}; each node needs its own",
                hello.node_id
            )
        } else if cluster
            .as_ref()
            .is_some_and(|digest| *digest != cluster_digest(&hello.cluster_id))
        {
            format!(
                "the certificate of node {node_id} is for another cluster than the one that the node claims to be in"
            )
        } else if cluster.is_some() && (hello.node_id == 0 || hello.cluster_id.is_empty()) {
            // A removed node has the CA's key. If it could pose as unjoined, it could join again without a token.
            "the certificate is from the built-in CA, but its holder claims to be in no cluster".to_string()
        } else {
            return Ok(());
        };
        count_failure("wrong_node");
        Err(problem)
    }

    pub(crate) fn credential(&self) -> Arc<PeerCredential> {
        let Self::Tls(evidence) = self else {
            return Arc::default();
        };
        let token_id = match &evidence.basis {
            Basis::Certificate(_) => String::new(),
            Basis::Token(id) => id.clone(),
        };
        Arc::new(PeerCredential {
            key: evidence.chain.first().map_or_default(key_digest),
            token_id,
        })
    }

    /// Waits until this node's credentials no longer accept the peer, and returns [`ConnectionError::Revoked`].
    pub(crate) async fn revoked(&self) -> ConnectionError {
        let Self::Tls(evidence) = self else {
            return std::future::pending().await;
        };
        // Cannot fail: the sender lives in `evidence`.
        drop(
            evidence
                .tls
                .credentials
                .subscribe()
                .wait_for(|credentials| !evidence.satisfies(credentials))
                .await,
        );
        ConnectionError::Revoked
    }

    fn basis(&self) -> Option<&Basis> {
        match self {
            Self::Plaintext => None,
            Self::Tls(evidence) => Some(&evidence.basis),
        }
    }
}

impl Evidence {
    /// Judges the peer as of the time of the handshake, so that a connection outlives the renewal of a certificate.
    fn satisfies(&self, credentials: &Credentials) -> bool {
        match &self.basis {
            Basis::Certificate(_) => credentials.verify(&self.chain, self.side, self.accepted_at).is_ok(),
            Basis::Token(id) => credentials.tokens.iter().any(|token| token.id == *id),
        }
    }
}

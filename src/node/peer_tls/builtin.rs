//! Derives a node's credentials for the built-in CA from its keyring and its copy of the metadata (the *view*).
//!
//! The credentials are the node's certificate, the CAs and member keys that it trusts, and the join tokens that it
//! accepts. They are derived again whenever the keyring or the metadata changes.
//!
//! The *built-in CA* is a certificate authority whose key every member holds. The *keyring* is the node's file of
//! secrets.

use std::sync::Arc;

use bristlecone_engine::metadata::MetaView;
use bristlecone_proto::record::{Authority, JoinToken, Keyring};
use bristlecone_transport::tls::authority::{self, RENEWAL_SECONDS};
use bristlecone_transport::tls::{Credentials, Trust, token};
use rustls::sign::CertifiedKey;

use super::rotation::id_of;

/// The certificate that a node has issued to itself. It is kept only in memory, so a node that was down for any length
/// of time starts with a valid one.
#[derive(Debug)]
pub(super) struct Issued {
    pub(super) certificate: Arc<CertifiedKey>,
    /// Empty for an anonymous certificate.
    authority_id: String,
    /// In seconds since the Unix epoch.
    at: i64,
}

impl Issued {
    /// Issues a certificate with the keyring's signing CA, or an anonymous one if the node has no CA yet.
    pub(super) fn new(keyring: &Keyring, now: i64) -> anyhow::Result<Self> {
        let certificate = match signer(keyring) {
            Some(signer) => authority::issue(signer, &keyring.cluster_id, keyring.node_id, &keyring.node_key, now)?,
            None => authority::anonymous_certificate(&keyring.node_key)?,
        };
        Ok(Self {
            certificate,
            authority_id: id_of(signer(keyring)),
            at: now,
        })
    }

    /// Returns whether the certificate must be replaced. It must be if the signing CA has changed, or if the clock has
    /// moved by the renewal interval in either direction.
    pub(super) fn is_due(&self, keyring: &Keyring, now: i64) -> bool {
        self.authority_id != id_of(signer(keyring)) || (now - self.at).abs() >= RENEWAL_SECONDS
    }
}

/// Returns the credentials of a node. `is_view_current` says that `view` is known to list every member.
pub(super) fn credentials(keyring: &Keyring, issued: &Issued, view: &MetaView, is_view_current: bool) -> Credentials {
    // While the CA is being replaced, the keyring has a *pinned* copy of the members' keys. Prefer that copy, because
    // after a crash the view may still list a member that was removed.
    let is_pinned = !keyring.member_keys.is_empty();
    let member_keys = if is_pinned {
        keyring.member_keys.clone()
    } else {
        view.members()
            .map(|member| (member.node_id, member.peer_key.clone()))
            .collect()
    };
    let trust = |authority: &Authority, is_limited_to_members| Trust {
        certificate: authority.certificate.to_vec().into(),
        is_limited_to_members,
    };
    let current = keyring
        .authority
        .iter()
        .map(|current| trust(current, is_pinned || is_view_current));
    let mut trusted: Vec<Trust> = current
        .chain(keyring.next_authority.iter().map(|next| trust(next, false)))
        .collect();
    if keyring.signs_with_next {
        trusted.reverse();
    }
    let certificate = Arc::clone(&issued.certificate);
    let token_secret = keyring
        .next_authority
        .as_ref()
        .or(keyring.authority.as_ref())
        .map_or_default(token::secret_of);
    let tokens = tokens(keyring, view, &token_secret);
    Credentials {
        certificate,
        trusted,
        required_name: None,
        member_keys,
        tokens,
        token_secret,
    }
}

/// Returns the tokens that a node accepts and offers.
fn tokens(keyring: &Keyring, view: &MetaView, secret: &[u8]) -> Vec<JoinToken> {
    let stored = &view.peer_credentials;
    // A node needs the expiring token that it was given only to obtain the CA. After that, the metadata decides.
    let own = keyring.token.iter().filter(|own| match token::is_expiring(&own.id) {
        true => keyring.authority.is_none(),
        false => !stored.revoked_token_ids.contains(&own.id),
    });
    let with_key = |stored: &JoinToken| {
        if stored.nonce.is_empty() {
            return Some(stored.clone());
        }
        let derived = token::parse(&token::derive_expiring(secret, &stored.nonce)).ok()?;
        (derived.id == stored.id).then(|| JoinToken {
            key: derived.key,
            ..stored.clone()
        })
    };
    own.cloned()
        .chain(stored.tokens.values().filter_map(with_key))
        .collect()
}

fn signer(keyring: &Keyring) -> Option<&Authority> {
    if keyring.signs_with_next {
        keyring.next_authority.as_ref()
    } else {
        keyring.authority.as_ref()
    }
}

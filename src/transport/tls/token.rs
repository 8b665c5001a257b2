//! Join tokens, and the proof that a node knows one. A *join token* is a shared secret with which nodes authenticate
//! each other until they have certificates from the same CA. `exchange.rs` sends the proofs.
//!
//! # Contract
//! ```text
//! key    SHA-256("bristlecone join token" | token)
//! id     "ini-" or "exp-", then the first 8 bytes of SHA-256(key) in hex
//! proof  HMAC-SHA256(key, role | TLS exporter value)
//! ```
//! The exporter value differs for every TLS session, so a proof cannot be replayed or relayed by a man in the middle.
//! The role (dialler or acceptor) keeps an attacker from sending a node's own proof back to it.
//!
//! An *initial* token is any string that an operator gives to the nodes. An *expiring* token is stored in the metadata.
//! Its text has a recognizable prefix, so that a node which joins with it does not treat it as an initial token and
//! accept it forever. The text is derived from a nonce in the metadata and from a secret of the CA. Backups do not
//! contain that secret, so they do not reveal the token.

use anyhow::ensure;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_proto::record::{Authority, JoinToken};
use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::{Side, short_id};

/// Most tokens that a node can hold.
pub const TOKENS_MAX: usize = 64;

/// Whoever sees a proof can test guesses of the token offline, so a token must be long.
const CHARACTERS_MIN: usize = 32;
const INITIAL_PREFIX: &str = "bcjoin-";
const EXPIRING_PREFIX: &str = "bcjoinexp-";
const EXPIRING_ID_PREFIX: &str = "exp-";

/// An HMAC, or the exporter value that it covers.
pub(super) type Digest32 = [u8; 32];

/// Returns a new initial token.
pub fn generate_initial() -> String {
    format!("{INITIAL_PREFIX}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()))
}

/// Returns the text of the token that is valid only while the metadata lists `nonce`.
pub fn derive_expiring(secret: &[u8], nonce: &[u8]) -> String {
    format!(
        "{EXPIRING_PREFIX}{}",
        URL_SAFE_NO_PAD.encode(keyed(secret).chain_update(nonce).finalize().into_bytes())
    )
}

/// Returns the secret from which the expiring tokens of a CA are derived.
pub fn secret_of(authority: &Authority) -> Bytes {
    if !authority.token_secret.is_empty() {
        return authority.token_secret.clone();
    }
    keyed(&authority.key)
        .chain_update("bristlecone join tokens")
        .finalize()
        .into_bytes()
        .to_vec()
        .into()
}

/// Derives the id and key of a token. Surrounding white space is ignored.
///
/// # Errors
/// The token is too short, or is more than one word. The message does not quote it.
pub fn parse(text: &str) -> anyhow::Result<JoinToken> {
    let text = text.trim();
    ensure!(
        text.chars().count() >= CHARACTERS_MIN && !text.contains(char::is_whitespace),
        "a join token must be one word of at least {CHARACTERS_MIN} random characters; create one with `bristlecone \
         cluster token generate`"
    );
    let key = Sha256::new()
        .chain_update("bristlecone join token")
        .chain_update(text)
        .finalize()
        .to_vec();
    let prefix = if text.starts_with(EXPIRING_PREFIX) {
        EXPIRING_ID_PREFIX
    } else {
        "ini-"
    };
    Ok(JoinToken {
        id: format!("{prefix}{}", short_id(&Sha256::digest(&key))),
        key: key.into(),
        ..JoinToken::default()
    })
}

/// Returns whether `id` is the id of an expiring token.
pub fn is_expiring(id: &str) -> bool {
    id.starts_with(EXPIRING_ID_PREFIX)
}

/// Returns whether `token` has expired at `now`, in seconds since the Unix epoch.
pub fn has_expired(token: &JoinToken, now: i64) -> bool {
    token.expires.is_some_and(|expires| expires.seconds <= now)
}

/// Returns the proof that `side` of the TLS session with the exporter value `session` knows `token`.
pub(super) fn prove(token: &JoinToken, side: Side, session: &Digest32) -> Digest32 {
    let mut mac = keyed(&token.key);
    mac.update(match side {
        Side::Dialler => b"dialler",
        Side::Acceptor => b"acceptor",
    });
    mac.update(session);
    mac.finalize().into_bytes().into()
}

/// Returns the first of `tokens` for which `side` has sent a valid proof.
pub(super) fn find_proved<'a>(
    mut tokens: impl Iterator<Item = &'a JoinToken>,
    side: Side,
    session: &Digest32,
    proofs: &[Digest32],
) -> Option<&'a JoinToken> {
    tokens.find(|token| {
        let expected = prove(token, side, session);
        proofs.iter().any(|proof| proof.as_slice().ct_eq(&expected).into())
    })
}

fn keyed(key: &[u8]) -> Hmac<Sha256> {
    Hmac::new_from_slice(key).expect("HMAC accepts keys of any length")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_only_for_its_token_role_and_session() {
        let [token, other] = [generate_initial(), generate_initial()].map(|text| parse(&text).expect("valid"));
        let proofs = [prove(&token, Side::Dialler, &[1; 32])];
        let holds = |token, side, session| find_proved([token].into_iter(), side, &session, &proofs).is_some();
        assert!(holds(&token, Side::Dialler, [1; 32]));
        assert!(!holds(&other, Side::Dialler, [1; 32]));
        assert!(!holds(&token, Side::Acceptor, [1; 32]), "reflected");
        assert!(!holds(&token, Side::Dialler, [2; 32]), "relayed");
    }

    #[test]
    fn parses_any_long_word_and_recognizes_expiring_tokens() {
        let word = "x".repeat(CHARACTERS_MIN);
        assert_eq!(
            parse(&format!("{word}\r\n")).expect("trimmed"),
            parse(&word).expect("valid")
        );
        assert!(parse(&"x".repeat(CHARACTERS_MIN - 1)).is_err());
        assert!(parse(&format!("{word}\n{word}")).is_err());
        assert!(!is_expiring(&parse(&generate_initial()).expect("valid").id));
        assert!(is_expiring(
            &parse(&derive_expiring(b"secret", &rand::random::<[u8; 8]>()))
                .expect("valid")
                .id
        ));
    }
}

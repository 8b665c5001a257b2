//! Selects the keys of a JSON Web Key Set that can verify signatures. `fetch.rs` passes it each key set that it reads.

use anyhow::{anyhow, ensure};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header};
use serde::Deserialize;

/// Maximum number of usable keys in one set.
const KEYS_MAX: usize = 256;
/// Length in base64 of a 2,048-bit RSA modulus, the smallest that RFC 7518 allows.
const RSA_MODULUS_CHARS_MIN: usize = 342;
const ED25519_KEY_BYTES: usize = 32;

/// A public key that can verify signatures.
#[derive(Debug)]
pub(super) struct PublicKey {
    pub jwk: Jwk,
    pub key: DecodingKey,
    algorithms: Vec<Algorithm>,
}

#[derive(Deserialize)]
struct Document {
    keys: Vec<serde_json::Value>,
}

/// Returns the usable keys of a key set. Encryption keys, and keys that are unsupported, weak or malformed, are left
/// out, because providers publish them next to the keys that sign.
pub(super) fn parse(document: &[u8]) -> anyhow::Result<Vec<PublicKey>> {
    // The parser's message can quote the document, which may be the wrong file and contain a secret.
    let document: Document = serde_json::from_slice(document)
        .map_err(|_| anyhow!("it is not a JSON Web Key Set, which is a JSON object with a \"keys\" array"))?;
    let keys: Vec<_> = document.keys.into_iter().filter_map(PublicKey::new).collect();
    ensure!(keys.len() <= KEYS_MAX, "it has more than {KEYS_MAX} keys");
    Ok(keys)
}

impl PublicKey {
    /// Returns whether the token's header has this key's id, or has no key id.
    pub fn is_named_by(&self, header: &Header) -> bool {
        header.kid.is_none() || header.kid == self.jwk.common.key_id
    }

    /// Returns whether the key may be used with `algorithm`.
    pub fn supports(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    fn new(entry: serde_json::Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(entry).ok()?;
        let signs = jwk
            .common
            .public_key_use
            .as_ref()
            .is_none_or(|usage| *usage == PublicKeyUse::Signature);
        let verifies = jwk
            .common
            .key_operations
            .as_ref()
            .is_none_or(|all| all.contains(&KeyOperations::Verify));
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        let mut algorithms = algorithms_for(&jwk.algorithm, &key);
        algorithms.retain(|algorithm| jwk.common.key_algorithm.is_none_or(|only| only == (*algorithm).into()));
        (signs && verifies && !algorithms.is_empty()).then_some(Self { jwk, key, algorithms })
    }
}

fn algorithms_for(parameters: &AlgorithmParameters, key: &DecodingKey) -> Vec<Algorithm> {
    match parameters {
        AlgorithmParameters::RSA(rsa) if rsa.n.len() >= RSA_MODULUS_CHARS_MIN => {
            AlgorithmFamily::Rsa.algorithms().to_vec()
        }
        AlgorithmParameters::EllipticCurve(point) if point.curve == EllipticCurve::P256 => vec![Algorithm::ES256],
        AlgorithmParameters::EllipticCurve(point) if point.curve == EllipticCurve::P384 => vec![Algorithm::ES384],
        AlgorithmParameters::OctetKeyPair(pair)
            if pair.curve == EllipticCurve::Ed25519
                && key
                    .try_get_as_bytes()
                    .is_ok_and(|bytes| bytes.len() == ED25519_KEY_BYTES) =>
        {
            vec![Algorithm::EdDSA]
        }
        _ => Vec::new(),
    }
}

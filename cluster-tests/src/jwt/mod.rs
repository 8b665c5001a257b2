//! Mints JWTs, and writes the key set and `--auth-config` file with which a node verifies them.

mod provider;

use std::path::{Path, PathBuf};

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, get_current_timestamp};
use serde_json::{Value, json};

/// The `iss` claim of the tokens of a [`TokenIssuer`].
pub const ISSUER: &str = "https://issuer.test";
/// The `aud` claim of all minted tokens.
pub const AUDIENCE: &str = "bristlecone";
/// The prefix of an Ed25519 private key in version 1 of PKCS#8 (RFC 8410), which jsonwebtoken needs and rcgen lacks.
const ED25519_PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// An issuer whose key set is a file.
#[derive(Debug)]
pub struct TokenIssuer {
    dir: PathBuf,
    /// The key that signs the tokens.
    pub key: SigningKey,
}

impl TokenIssuer {
    /// Generates a key, and writes `jwks.json` and `auth.toml` to `dir`, which is created if necessary.
    pub fn new(dir: &Path) -> Self {
        let issuer = Self {
            dir: dir.to_path_buf(),
            key: SigningKey::generate("key-1", Algorithm::ES256),
        };
        std::fs::create_dir_all(dir).expect("create the directory");
        std::fs::write(dir.join("jwks.json"), key_set(&[&issuer.key])).expect("write the key set");
        std::fs::write(issuer.config_path(), issuer.config()).expect("write the configuration");
        issuer
    }

    /// Returns the path of `auth.toml`.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("auth.toml")
    }

    /// Returns the `[[jwt]]` entry of this issuer, which is the initial content of `auth.toml`.
    pub fn config(&self) -> String {
        let keys = self.dir.join("jwks.json");
        format!(
            "[[jwt]]\nissuer = '{ISSUER}'\naudience = '{AUDIENCE}'\njwks-uris = ['file://{}']\n",
            keys.display()
        )
    }

    /// Returns the flags that make a node accept this issuer's tokens.
    pub fn flags(&self) -> Vec<String> {
        vec!["--auth-config".to_string(), self.config_path().display().to_string()]
    }

    /// Mints a token that is valid for an hour, with permissions such as `default:write` or `temporal-system:admin`.
    pub fn token(&self, subject: &str, permissions: &[&str]) -> String {
        self.key.sign(&claims(ISSUER, subject, permissions))
    }
}

/// A private key with its key id.
#[derive(Debug, Clone)]
pub struct SigningKey {
    id: String,
    algorithm: Algorithm,
    key: EncodingKey,
}

impl SigningKey {
    /// Generates a key for ES256, ES384 or EdDSA. Panics for any other algorithm.
    pub fn generate(id: &str, algorithm: Algorithm) -> Self {
        provider::install();
        let der = |kind| {
            rcgen::KeyPair::generate_for(kind)
                .expect("generate a key")
                .serialize_der()
        };
        let key = match algorithm {
            Algorithm::ES256 => EncodingKey::from_ec_der(&der(&rcgen::PKCS_ECDSA_P256_SHA256)),
            Algorithm::ES384 => EncodingKey::from_ec_der(&der(&rcgen::PKCS_ECDSA_P384_SHA384)),
            Algorithm::EdDSA => EncodingKey::from_ed_der(&[ED25519_PKCS8_PREFIX, &rand::random::<[u8; 32]>()].concat()),
            other => panic!("cannot generate a key for {other:?}"),
        };
        Self {
            id: id.to_string(),
            algorithm,
            key,
        }
    }

    /// Returns the public key as a JWK.
    pub fn jwk(&self) -> Value {
        let mut jwk = Jwk::from_encoding_key(&self.key, self.algorithm).expect("derive the public key");
        jwk.common.key_id = Some(self.id.clone());
        json!(jwk)
    }

    /// Returns the header that [`SigningKey::sign`] uses.
    pub fn header(&self) -> Header {
        Header {
            kid: Some(self.id.clone()),
            ..Header::new(self.algorithm)
        }
    }

    /// Returns a token with these claims.
    pub fn sign(&self, claims: &Value) -> String {
        self.sign_with(&self.header(), claims)
    }

    /// Returns a token with this header and these claims.
    pub fn sign_with(&self, header: &Header, claims: &Value) -> String {
        jsonwebtoken::encode(header, claims, &self.key).expect("sign the token")
    }
}

/// Returns the claims of a token that is valid for an hour.
pub fn claims(issuer: &str, subject: &str, permissions: &[&str]) -> Value {
    let expires = get_current_timestamp() + 3_600;
    json!({ "iss": issuer, "aud": AUDIENCE, "sub": subject, "exp": expires, "permissions": permissions })
}

/// Returns the JWKS document with the public parts of `keys`.
pub fn key_set(keys: &[&SigningKey]) -> String {
    json!({ "keys": keys.iter().map(|key| key.jwk()).collect::<Vec<_>>() }).to_string()
}

//! Lets the JWT library sign with ring. The library's own providers would add dependencies, and replace the server's.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, KeyUtils};
use jsonwebtoken::errors::{self, ErrorKind};
use jsonwebtoken::jwk::EllipticCurve;
use jsonwebtoken::signature::{Error, Signer};
use jsonwebtoken::{Algorithm, EncodingKey};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: new_signer,
    verifier_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    key_utils: KeyUtils {
        ec_pub_components_from_private_key: ecdsa_point,
        ed_pub_components_from_private_key: |der, _| Ok(edwards_pair(der).public_key().as_ref().to_vec()),
        ..KeyUtils::new_unimplemented()
    },
};

/// Makes this the provider of the process, unless it already is.
pub(super) fn install() {
    PROVIDER.install_default().ok();
}

fn new_signer(algorithm: &Algorithm, key: &EncodingKey) -> errors::Result<Box<dyn JwtSigner>> {
    Ok(Box::new(RingSigner {
        algorithm: *algorithm,
        key: key.as_bytes().to_vec(),
    }))
}

struct RingSigner {
    algorithm: Algorithm,
    key: Vec<u8>,
}

impl JwtSigner for RingSigner {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Signer<Vec<u8>> for RingSigner {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        match self.algorithm {
            Algorithm::HS256 => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, &self.key);
                Ok(hmac::sign(&key, message).as_ref().to_vec())
            }
            Algorithm::EdDSA => Ok(edwards_pair(&self.key).sign(message).as_ref().to_vec()),
            algorithm => {
                let (_, pair) = ecdsa_pair(&self.key, algorithm);
                let signed = pair.sign(&SystemRandom::new(), message).map_err(|_| Error::new())?;
                Ok(signed.as_ref().to_vec())
            }
        }
    }
}

/// Returns the curve and the two coordinates of a private key's public point.
fn ecdsa_point(der: &[u8], algorithm: Algorithm) -> errors::Result<(EllipticCurve, Vec<u8>, Vec<u8>)> {
    let (curve, pair) = ecdsa_pair(der, algorithm);
    let (_format, coordinates) = pair.public_key().as_ref().split_at(1);
    let (x, y) = coordinates.split_at(coordinates.len() / 2);
    Ok((curve, x.to_vec(), y.to_vec()))
}

fn ecdsa_pair(der: &[u8], algorithm: Algorithm) -> (EllipticCurve, EcdsaKeyPair) {
    let (curve, parameters) = match algorithm {
        Algorithm::ES256 => (EllipticCurve::P256, &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        Algorithm::ES384 => (EllipticCurve::P384, &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        other => panic!("cannot sign with {other:?}"),
    };
    let pair = EcdsaKeyPair::from_pkcs8(parameters, der, &SystemRandom::new()).expect("a key in PKCS#8");
    (curve, pair)
}

fn edwards_pair(der: &[u8]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).expect("a key in PKCS#8")
}

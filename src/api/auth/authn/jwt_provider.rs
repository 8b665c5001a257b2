//! Lets the JWT library verify signatures with ring, which TLS uses too.
//!
//! The library's own providers would add a second cryptography library, and one of them depends on the crate `rsa`,
//! which has an open advisory (RUSTSEC-2023-0071). This provider cannot sign, and does not support HMAC.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{self, ErrorKind};
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::error::Unspecified;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: new_verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes this the provider of the process, unless an embedding application has selected another.
pub(super) fn install() {
    if CryptoProvider::try_get_default().is_none() {
        // This fails only if another thread has just installed one, which serves as well.
        PROVIDER.install_default().ok();
    }
}

fn new_verifier(algorithm: &Algorithm, key: &DecodingKey) -> errors::Result<Box<dyn JwtVerifier>> {
    if key.family() != algorithm.family() {
        return Err(ErrorKind::InvalidKeyFormat.into());
    }
    Ok(Box::new(RingVerifier {
        algorithm: *algorithm,
        key: key.clone(),
    }))
}

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), Error> {
        let rsa = |parameters| verify_rsa(parameters, &self.key, message, signed);
        let curve = |parameters| verify_curve(parameters, &self.key, message, signed);
        let outcome = match self.algorithm {
            Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&signature::ED25519),
            _ => Err(Unspecified),
        };
        outcome.map_err(|_| Error::new())
    }
}

fn verify_rsa(parameters: &RsaParameters, key: &DecodingKey, message: &[u8], signed: &[u8]) -> Result<(), Unspecified> {
    let DecodingKeyKind::RsaModulusExponent { n, e } = key.kind() else {
        return Err(Unspecified);
    };
    let key = RsaPublicKeyComponents {
        n: without_leading_zeros(n),
        e: without_leading_zeros(e),
    };
    key.verify(parameters, message, signed)
}

fn verify_curve(
    parameters: &'static dyn VerificationAlgorithm,
    key: &DecodingKey,
    message: &[u8],
    signed: &[u8],
) -> Result<(), Unspecified> {
    let point = key.try_get_as_bytes().map_err(|_| Unspecified)?;
    UnparsedPublicKey::new(parameters, point).verify(message, signed)
}

/// Some identity providers publish numbers with a leading zero byte, which ring refuses.
fn without_leading_zeros(mut number: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = number {
        number = rest;
    }
    number
}

/// The cluster tests cover the elliptic curves. They cannot generate RSA keys.
#[cfg(test)]
mod tests {
    use jsonwebtoken::crypto::verify;

    use super::*;

    const MODULUS: &str = "\
        1I30ZxoAuqp-FFfLfsXJ7lDSNE27VGR0UUuDfQ4Pief9l2w1c_l5mg-EvdtV5ave3xHqteHguaoHNbQvxTeAnG\
        WgLuJnsCRw6SBB5SuogHcinbG9oXhgQ7b5Jd6v6f2bKOIWS5JrgcX3-g72GXAGKsmHubSM2KNtwuJc6mJax_lk\
        OMLs3Xp73vjN4c43vUkdIjTT0DbJjcMTcUbVR9MYimDnzN1lO8qjirs_fCpr6uCW-fM9Hd_IbAAoAdOjJMlc4F\
        xgHp9_ONoolHKWzVg1r4izR9gF7OgsMc_RZ72HvaqOuQQkSfCRqeA0doFMq4oq7KtkPEeZ0nNhLDtuisPRDQ";
    /// OpenSSL's signatures of the text "message".
    const SIGNATURES: [(Algorithm, &str); 6] = [
        (
            Algorithm::RS256,
            "\
            1EtBSTH6pZRCO-DpgGegNqf3JfcXrCXY003CluHayJzjV78SSA1j5AQybHgBVIHGdoKpa9nFP80nmHCe-IU3DG\
            vlOdUK5VP8c-dBZErC_xnvCCJYZQCSkPL31BdiLmZatI_HCfAw8xSW8kNELNBUuqXR_SY0I6GGNIaazEarATHM\
            oh-RyxYrYJ3psFEt6i1TY1tnAADRALLfd5vxH3tm5XiPR5j9VP1wWc04_vVyP3EgNHjLVysgzG39e3N4qsIc6o\
            BFGJEnaW-bnFgCYiXRTwSL_lQMxvMlVlYE4lHqPTIUPfKoo3tzeyGqzoDQcwJY01hWA39tDRodeUhLyTMg1g",
        ),
        (
            Algorithm::RS384,
            "\
            EnfL59TWgbtgn3dB9_S-B5wtpgWIRv62ABSU0AROQqp1xe68p19zjQvKLUirNJQ-dB-ZCYLpcVR7t7B6USdBP-\
            8z4L5rMedV5n77NkFWg5QjcpIVIhWtTD8SKRRKT0gD9aL0q_pMEFwzXCVj4ljaQ_EHPYLhbHFcjBqLFINLOuL9\
            SaIH5fp8eQAx93ehHMaBPCUcJ_GOk88c7usjTGGZ02D6XbUl_R64pL_JJZeLxwddH3_O00oR8QyANXf_JOufOB\
            g-_5a5oubcCH1g9auhEnm2DDKNR8225qzmFkojLWewkKVb08_zhLsSe9YEukaCH1sh9rDfZXudhFy5Ou9zcA",
        ),
        (
            Algorithm::RS512,
            "\
            GJn-kTircf3rrtXeTZnA0822H0orZ9QRF7afGzRUuN_92qlocaNkvO9YditWgnq37LcsmFUwoHRd-n3UxFgqp-\
            ocP8QHS6UtuRQktmD_6X2dTgw3F8gAKTq05mpRfzw-cT-6sjazLbyP4ZIZVi9EgDh0Cl3Jc54Dcokl2Ypeo79R\
            EdNYZMiZBaeIpovjkuAgZ667RRsDA90lO5ykV9ztJhefzfRWbIKZqWPKq7-XVZwLgimzlcm1b6GXWBNlkeA5zi\
            Suy1x42HsPLpoC8y2eIxwFpnsLUglkZo2VBkw8f6kIFXyqYP3Se6fzbrRkUpdhLh070Ns0FYyebrOyaLfeiA",
        ),
        (
            Algorithm::PS256,
            "\
            qhdb1A09nwkmAQM5IpeCzppTN7FcMOPiMmHnzyngRSLO8LZX_YC0OyfF-f0vKW2ftvDsK0IIv_APo6It1A0Q9_\
            VfUokmAxtnIuvb6ezOOPMTeWYu12xpDyXuzl_0_jNA4PEHPRDy5dSujhERHHnEiversJY3cimRkMW2gGZOffwb\
            V-yI6vPymanNLWNlwnngl8EOj7CadZ1brJq4mfCLf5EDpA0Jtq6cVr9JWfTEt-_f7rUMaiXXKs1-d3AoSz8VS2\
            GLa5I65CiG3FCAjjdiBMRPXGDYboPeqd0DgdzIWxPpZIN4iAZDUP8ctobLIP2bcZJoJ70dQAv6hjr1WM4NEA",
        ),
        (
            Algorithm::PS384,
            "\
            Dro0QQjxfc_7GIEEkD0spEFuexc1Hx8f_ESv5mov9OjUhcFTSNctX2KRBN5dPNg_ncZUI7y6i7IoQZzlA2xnrm\
            LAmF34af1RRHm4kkNeOfD21CHDjtcjLcZ1DEJqD19PcOxcLy0VXy9DTkk1AyfulsMedG_R4zG2eQcOEU6DkCtQ\
            Gl1SQyfKGyYkGQr5EMfrSCmVxGRkvPFCC8m7i9XVIoA-CjfoeXVkJQEzI4_CvXslnSWfaPlspxg1ttD5NQ74PU\
            24L4usdG6wD5gDu9CWtEb5vc-7QEfd6kA32cGekIipkvXSEHna6NnU59hqyPqvNk3UqtzlIAi3nOmWuF7MzA",
        ),
        (
            Algorithm::PS512,
            "\
            W-kVAg-i-qKJSPrHF2-HgQNQFlb_i09PWJxel2O8pPcZjMr2c8gKfMVFhv3qjapWa0UB4OpfVwz3a7O4N06GES\
            xBhOyafzkGAqCuhN31u-0W7iOoqT3X32114vVstATk2HoYOnLjZGxUTFGWSYmmQ_vSdQgRk7wW4JTn42Ukzsby\
            EDQYS6C0mbqwfdJyq72vjRdQvZaVTEJ52GIEE2zmV0gp4eCB2825k-VwhE7qar9YLdoE3QtbHT3aUOkczc827d\
            bIjNVrfPFeXqz0A7QrW5MZ3at_HrDy2FYCaaOY3zzBt1youwgd_eHtoMqObnq7a4FLMhwJ3ucF8HydGktBig",
        ),
    ];

    #[test]
    fn an_rsa_signature_is_valid_only_for_its_algorithm_and_message() {
        install();
        // In base64, "AAAA" is three zero bytes.
        for zeros in ["", "AAAA"] {
            let key = DecodingKey::from_rsa_components(&format!("{zeros}{MODULUS}"), &format!("{zeros}AQAB")).unwrap();
            for (signed_with, signed) in SIGNATURES {
                for (algorithm, _) in SIGNATURES {
                    let is_valid = verify(signed, b"message", &key, algorithm).unwrap();
                    assert_eq!(is_valid, algorithm == signed_with, "{signed_with:?} as {algorithm:?}");
                }
                assert!(!verify(signed, b"massage", &key, signed_with).unwrap());
                assert!(verify(signed, b"message", &key, Algorithm::HS256).is_err());
            }
        }
    }
}

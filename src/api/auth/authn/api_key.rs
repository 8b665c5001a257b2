//! The format of a built-in API key: `bck_`, a 64-bit id, `_` and a 256-bit secret, both in hexadecimal.
//!
//! The prefix lets secret scanners find leaked keys. The secret is random, so a fast hash protects it as well as a
//! password hash would.

use sha2::{Digest as _, Sha256};

use super::permissions::assignable_role;

/// The start of every API key.
pub const PREFIX: &str = "bck_";
const ID_DIGITS: usize = 16;
const SECRET_DIGITS: usize = 64;

/// The SHA-256 digest of a key or token.
pub type Digest = [u8; 32];

/// Generates a key with a cryptographically secure generator. Returns its id and its text.
pub fn generate() -> (String, String) {
    let id = format!("{:016x}", rand::random::<u64>());
    let text = format!(
        "{PREFIX}{id}_{:032x}{:032x}",
        rand::random::<u128>(),
        rand::random::<u128>()
    );
    (id, text)
}

/// Returns the id within a key's text, or `None` if the text is not a well-formed key.
pub fn id_of(text: &str) -> Option<&str> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
    (is_id(id) && is_hex(secret, SECRET_DIGITS)).then_some(id)
}

/// Returns whether `text` has the form of a key id.
pub fn is_id(text: &str) -> bool {
    is_hex(text, ID_DIGITS)
}

/// Returns the digest that is stored in place of a key's text.
pub fn digest(text: &str) -> Digest {
    Sha256::digest(text).into()
}

/// Checks that a key can have the role `word`.
///
/// # Errors
/// Returns a message that says which roles to use instead.
pub fn check_role(word: &str) -> Result<(), String> {
    assignable_role(word).map(drop)
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

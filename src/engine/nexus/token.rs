//! The text form of a [`CompletionToken`], which a handler returns in the header `Temporal-Callback-Token`.
//!
//! The text has Temporal's envelope, `{"v":1,"d":"<base64>"}`, but the data is *sealed* (signed) with the cluster's
//! token key, so that it cannot be forged. A token therefore proves that its holder was asked to run the operation.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use bristlecone_base::token::{BadToken, Tokens};
use serde::Deserialize;

use super::CompletionToken;

const VERSION: u32 = 1;

#[derive(Deserialize)]
struct Envelope {
    v: u32,
    d: String,
}

/// Seals a token, and returns the value of its header.
pub fn seal(tokens: &Tokens, token: &CompletionToken) -> String {
    format!(r#"{{"v":{VERSION},"d":"{}"}}"#, URL_SAFE.encode(tokens.seal(token)))
}

/// Verifies and decodes the value of a token's header.
///
/// # Errors
/// [`BadToken`] unless this cluster, or one from which it was restored, sealed the token.
pub fn open(tokens: &Tokens, text: &str) -> Result<CompletionToken, BadToken> {
    let envelope = serde_json::from_str::<Envelope>(text)
        .ok()
        .filter(|envelope| envelope.v == VERSION);
    tokens.open(&URL_SAFE.decode(envelope.ok_or(BadToken)?.d).map_err(|_| BadToken)?)
}

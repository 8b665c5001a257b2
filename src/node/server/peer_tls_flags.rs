//! Turns the flags for TLS between nodes into [`PeerTlsOptions`].
//!
//! Nodes use either external certificates, or the cluster's built-in CA.

use std::fmt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use bristlecone_transport::tls::token;
use serde::Deserialize;

use super::settings::Settings;
use crate::{PeerCertificates, PeerTlsOptions};

/// The value of a secret setting, such as `--join-token`. `Debug` hides it.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub(crate) struct Token(String);

impl Settings {
    /// Returns the settings of TLS between nodes without reading their files, or `None` if no flag is set.
    ///
    /// # Errors
    /// The flags are incomplete or conflict, or the token is too short.
    pub fn peer_tls_options(&self) -> anyhow::Result<Option<PeerTlsOptions>> {
        let Self {
            join_token,
            join_token_file,
            peer_cert,
            peer_key,
            peer_ca,
            peer_name,
            ..
        } = self.clone();
        let external = match (peer_cert, peer_key, peer_ca, peer_name) {
            (None, None, None, None) => None,
            (Some(cert), Some(key), Some(ca), name) => {
                let name = name.unwrap_or_else(|| PeerCertificates::NAME_DEFAULT.into());
                ensure!(!name.is_empty(), "--peer-name must not be empty");
                Some(PeerCertificates { cert, key, ca, name })
            }
            _ => bail!("external node certificates need all of --peer-cert, --peer-key and --peer-ca"),
        };
        Ok(match (join_token, join_token_file, external) {
            (None, None, external) => external.map(PeerTlsOptions::External),
            (Some(Token(text)), None, None) => {
                // A path that is long enough would be accepted as the token, and a path is easy to guess.
                ensure!(
                    !Path::new(&text).exists(),
                    "--join-token is the path of a file; use --join-token-file"
                );
                token::parse(&text).context("--join-token is invalid")?;
                Some(PeerTlsOptions::JoinToken(text))
            }
            (None, Some(path), None) => Some(PeerTlsOptions::JoinTokenFile(path)),
            _ => bail!("only one of --join-token, --join-token-file and --peer-cert can be used"),
        })
    }
}

impl Token {
    pub(super) fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Token {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Token").finish_non_exhaustive()
    }
}

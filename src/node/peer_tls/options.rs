//! The settings of TLS between nodes, and the loading of the files that they name.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use bristlecone_base::tls::reload::{Files, Reloadable};
use bristlecone_base::tls::{Purpose, pem, unix_now};
use bristlecone_proto::record::{JoinToken, Keyring};
use bristlecone_runtime::Tasks;
use bristlecone_transport::tls::{Credentials, Trust, token};

/// How nodes authenticate each other. All nodes of a cluster must use the built-in CA, or all must use external
/// certificates.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerTlsOptions {
    /// The built-in CA, with this join token: one word of at least 32 random characters.
    JoinToken(String),
    /// The built-in CA, with the join token in this file. The file is reloaded when it changes.
    JoinTokenFile(PathBuf),
    /// Certificates from another CA.
    External(PeerCertificates),
}

/// The PEM files of a node with external certificates. They are reloaded when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerCertificates {
    /// The node's certificate, followed by any intermediates. It must allow server and client authentication.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CAs of the other nodes' certificates, and of this node's certificate.
    pub ca: PathBuf,
    /// The DNS name or URI that every node's certificate has as a subject alternative name.
    pub name: String,
}

/// The loaded settings.
#[derive(Debug)]
pub(super) enum Source {
    /// The built-in CA, with the configured join token if there is one.
    BuiltIn(Option<Reloadable<JoinToken>>),
    External(Reloadable<Credentials>),
}

impl PeerTlsOptions {
    /// Checks the files as a starting node does, blocking the calling thread. Returns the token's or the certificate's
    /// path with the result, or `None` if there are no files.
    #[doc(hidden)]
    pub fn check(&self) -> Option<(&Path, anyhow::Result<()>)> {
        match self {
            Self::JoinToken(_) => None,
            Self::JoinTokenFile(path) => Some((
                path,
                Files::read([path]).and_then(|files| token_in(&files, path)).map(drop),
            )),
            Self::External(external) => {
                let checked = Files::read(external.paths()).and_then(|files| external.credentials(&files));
                Some((&external.cert, checked.map(drop)))
            }
        }
    }
}

impl PeerCertificates {
    /// The default of [`PeerCertificates::name`].
    pub const NAME_DEFAULT: &str = "bristlecone-peer";

    /// Returns the settings for these PEM files, with the default name.
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        Self {
            cert: cert.into(),
            key: key.into(),
            ca: ca.into(),
            name: Self::NAME_DEFAULT.to_owned(),
        }
    }

    fn paths(&self) -> Vec<PathBuf> {
        vec![self.cert.clone(), self.key.clone(), self.ca.clone()]
    }

    fn credentials(&self, files: &Files) -> anyhow::Result<Credentials> {
        let now = unix_now();
        let certificate = pem::certified_key(&files.pem(&self.cert), &files.pem(&self.key), Purpose::Server, now)?;
        let bundle = files.pem(&self.ca);
        // Check that the bundle is intact and has a certificate that has not expired.
        bundle.authorities(now)?;
        let trust = |certificate| Trust {
            certificate,
            is_limited_to_members: false,
        };
        let credentials = Credentials {
            certificate: Arc::new(certificate),
            trusted: bundle.certificates()?.into_iter().map(trust).collect(),
            required_name: Some(self.name.clone()),
            member_keys: BTreeMap::new(),
            tokens: Vec::new(),
            token_secret: bytes::Bytes::new(),
        };
        let checked = credentials.check_own_certificate(now);
        checked.map_err(|problem| anyhow!("the certificate in {} {problem}", self.cert.display()))?;
        Ok(credentials)
    }
}

impl Source {
    /// Reads the token or the certificates, and reloads them when their files change.
    pub(super) async fn load(options: Option<PeerTlsOptions>, tasks: &Tasks) -> anyhow::Result<Self> {
        Ok(match options {
            None => Self::BuiltIn(None),
            Some(PeerTlsOptions::JoinToken(text)) => Self::BuiltIn(Some(Reloadable::fixed(token::parse(&text)?))),
            Some(PeerTlsOptions::JoinTokenFile(path)) => {
                let paths = vec![path.clone()];
                let build = move |files: &Files| token_in(files, &path);
                Self::BuiltIn(Some(Reloadable::load("join_token", paths, tasks, build).await?))
            }
            Some(PeerTlsOptions::External(certificates)) => {
                let paths = certificates.paths();
                let build = move |files: &Files| certificates.credentials(files);
                Self::External(Reloadable::load("peer_tls", paths, tasks, build).await?)
            }
        })
    }

    /// Returns `keyring` with the currently configured join token. If no token is configured, the stored token stays in
    /// use.
    pub(super) fn with_token(&self, keyring: &Keyring) -> Keyring {
        match self {
            Self::BuiltIn(Some(token)) => Keyring {
                token: Some((*token.current()).clone()),
                ..keyring.clone()
            },
            Self::BuiltIn(None) | Self::External(_) => keyring.clone(),
        }
    }

    pub(super) fn is_external(&self) -> bool {
        matches!(self, Self::External(_))
    }
}

impl fmt::Debug for PeerTlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::JoinToken(_) => f.debug_tuple("JoinToken").finish_non_exhaustive(),
            Self::JoinTokenFile(path) => f.debug_tuple("JoinTokenFile").field(path).finish(),
            Self::External(certificates) => f.debug_tuple("External").field(certificates).finish(),
        }
    }
}

fn token_in(files: &Files, path: &Path) -> anyhow::Result<JoinToken> {
    token::parse(files.text(path)).with_context(|| format!("invalid join token in {}", path.display()))
}

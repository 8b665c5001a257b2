//! Turns `--secrets-dir` into the settings for TLS, authorization and node TLS. The CLI creates the files before the
//! node starts (`src/cli/cert/secrets_dir.rs`).

use std::path::PathBuf;

use anyhow::ensure;

use super::settings::Settings;
use crate::config::{ADMIN_KEY_FILE, CERTIFICATE_FILE, JOIN_TOKEN_FILE};

/// What must exist before a node with `--secrets-dir` starts.
pub struct SecretsPlan {
    /// The directory of the CA, the admin key and the join token.
    pub dir: PathBuf,
    /// The value of `--shared-secrets`.
    pub shared: Option<String>,
    /// The PEM file for the node's certificate and key. `None` if the operator supplies them.
    pub certificate: Option<PathBuf>,
    /// The value of `--tls-hosts`.
    pub hosts: Vec<String>,
}

impl Settings {
    /// Returns what `--secrets-dir` needs, or `None` without that setting.
    pub fn secrets_plan(&self) -> Option<SecretsPlan> {
        Some(SecretsPlan {
            dir: self.secrets_dir.clone()?,
            shared: self.shared_secrets.as_ref().map(|secrets| secrets.expose().to_string()),
            certificate: self.issued_certificate(),
            hosts: self.tls_hosts.clone().unwrap_or_default(),
        })
    }

    /// Returns whether the node issues its own server certificate.
    pub(super) fn issues_certificate(&self) -> bool {
        self.secrets_dir.is_some() && self.tls_dir.is_none() && self.tls_cert.is_none() && self.tls_key.is_none()
    }

    /// Replaces `--secrets-dir` with the settings that name its files, except where others are given.
    ///
    /// # Errors
    /// A setting that depends on `--secrets-dir` would have no effect.
    pub(super) fn with_secret_files(mut self) -> anyhow::Result<Self> {
        ensure!(
            self.tls_hosts.is_none() || self.issues_certificate(),
            "--tls-hosts applies only to a certificate that the node issues; add --secrets-dir, without --tls-dir or \
             --tls-cert"
        );
        let Some(dir) = self.secrets_dir.clone() else {
            ensure!(
                self.shared_secrets.is_none(),
                "--shared-secrets needs --secrets-dir, where the node stores them"
            );
            return Ok(self);
        };

        if let Some(certificate) = self.issued_certificate() {
            self.tls_cert = Some(certificate.clone());
            self.tls_key = Some(certificate);
        }
        self.admin_key_file.get_or_insert_with(|| dir.join(ADMIN_KEY_FILE));
        if self.join_token.is_none() && self.peer_cert.is_none() {
            self.join_token_file.get_or_insert_with(|| dir.join(JOIN_TOKEN_FILE));
        }
        self.secrets_dir = None;
        self.shared_secrets = None;
        self.tls_hosts = None;
        Ok(self)
    }

    fn issued_certificate(&self) -> Option<PathBuf> {
        if !self.issues_certificate() {
            return None;
        }
        self.data_dir.as_deref().map(|dir| dir.join(CERTIFICATE_FILE))
    }
}

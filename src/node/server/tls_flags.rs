//! Turns the `--tls-*` flags of a node into the TLS settings of its API, HTTP, console and metrics ports.

use std::path::PathBuf;

use anyhow::{bail, ensure};
use bristlecone_base::tls::{ClientAuth, TlsOptions, TlsVersion};

/// The flags of `start-dev`. For `start`, the same settings also come from a file; see `settings.rs`.
#[derive(Debug, clap::Args)]
pub struct TlsFlags {
    /// Serve TLS with server.crt, server.key and, if it exists, client-ca.crt from this directory.
    #[arg(long, env = "BRISTLECONE_TLS_DIR", value_name = "DIR")]
    pub tls_dir: Option<PathBuf>,
    /// Serve TLS with the certificate chain in this PEM file.
    #[arg(long, env = "BRISTLECONE_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    #[arg(long, env = "BRISTLECONE_TLS_KEY", hide_env_values = true, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// PEM file with the CAs that client certificates must chain to.
    #[arg(long, env = "BRISTLECONE_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
    /// Whether clients of the API port must present a certificate [default: optional].
    #[arg(long, env = "BRISTLECONE_TLS_CLIENT_AUTH", value_enum, value_name = "MODE")]
    pub tls_client_auth: Option<ClientAuth>,
    /// Oldest TLS version that clients may use [default: 1.3].
    #[arg(long, env = "BRISTLECONE_TLS_MIN_VERSION", value_enum, value_name = "VERSION")]
    pub tls_min_version: Option<TlsVersion>,
}

impl TlsFlags {
    /// Returns the settings, or `None` if no flag is given.
    ///
    /// # Errors
    /// The flags conflict, or one of them would have no effect.
    pub fn into_options(self) -> anyhow::Result<Option<TlsOptions>> {
        let Self {
            tls_dir,
            tls_cert,
            tls_key,
            mut tls_client_ca,
            tls_client_auth,
            tls_min_version,
        } = self;
        let (cert, key) = match (tls_dir, tls_cert, tls_key) {
            (Some(dir), None, None) => {
                // A file that exists but cannot be read must be an error, so only a missing name counts as absent.
                let found = Some(dir.join("client-ca.crt")).filter(|path| path.symlink_metadata().is_ok());
                tls_client_ca = tls_client_ca.or(found);
                (dir.join("server.crt"), dir.join("server.key"))
            }
            (Some(_), ..) => bail!("--tls-dir cannot be used together with --tls-cert or --tls-key"),
            (None, Some(cert), Some(key)) => (cert, key),
            (None, Some(_), None) => bail!("--tls-cert needs --tls-key, which may name the same file"),
            (None, None, Some(_)) => bail!("--tls-key needs --tls-cert, which may name the same file"),
            (None, None, None) => {
                ensure!(
                    tls_client_ca.is_none() && tls_client_auth.is_none() && tls_min_version.is_none(),
                    "--tls-client-ca, --tls-client-auth and --tls-min-version need a server certificate; add \
                     --tls-dir, or --tls-cert and --tls-key"
                );
                return Ok(None);
            }
        };
        ensure!(
            tls_client_ca.is_some() || tls_client_auth.is_none(),
            "--tls-client-auth needs CAs to verify clients with; add --tls-client-ca, or client-ca.crt to --tls-dir"
        );

        let mut options = TlsOptions::new(cert, key);
        options.client_ca = tls_client_ca;
        options.client_auth = tls_client_auth.unwrap_or_default();
        options.min_version = tls_min_version.unwrap_or_default();
        Ok(Some(options))
    }
}

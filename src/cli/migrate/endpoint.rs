//! The `--temporal-*` flags, with which the `migrate` commands connect to Temporal.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use bristlecone_base::config_file::read_file;
use bristlecone_proto::record::TemporalEndpoint;
use clap::builder::BoolishValueParser;

use crate::connection::read_api_key;

const HEADING: &str = "Connection to Temporal";

/// The address and credentials of a Temporal frontend.
#[derive(Clone, clap::Args)]
pub(super) struct TemporalFlags {
    /// Address of Temporal's frontend.
    #[arg(long, value_name = "HOST:PORT", help_heading = HEADING)]
    temporal_address: String,
    /// API key or JWT for Temporal.
    #[arg(long, value_name = "KEY", help_heading = HEADING)]
    temporal_api_key: Option<String>,
    /// File whose first key is used as --temporal-api-key.
    #[arg(long, value_name = "FILE", conflicts_with = "temporal_api_key", help_heading = HEADING)]
    temporal_api_key_file: Option<PathBuf>,
    /// Connect to Temporal with TLS [default: true if an API key or any other TLS setting is given].
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "true",
        require_equals = true,
        value_parser = BoolishValueParser::new(),
        value_name = "BOOL",
        help_heading = HEADING
    )]
    temporal_tls: Option<bool>,
    /// PEM file with the CAs that Temporal's certificate must chain to [default: the system's CAs].
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    temporal_tls_ca_path: Option<PathBuf>,
    /// PEM file with the client certificate for Temporal.
    #[arg(long, value_name = "FILE", requires = "temporal_tls_key_path", help_heading = HEADING)]
    temporal_tls_cert_path: Option<PathBuf>,
    /// PEM file with the client certificate's key.
    #[arg(long, value_name = "FILE", requires = "temporal_tls_cert_path", help_heading = HEADING)]
    temporal_tls_key_path: Option<PathBuf>,
    /// Name that Temporal's certificate must have [default: the host of the address].
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    temporal_tls_server_name: Option<String>,
}

impl TemporalFlags {
    /// Reads the files that the flags name.
    ///
    /// # Errors
    /// The address has credentials, a file cannot be read or is empty, or TLS settings are given although TLS is off.
    pub(super) fn endpoint(&self) -> anyhow::Result<TemporalEndpoint> {
        anyhow::ensure!(
            !self.temporal_address.contains('@'),
            "--temporal-address must be HOST:PORT, without a user name or a password"
        );
        let api_key = match &self.temporal_api_key_file {
            Some(path) => read_api_key(path)?,
            None => self.temporal_api_key.clone().unwrap_or_default(),
        };
        let has_setting = self.temporal_tls_ca_path.is_some()
            || self.temporal_tls_cert_path.is_some()
            || self.temporal_tls_server_name.is_some();
        let tls = self.temporal_tls.unwrap_or(has_setting || !api_key.is_empty());
        anyhow::ensure!(
            tls || !has_setting,
            "--temporal-tls=false cannot be used with other --temporal-tls flags"
        );
        Ok(TemporalEndpoint {
            address: self.temporal_address.clone(),
            api_key,
            tls,
            tls_ca: read_pem(self.temporal_tls_ca_path.as_deref())?,
            tls_cert: read_pem(self.temporal_tls_cert_path.as_deref())?,
            tls_key: read_pem(self.temporal_tls_key_path.as_deref())?,
            tls_server_name: self.temporal_tls_server_name.clone().unwrap_or_default(),
        })
    }
}

impl fmt::Debug for TemporalFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TemporalFlags")
            .field("address", &self.temporal_address)
            .finish_non_exhaustive()
    }
}

fn read_pem(path: Option<&Path>) -> anyhow::Result<String> {
    let Some(path) = path else { return Ok(String::new()) };
    let text = read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
    anyhow::ensure!(!text.is_empty(), "{} is empty", path.display());
    Ok(text)
}

//! Turns the `--ui-*` flags of a node into the settings of its web console.

use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use bristlecone_api::console::ConsoleOptions;

/// The flags that `start` and `start-dev` share.
#[derive(Debug)]
pub struct ConsoleFlags {
    /// `--ui-port`.
    pub port: Option<u16>,
    /// `--ui-ip`.
    pub ip: Option<IpAddr>,
    /// `--ui-public-path`.
    pub public_path: Option<String>,
    /// `--ui-codec-endpoint`.
    pub codec_endpoint: Option<String>,
    /// `--ui-codec-auth`.
    pub codec_auth: Option<String>,
}

impl ConsoleFlags {
    /// Returns the settings of a node whose API listens on `api_ip`, or `None` if there is no port.
    ///
    /// # Errors
    /// A value is invalid, or would have no effect.
    pub fn into_options(self, api_ip: IpAddr) -> anyhow::Result<Option<ConsoleOptions>> {
        let Self {
            port,
            ip,
            public_path,
            codec_endpoint,
            codec_auth,
        } = self;
        let Some(port) = port else {
            ensure!(
                ip.is_none() && public_path.is_none() && codec_endpoint.is_none() && codec_auth.is_none(),
                "--ui-ip, --ui-public-path, --ui-codec-endpoint and --ui-codec-auth need --ui-port"
            );
            return Ok(None);
        };
        let listen = SocketAddr::new(ip.unwrap_or(api_ip), port);
        let options = ConsoleOptions::new(listen, public_path.as_deref(), codec_endpoint.as_deref())?;
        match codec_auth {
            Some(methods) => options.with_codec_auth(&methods).map(Some),
            None => Ok(Some(options)),
        }
    }
}

/// Parses an IP address, which may be in brackets, or `localhost`.
///
/// # Errors
/// `text` is neither an IP address nor `localhost`.
pub fn parse_ip(text: &str) -> Result<IpAddr, String> {
    match text {
        "localhost" => Ok(IpAddr::from([127, 0, 0, 1])),
        text => text
            .trim_start_matches('[')
            .trim_end_matches(']')
            .parse()
            .map_err(|_| format!("{text:?} is not an IP address")),
    }
}

//! `bristlecone cert issue-server` and `cert issue-client`: issue or renew one certificate, always with a new key.

use std::path::{Path, PathBuf};

use anyhow::Context;
use bristlecone_base::tls::reload::Files;
use bristlecone_base::tls::{CertificateInfo, format_time};

use super::authority::{Authority, Issued};
use super::write::write_all;
use super::{CLIENT_CA, CLIENTS, SERVER_CA, TTL_DEFAULT};
use crate::Outcome;
use crate::output::print_line;

/// The limit on a common name in RFC 5280.
const NAME_BYTES_MAX: usize = 64;

#[derive(Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Names and IP addresses that clients connect to [default: the same as in the existing certificate].
    #[arg(long, value_delimiter = ',', value_name = "HOST,...")]
    host: Vec<String>,
    /// Directory to write server.crt and server.key to [default: --dir].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ClientArgs {
    /// The certificate's common name, which auth.toml maps to permissions.
    #[arg(value_parser = client_name)]
    name: String,
    /// Directory to write NAME.crt and NAME.key to [default: the subdirectory clients of --dir].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, clap::Args)]
struct Common {
    /// Directory that `cert init` created.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Lifetime of the certificate. It never outlasts its CA.
    #[arg(long, default_value = TTL_DEFAULT, value_name = "DURATION", value_parser = crate::duration::seconds)]
    ttl: u64,
    /// Replace the existing certificate and key.
    #[arg(long)]
    force: bool,
}

pub(super) fn server(args: &ServerArgs) -> anyhow::Result<Outcome> {
    let Common { dir, ttl, force } = &args.common;
    let authority = Authority::load(dir, SERVER_CA)?;
    let out = args.out.as_ref().unwrap_or(dir);
    let hosts = match args.host.as_slice() {
        [] => current_hosts(&out.join("server.crt")).context("there is no certificate to renew; pass --host")?,
        hosts => hosts.to_vec(),
    };
    let issued = authority.server(&hosts, *ttl)?;
    save(&issued, out, "server", *force)?;
    print_line(format_args!("Hosts: {}", issued.info.hosts().join(", ")));
    Ok(Outcome::Done)
}

pub(super) fn client(args: &ClientArgs) -> anyhow::Result<Outcome> {
    let Common { dir, ttl, force } = &args.common;
    let name = &args.name;
    let issued = Authority::load(dir, CLIENT_CA)?.client(name, *ttl)?;
    save(
        &issued,
        &args.out.clone().unwrap_or_else(|| dir.join(CLIENTS)),
        name,
        *force,
    )?;
    print_line(format_args!(
        "\nA new name needs permissions in every node's auth.toml, for example:\n\
         [[certificate]]\ncommon-name = \"{name}\"\npermissions = [\"default:write\"]"
    ));
    Ok(Outcome::Done)
}

fn save(issued: &Issued, out: &Path, name: &str, force: bool) -> anyhow::Result<()> {
    write_all(&issued.files(out, name), force)?;
    let expiry = format_time(issued.info.not_after);
    print_line(format_args!(
        "Wrote {name}.crt and {name}.key to {}, valid until {expiry}.",
        out.display()
    ));
    Ok(())
}

fn current_hosts(path: &Path) -> anyhow::Result<Vec<String>> {
    Ok(Files::read([path])?
        .pem(path)
        .describe()?
        .first()
        .map_or_default(CertificateInfo::hosts))
}

/// Accepts names that are also safe as file names.
fn client_name(name: &str) -> Result<String, String> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.@".contains(c));
    is_valid.then(|| name.to_string()).ok_or_else(|| {
        format!(
            "use up to {NAME_BYTES_MAX} letters, digits and the characters - _ . @, starting with a letter or digit"
        )
    })
}

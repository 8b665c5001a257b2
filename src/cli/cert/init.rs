//! `bristlecone cert init`: creates everything that a secured cluster needs, and explains how to use it.

use std::path::PathBuf;

use anyhow::ensure;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bristlecone_base::tls::{CertificateInfo, format_time};

use super::authority::Authority;
use super::write::{NewFile, write_all};
use super::{CLIENT_CA, CLIENTS, SERVER_CA, TTL_DEFAULT};
use crate::Outcome;
use crate::output::{print_line, quoted};

const AUTH_CONFIG: &str = r#"# Authentication settings, for `bristlecone start --auth-config`.
# The file is reloaded when it changes. A permission is "NAMESPACE:ROLE", where the role is read, write or admin.
# The namespace temporal-system stands for the whole cluster.

[[certificate]]
common-name = "admin"
permissions = ["temporal-system:admin"]
"#;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory to create the files in.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Names and IP addresses that clients connect to, including load balancers. The loopback addresses are always
    /// added. May be repeated.
    #[arg(long, value_delimiter = ',', value_name = "HOST,...")]
    host: Vec<String>,
    /// Lifetime of the server and admin certificates. The CAs last ten years.
    #[arg(long, default_value = TTL_DEFAULT, value_name = "DURATION", value_parser = crate::duration::seconds)]
    ttl: u64,
    /// Overwrite the existing CAs, keys and secrets. Once the nodes use the new files, every client that still has an
    /// old certificate or the old admin key is locked out.
    #[arg(long)]
    force: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<Outcome> {
    let dir = &args.dir;
    ensure!(
        args.force || !dir.join(SERVER_CA).with_extension("crt").exists(),
        "{} already has a CA, so nothing was written; to renew the server certificate or change its names, use \
         `cert issue-server`, or pass --force to replace the CAs, admin key, join token and auth.toml, which locks out \
         all clients",
        dir.display()
    );
    let (server_ca, server_ca_pair) = Authority::create("Bristlecone CA")?;
    let (client_ca, client_ca_pair) = Authority::create("Bristlecone client CA")?;
    let server = server_ca.server(&args.host, args.ttl)?;
    let mut files = Vec::from(server_ca_pair.files(dir, SERVER_CA));
    files.extend(server.files(dir, "server"));
    files.extend(client_ca_pair.files(dir, CLIENT_CA));
    files.extend(client_ca.client("admin", args.ttl)?.files(&dir.join(CLIENTS), "admin"));
    files.push(NewFile::secret(dir.join("join-token"), &random_secret()));
    files.push(NewFile::secret(dir.join("admin-key"), &random_secret()));
    files.push(NewFile::public(dir.join("auth.toml"), AUTH_CONFIG));
    write_all(&files, args.force)?;
    print_line(instructions(args, &server.info));
    Ok(Outcome::Done)
}

/// Returns a line with 256 random bits. The prefix `s` keeps the secret from starting with a hyphen, which would look
/// like a flag.
pub(super) fn random_secret() -> String {
    format!("s{}\n", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()))
}

fn instructions(args: &Args, server: &CertificateInfo) -> String {
    let dir = quoted(args.dir.display().to_string().trim_end_matches('/'));
    let hosts = server.hosts().join(", ");
    let expiry = format_time(server.not_after);
    let (listen, address) = match args.host.iter().find(|host| !host.starts_with('*')) {
        Some(host) if host.contains(':') => ("[::]", format!("[{}]:7233", host.trim_matches(['[', ']']))),
        Some(host) => ("0.0.0.0", format!("{host}:7233")),
        None => ("127.0.0.1", "127.0.0.1:7233".to_string()),
    };
    let (intro, cluster) = if listen == "127.0.0.1" {
        (
            "Start a node on this machine",
            "--bootstrap-expect 1 --join 127.0.0.1:7234",
        )
    } else if args.host.len() == 1 {
        ("Start the node", "--bootstrap")
    } else {
        (
            "Start three nodes. Put their names in --join, and let each advertise its own name",
            "--bootstrap-expect 3 --join NODE1:7234,NODE2:7234,NODE3:7234",
        )
    };
    format!(
        "\
Created in {dir}:
  For every node:    server.crt server.key client-ca.crt auth.toml admin-key join-token
  For every client:  ca.crt
  For the operator:  clients/admin.crt clients/admin.key
  Keep offline:      ca.key client-ca.key

The server certificate is valid for {hosts} until {expiry}.

{intro}:
  bristlecone start --data-dir data {cluster} \\
    --listen {listen}:7233 --advertise {address} --ui-port 8233 --metrics-port 9090 \\
    --tls-dir {dir} --auth-config {dir}/auth.toml --admin-key-file {dir}/admin-key --join-token-file {dir}/join-token

Connect with bristlecone or the temporal CLI:
  export TEMPORAL_ADDRESS={address}
  export TEMPORAL_TLS_SERVER_CA_CERT_PATH={dir}/ca.crt
  export TEMPORAL_TLS_CLIENT_CERT_PATH={dir}/clients/admin.crt
  export TEMPORAL_TLS_CLIENT_KEY_PATH={dir}/clients/admin.key
  bristlecone cluster status"
    )
}

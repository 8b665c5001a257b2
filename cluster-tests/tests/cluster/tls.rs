//! TLS on the API and metrics ports, our own clients, and `bristlecone cert`.

mod clients;
mod files;
mod listener;
mod rotation;

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use bristlecone_cluster_tests::node::{free_port, server_binary};
use bristlecone_cluster_tests::secure::{Certs, TlsClient, handshake};
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_cluster_tests::{Cluster, Node, needs};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::{Duration, OffsetDateTime};

/// A development server with TLS and a metrics port, but without authorization.
struct Server {
    cluster: Cluster,
    certs: Certs,
    address: String,
    metrics_port: u16,
}

impl Server {
    fn unstarted(name: &str) -> Self {
        let mut cluster = Cluster::unstarted(name, 1);
        let certs = Certs::init(cluster.node(1).dir.join("certs"));
        let address = cluster.address(1);
        let metrics_port = free_port();
        certs.client("admin").register(&address);
        let flags = [
            "--tls-dir",
            &certs.path(""),
            "--metrics-port",
            &metrics_port.to_string(),
            "--log-level",
            "info",
        ];
        cluster.node(1).flags.extend(flags.map(String::from));
        Self {
            cluster,
            certs,
            address,
            metrics_port,
        }
    }

    async fn start(name: &str, flags: &[&str]) -> Self {
        let mut server = Self::unstarted(name);
        let node = server.node();
        node.flags.extend(flags.iter().map(ToString::to_string));
        node.start_command(node.dev_command(), |_| {}).expect("start the node");
        server.cluster.wait_healthy().await;
        server
    }

    fn node(&mut self) -> &mut Node {
        self.cluster.node(1)
    }

    /// Replaces files in the certificate directory, and sends SIGHUP.
    fn install(&mut self, files: &[(&str, &str)]) {
        for (name, text) in files {
            fs::write(self.certs.path(name), text).expect("write the file");
        }
        self.node().signal(Signal::HUP);
    }

    /// Waits until the series `name`, which includes its labels, has an accepted value.
    async fn wait_for_metric(&self, name: &str, accept: impl Fn(f64) -> bool) {
        until_costly(name, || async {
            let (_, text) = self.certs.anonymous().get(self.metrics_port, "/metrics").await?;
            let value = text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            ensure!(value.is_some_and(&accept), "it is {value:?}");
            Ok(())
        })
        .await;
    }
}

/// Waits until `address` presents the first certificate in `pem`, and `client` accepts it.
async fn wait_until_served(client: &TlsClient, address: &str, pem: &str) {
    let expected = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    until("the certificate to be served", || async {
        let stream = handshake(&client.connector()?, address).await?;
        let chain = stream.get_ref().1.peer_certificates().context("no certificate")?;
        ensure!(chain[0] == expected, "another certificate is served");
        Ok(())
    })
    .await;
}

/// Issues a certificate for `localhost` from the CA with this file name. It is valid between two offsets from now, in
/// seconds. Returns the certificate and its key.
fn issue(certs: &Certs, ca: &str, usage: ExtendedKeyUsagePurpose, (start, end): (i64, i64)) -> (String, String) {
    let ca_key = KeyPair::from_pem(&certs.read(&format!("{ca}.key"))).expect("the CA's key");
    let issuer = Issuer::from_ca_cert_pem(&certs.read(&format!("{ca}.crt")), ca_key).expect("the CA");
    let mut params = CertificateParams::new(["localhost".to_string()]).expect("a valid name");
    let now = OffsetDateTime::now_utc();
    params.not_before = now + Duration::seconds(start);
    params.not_after = now + Duration::seconds(end);
    params.extended_key_usages = vec![usage];
    let key = KeyPair::generate().expect("a key");
    (
        params.signed_by(&key, &issuer).expect("signed").pem(),
        key.serialize_pem(),
    )
}

/// Returns a command that runs our binary in `certs`, with the words of `line` and no inherited settings.
fn bristlecone(certs: &Certs, line: &str) -> Command {
    let mut command = Command::new(server_binary());
    command
        .env_clear()
        .env("XDG_CONFIG_HOME", &certs.dir)
        .current_dir(&certs.dir)
        .args(line.split_whitespace());
    command
}

fn run(certs: &Certs, line: &str) -> Output {
    bristlecone(certs, line).output().expect("run the command")
}

/// Runs OpenSSL in `certs`.
fn openssl(certs: &Certs, line: &str) -> Output {
    let mut command = needs::program("openssl", "openssl");
    command
        .current_dir(&certs.dir)
        .args(line.split_whitespace())
        .output()
        .expect("run openssl")
}

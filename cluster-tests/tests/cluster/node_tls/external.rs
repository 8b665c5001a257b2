//! Node TLS with certificates from another CA.

use std::os::unix::fs::symlink;
use std::path::Path;

use bristlecone_cluster_tests::Node;
use bristlecone_tier::tier;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd};
use rustix::process::Signal;

use super::*;
use crate::stdout;

const NAME: &str = "bristlecone-peer";

/// A CA. All of them have the same subject, as when a CA is created again with a new key.
struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new() -> Self {
        Self::with(CertificateParams::default())
    }

    fn with(mut params: CertificateParams) -> Self {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("signed"))
    }

    fn issue(&self, name: &str, adjust: impl FnOnce(&mut CertificateParams)) -> Certified {
        let mut params = CertificateParams::new([name.to_string()]).expect("a name");
        adjust(&mut params);
        let key = KeyPair::generate().expect("a key");
        Certified {
            certificate: params.signed_by(&key, &self.0).expect("signed"),
            key,
        }
    }
}

/// Replaces the three files in `dir/current` at once, by swapping a symbolic link as Kubernetes does.
fn mount(dir: &Path, pair: &Certified, bundle: &[&Ca]) {
    let version = dir.join(uuid::Uuid::from_u128(rand::random()).to_string());
    fs::create_dir_all(&version).expect("created");
    let bundle: String = bundle.iter().map(|ca| ca.0.pem()).collect();
    for (name, text) in [
        ("tls.crt", pair.certificate.pem()),
        ("tls.key", pair.key.serialize_pem()),
        ("ca.crt", bundle),
    ] {
        fs::write(version.join(name), text).expect("written");
    }
    symlink(version, dir.join("next")).expect("linked");
    fs::rename(dir.join("next"), dir.join("current")).expect("swapped");
}

fn flags(dir: &Path) -> Vec<String> {
    let files = [("cert", "tls.crt"), ("key", "tls.key"), ("ca", "ca.crt")];
    files
        .map(|(flag, name)| format!("--peer-{flag}={}", dir.join("current").join(name).display()))
        .into()
}

fn naming_node(node_id: u64) -> impl FnOnce(&mut CertificateParams) {
    let uri = format!("urn:bristlecone:node:{node_id}").try_into().expect("ASCII");
    move |params| params.subject_alt_names.push(SanType::URI(uri))
}

fn server_only(params: &mut CertificateParams) {
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
}

fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2020, 1, 1);
}

#[tier(ci, idle)]
async fn a_ca_that_expires_before_the_nodes_certificate_is_reported() {
    let mut cluster = Cluster::unstarted("node-ca-expiry", 1);
    let mut params = CertificateParams::default();
    params.not_after = time::OffsetDateTime::now_utc() + time::Duration::days(3);
    let dir = cluster.node(1).dir.join("secret");
    let ca = Ca::with(params);
    mount(&dir, &ca.issue(NAME, |_| {}), &[&ca]);
    cluster.node(1).flags.extend(flags(&dir));
    cluster.start_all();
    cluster.wait_healthy().await;
    let health = stdout(&cluster.cli(1, &["health"]));
    assert!(health.contains("or one of its issuers, expires at"), "{health}");
}

#[tier(long, slow, needs(go_sdk))]
async fn certificates_and_cas_are_replaced_under_load() {
    let mut cluster = Cluster::first_members("node-tls-external", 3);
    let dir = cluster.node(1).dir.join("secret");
    let old = Ca::new();
    let new = Ca::new();
    let first = old.issue(NAME, |_| {});
    mount(&dir, &first, &[&old]);
    for number in 1..=3 {
        cluster.node(number).flags.extend(flags(&dir));
    }
    cluster.start_all();
    wait_members(&cluster, 3, "external").await;
    let (_worker, load) = start_load(&cluster).await;

    let address = cluster.node(1).location.internal.clone();
    assert_verdict(&address, NAME, Some(&old.issue("billing", |_| {})), verdict::WRONG_NAME).await;
    assert_verdict(&address, NAME, Some(&old.issue(NAME, expired)), verdict::EXPIRED).await;
    assert_verdict(&address, NAME, Some(&new.issue(NAME, |_| {})), verdict::UNKNOWN_CA).await;
    let for_node_3 = old.issue(NAME, naming_node(3));
    let hello = Stolen::from(cluster.node(1)).hello(2);
    assert_hello_refused(
        &address,
        NAME,
        &for_node_3,
        &hello,
        "a certificate for node 3 was used by node 2",
    )
    .await;
    wait_cli_error(&cluster, 1, &["ca", "rotate"], "uses external certificates").await;

    // A pair whose key has not been replaced yet is not used.
    let half_written = Certified {
        certificate: old.issue(NAME, |_| {}).certificate,
        key: KeyPair::generate().expect("a key"),
    };
    mount(&dir, &half_written, &[&old]);
    cluster.node(1).signal(Signal::HUP);
    cluster
        .node(1)
        .wait_for_log("does not belong to the first certificate")
        .await;
    assert_verdict(&address, NAME, Some(&first), verdict::ACCEPTED).await;

    let second = new.issue(NAME, |params| params.not_after = date_time_ymd(3000, 1, 1));
    mount(&dir, &first, &[&old, &new]);
    wait_nodes(&cluster, "both CAs", |node| {
        node["cas"].as_array().is_some_and(|cas| cas.len() == 2)
    })
    .await;
    mount(&dir, &second, &[&old, &new]);
    wait_nodes(&cluster, "the new certificate", |node| {
        node["certificate_expires"] == "3000-01-01T00:00:00Z"
    })
    .await;
    mount(&dir, &second, &[&new]);
    wait_nodes(&cluster, "only the new CA", |node| {
        node["cas"].as_array().is_some_and(|cas| cas.len() == 1)
    })
    .await;
    assert_verdict(&address, NAME, Some(&first), verdict::UNKNOWN_CA).await;
    load.wait_for(3).await;
    load.finish(&cluster.addresses()).await;

    // A node does not start with files that its peers would reject, or without any.
    cluster.kill_all();
    for (pair, message) in [
        (
            new.issue("billing", |_| {}),
            "is missing the subject alternative name bristlecone-peer",
        ),
        (new.issue(NAME, server_only), "allow both serverAuth and clientAuth"),
        (new.issue(NAME, expired), "expired at 2020-01-01"),
        (new.issue(NAME, naming_node(2)), "names node 2, but this is node 1"),
        (first, "is not from a CA in --peer-ca"),
    ] {
        mount(&dir, &pair, &[&new]);
        assert_start_fails(cluster.node(1), message).await;
    }
    let validated = Command::new(server_binary())
        .args(["config", "validate"])
        .args(flags(&dir))
        .output();
    assert!(stdout(&validated.expect("run the CLI")).contains("is not from a CA in --peer-ca"));
    cluster.node(1).flags.clear();
    assert_start_fails(cluster.node(1), "does not fall back to plaintext").await;
}

async fn assert_start_fails(node: &mut Node, message: &str) {
    node.start().expect("spawned");
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert!(node.log().contains(message), "{}", node.log());
}

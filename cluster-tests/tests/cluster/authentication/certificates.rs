//! Which roles a client certificate gets, alone and together with a token.

use std::process::Output;

use bristlecone_cluster_tests::wait::until;
use bristlecone_tier::tier;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair, SanType};
use serde_json::json;

use super::{Server, random_key, write};
use crate::{assert_error, json};

const CONFIG: &str = "
[[certificate]]
common-name = 'worker'
permissions = ['by-name:write']

[[certificate]]
subject = 'CN=worker, O=Example'
permissions = ['by-subject:read']

[[certificate]]
dns-name = 'a.example'
permissions = ['by-dns:read']

[[certificate]]
dns-name = 'a.example'
uri = 'spiffe://example/admin'
permissions = ['temporal-system:admin']
";

#[tier(ci, idle)]
async fn certificates_get_the_roles_of_exact_matches_unless_there_is_a_token() {
    let mut server = Server::new("certificates");
    let mut params = named(&[(DnType::CommonName, "CA")], Vec::new());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA");
    let [ca_file, identity, config, keys, client] =
        ["ca.crt", "server.pem", "auth.toml", "admin.key", "client.pem"].map(|name| server.path(name));
    let issue = |path: &str, params: CertificateParams| {
        let key = KeyPair::generate().expect("a key");
        write(
            path,
            &(params.signed_by(&key, &ca).expect("signed").pem() + &key.serialize_pem()),
        );
    };
    let key = random_key();
    write(&ca_file, &ca.pem());
    write(&config, CONFIG);
    write(&keys, &key);
    issue(
        &identity,
        CertificateParams::new(["127.0.0.1".to_string()]).expect("an address"),
    );
    let tls = [
        "--tls-cert",
        &identity,
        "--tls-key",
        &identity,
        "--tls-client-ca",
        &ca_file,
    ];
    server.start(&[&tls[..], &["--auth-config", &config, "--admin-key-file", &keys]].concat());
    let whoami = |more: &[&str]| -> Output {
        let flags = [
            "--tls-ca-path",
            &ca_file,
            "--tls-cert-path",
            &client,
            "--tls-key-path",
            &client,
        ];
        server
            .cluster
            .command(1, "auth", &[&["whoami", "-o", "json"], &flags[..], more].concat())
    };

    let dns = |name: &str| SanType::DnsName(name.try_into().expect("ASCII"));
    let uri = |name: &str| SanType::URI(name.try_into().expect("ASCII"));
    let common_name = |name| (DnType::CommonName, name);
    let worker = [common_name("worker"), (DnType::OrganizationName, "Example")];
    for (params, permissions) in [
        (
            named(
                &[common_name("Worker")],
                vec![dns("*.example"), dns("b.a.example"), dns("worker")],
            ),
            json!([]),
        ),
        (named(&[common_name("worker, O=Example")], Vec::new()), json!([])),
        (
            named(&[common_name("a.example")], vec![uri("spiffe://example/admin")]),
            json!([]),
        ),
        (
            named(
                &[common_name("x")],
                vec![dns("a.example"), uri("spiffe://example/admin/x")],
            ),
            json!(["by-dns:read"]),
        ),
        (
            named(&[], vec![dns("a.example"), uri("spiffe://example/admin")]),
            json!(["temporal-system:admin", "by-dns:read"]),
        ),
        (named(&worker, Vec::new()), json!(["by-name:write", "by-subject:read"])),
    ] {
        issue(&client, params);
        let output = until("an identity", || async {
            let output = whoami(&[]);
            if output.status.success() {
                Ok(output)
            } else {
                Err(output)
            }
        });
        let identity = json(&output.await, 0);
        assert_eq!(
            (&identity["method"], &identity["permissions"]),
            (&json!("certificate"), &permissions),
            "{identity}"
        );
    }
    assert_eq!(json(&whoami(&[]), 0)["subject"], "CN=worker, O=Example");

    assert_eq!(
        json(&whoami(&["--api-key", &key]), 0)["permissions"],
        json!(["temporal-system:admin"])
    );
    assert_error(&whoami(&["--api-key", "invalid"]), "the token is not a JWT");
}

fn named(subject: &[(DnType, &str)], alternative_names: Vec<SanType>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for (kind, value) in subject {
        params.distinguished_name.push(kind.clone(), *value);
    }
    params.subject_alt_names = alternative_names;
    params
}

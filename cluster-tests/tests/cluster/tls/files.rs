//! Tests of the startup requirements, the errors for invalid files, and the output of `bristlecone cert`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use bristlecone_cluster_tests::secure::TlsClient;
use bristlecone_tier::tier;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

use super::{Server, issue, openssl, run, wait_until_served};
use crate::{assert_error, assert_success, json, stderr, stdout};

/// An address that is not loopback, and that no machine has.
const REMOTE: &str = "192.0.2.1";

#[tier(long)]
fn a_port_beyond_loopback_needs_protection_or_insecure() {
    let Server {
        certs,
        cluster: _cluster,
        ..
    } = &Server::unstarted("tls-matrix");
    let protections = [
        ("--tls-dir .", "TLS (--tls-dir", "--listen"),
        ("--admin-key-file admin-key", "authorization (--auth-config", "--listen"),
        (
            "--join-token-file join-token",
            "node TLS (--join-token-file",
            "--internal-listen",
        ),
    ];
    for (remote, local) in [("--listen", "--internal-listen"), ("--internal-listen", "--listen")] {
        for set in 0..8 {
            let is_given = |index: usize| set & (1 << index) != 0;
            let flags: Vec<&str> = (0..3)
                .filter(|index| is_given(*index))
                .map(|index| protections[index].0)
                .collect();
            // A directory remembers the protections of its previous start.
            let data = format!("data{remote}-{set}");
            let start = format!("start --data-dir {data} --bootstrap {remote} {REMOTE}:1 {local} 127.0.0.1:0");
            let start = format!("{start} {}", flags.join(" "));
            let is_missing = |index: usize| !is_given(index) && protections[index].2 == remote;
            let is_unprotected = (0..3).any(is_missing);

            // A node that passes the check fails next, when it binds the address.
            let output = run(certs, &start);
            assert_error(
                &output,
                if is_unprotected {
                    "bristlecone cert init"
                } else {
                    "cannot listen on"
                },
            );
            for (index, (_, hint, _)) in protections.iter().enumerate() {
                assert_eq!(
                    stderr(&output).contains(hint),
                    is_missing(index),
                    "{start}: {}",
                    stderr(&output)
                );
            }
            let output = run(certs, &format!("{start} --insecure"));
            assert_error(&output, "cannot listen on");
            assert_eq!(
                stderr(&output).contains("--insecure: the"),
                is_unprotected,
                "{start}: {}",
                stderr(&output)
            );
        }
    }
    assert_error(
        &run(certs, &format!("start-dev --ip {REMOTE} --tls-dir .")),
        "is missing authorization",
    );
    let secured = format!("start-dev --ip {REMOTE} --tls-dir . --auth-config auth.toml");
    assert_error(&run(certs, &secured), "cannot listen on");
    assert_error(&run(certs, "start-dev --tls-directory ."), "unexpected argument");
}

#[tier(ci)]
fn bad_files_and_flags_get_errors_that_name_the_remedy() {
    let Server {
        certs,
        cluster: _cluster,
        ..
    } = &Server::unstarted("tls-errors");
    let write = |name: &str, bytes: &[u8]| fs::write(certs.path(name), bytes).expect("write the file");
    for (name, usage, validity) in [
        ("expired", ServerAuth, (-100, -50)),
        ("future", ServerAuth, (5_000, 6_000)),
        ("ending", ServerAuth, (-100_000, 1_000)),
        ("client", ClientAuth, (-100, 100_000)),
    ] {
        let (cert, key) = issue(certs, "ca", usage, validity);
        write(&format!("{name}.pem"), (cert + &key).as_bytes());
    }
    let key = certs.read("server.key");
    write(
        "encrypted.key",
        key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY").as_bytes(),
    );
    write(
        "one-line.key",
        key.replace('\n', " ")
            .replace("KEY----- ", "KEY-----")
            .trim_end_matches('-')
            .as_bytes(),
    );
    write("truncated.crt", &certs.read("server.crt").as_bytes()[..200]);
    write(
        "reversed.crt",
        (certs.read("ca.crt") + &certs.read("server.crt")).as_bytes(),
    );
    write("binary.crt", &[0x30, 0x82, 0xff, 0xfe]);
    write("empty.crt", b"");
    let pair = |cert: &str, key: &str| format!("--tls-cert {cert} --tls-key {key}");
    for (flags, message) in [
        (
            pair("server.key", "server.crt"),
            "server.key holds a private key, but no certificate; are the certificate",
        ),
        (
            pair("server.crt", "server.crt"),
            "server.crt holds a certificate, but no private key",
        ),
        (
            pair("server.crt", "ca.key"),
            "key in ca.key does not belong to the first certificate in server.crt",
        ),
        (
            pair("reversed.crt", "server.key"),
            "put any intermediate certificates after the first",
        ),
        (
            pair("server.crt", "encrypted.key"),
            "encrypted.key is encrypted; decrypt it with",
        ),
        (pair("server.crt", "one-line.key"), "one-line.key is not valid PEM"),
        (
            pair("truncated.crt", "server.key"),
            "truncated.crt is not valid PEM: a block has no END line",
        ),
        (
            pair("binary.crt", "server.key"),
            "binary.crt is not a text file; convert DER",
        ),
        (pair("missing.crt", "server.key"), "cannot read missing.crt"),
        (pair("expired.pem", "expired.pem"), "expired.pem expired at"),
        (pair("future.pem", "future.pem"), "future.pem is not valid before"),
        (
            pair("client.pem", "client.pem"),
            "client.pem is not a server certificate",
        ),
        (pair("ca.crt", "ca.key"), "ca.crt is a CA certificate"),
        (
            "--tls-dir . --tls-client-ca empty.crt".into(),
            "empty.crt holds no certificate",
        ),
        (
            "--tls-dir . --tls-client-ca expired.pem".into(),
            "the last CA in expired.pem expired",
        ),
        ("--tls-cert server.crt".into(), "--tls-cert needs --tls-key"),
        ("--tls-client-ca ca.crt".into(), "need a server certificate"),
        (
            pair("server.crt", "server.key") + " --tls-client-auth required",
            "--tls-client-auth needs CAs",
        ),
    ] {
        let started = run(
            certs,
            &format!("start --data-dir data --bootstrap --listen 127.0.0.1:0 {flags}"),
        );
        assert_error(&started, message);
        let validated = run(certs, &format!("config validate {flags}"));
        assert_error(&validated, "the configuration is invalid");
        assert!(stdout(&validated).contains(message), "{}", stdout(&validated));
        let secret = key.lines().nth(2).expect("a line of the key");
        assert!(!(stderr(&started) + &stdout(&validated)).contains(secret));
    }

    write(
        "node.toml",
        b"tls-dir = '.'\ntls-client-auth = 'required'\ntls-min-version = '1.2'",
    );
    assert!(assert_success(&run(certs, "config validate node.toml")).contains("client-ca.crt"));
    let ending = json(
        &run(
            certs,
            &format!("config validate -o json {}", pair("ending.pem", "ending.pem")),
        ),
        2,
    );
    assert!(
        ending["problems"][0]["message"]
            .to_string()
            .contains("ending.pem expires at"),
        "{ending}"
    );
    assert_eq!(
        json(&run(certs, "cert describe -o json expired.pem"), 2)[0]["status"],
        "expired"
    );
}

#[tier(ci, needs(openssl))]
fn cert_commands_write_private_files_that_strict_verifiers_accept() {
    let Server {
        certs,
        cluster: _cluster,
        ..
    } = &Server::unstarted("tls-cert");
    let printed = assert_success(&run(
        certs,
        "cert init --dir new --host db.example.com,10.0.0.1,*.example.com",
    ));
    for secret in [
        "ca.key",
        "server.key",
        "client-ca.key",
        "clients/admin.key",
        "join-token",
        "admin-key",
    ] {
        let name = format!("new/{secret}");
        assert_eq!(
            fs::metadata(certs.path(&name)).expect("it exists").permissions().mode() & 0o777,
            0o600,
            "{name}"
        );
        assert!(!printed.contains(certs.read(&name).trim()));
    }
    let for_one_host = assert_success(&run(certs, "cert init --dir one --host db.example.com"));
    for (text, flag) in [(&printed, " --bootstrap-expect 3 "), (&for_one_host, " --bootstrap ")] {
        let (_, rest) = text.split_once("bristlecone start ").expect("a command line");
        let (start, _) = rest.split_once("\n\n").expect("a paragraph follows");
        assert!(start.contains(flag), "{start}");
        assert_success(&run(certs, &format!("config validate {}", start.replace('\\', ""))));
    }

    assert_success(&run(
        certs,
        &format!("config validate --join-token {}", certs.read("new/join-token").trim()),
    ));
    assert_error(
        &run(certs, "start --data-dir data --join-token new/join-token"),
        "use --join-token-file",
    );

    let before = certs.read("new/server.crt");
    assert_error(&run(certs, "cert init --dir new"), "use `cert issue-server`");
    for again in ["init", "issue-server", "issue-client admin"] {
        assert_error(&run(certs, &format!("cert {again} --dir new")), "pass --force");
    }
    assert_error(
        &run(certs, "cert issue-server --dir new --force --host db:7233"),
        "leave out any scheme or port",
    );
    assert_error(
        &run(certs, "cert issue-client ../ca --dir new --force"),
        "letters, digits",
    );
    assert_eq!(certs.read("new/server.crt"), before);

    assert_success(&run(certs, "cert issue-server --dir new --force --ttl 9000d"));
    assert_success(&run(certs, "cert issue-client worker --dir new"));
    assert_ne!(certs.read("new/server.crt"), before);
    let shown = json(
        &run(
            certs,
            "cert describe -o json new/server.crt new/ca.crt new/clients/worker.crt",
        ),
        0,
    );
    let names = [
        "db.example.com",
        "*.example.com",
        "localhost",
        "10.0.0.1",
        "127.0.0.1",
        "::1",
    ];
    assert_eq!(shown[0]["names"], serde_json::json!(names), "a renewal keeps the names");
    assert_eq!(
        shown[0]["not_after"], shown[1]["not_after"],
        "no certificate outlasts its CA"
    );
    assert_eq!(shown[2]["subject"], "CN=worker");

    let verify = |rest: &str| openssl(certs, &format!("verify -x509_strict -auth_level 3 {rest}"));
    assert_success(&verify(
        "-purpose sslserver -verify_hostname db.example.com -CAfile new/ca.crt new/server.crt",
    ));
    assert_success(&verify(
        "-purpose sslclient -CAfile new/client-ca.crt new/clients/worker.crt",
    ));
}

#[tier(ci, needs(openssl))]
async fn serves_every_key_format_through_an_intermediate_and_only_tls_13() {
    let mut server = Server::start("tls-formats", &[]).await;
    let certs = &server.certs.clone();
    let ok = |line: &str| assert_success(&openssl(certs, line));
    let extensions = "[ca]\nbasicConstraints=critical,CA:TRUE\n[leaf]\nsubjectAltName=DNS:localhost";
    fs::write(certs.path("x509.cnf"), extensions).expect("write the file");
    let sign = |name: &str, section: &str, signer: &str| {
        ok(&format!("req -new -key {name}.key -subj /CN={name} -out {name}.csr"));
        let rest = format!("-extfile x509.cnf -extensions {section} {signer}");
        ok(&format!(
            "x509 -req -in {name}.csr -out {name}.crt -days 2 -CAcreateserial {rest}"
        ));
    };
    for (name, signer) in [
        ("root", "-signkey root.key"),
        ("middle", "-CA root.crt -CAkey root.key"),
    ] {
        ok(&format!("ecparam -name prime256v1 -genkey -out {name}.key"));
        sign(name, "ca", signer);
    }
    let client = TlsClient {
        ca: certs.dir.join("root.crt"),
        identity: None,
    };
    for (generate, label) in [
        ("genpkey -algorithm RSA -out leaf.key", "PRIVATE KEY"),
        ("pkey -traditional -in previous.key -out leaf.key", "RSA PRIVATE KEY"),
        ("ecparam -name prime256v1 -genkey -out leaf.key", "EC PRIVATE KEY"),
        (
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out leaf.key",
            "PRIVATE KEY",
        ),
        ("genpkey -algorithm ED25519 -out leaf.key", "PRIVATE KEY"),
    ] {
        ok(generate);
        sign("leaf", "leaf", "-CA middle.crt -CAkey middle.key");
        let chain = certs.read("leaf.crt") + &certs.read("middle.crt");
        let key = certs.read("leaf.key");
        assert!(key.contains(&format!("BEGIN {label}")), "{generate}");
        server.install(&[("server.crt", &chain), ("server.key", &key), ("previous.key", &key)]);
        wait_until_served(&client, &server.address, &chain).await;
    }

    let connect = |version: &str| {
        format!(
            "s_client -connect {} -alpn h2 -CAfile root.crt {version}",
            server.address
        )
    };
    assert!(stdout(&openssl(certs, &connect("-tls1_3"))).contains("ALPN protocol: h2"));
    assert_error(&openssl(certs, &connect("-tls1_2")), "alert protocol version");
    server.node().wait_for_log("see --tls-min-version").await;
}

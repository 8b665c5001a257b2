//! Tests of the defaults, precedence and validation of a node's settings.

use clap::Parser;

use super::*;
use crate::Role;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    settings: Settings,
}

fn config(argv: &str) -> Result<NodeConfig, String> {
    let line = Line::try_parse_from(std::iter::once("start").chain(argv.split_whitespace()));
    line.map_err(|error| error.to_string())?
        .settings
        .with_set_split()
        .into_config()
        .map_err(|error| format!("{error:#}"))
}

#[test]
fn the_http_port_has_a_default_only_next_to_the_default_api_port() {
    let http = |flags: &str| {
        let config = config(&format!("--data-dir /d {flags}"))?;
        Ok::<_, String>(
            config
                .http_listen
                .map(|address| (address.port(), config.is_http_optional)),
        )
    };
    assert_eq!(http(""), Ok(Some((7243, true))));
    assert_eq!(
        http("--listen 127.0.0.1:7333 --http-port 7343"),
        Ok(Some((7343, false)))
    );
    assert_eq!(
        (http("--listen 127.0.0.1:7333"), http("--no-http")),
        (Ok(None), Ok(None))
    );
    assert!(http("--no-http --http-port 1").is_err());
}

#[test]
fn the_console_needs_a_port_and_yields_to_headless() {
    let console = |flags: &str| {
        config(&format!("--data-dir /d {flags}"))
            .expect(flags)
            .console
            .map(|console| console.listen.to_string())
    };
    assert_eq!(console("--ui-port 8080").as_deref(), Some("127.0.0.1:8080"));
    assert_eq!((console(""), console("--ui-port 8080 --headless")), (None, None));
}

#[test]
fn only_its_flag_enables_the_test_level() {
    let levels = |flags: &str| config(&format!("--data-dir /d {flags}")).expect(flags).feature_levels();
    assert_eq!(levels(""), FeatureLevels::SUPPORTED);
    assert_eq!(levels("--test-feature-level"), FeatureLevels::WITH_TEST_LEVEL);
    assert_eq!(
        levels("--test-feature-level --feature-level-max 5"),
        FeatureLevels::SUPPORTED
    );
}

/// `docs/reference/stability.md` promises these defaults, so changing one needs an upgrade step in the changelog.
#[test]
fn applies_the_stable_defaults() {
    let tracing = config("--data-dir /d --otlp-endpoint http://collector:4317").expect("valid flags");
    let tracing = tracing.tracing.expect("tracing is on");
    assert_eq!(tracing.protocol, Protocol::Grpc);
    assert_eq!(tracing.spans_per_second, 2000);

    let secured = config("--data-dir /d --secrets-dir /s").expect("valid flags");
    let tls = secured.tls.expect("TLS is on");
    assert_eq!(tls.min_version, TlsVersion::V1_3);
    assert_eq!(tls.client_auth, ClientAuth::Optional);
    assert_eq!(crate::PeerCertificates::NAME_DEFAULT, "bristlecone-peer");

    let config = config("--data-dir /d --bootstrap").expect("valid flags");
    assert_eq!(config.listen.to_string(), "127.0.0.1:7233");
    assert_eq!(config.http_listen.expect("HTTP is on").to_string(), "127.0.0.1:7243");
    assert_eq!(config.internal_listen.to_string(), "127.0.0.1:7234");
    assert_eq!(
        config.role,
        Role::Bootstrap {
            shards: 3,
            replication_factor: 3
        }
    );
    assert_eq!(config.metrics_listen, None);
    assert!(config.console.is_none() && config.tracing.is_none() && config.backup_to.is_none());
    assert!(!config.insecure && !config.metrics_insecure);
    assert_eq!(config.replace_after, Some(Duration::from_secs(30)));
    assert!(config.memory.limit as u64 <= bristlecone_base::platform::machine_memory_bytes().max(4 << 30));
}

#[test]
fn namespaces_have_an_optional_retention_and_search_attributes() {
    let config = config("--data-dir /d --namespaces a,b:2d --namespaces c:X=Int:Y=Text").expect("valid flags");
    let found: Vec<_> = config
        .namespaces
        .iter()
        .map(|namespace| {
            (
                namespace.name.as_str(),
                namespace.retention.map(|retention| retention.seconds),
                namespace.search_attributes.len(),
            )
        })
        .collect();
    assert_eq!(found, [("a", None, 0), ("b", Some(172_800), 0), ("c", None, 2)]);
}

#[test]
fn flags_determine_the_role() {
    let role = |argv: &str| config(&format!("--data-dir /d {argv}")).expect(argv).role;
    assert_eq!(role(""), Role::Restart);
    assert_eq!(
        role("--bootstrap-expect 1"),
        Role::Bootstrap {
            shards: 3,
            replication_factor: 3
        }
    );
    let together = |expect, shards| Role::JoinOrBootstrap {
        seeds: vec!["a:1".into()],
        expect,
        shards,
        replication_factor: 3,
    };
    assert_eq!(role("--bootstrap-expect 5 --join a:1"), together(5, 5));
    assert_eq!(role("--bootstrap --join a:1"), together(1, 3));
    assert_eq!(
        role("--bootstrap --test-shards 1 --replication-factor 1"),
        Role::Bootstrap {
            shards: 1,
            replication_factor: 1
        }
    );
    assert_eq!(
        role("--join a:1,b:2 --join c:3"),
        Role::Join {
            seeds: vec!["a:1".into(), "b:2".into(), "c:3".into()]
        }
    );
}

#[test]
fn rejects_invalid_settings_with_a_hint() {
    for (argv, expected) in [
        ("--bootstrap", "--data-dir is required"),
        ("--data-dir /d --bootstrap-expect 3", "needs --join"),
        ("--data-dir /d --bootstrap-expect 0", "1 to 64 nodes"),
        ("--data-dir /d --join a", "is not HOST:PORT"),
        ("--data-dir /d --join ::1:7234", "[::1]:7234"),
        ("--data-dir /d --advertise [::]:7233", "wildcard"),
        ("--data-dir /d --locality zone", "is not KEY=VALUE"),
        ("--data-dir /d --locality zone=a,zone=b", "twice"),
        ("--data-dir /d --replace-after 5", "is not a duration"),
        ("--data-dir /d --namespaces :7d", "Namespace not set"),
        ("--data-dir /d --namespaces a:1m", "the cluster's minimum of 3600s"),
        (
            &format!("--data-dir /d --namespaces {}", "n".repeat(1001)),
            "Namespace length exceeds limit",
        ),
        (
            &format!("--data-dir /d --namespaces a:{}=Int", "n".repeat(1001)),
            "name of 1001 bytes",
        ),
        ("--data-dir /d --namespaces a:WorkflowId=Keyword", "is reserved"),
        (
            "--data-dir /d --namespaces a:A=Int:B=Int:C=Int:D=Int",
            "only 3 search attributes",
        ),
        ("--data-dir /d --join a:1 --test-shards 3", "add --bootstrap"),
        ("--data-dir /d --bootstrap --test-shards 0", "1 to 1024 shards"),
        ("--data-dir /d --listen 127.0.0.1:65535", "set --internal-listen"),
        (
            "--data-dir /d --listen 127.0.0.1:1 --internal-listen 127.0.0.1:1",
            "the same address",
        ),
        ("--data-dir /d --listen nonsense", "is not HOST:PORT"),
        ("--data-dir /d --listen 192.0.2.1:7233", "Pass --insecure"),
        ("--data-dir /d --internal-listen 192.0.2.1:7234", "Pass --insecure"),
        (
            "--data-dir /d --listen 0.0.0.0:0 --insecure",
            "set --advertise HOST:PORT",
        ),
        (
            "--data-dir /d --ui-port 8080 --ui-ip 0.0.0.0",
            "the console address 0.0.0.0:8080 is reachable",
        ),
        ("--data-dir /d --ui-public-path /ui", "need --ui-port"),
        ("--data-dir /d --advertise here", "is not HOST:PORT"),
        (
            "--data-dir /d --set limit.x=1,limit.maxIDLength=x",
            "limit.maxIDLength: \"x\" is not a whole number",
        ),
        ("--data-dir /d --memory-limit 1GB", "neither a size"),
        ("--data-dir /d --memory-limit 255MiB", "needs at least 256 MiB"),
        (
            "--data-dir /d --feature-level-max 4",
            "this version supports only feature level 5",
        ),
        (
            "--data-dir /d --feature-level-max 6",
            "this version supports only feature level 5",
        ),
        (
            "--data-dir /d --feature-level-max 999 --test-feature-level",
            "this version supports feature levels",
        ),
        ("--data-dir /d --listn x", "unexpected argument"),
    ] {
        let error = config(argv).expect_err(argv);
        assert!(error.contains(expected), "{argv}: {error}");
    }
}

#[test]
fn wildcard_listener_uses_the_advertised_addresses() {
    let argv = "--data-dir /d --listen 0.0.0.0:7233 --insecure --advertise n1.example:7233 \
                 --internal-advertise n1.example:7234";
    let config = config(argv).expect("valid flags");
    assert_eq!(
        (config.advertise.as_str(), config.internal_advertise.as_str()),
        ("n1.example:7233", "n1.example:7234")
    );
}

#[test]
fn wildcard_listener_advertises_the_host_name_by_default() {
    let config = config("--data-dir /d --listen 0.0.0.0:7233 --insecure");
    let addresses = config.ok().map(|config| (config.advertise, config.internal_advertise));
    let expected = own_host().map(|host| (format!("{host}:7233"), format!("{host}:7234")));
    assert_eq!(addresses, expected);
}

#[test]
fn internal_address_defaults_to_the_advertised_host() {
    for (listen, host) in [("0.0.0.0", "n1.example"), ("[::]", "[fd00::1]")] {
        let config = config(&format!(
            "--data-dir /d --listen {listen}:7233 --insecure --advertise {host}:443"
        ));
        assert_eq!(config.expect("valid flags").internal_advertise, format!("{host}:7234"));
    }
}

#[test]
fn flags_override_the_file() {
    let file: Settings = toml::from_str(
        "data-dir = '/file'\nnode-name = 'f'\nbootstrap = true\nset = ['limit.maxIDLength=7']\nlog-format = 'json'",
    )
    .expect("toml");
    let line = Line::parse_from(["start", "--data-dir", "/flag"]);
    let merged = line.settings.or(file);
    assert_eq!(merged.log_format(), LogFormat::Json);
    let config = merged.into_config().expect("valid settings");
    assert_eq!(config.data_dir.as_deref(), Some(Path::new("/flag")));
    assert_eq!((config.node_name.as_str(), config.settings.core.id_bytes_max), ("f", 7));
    assert!(toml::from_str::<Settings>("data_dir = '/d'").is_err());
}

#[test]
fn flags_override_their_alternatives_in_the_file() {
    let merged = |flag: &str, file: &str| {
        Line::parse_from(["start", flag])
            .settings
            .or(toml::from_str(file).expect("toml"))
    };
    assert_eq!(merged("--no-http", "http-port = 1").http_port, None);
    assert_eq!(merged("--no-http=false", "http-port = 1").http_port, Some(1));
    assert_eq!(merged("--ui-port=1", "headless = true").headless, None);
    assert_eq!(merged("--bootstrap-expect=3", "bootstrap = true").bootstrap, Some(true));
    assert!(merged("--join-token-file=f", "join-token = 't'").join_token.is_none());
    let tls = merged("--tls-dir=d", "tls-cert = 'c'\ntls-key = 'k'\ntls-client-ca = 'a'");
    assert_eq!(
        (tls.tls_cert, tls.tls_key, tls.tls_client_ca),
        (None, None, Some("a".into()))
    );
}

#[test]
fn the_shutdown_delay_needs_a_unit() {
    let shutdown_delay = |text: &str| duration("--shutdown-delay", text);
    assert_eq!(shutdown_delay("1m30s").ok(), Some(Duration::from_secs(90)));
    assert_eq!(shutdown_delay("0").ok(), Some(Duration::ZERO));
    assert!(
        ["5", "-1s", "soon", ""]
            .iter()
            .all(|text| shutdown_delay(text).is_err())
    );
}

#[test]
fn tracing_settings_come_from_flags_and_the_file() {
    let file = "otlp-endpoint = 'http://file:4318'\notlp-protocol = 'http/protobuf'\notlp-sample-ratio = 1";
    let line = Line::parse_from(["start", "--data-dir", "/d", "--otlp-endpoint", "http://flag:4318"]);
    let merged = line
        .settings
        .or(toml::from_str(file).expect("toml"))
        .into_config()
        .expect("valid settings");
    assert_eq!(
        merged.tracing.expect("on").endpoint.as_str(),
        "http://flag:4318/v1/traces"
    );
    assert!(config("--data-dir /d").expect("valid flags").tracing.is_none());
    let error = config("--data-dir /d --otlp-endpoint https://a --otlp-ca /d/missing.crt").expect_err("no such file");
    assert!(error.contains("cannot read /d/missing.crt"), "{error}");
}

//! Tests of the translation of Temporal's variables, and of their reference page.

use std::collections::BTreeSet;

use super::*;
use crate::NodeConfig;

const DAY_NANOS: i64 = 86_400_000_000_000;

/// Translates words of the form `NAME=VALUE`, on a machine that has only `files`.
fn translated(line: &str, files: &[&str]) -> Result<AutoSetup, String> {
    let pairs = line.split_whitespace().map(|word| word.split_once('=').expect(word));
    let environment = pairs.map(|(name, value)| (name.to_string(), value.to_string()));
    let exists = |path: &Path| files.iter().any(|file| Path::new(file) == path);
    translate(environment.collect(), &exists).map_err(|error| format!("{error:#}"))
}

/// Returns the configuration of a node that has the variables below a configuration file.
fn config(line: &str, file: &str) -> Result<NodeConfig, String> {
    let given: Settings = toml::from_str(file).expect(file);
    let settings = given.or(translated(line, &[])?.settings);
    settings.resolve().map_err(|error| format!("{error:#}"))
}

#[test]
fn the_first_namespace_is_the_one_that_auto_setup_would_register() {
    let first = |line: &str| config(line, "").expect(line).first_namespaces;
    assert_eq!(first("")[0].name, "default");
    assert_eq!(first("")[0].search_attributes.len(), 7);
    assert_eq!(
        first("DEFAULT_NAMESPACE=shop SKIP_ADD_CUSTOM_SEARCH_ATTRIBUTES=true"),
        [RequestedNamespace::named("shop")]
    );
    assert!(first("SKIP_DEFAULT_NAMESPACE_CREATION=true").is_empty());
    assert!(first("DEFAULT_NAMESPACE=temporal-system").is_empty());
    assert_eq!(
        first("SKIP_DEFAULT_NAMESPACE_CREATION=false DEFAULT_NAMESPACE="),
        first("")
    );

    for text in ["30", "30d", "720h", "29d24h", "720h0m0s"] {
        let namespaces = first(&format!("DEFAULT_NAMESPACE_RETENTION={text}"));
        assert_eq!(namespaces[0].retention, Some(duration(30 * DAY_NANOS)), "{text}");
    }
}

#[test]
fn the_sample_attributes_leave_an_application_its_whole_share() {
    let extra = |line: &str, file: &str| {
        config(line, file)
            .expect(line)
            .settings
            .frontend
            .extra_search_attributes
    };
    assert_eq!(extra("", ""), 2);
    assert_eq!(extra("ENABLE_ES=true", "set = ['limit.maxIDLength=500']"), 100);
    assert_eq!(
        extra("ENABLE_ES=true", "set = ['bristlecone.extraSearchAttributes=1']"),
        1
    );
}

#[test]
fn only_the_dynamic_configuration_of_their_image_may_be_missing() {
    let path = |line: &str, files: &[&str]| translated(line, files).map(|setup| setup.settings.dynamic_config);
    let own = "/etc/temporal/config/own.yaml";
    assert_eq!(
        path("DYNAMIC_CONFIG_FILE_PATH=config/own.yaml", &[own]),
        Ok(Some(own.into()))
    );
    assert_eq!(
        path("DYNAMIC_CONFIG_FILE_PATH=/own", &["/own"]),
        Ok(Some("/own".into()))
    );
    assert_eq!(
        path("", &[DYNAMIC_CONFIG_DEFAULT]),
        Ok(Some(DYNAMIC_CONFIG_DEFAULT.into()))
    );
    assert_eq!(
        path("DYNAMIC_CONFIG_FILE_PATH=config/dynamicconfig/docker.yaml", &[]),
        Ok(None)
    );
    let error = path("DYNAMIC_CONFIG_FILE_PATH=config/own.yaml", &[]).expect_err("it is missing");
    assert!(error.contains(own), "{error}");
}

#[test]
fn addresses_and_tls_become_settings() {
    let line = "BIND_ON_IP=::1 FRONTEND_GRPC_PORT=9000 PROMETHEUS_ENDPOINT=:9090 TEMPORAL_TLS_FRONTEND_CERT=a.crt \
                TEMPORAL_TLS_FRONTEND_KEY=/a.key TEMPORAL_TLS_CLIENT1_CA_CERT=/ca TEMPORAL_TLS_CLIENT2_CA_CERT=/ca \
                TEMPORAL_TLS_REQUIRE_CLIENT_AUTH=True";
    let node = config(line, "").expect("valid");
    assert_eq!(node.listen.to_string(), "[::1]:9000");
    assert_eq!(node.http_listen.map(|address| address.port()), Some(7243));
    assert_eq!(node.metrics_listen.map(|address| address.port()), Some(9090));

    let tls = node.tls.expect("TLS is on");
    assert_eq!(tls.cert, Path::new("/etc/temporal/a.crt"));
    assert_eq!(tls.client_ca, Some("/ca".into()));
    assert_eq!(tls.client_auth, ClientAuth::Required);
    assert_eq!(config("FRONTEND_HTTP_PORT=0", "").expect("valid").http_listen, None);
}

#[test]
fn variables_without_an_effect_are_listed_as_unused() {
    let line = "DB=postgres12 POSTGRES_PWD=secret PATH=/bin LOG_LEVEL=debug,info SKIP_DEFAULT_NAMESPACE_CREATION=true \
                DEFAULT_NAMESPACE=shop PROMETHEUS_ENDPOINT=127.0.0.1:9090 FRONTEND_HTTP_PORT=tcp://10.0.0.1:80";
    let setup = translated(line, &[]).expect("valid");
    assert_eq!(setup.applied, ["SKIP_DEFAULT_NAMESPACE_CREATION"]);
    assert_eq!(
        setup.unused,
        [
            "DB",
            "DEFAULT_NAMESPACE",
            "LOG_LEVEL",
            "POSTGRES_PWD",
            "PROMETHEUS_ENDPOINT"
        ]
    );
}

#[test]
fn protections_and_invalid_values_are_never_dropped() {
    for name in REFUSED.iter().flat_map(|(names, _)| names.iter()) {
        let error = translated(&format!("{name}=secret"), &[]).expect_err(name);
        assert!(error.contains(name) && error.contains("BRISTLECONE_"), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
    for (line, expected) in [
        (
            "TEMPORAL_TLS_CLIENT1_CA_CERT=a TEMPORAL_TLS_CLIENT2_CA_CERT=b",
            "two files",
        ),
        ("TEMPORAL_TLS_REQUIRE_CLIENT_AUTH=true", "need a server certificate"),
        ("TEMPORAL_TLS_REQUIRE_CLIENT_AUTH=maybe", "neither true nor false"),
        ("SERVICES=history", "does not include the frontend"),
        ("DEFAULT_NAMESPACE_RETENTION=month", "is not a duration"),
        ("DEFAULT_NAMESPACE_RETENTION=0", "DEFAULT_NAMESPACE_RETENTION is below"),
    ] {
        let error = config(line, "").expect_err(line);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_reference_page_lists_the_same_variables() {
    let page = include_str!("../../../../docs/reference/auto-setup.md");
    let documented = |heading: &str| {
        let (_, rest) = page.split_once(&format!("\n## {heading}\n")).expect(heading);
        let rows = rest.lines().take_while(|line| !line.starts_with("## "));
        let first_cells = rows.filter_map(|row| row.strip_prefix("| ")?.split(" | ").next());
        let names = first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
        names.collect::<BTreeSet<&str>>()
    };
    let refused = REFUSED.iter().flat_map(|(names, _)| names.iter().copied());
    assert_eq!(documented("Applied variables"), BTreeSet::from(APPLIED));
    assert_eq!(documented("Refused variables"), refused.collect::<BTreeSet<&str>>());
    assert_eq!(documented("Unused variables"), BTreeSet::from(UNUSED));

    for name in APPLIED {
        let value = match name {
            "BIND_ON_IP" => "0.0.0.0",
            "PROMETHEUS_ENDPOINT" => "0.0.0.0:1",
            "LOG_LEVEL" => "warn",
            "TEMPORAL_TLS_REQUIRE_CLIENT_AUTH" => "true",
            _ => "1",
        };
        let setup = translated(&format!("{name}={value}"), &["/etc/temporal/1"]).expect(name);
        assert_eq!(setup.applied, [name]);
    }
}

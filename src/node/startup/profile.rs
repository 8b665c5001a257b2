//! Describes a node's startup settings for `bristlecone doctor`, and for the comparison of a standby with its primary.
//!
//! A *local* setting may differ between nodes, and a *shared* setting should be the same on all of them. A *support
//! bundle* is the archive of diagnostics that an operator can hand to others.
//!
//! # Contract
//! This is an allow-list: a setting that is not named here appears in no support bundle.

use std::fmt::Display;
use std::path::Path;

use bristlecone_backup::LocalSetup;
use bristlecone_diagnostics::doctor::settings::{local, origin, shared, shared_in_part};
use bristlecone_diagnostics::doctor::{OMITTED, Profile};
use bristlecone_objects::{BlobUri, Keys, Scheme};
use bristlecone_proto::backup::Setup;
use bristlecone_proto::diagnostics::{Protection, Setting};

use crate::ports::exposure::is_exposed;
use crate::{NodeConfig, PeerTlsOptions};

const OFF: &str = "off";

impl NodeConfig {
    /// Returns the facts that diagnostics take from these settings.
    pub fn profile(&self) -> Profile {
        Profile {
            log_dir: self.data_dir.as_ref().map(|dir| dir.join("log")),
            memory_limit: self.memory.limit as u64,
            protection: Protection {
                api_tls: self.tls.is_some(),
                node_tls: self.has_peer_tls(),
                authorization: self.auth.is_enabled(),
                is_api_exposed: is_exposed(self.listen),
                is_internal_exposed: is_exposed(self.internal_listen),
            },
            settings: [self.local_settings(), self.security_settings(), self.storage_settings()].concat(),
        }
    }

    /// Returns what a standby must have in common with its primary.
    pub(crate) fn setup(&self) -> LocalSetup {
        let ids = |keys: Option<&Keys>| Vec::from_iter(keys.into_iter().flat_map(Keys::ids).map(|id| id.to_string()));
        let protections = [
            ("TLS", self.tls.is_some()),
            (
                "--tls-client-ca",
                self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()),
            ),
            ("node-tls", self.peer_tls.is_some()),
            ("--http-port", self.http_listen.is_some()),
            ("authorization", self.auth.is_enabled()),
            ("--auth-config", self.auth.config.is_some()),
            (
                "--audit-log",
                self.auth.audit_destination(self.data_dir.as_deref()).is_some(),
            ),
        ];
        let protections = protections.into_iter().filter(|(_, is_on)| *is_on);
        let from_flags = Setup {
            backup_key_ids: ids(self.backup_keys.as_ref()),
            archival_key_ids: ids(self.archival.keys.as_ref()),
            protections: protections.map(|(name, _)| name.to_owned()).collect(),
            ..Setup::default()
        };

        // Each site may have directories of its own. The standby tests the archives that are in use separately.
        let buckets = |uris: &[BlobUri]| {
            let shared = uris.iter().filter(|uri| uri.scheme() != Scheme::File);
            let mut texts = Vec::from_iter(shared.map(ToString::to_string));
            texts.sort();
            texts.join(",")
        };
        let parts = self.archival.default_parts;
        let flags = [
            ("--archival-uri", buckets(self.archival.default_uri.as_slice())),
            ("--archival-allow", buckets(&self.archival.allowed)),
            ("--archival-default", format!("{},{}", parts.history, parts.visibility)),
        ];
        LocalSetup::new(from_flags, &flags)
    }

    fn local_settings(&self) -> Vec<Setting> {
        vec![
            local("data-dir", or_off(self.data_dir.as_deref().map(Path::display))),
            local("listen", self.listen),
            local("internal-listen", self.internal_listen),
            local("http-port", or_off(self.http_listen.map(|address| address.port()))),
            local(
                "ui-port",
                or_off(self.console.as_ref().map(|console| console.listen.port())),
            ),
            local(
                "metrics-port",
                or_off(self.metrics_listen.map(|address| address.port())),
            ),
            local(
                "otlp-endpoint",
                or_off(self.tracing.as_ref().map(|tracing| origin(tracing.endpoint.as_str()))),
            ),
            local(
                "otlp-sample-ratio",
                or_off(self.tracing.as_ref().map(|tracing| tracing.sampling.ratio)),
            ),
            local("memory-limit", self.memory.limit),
            local(
                "replace-after",
                or_off(self.replace_after.map(|time| format!("{time:?}"))),
            ),
            local(
                "shutdown-delay",
                or_off(self.shutdown_delay.map(|time| format!("{time:?}"))),
            ),
            local(
                "dynamic-config",
                or_off(self.dynamic_config.as_deref().map(Path::display)),
            ),
            local("feature-level-max", self.feature_levels().max),
            local("insecure", self.insecure),
            local("metrics-insecure", self.metrics_insecure),
        ]
    }

    fn security_settings(&self) -> Vec<Setting> {
        let tls = self.tls.as_ref();
        let client_auth = tls.filter(|tls| tls.client_ca.is_some()).map(|tls| tls.client_auth);
        let node_tls = match self.peer_tls {
            Some(PeerTlsOptions::External(_)) => "external",
            _ if self.has_peer_tls() => "built-in",
            _ => OFF,
        };
        vec![
            shared("tls", on_or_off(tls.is_some())),
            shared(
                "tls-min-version",
                or_off(tls.and_then(|tls| flag_value(&tls.min_version))),
            ),
            shared("tls-client-auth", or_off(client_auth.as_ref().and_then(flag_value))),
            shared("node-tls", node_tls),
            shared("auth-config", on_or_off(self.auth.config.is_some())),
            shared("admin-key-file", on_or_off(self.auth.admin_key_file.is_some())),
            shared(
                "audit-log",
                on_or_off(self.auth.audit_destination(self.data_dir.as_deref()).is_some()),
            ),
        ]
    }

    fn storage_settings(&self) -> Vec<Setting> {
        let parts = self.archival.default_parts;
        let key_file = |name, keys: Option<&Keys>| match keys {
            Some(keys) => shared_in_part(name, OMITTED, &keys.id().to_string()),
            None => shared(name, OFF),
        };
        vec![
            locations("backup-to", self.backup_to.as_slice()),
            key_file("backup-key-file", self.backup_keys.as_ref()),
            key_file("archival-key-file", self.archival.keys.as_ref()),
            locations("archival-uri", self.archival.default_uri.as_slice()),
            locations("archival-allow", &self.archival.allowed),
            shared(
                "archival-default",
                format!("history={},visibility={}", parts.history, parts.visibility),
            ),
        ]
    }
}

/// Shows only the kind of each object store.
fn locations(name: &str, uris: &[BlobUri]) -> Setting {
    if uris.is_empty() {
        return shared(name, "unset");
    }
    let list = |describe: fn(&BlobUri) -> String| uris.iter().map(describe).collect::<Vec<_>>().join(",");
    shared_in_part(
        name,
        &list(|uri| format!("{}://{OMITTED}", uri.scheme().as_str())),
        &list(ToString::to_string),
    )
}

fn flag_value(value: &impl clap::ValueEnum) -> Option<String> {
    value.to_possible_value().map(|value| value.get_name().to_string())
}

fn or_off(value: Option<impl Display>) -> String {
    value.map_or_else(|| OFF.to_string(), |value| value.to_string())
}

fn on_or_off(is_on: bool) -> &'static str {
    if is_on { "on" } else { OFF }
}

//! Describes settings so that `doctor` can compare them between nodes, without showing a value that may hold a secret.

use bristlecone_config::{DynamicConfig, Override};
use bristlecone_proto::diagnostics::Setting;
use serde_json::Value;
use sha2::{Digest, Sha256};
use url::Url;

use super::OMITTED;

/// The most values of the dynamic configuration that a node reports.
const DYNAMIC_MAX: usize = 2_000;

/// Returns a setting that may differ between nodes. Its value must never hold a secret.
pub fn local(name: &str, value: impl ToString) -> Setting {
    Setting {
        name: name.to_string(),
        value: value.to_string(),
        ..Setting::default()
    }
}

/// Returns a setting that all nodes should have in common. Its value must never hold a secret.
pub fn shared(name: &str, value: impl ToString) -> Setting {
    Setting {
        is_shared: true,
        ..local(name, value)
    }
}

/// Like [`shared`], but shows only `shown`. Nodes are compared by a digest of the `whole` value.
pub fn shared_in_part(name: &str, shown: &str, whole: &str) -> Setting {
    Setting {
        digest: Sha256::digest(whole).to_vec().into(),
        ..shared(name, shown)
    }
}

/// Returns the scheme, host and port of a URL. Its other parts may hold credentials.
pub fn origin(url: &str) -> String {
    let origin = Url::parse(url)
        .ok()
        .map(|url| url.origin())
        .filter(url::Origin::is_tuple);
    origin.map_or_else(|| OMITTED.to_string(), |origin| origin.ascii_serialization())
}

/// Returns the dynamic settings that differ from their defaults. Only numbers, durations and flags are shown.
pub(super) fn dynamic(config: &DynamicConfig) -> Vec<Setting> {
    let describe = |setting: Override| {
        let name = qualified_name(&setting);
        let value = setting.value;
        if is_plain(&value) {
            shared(&name, value)
        } else {
            shared_in_part(&name, OMITTED, &value)
        }
    };
    config.overrides(DYNAMIC_MAX).into_iter().map(describe).collect()
}

/// Returns the key with its constraints, such as `frontend.namespaceRPS{namespace=shop}`.
fn qualified_name(Override { key, constraints, .. }: &Override) -> String {
    // A destination is the name of a Nexus endpoint or the origin of a callback, unless the operator made a mistake. A
    // whole URL could hold a secret, so show only its origin.
    let is_name = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let destination = |text: &String| if is_name(text) { text.clone() } else { origin(text) };
    let constraints = [
        ("namespace", constraints.namespace.clone()),
        ("taskQueueName", constraints.task_queue.clone()),
        (
            "taskType",
            constraints.task_type.map(|task_type| format!("{task_type:?}")),
        ),
        ("destination", constraints.destination.as_ref().map(destination)),
    ];
    let listed: Vec<_> = constraints
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", value?)))
        .collect();
    if listed.is_empty() {
        key.to_string()
    } else {
        format!("{key}{{{}}}", listed.join(","))
    }
}

/// Returns whether a value in the syntax of `--set` is a number, a duration, a flag, or a map of numbers.
fn is_plain(value: &str) -> bool {
    match serde_json::from_str(value.trim_end_matches(['h', 'm', 's'])) {
        Ok(Value::Number(_) | Value::Bool(_)) => true,
        Ok(Value::Object(fields)) => fields.values().all(Value::is_number),
        Ok(_) => false,
        Err(_) => value == "unlimited",
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_config::Settings;

    use super::*;

    #[test]
    fn shows_only_plain_values() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let text = r#"
limit.maxIDLength: [{value: 300}]
frontend.enableSchedules: [{value: false, constraints: {namespace: shop}}]
matching.longPollExpirationInterval:
  [{value: 1500ms, constraints: {namespace: a, taskQueueName: q, taskType: Activity}}]
component.callbacks.request.timeout: [{value: 3s, constraints: {destination: "https://u:canary@host/canary?canary"}}]
component.nexusoperations.callback.endpoint.template: [{value: "https://host/canary?key=canary"}]
frontend.httpAllowedHosts: [{value: [canary]}]
"#;
        std::fs::write(&file, text).expect("written");
        let settings = dynamic(&DynamicConfig::from_file(Settings::default(), file.path().into()).expect("valid"));
        let mut lines: Vec<_> = settings
            .iter()
            .map(|setting| format!("{} {}", setting.name, setting.value))
            .collect();
        lines.sort();
        let expected = [
            "component.callbacks.request.timeout{destination=https://host} 3s",
            "component.nexusoperations.callback.endpoint.template <omitted>",
            "frontend.enableSchedules{namespace=shop} false",
            "frontend.httpAllowedHosts <omitted>",
            "limit.maxIDLength 300",
            "matching.longPollExpirationInterval{namespace=a,taskQueueName=q,taskType=Activity} 1500ms",
        ];
        assert_eq!(lines, expected);
        assert!(
            settings
                .iter()
                .all(|setting| setting.digest.is_empty() == (setting.value != OMITTED))
        );
    }

    #[test]
    fn text_that_is_no_web_address_has_no_origin() {
        assert_eq!(
            origin("http://user:canary@host:4317/canary?canary#canary"),
            "http://host:4317"
        );
        assert!(
            ["user:canary@host", "canary", "data:canary"]
                .iter()
                .all(|text| origin(text) == OMITTED)
        );
    }
}

//! Classifies key names as supported settings, aliases, always-on features, or keys without effect. The parsers of the
//! dynamic configuration file and of `--set` use this to tell the operator what each key does.

use serde_json::Value;

use super::keys::{self, Key};
use super::problem::Severity;

/// All keys of Temporal's server v1.31.2 and v1.32.1, whether or not they are supported here. Sorted, ignoring case.
const KNOWN: &str = include_str!("known.txt");
/// Keys that exist only in earlier releases (since v1.0) or in later ones.
const OTHER_RELEASES: &str = include_str!("other_releases.txt");

/// Names that other Temporal releases use for a supported setting, each with its current name.
const ALIASES: [(&str, &str); 11] = [
    ("callback.allowedAddresses", "component.callbacks.allowedAddresses"),
    ("callback.request.timeout", "component.callbacks.request.timeout"),
    (
        "callback.retryPolicy.initialInterval",
        "component.callbacks.retryPolicy.initialInterval",
    ),
    (
        "callback.retryPolicy.maxInterval",
        "component.callbacks.retryPolicy.maxInterval",
    ),
    (
        "callback.totalMaxSizePerExecution",
        "callback.nexusHandler.sourceContext.aggregateMaxSize",
    ),
    ("system.maxCHASMCallbacksPerWorkflow", "callback.maxPerExecution"),
    (
        "chasm.callback.allowedAddresses",
        "component.callbacks.allowedAddresses",
    ),
    ("frontend.maxCallbacksPerWorkflow", "system.maxCallbacksPerWorkflow"),
    (
        "history.continueAsNewMinInterval",
        "history.workflowIdReuseMinimalInterval",
    ),
    (
        "system.workflowTimeSkippingEnabled",
        "frontend.WorkflowTimeSkippingEnabled",
    ),
    (
        "system.timeSkippingMaxSkipPerSession",
        "frontend.WorkflowTimeSkippingMaxSkipPerSession",
    ),
];

/// The keys without effect that the SDKs' test environments pass to every development server.
const SET_BY_SDKS: [&str; 3] = [
    "frontend.enableServerVersionCheck",
    "system.forceSearchAttributesCacheRefreshOnRead",
    "history.chasmSchedulerCreationRolloutPercent",
];

/// Keys for features that are always enabled here, each with a description of the feature.
const ALWAYS_ON: [(&str, &str); 11] = [
    ("activity.startDelayEnabled", "the start delay of activities"),
    (
        "frontend.activityAPIsEnabled",
        "pausing, resetting and updating activities",
    ),
    ("frontend.enableExecuteMultiOperation", "update-with-start"),
    ("frontend.ListWorkersEnabled", "listing workers"),
    (
        "history.allowResetWithPendingChildren",
        "resetting a workflow with pending children",
    ),
    ("history.enableRequestIdRefLinks", "linking by request id"),
    (
        "history.enableStandaloneActivityOperatorCommands",
        "pausing, resetting and updating standalone activities",
    ),
    ("history.enableUpdateCallbacks", "completion callbacks of updates"),
    ("matching.enableFairness", "task queue fairness"),
    ("matching.useNewMatcher", "task queue priority"),
    (
        "system.forceSearchAttributesCacheRefreshOnRead",
        "immediate use of new search attributes",
    ),
];

/// The meaning of a key name.
#[derive(Debug, Clone, Copy)]
pub enum KeyKind {
    /// A supported setting.
    Setting(&'static Key),
    /// Another release's name for a supported setting.
    Alias(&'static Key),
    /// A feature that cannot be disabled, with its description.
    AlwaysOn(&'static str),
    /// A key of Temporal v1.31 or v1.32 that has no counterpart here.
    NoEffect,
    /// A key that exists only in other Temporal releases.
    OtherRelease,
    /// A key that is not in any list of Temporal's keys.
    Unknown,
}

/// Classifies a key name, ignoring case.
pub fn classify(name: &str) -> KeyKind {
    let lookup = |table: &[(&str, &'static str)]| {
        table
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
            .map(|(_, kind)| *kind)
    };
    if let Some(key) = keys::find(name) {
        KeyKind::Setting(key)
    } else if let Some(key) = lookup(&ALIASES).and_then(keys::find).or_else(|| shared_nexus_key(name)) {
        KeyKind::Alias(key)
    } else if let Some(feature) = lookup(&ALWAYS_ON) {
        KeyKind::AlwaysOn(feature)
    } else if is_known(name) {
        KeyKind::NoEffect
    } else if contains_key(OTHER_RELEASES, name) {
        KeyKind::OtherRelease
    } else {
        KeyKind::Unknown
    }
}

impl KeyKind {
    /// Returns the setting that the name refers to, if it is supported.
    pub fn key(self) -> Option<&'static Key> {
        match self {
            Self::Setting(key) | Self::Alias(key) => Some(key),
            Self::AlwaysOn(_) | Self::NoEffect | Self::OtherRelease | Self::Unknown => None,
        }
    }

    /// Returns the note or warning, if any, for setting this key to `values`. If `suggest` is set, the warning for an
    /// unknown key includes the nearest known key.
    pub fn diagnostic(self, name: &str, values: &[Value], suggest: bool) -> Option<(Severity, String)> {
        let is_on = |value: &Value| *value == true || value.as_str().is_some_and(|on| on.eq_ignore_ascii_case("true"));
        Some(match self {
            Self::Setting(_) => return None,
            Self::Alias(key) => (Severity::Note, format!("applied as {}", key.name)),
            Self::AlwaysOn(feature) if values.iter().all(is_on) => (
                Severity::Note,
                format!("not needed: support for {feature} is always on"),
            ),
            Self::AlwaysOn(feature) => (
                Severity::Warning,
                format!("ignored: support for {feature} cannot be turned off"),
            ),
            Self::NoEffect => (
                Severity::Note,
                "ignored: this Temporal key has no effect in Bristlecone".into(),
            ),
            Self::OtherRelease => (
                Severity::Warning,
                "unknown key, ignored: it belongs to an older or newer Temporal release".into(),
            ),
            Self::Unknown => match suggest.then(|| nearest(name, KNOWN.lines())).flatten() {
                Some(known) => (
                    Severity::Warning,
                    format!("unknown key, ignored: the nearest known key is {known}"),
                ),
                None => (Severity::Warning, "unknown key, ignored".into()),
            },
        })
    }
}

/// Returns the key for Nexus operations of workflows that has the same name as `name` apart from its prefix. Temporal
/// has both sets of keys, because it has two implementations of Nexus operations.
fn shared_nexus_key(name: &str) -> Option<&'static Key> {
    let name = name.to_ascii_lowercase();
    let rest = name
        .strip_prefix("nexusoperation.")?
        .trim_end_matches("perworkflow.max");
    keys::find(&format!("component.nexusoperations.{rest}"))
}

/// Returns whether any release of Temporal has this key.
#[cfg(test)]
pub fn is_in_any_release(name: &str) -> bool {
    is_known(name) || contains_key(OTHER_RELEASES, name)
}

/// Returns whether SDKs set this key without being asked to. A note about it would only confuse their users.
pub(super) fn is_set_by_sdks(name: &str) -> bool {
    SET_BY_SDKS.iter().any(|key| key.eq_ignore_ascii_case(name))
}

/// Returns whether Temporal v1.31 or v1.32 has this key.
pub fn is_known(name: &str) -> bool {
    contains_key(KNOWN, name)
}

/// Returns the candidate with the smallest edit distance to `name`, ignoring case.
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // The cost is the product of the two lengths, so truncate the name. No real key is longer than this.
    let name = name.as_bytes().get(..100).unwrap_or(name.as_bytes());
    let mut row = Vec::new();
    candidates
        .into_iter()
        .min_by_key(|known| distance(name, known.as_bytes(), &mut row))
}

/// Returns the Levenshtein distance, ignoring ASCII case. `row` is scratch space.
fn distance(a: &[u8], b: &[u8], row: &mut Vec<usize>) -> usize {
    row.clear();
    row.extend(1..=b.len());
    for (done, x) in a.iter().enumerate() {
        let mut diagonal = done;
        let mut left = done + 1;
        for (above, y) in row.iter_mut().zip(b) {
            left = (diagonal + usize::from(!x.eq_ignore_ascii_case(y)))
                .min(left + 1)
                .min(*above + 1);
            diagonal = std::mem::replace(above, left);
        }
    }
    row.last().copied().unwrap_or(a.len())
}

fn contains_key(list: &str, name: &str) -> bool {
    list.lines().any(|known| known.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_and_always_on_tables_use_temporal_keys() {
        for (name, _) in ALIASES.iter().chain(&ALWAYS_ON) {
            assert!(is_known(name) || contains_key(OTHER_RELEASES, name), "{name}");
            assert!(
                matches!(classify(name), KeyKind::Alias(_) | KeyKind::AlwaysOn(_)),
                "{name}"
            );
        }
    }
}

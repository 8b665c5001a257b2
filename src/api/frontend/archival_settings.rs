//! Changes a namespace's archival settings, by Temporal's rules. `RegisterNamespace` and `UpdateNamespace` call this.
//!
//! # Contract
//! Histories and visibility records each have a state and a URI. The state may change at any time. Once a URI is set,
//! only `RelocateArchive` changes it, because readers know only the current one. Enabling archival without a URI sets
//! the default URI.
//!
//! A URI is checked when it is set and whenever archival to it is enabled. Disabling needs no store, so it works during
//! an outage, and so does any update that repeats the current settings.

use std::collections::BTreeSet;

use bristlecone_objects::BlobUri;
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::ArchivalState;
use tokio::time::Instant;

use super::{Frontend, Result};

/// The state and URI of histories or of visibility records. In a request, either may be unset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Setting {
    state: ArchivalState,
    uri: String,
}

impl Frontend {
    /// Gives a new namespace the default archival settings, as if it were registered without any.
    ///
    /// # Errors
    /// The default location cannot be used.
    pub async fn set_default_archival(&self, namespace: &mut record::Namespace, deadline: Instant) -> Result<()> {
        let defaults = self.archive_locations().default_parts();
        let setting = |is_enabled| Setting::new(ArchivalState::Unspecified, "").or_default(is_enabled);
        self.set_archival(
            namespace,
            [setting(defaults.history), setting(defaults.visibility)],
            deadline,
        )
        .await
    }

    /// Applies the requested archival settings to a namespace's record, which the caller then stores.
    pub(super) async fn set_archival(
        &self,
        namespace: &mut record::Namespace,
        [history, visibility]: [Setting; 2],
        deadline: Instant,
    ) -> Result<()> {
        let default_uri = self.archive_locations().default_uri();
        let mut unchecked = BTreeSet::new();
        let current = Setting::new(namespace.history_archival_state(), &namespace.history_archival_uri);
        let history = current.next(history, default_uri, &mut unchecked)?;
        let current = Setting::new(
            namespace.visibility_archival_state(),
            &namespace.visibility_archival_uri,
        );
        let visibility = current.next(visibility, default_uri, &mut unchecked)?;
        for uri in unchecked {
            self.check_cluster_archives()?;
            self.archive_locations().prepare(&uri, &namespace.id, deadline).await?;
        }
        namespace.set_history_archival_state(history.state);
        namespace.set_visibility_archival_state(visibility.state);
        namespace.history_archival_uri = history.uri;
        namespace.visibility_archival_uri = visibility.uri;
        Ok(())
    }

    fn check_cluster_archives(&self) -> Result<()> {
        if self.meta().is_clone() {
            return Err(reply::failed_precondition(
                "a cluster that was restored with --clone cannot archive, because it would write to the original's \
                 archive; restore without --clone",
            ));
        }
        Ok(())
    }
}

impl Setting {
    pub(super) fn new(state: ArchivalState, uri: &str) -> Self {
        Self {
            state,
            uri: uri.to_owned(),
        }
    }

    /// Fills in an unset state, for a new namespace.
    pub(super) fn or_default(self, is_enabled: bool) -> Self {
        match self.state {
            ArchivalState::Unspecified if is_enabled => Self {
                state: ArchivalState::Enabled,
                ..self
            },
            ArchivalState::Unspecified => Self {
                state: ArchivalState::Disabled,
                ..self
            },
            ArchivalState::Disabled | ArchivalState::Enabled => self,
        }
    }

    /// Returns the setting that results from a request, and adds its URI to `unchecked` if that must be checked.
    fn next(self, requested: Self, default_uri: Option<&BlobUri>, unchecked: &mut BTreeSet<BlobUri>) -> Result<Self> {
        let state = if requested.state == ArchivalState::Unspecified {
            self.state
        } else {
            requested.state
        };
        let uri = match (self.uri.as_str(), requested.uri.as_str()) {
            ("", "") if state == ArchivalState::Enabled => default_uri.map(BlobUri::to_string).ok_or_else(|| {
                reply::invalid_argument("the cluster has no default archival URI; start its nodes with --archival-uri")
            })?,
            (uri, "") | ("", uri) => uri.to_owned(),
            (uri, requested) if parse(uri).ok() == parse(requested).ok() => uri.to_owned(),
            _ => return Err(reply::invalid_argument("Cannot update existing archival URI")),
        };
        if uri != self.uri || (state == ArchivalState::Enabled && self.state != state) {
            unchecked.insert(parse(&uri)?);
        }
        Ok(Self { state, uri })
    }
}

/// Parses a namespace's archival URI. A plain path is rejected, as in Temporal.
pub(super) fn parse(uri: &str) -> Result<BlobUri> {
    BlobUri::from_uri(uri).map_err(|error| reply::invalid_argument(error.to_string()))
}

#[cfg(test)]
mod tests {
    use ArchivalState::{Disabled, Enabled, Unspecified};

    use super::*;

    #[test]
    fn the_state_changes_freely_and_the_uri_is_set_once() {
        let default_uri = parse("s3://default").ok();
        // The current setting, the request, and the result with whether its URI is checked.
        for (current, requested, expected) in [
            ((Disabled, ""), (Unspecified, ""), Some((Disabled, "", false))),
            ((Unspecified, ""), (Disabled, ""), Some((Disabled, "", false))),
            ((Disabled, ""), (Enabled, ""), Some((Enabled, "s3://default", true))),
            ((Disabled, ""), (Enabled, "s3://a"), Some((Enabled, "s3://a", true))),
            (
                (Disabled, ""),
                (Unspecified, "s3://a"),
                Some((Disabled, "s3://a", true)),
            ),
            ((Disabled, ""), (Disabled, "nonsense"), None),
            ((Disabled, ""), (Enabled, "/srv/archive"), None),
            ((Disabled, "s3://a"), (Enabled, ""), Some((Enabled, "s3://a", true))),
            (
                (Enabled, "s3://a"),
                (Enabled, "s3://a/"),
                Some((Enabled, "s3://a", false)),
            ),
            ((Enabled, "s3://a"), (Disabled, ""), Some((Disabled, "s3://a", false))),
            ((Enabled, "s3://a"), (Disabled, "s3://b"), None),
            ((Disabled, "s3://a"), (Enabled, "s3://b"), None),
        ] {
            let mut unchecked = BTreeSet::new();
            let before = Setting::new(current.0, current.1);
            let request = Setting::new(requested.0, requested.1);
            let next = before.next(request, default_uri.as_ref(), &mut unchecked).ok();
            let found = next
                .as_ref()
                .map(|next| (next.state, next.uri.as_str(), !unchecked.is_empty()));
            assert_eq!(found, expected, "{current:?} and {requested:?}");
        }
    }
}

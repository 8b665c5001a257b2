//! Maintains the search attributes that record which worker builds have run a workflow and which deployment it uses. It
//! is called while events are applied to a run (`workflow/fold.rs`).
//!
//! # Contract
//! The first entry of `BuildIds` is a sentinel: `unversioned` while the workflow has no deployment, or
//! `pinned:<version>` while it is pinned. A list that exceeds the size limit drops its oldest entries.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes, WorkerVersionStamp};
use bristlecone_proto::temporal::api::enums::v1::VersioningBehavior;
use bristlecone_proto::temporal::api::history::v1::WorkflowTaskCompletedEventAttributes;

use super::fields::{attribute, set_attribute};
use crate::context::Limits;
use crate::entity::Run;
use crate::payload;
use crate::versioning::version_string;
use crate::workflow::options::effective;

const BUILD_IDS: &str = "BuildIds";
const BINARY_CHECKSUMS: &str = "BinaryChecksums";
const DEPLOYMENT: &str = "TemporalWorkerDeployment";
const DEPLOYMENT_VERSION: &str = "TemporalWorkerDeploymentVersion";
const USED_VERSIONS: &str = "TemporalUsedWorkerDeploymentVersions";
const BEHAVIOR: &str = "TemporalWorkflowVersioningBehavior";
const UNVERSIONED: &str = "unversioned";

/// Pending changes to these attributes. Collecting them means that each list is decoded and encoded only once, however
/// many events change it.
#[derive(Debug, Default)]
pub struct Builds {
    build_ids: Option<KeywordList>,
    used_versions: Option<KeywordList>,
    /// Deployment name, deployment version and versioning behavior.
    deployment: Option<[String; 3]>,
    checksums: Option<Vec<String>>,
}

impl Builds {
    /// Records the build and deployment of the worker that completed a workflow task.
    pub(super) fn record_build(
        &mut self,
        run: &Run,
        completed: &WorkflowTaskCompletedEventAttributes,
        limits: &Limits,
    ) {
        self.record_worker(
            run,
            completed.worker_version.as_ref(),
            &completed.worker_deployment_name,
            limits,
        );
        let Some(version) = completed.deployment_version.as_ref().map(version_string) else {
            return;
        };
        let used = self
            .used_versions
            .get_or_insert_with(|| KeywordList::of(run, USED_VERSIONS));
        if !used.entries.contains(&version) {
            used.extend_ends(None, Some(version), limits);
        }
    }

    /// Updates the attributes after the run has inherited a version, or its versioning override has changed.
    pub(super) fn record_override(&mut self, run: &Run, limits: &Limits) {
        self.record_worker(run, None, "", limits);
    }

    /// Sets `BinaryChecksums` to the checksums of the run's reset points.
    pub(super) fn record_checksums(&mut self, run: &Run) {
        let points = run.head.auto_reset_points.iter().flat_map(|points| &points.points);
        let checksums = points
            .map(|point| &point.binary_checksum)
            .filter(|checksum| !checksum.is_empty());
        self.checksums = Some(checksums.cloned().collect());
    }

    /// Discards pending changes to the attributes that an upsert overwrites.
    pub(super) fn discard_upserted(&mut self, upserted: Option<&SearchAttributes>) {
        let has = |name| upserted.is_some_and(|upserted| upserted.indexed_fields.contains_key(name));
        if has(BUILD_IDS) {
            self.build_ids = None;
        }
        if has(BINARY_CHECKSUMS) {
            self.checksums = None;
        }
    }

    /// Writes the changes to the run's search attributes.
    pub(super) fn store(&mut self, run: &mut Run) {
        for (name, list) in [
            (BUILD_IDS, &mut self.build_ids),
            (USED_VERSIONS, &mut self.used_versions),
        ] {
            if let Some(KeywordList {
                entries,
                is_changed: true,
                ..
            }) = list.take()
            {
                set_attribute(run, name, (!entries.is_empty()).then(|| encode(&entries)));
            }
        }
        if let Some(entries) = self.deployment.take() {
            for (name, entry) in [DEPLOYMENT, DEPLOYMENT_VERSION, BEHAVIOR].into_iter().zip(entries) {
                set_attribute(run, name, (!entry.is_empty()).then(|| payload::keyword(&entry)));
            }
        }
        if let Some(checksums) = self.checksums.take() {
            set_attribute(run, BINARY_CHECKSUMS, Some(encode(&checksums)));
        }
    }

    /// Updates `BuildIds` and the deployment attributes. `deployment` is the name to record if the run has no version.
    fn record_worker(&mut self, run: &Run, stamp: Option<&WorkerVersionStamp>, deployment: &str, limits: &Limits) {
        let (behavior, version) = effective(run.head.versioning.as_ref());
        let uses_versions = stamp.is_some_and(|stamp| stamp.use_versioning);
        let sentinel = match (behavior, &version) {
            (VersioningBehavior::Unspecified, _) => (!uses_versions).then(|| UNVERSIONED.to_string()),
            (VersioningBehavior::Pinned, Some(version)) => Some(format!("pinned:{}", version_string(version))),
            _ => None,
        };
        let list = self.build_ids.get_or_insert_with(|| KeywordList::of(run, BUILD_IDS));
        let new = stamp.map(build_entry).filter(|new| !list.entries.contains(new));
        if new.is_some() || !list.has_only_sentinel(sentinel.as_ref()) {
            list.remove_sentinels();
            list.extend_ends(sentinel, new, limits);
        }

        let name = version
            .as_ref()
            .map_or(deployment, |version| &version.deployment_name)
            .to_string();
        let behavior = if behavior == VersioningBehavior::Unspecified {
            String::new()
        } else {
            format!("{behavior:?}")
        };
        self.deployment = Some([name, version.as_ref().map_or_default(version_string), behavior]);
    }
}

/// Returns the name of the run's deployment. Unversioned workers may report one too.
pub fn deployment_name(run: &Run) -> String {
    attribute(run, DEPLOYMENT)
        .and_then(|name| payload::words(name).pop())
        .unwrap_or_default()
}

/// A decoded keyword list, oldest entry first.
#[derive(Debug)]
struct KeywordList {
    entries: VecDeque<String>,
    /// Length in bytes of the JSON encoding. Not exact for an empty list.
    bytes: usize,
    is_changed: bool,
}

impl KeywordList {
    fn of(run: &Run, name: &str) -> Self {
        let entries = attribute(run, name).map_or_default(payload::words);
        let bytes = 1 + entries
            .iter()
            .map(|entry| payload::list_entry_len(entry))
            .sum::<usize>();
        Self {
            entries: entries.into(),
            bytes,
            is_changed: false,
        }
    }

    /// Returns whether `sentinel`, if given, is the first entry, and no other entry is a sentinel.
    fn has_only_sentinel(&self, sentinel: Option<&String>) -> bool {
        let mut entries = self.entries.iter();
        (sentinel.is_none() || entries.next() == sentinel) && !entries.any(|entry| is_sentinel(entry))
    }

    fn remove_sentinels(&mut self) {
        self.entries.retain(|entry| {
            let is_removed = is_sentinel(entry);
            self.bytes -= if is_removed { payload::list_entry_len(entry) } else { 0 };
            !is_removed
        });
    }

    /// Prepends `first` and appends `last`, then drops the oldest entries until the list fits in a search attribute.
    fn extend_ends(&mut self, first: Option<String>, last: Option<String>, limits: &Limits) {
        self.is_changed = true;
        self.bytes += first
            .iter()
            .chain(&last)
            .map(|entry| payload::list_entry_len(entry))
            .sum::<usize>();
        if let Some(first) = first {
            self.entries.push_front(first);
        }
        self.entries.extend(last);
        while self.bytes > limits.search_attribute_bytes_max {
            let keeps_first = self.entries.len() > 1 && self.entries.front().is_some_and(|first| is_sentinel(first));
            let Some(oldest) = self.entries.remove(usize::from(keeps_first)) else {
                break;
            };
            self.bytes -= payload::list_entry_len(&oldest);
        }
    }
}

fn is_sentinel(entry: &str) -> bool {
    entry == UNVERSIONED || entry.starts_with("assigned:") || entry.starts_with("pinned:")
}

fn build_entry(stamp: &WorkerVersionStamp) -> String {
    match (stamp.build_id.as_str(), stamp.use_versioning) {
        ("", _) => UNVERSIONED.to_string(),
        (build_id, true) => format!("versioned:{build_id}"),
        (build_id, false) => format!("{UNVERSIONED}:{build_id}"),
    }
}

fn encode<'a>(entries: impl IntoIterator<Item = &'a String>) -> Payload {
    payload::keyword_list(&entries.into_iter().map(String::as_str).collect::<Vec<_>>())
}

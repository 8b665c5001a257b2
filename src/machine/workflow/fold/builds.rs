//! Which builds of its worker have run a workflow, and which deployment it follows, in the search attributes by which
//! they are found.
//!
//! # Contract
//! `BuildIds` begins with `unversioned` as long as no deployment has the workflow, and with `pinned:` and the version
//! while it stays on one. A list that grows too long loses its oldest entries.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes, WorkerVersionStamp};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::VersioningBehavior;
use bristlecone_proto::temporal::api::history::v1::WorkflowTaskCompletedEventAttributes;

use crate::context::Limits;
use crate::entity::Run;
use crate::payload;
use crate::workflow::options::effective;

const BUILD_IDS: &str = "BuildIds";
const BINARY_CHECKSUMS: &str = "BinaryChecksums";
const DEPLOYMENT: &str = "TemporalWorkerDeployment";
const DEPLOYMENT_VERSION: &str = "TemporalWorkerDeploymentVersion";
const USED_VERSIONS: &str = "TemporalUsedWorkerDeploymentVersions";
const BEHAVIOR: &str = "TemporalWorkflowVersioningBehavior";
const UNVERSIONED: &str = "unversioned";

/// Changes to these attributes that are not written to the run yet, so that a list is decoded and encoded once for
/// any number of events.
#[derive(Debug, Default)]
pub struct Builds {
    build_ids: Option<List>,
    used_versions: Option<List>,
    /// Name, version and versioning behavior.
    deployment: Option<[String; 3]>,
    checksums: Option<Vec<String>>,
}

impl Builds {
    /// Adds the build that completed a workflow task, and its deployment.
    pub(super) fn note_build(&mut self, run: &Run, completed: &WorkflowTaskCompletedEventAttributes, limits: &Limits) {
        self.note_worker(run, completed.worker_version.as_ref(), &completed.worker_deployment_name, limits);
        let Some(version) = completed.deployment_version.as_ref().map(text) else { return };
        let used = self.used_versions.get_or_insert_with(|| List::of(run, USED_VERSIONS));
        if !used.words.contains(&version) {
            used.extend_ends(None, Some(version), limits);
        }
    }

    /// A versioning override has changed which workers the workflow is for.
    pub(super) fn note_override(&mut self, run: &Run, limits: &Limits) {
        self.note_worker(run, None, "", limits);
    }

    /// Lists the checksums of the points to which the workflow can be reset.
    pub(super) fn note_checksums(&mut self, run: &Run) {
        let points = run.head.auto_reset_points.iter().flat_map(|points| &points.points);
        let checksums = points.map(|point| &point.binary_checksum).filter(|checksum| !checksum.is_empty());
        self.checksums = Some(checksums.cloned().collect());
    }

    /// Drops the changes to attributes that an upsert overwrites.
    pub(super) fn forget_upserted(&mut self, upserted: Option<&SearchAttributes>) {
        let has = |name| upserted.is_some_and(|upserted| upserted.indexed_fields.contains_key(name));
        self.build_ids.take_if(|_| has(BUILD_IDS));
        self.checksums.take_if(|_| has(BINARY_CHECKSUMS));
    }

    /// Writes the changes to the run's search attributes.
    pub(super) fn store(&mut self, run: &mut Run) {
        for (name, list) in [(BUILD_IDS, &mut self.build_ids), (USED_VERSIONS, &mut self.used_versions)] {
            if let Some(List { words, is_changed: true, .. }) = list.take() {
                put(run, name, (!words.is_empty()).then(|| encode(&words)));
            }
        }
        if let Some(words) = self.deployment.take() {
            for (name, word) in [DEPLOYMENT, DEPLOYMENT_VERSION, BEHAVIOR].into_iter().zip(words) {
                put(run, name, (!word.is_empty()).then(|| payload::keyword(&word)));
            }
        }
        if let Some(checksums) = self.checksums.take() {
            put(run, BINARY_CHECKSUMS, Some(encode(&checksums)));
        }
    }

    /// `deployment` is the deployment of a worker that takes part in no versioning.
    fn note_worker(&mut self, run: &Run, stamp: Option<&WorkerVersionStamp>, deployment: &str, limits: &Limits) {
        let (behavior, version) = effective(run.head.versioning.as_ref());
        let uses_versions = stamp.is_some_and(|stamp| stamp.use_versioning);
        let sentinel = match (behavior, &version) {
            (VersioningBehavior::Unspecified, _) => (!uses_versions).then(|| UNVERSIONED.to_string()),
            (VersioningBehavior::Pinned, Some(version)) => Some(format!("pinned:{}", text(version))),
            _ => None,
        };
        let list = self.build_ids.get_or_insert_with(|| List::of(run, BUILD_IDS));
        let new = stamp.map(word_of).filter(|new| !list.words.contains(new));
        if new.is_some() || !list.has_only_sentinel(sentinel.as_ref()) {
            list.remove_sentinels();
            list.extend_ends(sentinel, new, limits);
        }

        let name = version.as_ref().map_or(deployment, |version| &version.deployment_name).to_string();
        let behavior =
            if behavior == VersioningBehavior::Unspecified { String::new() } else { format!("{behavior:?}") };
        self.deployment = Some([name, version.as_ref().map(text).unwrap_or_default(), behavior]);
    }
}

/// A decoded keyword list, oldest entry first.
#[derive(Debug)]
struct List {
    words: VecDeque<String>,
    /// Length of its JSON, unless it is empty.
    bytes: usize,
    is_changed: bool,
}

impl List {
    fn of(run: &Run, name: &str) -> Self {
        let known = run.fields.search_attributes.as_ref().and_then(|a| a.indexed_fields.get(name));
        let words = known.map(payload::words).unwrap_or_default();
        let bytes = 1 + words.iter().map(|word| payload::list_entry_len(word)).sum::<usize>();
        Self { words: words.into(), bytes, is_changed: false }
    }

    /// Whether the list starts with this sentinel, if one is given, and has no other.
    fn has_only_sentinel(&self, sentinel: Option<&String>) -> bool {
        let mut words = self.words.iter();
        (sentinel.is_none() || words.next() == sentinel) && !words.any(|word| is_sentinel(word))
    }

    fn remove_sentinels(&mut self) {
        self.words.retain(|word| {
            let goes = is_sentinel(word);
            self.bytes -= if goes { payload::list_entry_len(word) } else { 0 };
            !goes
        });
    }

    /// Adds a first and a last word, then drops the oldest ones until the list fits into a search attribute.
    fn extend_ends(&mut self, first: Option<String>, last: Option<String>, limits: &Limits) {
        self.is_changed = true;
        self.bytes += first.iter().chain(&last).map(|word| payload::list_entry_len(word)).sum::<usize>();
        if let Some(first) = first {
            self.words.push_front(first);
        }
        self.words.extend(last);
        while self.bytes > limits.search_attribute_bytes_max {
            let keeps_first = self.words.len() > 1 && self.words.front().is_some_and(|first| is_sentinel(first));
            let Some(oldest) = self.words.remove(usize::from(keeps_first)) else { break };
            self.bytes -= payload::list_entry_len(&oldest);
        }
    }
}

fn is_sentinel(word: &str) -> bool {
    word == UNVERSIONED || word.starts_with("assigned:") || word.starts_with("pinned:")
}

fn word_of(stamp: &WorkerVersionStamp) -> String {
    match (stamp.build_id.as_str(), stamp.use_versioning) {
        ("", _) => UNVERSIONED.to_string(),
        (build_id, true) => format!("versioned:{build_id}"),
        (build_id, false) => format!("{UNVERSIONED}:{build_id}"),
    }
}

fn encode<'a>(words: impl IntoIterator<Item = &'a String>) -> Payload {
    payload::keyword_list(&words.into_iter().map(String::as_str).collect::<Vec<_>>())
}

fn text(version: &WorkerDeploymentVersion) -> String {
    format!("{}:{}", version.deployment_name, version.build_id)
}

/// Without a value the attribute goes.
fn put(run: &mut Run, name: &str, value: Option<Payload>) {
    let known = run.fields.search_attributes.as_ref().and_then(|a| a.indexed_fields.get(name));
    if known == value.as_ref() {
        return;
    }
    let attributes = Arc::make_mut(&mut run.fields).search_attributes.get_or_insert_default();
    match value {
        Some(value) => attributes.indexed_fields.insert(name.into(), value),
        None => attributes.indexed_fields.remove(name),
    };
}

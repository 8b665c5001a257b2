//! The background job for worker deployments. It finishes propagating routing changes to the shards, and detects that
//! versions have drained.
//!
//! # Contract
//! The job runs on the meta group's leader. A version is drained once two searches, a grace period apart, have found no
//! open workflow that is pinned to it. One search is not enough: it is not atomic across shards, so it can miss a
//! workflow that hands over to a child, and a workflow whose first task is still running is not pinned yet. Searches
//! begin only when every shard has stopped routing new workflows to the version.
//!
//! The first search is remembered only in memory, and timed with the monotonic clock. A new leader starts over, which
//! can delay the result but never brings it forward.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_proto::node::deployment_change::{Kind, RecordDrainage};
use bristlecone_proto::record;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_runtime::planted;
use bristlecone_runtime::{next_tick, tick};

use crate::frontend::Frontend;
use crate::frontend::deployments::version_change;
use bristlecone_config::DeploymentSettings;
use bristlecone_engine::metadata::deployments::{self, NamespaceDeployments};
use bristlecone_engine::metadata::jobs::{Job, LeaderJob, Outcome};
use bristlecone_engine::routing::Result;
use bristlecone_machine::versioning;
use bristlecone_query::Filter;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use prost_types::Timestamp;
use tokio::time::{Instant, sleep_until};

const PASS_INTERVAL: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the job waits before it propagates a new routing change. The call that made the change normally propagates
/// it within this time.
const PROPAGATION_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of searches and propagations in flight, in all and for one namespace.
const CONCURRENT_MAX: usize = 16;
const CONCURRENT_PER_NAMESPACE_MAX: usize = 4;

/// Runs the job until the node stops.
pub fn run(frontend: Frontend) -> BoxFuture<'static, ()> {
    let jobs = frontend.metadata().jobs().clone();
    jobs.run(DeploymentJob {
        frontend,
        subjects: BTreeMap::new(),
        running: FuturesUnordered::new(),
    })
}

struct DeploymentJob {
    frontend: Frontend,
    subjects: BTreeMap<Subject, Progress>,
    /// The work in flight. Each result says whether a search found no workflows, and is `false` for a propagation.
    running: FuturesUnordered<BoxFuture<'static, (Subject, Result<bool>)>>,
}

/// One piece of work for the job: a deployment's routing to propagate, or a draining version to check. It includes
/// `since`, so a version that begins to drain again is a new subject, without the earlier progress.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    namespace_id: String,
    deployment_name: String,
    /// The version that is draining. Empty for the propagation of the deployment's routing.
    build_id: String,
    /// When the version began to drain, or the deployment was created, in seconds and nanoseconds.
    since: (i64, i32),
}

#[derive(Debug, Clone)]
struct Progress {
    is_running: bool,
    not_before: Instant,
    last_search: Option<Search>,
    /// Why the last attempt failed, if it did.
    error: Option<String>,
}

#[derive(Debug, Clone, Copy)]
struct Search {
    ended: Instant,
    is_first: bool,
    was_empty: bool,
}

impl LeaderJob for DeploymentJob {
    const JOB: Job = Job::WorkerDeployments;

    /// Works until no subject is left. Each is retried on its own, so that a failure does not delay the others.
    async fn pass(&mut self) -> Outcome {
        self.start_due();
        let mut due = next_tick(PASS_INTERVAL);
        while !(self.subjects.is_empty() && self.running.is_empty()) {
            tokio::select! {
                biased;
                Some((subject, outcome)) = self.running.next() => self.finish(&subject, outcome),
                () = sleep_until(due) => {
                    self.start_due();
                    due = next_tick(PASS_INTERVAL);
                }
            }
            let error = self.subjects.values().find_map(|progress| progress.error.clone());
            self.frontend
                .metadata()
                .jobs()
                .record(Self::JOB, error.map_or(Ok(()), Err));
        }
        Ok(())
    }

    async fn wait(&mut self) {
        tick(PASS_INTERVAL).await;
    }

    fn reset(&mut self) {
        self.running.clear();
        self.subjects.clear();
        report(&self.subjects);
    }
}

impl DeploymentJob {
    /// Starts the work that is due, and forgets the subjects that are done.
    fn start_due(&mut self) {
        let view = self.frontend.meta();
        let mut before = std::mem::take(&mut self.subjects);
        let now = Instant::now();
        for (namespace_id, all) in view.all_deployments() {
            let Some(namespace) = view.namespace_by_id(namespace_id).filter(|entry| !entry.is_deleted()) else {
                continue;
            };
            let settings = self.frontend.settings_of(&namespace.record.name).deployments;
            let with_progress = |subject: Subject| {
                let not_before = if subject.build_id.is_empty() {
                    now + PROPAGATION_GRACE
                } else {
                    now
                };
                let new = Progress {
                    is_running: false,
                    not_before,
                    last_search: None,
                    error: None,
                };
                (before.remove(&subject).unwrap_or(new), subject)
            };
            let subjects: Vec<_> = subjects_of(namespace_id, all).into_iter().map(with_progress).collect();
            let mut running = subjects.iter().filter(|(progress, _)| progress.is_running).count();
            for (mut progress, subject) in subjects {
                let has_room = running < CONCURRENT_PER_NAMESPACE_MAX && self.running.len() < CONCURRENT_MAX;
                let may_start = subject.build_id.is_empty()
                    || all
                        .get(&subject.deployment_name)
                        .is_some_and(|entry| deployments::is_propagated(&entry.record));
                if has_room && may_start && progress.is_due(&settings, now) {
                    progress.is_running = true;
                    running += 1;
                    self.start(namespace.record.clone(), subject.clone(), progress.last_search);
                }
                self.subjects.insert(subject, progress);
            }
        }
        report(&self.subjects);
    }

    fn start(&self, namespace: record::Namespace, subject: Subject, last_search: Option<Search>) {
        let frontend = self.frontend.clone();
        let work = async move {
            let deadline = Instant::now() + CALL_TIMEOUT;
            let outcome = if subject.build_id.is_empty() {
                propagate(&frontend, &namespace, &subject.deployment_name, deadline)
                    .await
                    .map(|()| false)
            } else {
                check_drainage(&frontend, &namespace, &subject, last_search, deadline).await
            };
            (subject, outcome)
        };
        self.running.push(work.boxed());
    }

    fn finish(&mut self, subject: &Subject, outcome: Result<bool>) {
        let Some(progress) = self.subjects.get_mut(subject) else {
            return;
        };
        let now = Instant::now();
        progress.is_running = false;
        progress.error = None;
        match outcome {
            Ok(was_empty) if !subject.build_id.is_empty() => {
                progress.last_search = Some(Search {
                    ended: now,
                    is_first: progress.last_search.is_none(),
                    was_empty,
                });
            }
            Ok(_) => progress.not_before = now + PROPAGATION_GRACE,
            Err(rejection) => {
                progress.not_before = now + Self::JOB.retry_policy().pause_after(1);
                progress.error = Some(format!("deployment {}: {}", subject.deployment_name, rejection.message));
                metrics::counter!("worker_deployment_job_failures").increment(1);
                tracing::debug!(
                    ?subject,
                    reason = rejection.message,
                    "failed to update a deployment; will retry"
                );
            }
        }
    }
}

impl Progress {
    fn is_due(&self, settings: &DeploymentSettings, now: Instant) -> bool {
        let has_waited = |last: Search| {
            let is_grace = last.is_first || last.was_empty;
            let wait_ms = if is_grace {
                settings.drainage_grace_ms
            } else {
                settings.drainage_refresh_ms
            };
            now.duration_since(last.ended) >= Duration::from_millis(wait_ms.unsigned_abs())
        };
        !self.is_running && now >= self.not_before && self.last_search.is_none_or(has_waited)
    }
}

/// Returns a namespace's routing changes that are not propagated, and its draining versions.
fn subjects_of(namespace_id: &str, all: &NamespaceDeployments) -> Vec<Subject> {
    let mut subjects = Vec::new();
    for entry in all.iter() {
        let subject = |build_id: &str, since: Timestamp| Subject {
            namespace_id: namespace_id.to_owned(),
            deployment_name: entry.record.name.clone(),
            build_id: build_id.to_owned(),
            since: (since.seconds, since.nanos),
        };
        if !deployments::is_propagated(&entry.record) {
            subjects.push(subject("", entry.record.create_time.unwrap_or_default()));
        }
        let versions = entry.versions();
        subjects
            .extend(versions.filter_map(|listed| Some(subject(&listed.version.build_id, listed.draining_since()?))));
    }
    subjects
}

async fn propagate(frontend: &Frontend, namespace: &record::Namespace, name: &str, deadline: Instant) -> Result<()> {
    let deployment = frontend
        .meta()
        .deployment(&namespace.id, name)
        .map(|entry| entry.record.clone());
    let Some(deployment) = deployment else { return Ok(()) };
    frontend.propagate_routing(namespace, &deployment, deadline).await
}

/// Searches for a version's open pinned workflows, and returns whether there are none. Records the result of every
/// search but the first, which only starts the grace period.
async fn check_drainage(
    frontend: &Frontend,
    namespace: &record::Namespace,
    subject: &Subject,
    last_search: Option<Search>,
    deadline: Instant,
) -> Result<bool> {
    let Subject {
        deployment_name,
        build_id,
        since: (seconds, nanos),
        ..
    } = subject.clone();
    let version = WorkerDeploymentVersion {
        deployment_name,
        build_id,
    };
    let found = frontend
        .visibility()
        .list(&namespace.id, &pinned_to(&version)?, 1, Bytes::new(), deadline)
        .await?;
    let is_empty = found.rows.is_empty();
    let was_empty = last_search.map(|last| last.was_empty);
    let Some(was_empty) = planted!(DrainedAtFirstCount).then_some(true).or(was_empty) else {
        return Ok(is_empty);
    };
    let result = RecordDrainage {
        draining_since: Some(Timestamp { seconds, nanos }),
        is_drained: was_empty && is_empty,
    };
    let change = version_change(version, String::new(), Kind::RecordDrainage(result));
    frontend.change_deployment(namespace, change, deadline).await?;
    if was_empty && is_empty {
        let deployment = &subject.deployment_name;
        let build_id = &subject.build_id;
        tracing::info!(
            namespace = namespace.name,
            deployment,
            build_id,
            "a deployment version has drained"
        );
    }
    Ok(is_empty)
}

/// Returns the filter for the open workflows that are pinned to a version. It includes paused workflows, because they
/// will need the version's workers again.
fn pinned_to(version: &WorkerDeploymentVersion) -> Result<Filter> {
    let literal = versioning::version_string(version)
        .replace('\\', "\\\\")
        .replace('\'', "''");
    let query = format!(
        "TemporalWorkerDeploymentVersion = '{literal}' AND TemporalWorkflowVersioningBehavior = 'Pinned' \
         AND ExecutionStatus IN ('Running', 'Paused')"
    );
    Filter::parse(&query, &BTreeMap::new()).map_err(|error| reply::plain(reply::code::INTERNAL, error.to_string()))
}

fn report(subjects: &BTreeMap<Subject, Progress>) {
    let propagating = subjects.keys().filter(|subject| subject.build_id.is_empty()).count();
    metrics::gauge!("worker_deployments_propagating").set(propagating as f64);
    metrics::gauge!("worker_deployment_versions_draining").set((subjects.len() - propagating) as f64);
}

//! Derives the state of each background job of the meta group's leader for the cluster's status, and warns about jobs
//! that keep failing.

use bristlecone_engine::metadata::META_GROUP;
use bristlecone_engine::metadata::jobs::Job;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_proto::node::{JobStatus, StatusReply};
use serde::Serialize;

use super::GroupView;
use super::finding::Finding;
use super::kinds;

/// A job that has been failing for this long causes a warning.
const FAILING_SECONDS_MAX: u64 = 60;

/// One job. Its last success and error are the latest that any responding node has, so they survive an election.
#[derive(Debug, Serialize)]
pub struct JobView {
    /// The job's name.
    pub name: &'static str,
    /// `ok`, `failing`, `held` while a hold pauses the job, or `stopped` while no leader runs it.
    pub state: &'static str,
    /// For how long the job has been failing on the current leader. `None` if it is not failing.
    pub failing_seconds: Option<u64>,
    /// The time since the job last finished some work, or found none to do.
    pub last_success_seconds: Option<i64>,
    /// The time since its last error.
    pub last_error_seconds: Option<i64>,
    /// That error. Empty if there is none.
    pub last_error: String,
    /// How far the job's current work has come. Empty if the job has no work, or does not report its progress.
    pub progress: String,
    #[serde(skip)]
    has_own_warnings: bool,
}

/// Returns the jobs that any node reports.
pub(super) fn all(status: &ClusterStatusResponse, groups: &[GroupView], is_held: bool) -> Vec<JobView> {
    let meta = groups.iter().find(|group| group.id == META_GROUP);
    let leader = meta.and_then(|meta| status.nodes.get(&meta.leader?));
    let age = |time: Option<prost_types::Timestamp>| Some(status.time?.seconds.saturating_sub(time?.seconds).max(0));
    let view = |job: Job| {
        let reports = || status.nodes.values().filter_map(move |reply| report(reply, job));
        let failed = reports().max_by_key(|report| report.last_error_time.map(|time| (time.seconds, time.nanos)))?;
        let running = leader
            .and_then(|reply| report(reply, job))
            .filter(|report| report.is_running);
        let failing_seconds = running.and_then(|report| report.failing_seconds);
        // If the job is failing now, show the current leader's error. An earlier leader's error may seem newer because
        // its clock is ahead.
        let failed = match running {
            Some(report) if failing_seconds.is_some() => report,
            _ => failed,
        };
        let state = match running {
            Some(_) if failing_seconds.is_some() => "failing",
            Some(_) => "ok",
            None if is_held && !job.runs_while_held() => "held",
            None => "stopped",
        };
        Some(JobView {
            name: job.name(),
            state,
            failing_seconds,
            last_success_seconds: reports().filter_map(|report| age(report.last_success_time)).min(),
            last_error_seconds: age(failed.last_error_time),
            last_error: failed.last_error.clone(),
            progress: running.map_or_default(|report| report.progress.clone()),
            has_own_warnings: job.has_own_warnings(),
        })
    };
    Job::ALL.into_iter().filter_map(view).collect()
}

/// Returns a warning if the job keeps failing.
pub(super) fn warning(job: &JobView) -> Option<Finding> {
    let seconds = job
        .failing_seconds
        .filter(|seconds| *seconds >= FAILING_SECONDS_MAX && !job.has_own_warnings)?;
    Some(kinds::JOB_FAILING.found(format!(
        "the job {} has been failing for {seconds} s: {}",
        job.name, job.last_error
    )))
}

fn report(reply: &StatusReply, job: Job) -> Option<&JobStatus> {
    reply.jobs.iter().find(|report| report.name == job.name())
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record::Hold;
    use prost_types::Timestamp;

    use super::*;
    use crate::cluster_status::ClusterView;
    use crate::cluster_status::example::three_nodes;

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 0 })
    }

    /// Returns the view at second 100, in which an earlier leader of `job` failed at 50 and succeeded at 60.
    fn view(job: Job, on_leader: JobStatus, hold: Option<Hold>) -> ClusterView {
        let mut status = ClusterStatusResponse {
            time: at(100),
            ..three_nodes()
        };
        status.cluster.as_mut().unwrap().hold = hold;
        let leader = ClusterView::new(&status).groups[0].leader;
        let earlier = JobStatus {
            last_success_time: at(60),
            last_error_time: at(50),
            last_error: "earlier".into(),
            ..JobStatus::default()
        };
        for (node, reply) in &mut status.nodes {
            let report = if Some(*node) == leader { &on_leader } else { &earlier };
            reply.jobs.push(JobStatus {
                name: job.name().into(),
                ..report.clone()
            });
        }
        ClusterView::new(&status)
    }

    #[test]
    fn the_state_is_the_leaders_and_the_outcomes_are_the_latest_of_any_node() {
        let running = JobStatus {
            is_running: true,
            last_success_time: at(99),
            ..JobStatus::default()
        };
        let job = view(Job::Exports, running, None).jobs.remove(0);
        assert_eq!(
            (job.state, job.last_success_seconds, job.last_error_seconds),
            ("ok", Some(1), Some(50))
        );
        assert_eq!(job.last_error, "earlier");
        let state = |job, hold| view(job, JobStatus::default(), hold).jobs[0].state;
        let held = Some(Hold::default());
        assert_eq!(
            [state(Job::Exports, None), state(Job::Exports, held)],
            ["stopped", "held"]
        );
        assert_eq!(state(Job::Backup, held), "stopped");
    }

    #[test]
    fn a_job_that_keeps_failing_causes_one_warning() {
        let warnings = |job, seconds| {
            let failing_seconds = Some(seconds);
            let last_error = "no quorum".into();
            let failing = JobStatus {
                is_running: true,
                failing_seconds,
                last_error,
                ..JobStatus::default()
            };
            let view = view(job, failing, None);
            assert!(view.healthy && view.jobs[0].state == "failing");
            view.findings.into_iter().map(|found| found.summary).collect::<Vec<_>>()
        };
        assert_eq!(
            warnings(Job::Placement, 60),
            ["the job placement has been failing for 60 s: no quorum"]
        );
        assert!(warnings(Job::Placement, 59).is_empty() && warnings(Job::Backup, 60).is_empty());
    }
}

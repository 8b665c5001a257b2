//! Decides the steps of `cluster take-over`. A standby and a member of a cluster both use it. The *owner* is the
//! cluster that the owner log (`owner_log.rs`) lets run, and the *chosen* point is the one that would run instead.
//!
//! | Step | Who |
//! | --- | --- |
//! | 1. Check the keys and the store, catch up, and have the operator confirm the owner | [`Attempt`] |
//! | 2. Create stop N, or join it | [`Attempt`] |
//! | 3. Drain, fence every shard, and store a *final point* that names N | The owner (`agent/drain.rs`) |
//! | 4. Wait for that point, and catch up. Any loss needs consent | [`Attempt`] |
//! | 5. Found the cluster, held, and begin its backups | The standby's nodes, and then a member |
//! | 6. Reread the owner's newest point, and create run N + 1 | A member, with [`Attempt`] |
//! | 7. Run, after reading that entry back | Every member (`agent/ownership.rs`) |
//!
//! # Contract
//! The operator's command repeats one call, and each call reads the log and the owner's newest point again. So any call
//! may be interrupted, repeated or run concurrently. A call-off creates the same number as step 6, so only one of them
//! succeeds. An error of the store never lets a takeover advance.

use std::time::Duration;

use bristlecone_engine::metadata::ownership::is_stop;
use bristlecone_objects as objects;
use bristlecone_proto::admin::take_over_response::State;
use bristlecone_proto::admin::{TakeOverLoss, TakeOverPlan, TakeOverRequest};
use bristlecone_proto::backup::Point;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::{Ownership, Restore};
use bristlecone_proto::reply;
use bristlecone_proto::time::nanos;
use bristlecone_runtime::{UnixNanos, planted};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::owner_log::{describe_abandoned, is_invalid_entry, remedy_for_entry, stop_entry};
use crate::{Error, OwnerLog, PointRef, format_time};

/// Every node reads the log at least this often.
pub(crate) const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long a stopping owner accepts the results of started tasks.
pub(crate) const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a takeover waits for the final point, or for a standby that makes no progress. It does not depend on any
/// setting, because the owner's settings are unknown.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long `--without-bucket` tries to learn the current owner anyway.
pub const GLANCE_TIME: Duration = Duration::from_secs(2);
/// The hexadecimal digits of each part of a code.
const CODE_DIGITS: usize = 6;

const _: () = assert!(WAIT_MAX.as_secs() >= 2 * (POLL_INTERVAL_MAX.as_secs() + DRAIN_TIME_MAX.as_secs()));

/// What a takeover needs to know about a restore point.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PointFacts {
    /// The cluster that was backed up.
    pub cluster_id: String,
    /// The point's id.
    pub id: String,
    /// The object's key, by which the points of one cluster are ordered. Empty if it is unknown.
    pub key: String,
    /// The point has every write that was acknowledged before this time.
    pub time: UnixNanos,
    /// See [`entries_of`]. 0 if it is unknown.
    pub entries: u64,
    /// The stop that the point is final for, or 0.
    pub final_stop: u64,
    /// The workflow tasks that were still running at a final point.
    pub unfinished_tasks: u32,
    /// An operator had held the workflows.
    pub is_held: bool,
}

/// The site that wants to take over.
#[derive(Debug, Clone, Default)]
pub struct Candidate {
    /// The chosen point. A cluster that has already run has no such point, and gives its own id as the cluster's.
    pub point: PointFacts,
    /// Set for a standby. An existing cluster cannot catch up.
    pub follower: Option<Follower>,
}

/// The progress of a standby.
#[derive(Debug, Clone, Default)]
pub struct Follower {
    /// The stored points after the chosen one.
    pub unapplied_points: u32,
    /// The bytes of a new base that have been loaded.
    pub loaded_bytes: u64,
    /// The standby cannot apply the next point.
    pub is_failing: bool,
    /// Describes the progress, or the failure.
    pub text: String,
    /// At the chosen point, closed runs may have passed their retention, and the new cluster would ask about them.
    pub may_have_expired_runs: bool,
}

/// Why a call ends before the takeover has.
#[derive(Debug, Clone, PartialEq)]
pub enum Halt {
    /// The response to a call without `from`.
    Plan(TakeOverPlan),
    /// A later call may get further. The CLI shows the text after the words "waiting for".
    Waiting(String),
    /// The operator must accept a loss.
    Loss(TakeOverLoss),
    /// The operator must do something else.
    Refused(Rejection),
}

/// How long this process has been waiting. A restart begins the waits again, unless the request accepts the loss.
#[derive(Debug, Default)]
pub struct Waits {
    for_final_point: Stopwatch,
    for_progress: Stopwatch,
    for_new_writes: Stopwatch,
}

/// One call of `TakeOver`.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    /// The owner log.
    pub log: &'a OwnerLog,
    /// The log's newest entry, which the caller has just read.
    pub known: &'a Ownership,
    /// The operator's request.
    pub request: &'a TakeOverRequest,
    /// The waits of earlier calls.
    pub waits: &'a Waits,
    /// The wall time.
    pub now: UnixNanos,
}

impl Attempt<'_> {
    /// Checks that the operator has confirmed the current owner, and that no entry has ended the attempt since. `notes`
    /// are shown with the question.
    ///
    /// # Errors
    /// [`Halt::Plan`] if the request names no owner, or a refusal.
    pub async fn confirm(&self, mut notes: Vec<String>) -> Result<(), Halt> {
        let Self { known, request, .. } = self;
        if known.is_abandoned {
            let reason = describe_abandoned(known);
            if !request.without_bucket {
                return Err(Halt::refused(format!(
                    "{reason}. Take over from its new backups instead, or make sure that it never runs again and pass \
                     --without-bucket"
                )));
            }
            notes.push(reason);
        }
        if !request.from.is_empty() {
            return check_confirmed(known, request);
        }
        if !request.without_bucket {
            self.log.check_writable(known).await?;
        }
        if known.number > 0 && known.key_id.is_empty() && self.log.keys.is_some() {
            notes.push(format!(
                "Cluster {} uses no backup key, but this node has one. That cluster cannot read the sealed entry that \
                 would stop it, so stop it yourself, or restart this site without --backup-key-file.",
                known.owner_id
            ));
        }
        Err(Halt::Plan(TakeOverPlan {
            owner_id: known.owner_id.clone(),
            stop: stop_number(known),
            notes,
        }))
    }

    /// Stops the owner, and succeeds once `candidate` may replace it. `newest` is the owner's newest point, which the
    /// caller has read after the log. Returns whether the candidate has every write.
    ///
    /// # Errors
    /// Why the takeover cannot advance yet.
    pub async fn advance(&self, candidate: &Candidate, newest: Option<&PointFacts>) -> Result<bool, Halt> {
        let Self { known, waits, .. } = self;
        let mut situation = Situation {
            known,
            candidate,
            newest,
            waited: Duration::ZERO,
            stalled: Duration::ZERO,
            quiet: waits
                .for_new_writes
                .elapsed(newest.map_or(0, |newest| newest.entries).to_string()),
        };
        if is_stop(known) {
            situation.waited = waits.for_final_point.elapsed(known.number.to_string());
        }
        if let Some(follower) = situation.lagging_follower() {
            // The stop does not begin this wait again.
            let stop = stop_number(known);
            let progress = format!("{stop} {} {}", candidate.point.id, follower.loaded_bytes);
            situation.stalled = waits.for_progress.elapsed(progress);
        }

        match situation.decide(&self.request.accept_loss)? {
            Next::Replace => Ok(situation.has_every_write()),
            Next::Stop => {
                self.log.check_writable(known).await?;
                let after = self.log.append(known, stop_entry(known, self.now), "").await?;
                if !is_stop(&after) {
                    return Err(owned_by(&after.owner_id).into());
                }
                Err(Halt::Waiting(final_point_of(&known.owner_id)))
            }
        }
    }
}

/// Returns the error for the loser of a race.
pub fn owned_by(cluster_id: &str) -> Rejection {
    reply::failed_precondition(format!("cluster {cluster_id} owns the workflows"))
}

/// Returns the number of the stop that a command would create or join.
pub fn stop_number(known: &Ownership) -> u64 {
    known.number + u64::from(!is_stop(known))
}

/// Returns the sum of the groups' log indexes, which changes with every write.
pub fn entries_of(point: &Point) -> u64 {
    point.groups.iter().map(|group| group.index).fold(0, u64::wrapping_add)
}

/// Says which of the owner's writes are lost if the `chosen` point runs.
pub fn describe_lost_writes(owner_id: &str, chosen: &PointFacts) -> String {
    if chosen.cluster_id == owner_id {
        return format!("Writes after {} will be lost.", format_time(chosen.time));
    }
    // A cluster that has already run has no chosen point.
    let time = if chosen.id.is_empty() {
        String::new()
    } else {
        format!(" at {}", format_time(chosen.time))
    };
    format!(
        "This site's data is from cluster {}{time}, so all work that only {owner_id} has will be lost.",
        chosen.cluster_id
    )
}

/// Returns the warning for a takeover that ends an operator's hold.
pub fn describe_hold(chosen: &PointFacts) -> Option<String> {
    chosen.is_held.then(|| {
        "an operator held the workflows with `bristlecone cluster hold`, and a takeover ends that hold. If they must \
         not run yet, keep the workers stopped until you have held the new cluster too"
            .to_owned()
    })
}

/// Returns the warning for `--without-bucket`, if the log's `error` would outlast an outage of the store.
pub fn describe_blocked_log(error: &Error) -> Option<String> {
    is_invalid_entry(error).then(|| {
        format!(
            "the owner log has an entry that this site cannot use ({error}), so this site cannot append its own. No \
             other cluster is told to stop until you correct that. {}",
            remedy_for_entry(error)
        )
    })
}

impl Halt {
    /// Returns the response to `TakeOver`.
    ///
    /// # Errors
    /// The rejection of [`Halt::Refused`].
    pub fn into_state(self) -> Result<State, Rejection> {
        match self {
            Self::Plan(plan) => Ok(State::Plan(plan)),
            Self::Waiting(reason) => Ok(State::WaitingFor(reason)),
            Self::Loss(loss) => Ok(State::Loss(loss)),
            Self::Refused(rejection) => Err(rejection),
        }
    }

    /// Returns a refusal with the code `FAILED_PRECONDITION`.
    pub fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(reply::failed_precondition(reason.into()))
    }
}

impl From<Rejection> for Halt {
    fn from(rejection: Rejection) -> Self {
        Self::Refused(rejection)
    }
}

impl From<Error> for Halt {
    fn from(error: Error) -> Self {
        match error {
            Error::Store(objects::Error::Unsupported(reason)) => Self::refused(format!(
                "the backup store cannot decide between two clusters: {reason}. Stop the other cluster yourself, and \
                 pass --without-bucket"
            )),
            Error::Store(_) | Error::Refused(_) => Self::Waiting(format!(
                "the backup store ({error}). If it is lost, --without-bucket does not need it"
            )),
            Error::Key(reason) => Self::refused(reason),
            // Deleting such an object would be the wrong remedy.
            Error::Unsupported { .. } | Error::FeatureLevel(_) => Self::refused(error.to_string()),
            _ => Self::refused(format!(
                "the owner log has an invalid entry: {error}. Find out who wrote it, and then delete it"
            )),
        }
    }
}

impl PointFacts {
    /// Describes a stored point. Without its content, the point is not final.
    pub fn of_stored(cluster_id: &str, name: &PointRef, content: Option<&Point>) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            id: name.id.clone(),
            key: name.key(),
            time: name.time,
            entries: content.map_or(0, entries_of),
            final_stop: content.map_or(0, |point| point.final_stop),
            unfinished_tasks: content.map_or(0, |point| point.unfinished_tasks),
            is_held: content.is_some_and(|point| point.setup.as_ref().is_some_and(|setup| setup.is_held)),
        }
    }

    /// Describes the point from which a cluster was created.
    pub fn of_restore(restore: &Restore) -> Self {
        Self {
            cluster_id: restore.source_cluster_id.clone(),
            id: restore.point_id.clone(),
            time: restore.point_time.as_ref().map_or(0, nanos),
            entries: restore.point_entries,
            final_stop: restore.final_stop,
            unfinished_tasks: restore.unfinished_tasks,
            is_held: restore.was_held,
            ..Self::default()
        }
    }

    /// Returns whether this is the owner's final point for the stop in `known`.
    pub fn is_final_for(&self, known: &Ownership) -> bool {
        is_stop(known) && self.cluster_id == known.owner_id && self.final_stop == known.number
    }

    /// Returns whether this point has writes that `other` does not have. A point from `cluster recover` is usually
    /// ahead of every stored one. A split can lower the sum of entries, so the times count too.
    fn adds_to(&self, other: &Self) -> bool {
        let is_later = self.entries > other.entries || (self.entries != other.entries && self.time > other.time);
        self.cluster_id != other.cluster_id || is_later
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Step 2.
    Stop,
    /// Step 5 on a standby, and step 6 on a member.
    Replace,
}

/// When a code is shown. Every code accepts one exact loss. The kinds differ in whether the owner has had its time to
/// store a final point, which a node cannot tell otherwise, because another process may have done the waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shown {
    /// The standby must still wait. The cluster that it becomes gets the same code, and need not wait a second time.
    BeforeStopByStandby,
    /// The cluster must still wait, so it must be able to tell its own code from a standby's.
    BeforeStopByCluster,
    /// Some node has already waited.
    AfterStop,
}

/// What the operator's code permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consent {
    /// There is no code, or it is for another loss.
    Missing,
    /// The owner may be stopped. After the stop, the loss is accepted, but the wait for the final point still applies.
    Given,
    /// The loss is accepted, and the code proves that the wait for the final point is over.
    GivenAfterWait,
}

/// Everything that the next step depends on.
#[derive(Debug)]
struct Situation<'a> {
    known: &'a Ownership,
    candidate: &'a Candidate,
    newest: Option<&'a PointFacts>,
    /// The time since this process first saw the stop.
    waited: Duration,
    /// The time for which a standby that is behind has made no progress.
    stalled: Duration,
    /// The time for which this process has seen no new writes in the owner's newest point.
    quiet: Duration,
}

impl Situation<'_> {
    fn decide(&self, accepted_code: &str) -> Result<Next, Halt> {
        let is_stopped = is_stop(self.known);
        let consent = self.consent(accepted_code);
        let is_accepted = consent != Consent::Missing;
        if self.has_every_write() && self.candidate.point.unfinished_tasks == 0 {
            return Ok(Next::Replace);
        }

        if let Some(follower) = self.lagging_follower() {
            if planted!(StoreErrorCountsAsCaughtUp) && follower.is_failing && is_stopped {
                return Ok(Next::Replace);
            }
            if self.stalled < WAIT_MAX && !is_accepted {
                return Err(Halt::Waiting(format!("the standby to catch up: {}", follower.text)));
            }
        }
        if !is_stopped {
            // Do not stop production for a site that cannot replace it without consent, until the operator gives that.
            if self.obstacle().is_some() && !is_accepted {
                return Err(Halt::Loss(self.loss()));
            }
            return Ok(Next::Stop);
        }

        let has_waited = self.waited >= WAIT_MAX || consent == Consent::GivenAfterWait;
        if !self.has_final_point() && !has_waited {
            return Err(Halt::Waiting(final_point_of(&self.known.owner_id)));
        }
        if is_accepted {
            Ok(Next::Replace)
        } else {
            Err(Halt::Loss(self.loss()))
        }
    }

    fn consent(&self, accepted_code: &str) -> Consent {
        let early_code = self.code(self.before_stop());
        if !is_stop(self.known) {
            let permits_stop = accepted_code.get(..CODE_DIGITS) == early_code.get(..CODE_DIGITS);
            return if permits_stop { Consent::Given } else { Consent::Missing };
        }

        let is_cluster = self.candidate.follower.is_none();
        let has_waited_as_standby = is_cluster && accepted_code == self.code(Shown::BeforeStopByStandby);
        if has_waited_as_standby || accepted_code == self.code(Shown::AfterStop) {
            Consent::GivenAfterWait
        } else if accepted_code == early_code {
            Consent::Given
        } else {
            Consent::Missing
        }
    }

    /// Returns why the candidate would need consent even if the owner stored its final point at once. A cluster with
    /// the owner's newest point has no obstacle, because its owner is most likely dead.
    fn obstacle(&self) -> Option<&'static str> {
        let Candidate { point, follower } = self.candidate;
        if self.lagging_follower().is_some() {
            return Some("The standby cannot catch up");
        }
        if point.cluster_id != self.known.owner_id {
            return Some("This site has none of the owner's restore points");
        }
        match follower {
            Some(follower) => follower.may_have_expired_runs.then_some("The standby's point is old"),
            None => {
                let is_behind = self.newest.is_some_and(|newest| newest.adds_to(point));
                is_behind.then_some("This cluster does not have the owner's latest writes")
            }
        }
    }

    /// Returns whether the owner has stored new writes late in the wait for its final point.
    fn is_owner_writing(&self) -> bool {
        !self.has_final_point() && self.waited >= WAIT_MAX && self.quiet < WAIT_MAX / 2
    }

    /// An owner that was resumed without the bucket stores further points, so only its newest point counts.
    fn has_final_point(&self) -> bool {
        self.newest.is_some_and(|newest| newest.is_final_for(self.known))
    }

    fn has_every_write(&self) -> bool {
        self.has_final_point() && self.candidate.point.is_final_for(self.known)
    }

    fn lagging_follower(&self) -> Option<&Follower> {
        let chosen = &self.candidate.point;
        let is_later = |newest: &PointFacts| newest.cluster_id != chosen.cluster_id || newest.key > chosen.key;
        let is_behind = !self.has_every_write() && self.newest.is_some_and(is_later);
        if is_behind {
            self.candidate.follower.as_ref()
        } else {
            None
        }
    }

    /// Returns the code that accepts exactly this loss. Points with the same writes give the same code, because an idle
    /// or stopped owner repeats its point.
    ///
    /// A code from before the stop begins with a further part, which permits only the stop. That part leaves out the
    /// owner's newest point, which a busy owner would replace before the operator could repeat the command.
    fn code(&self, shown: Shown) -> String {
        let chosen = &self.candidate.point;
        let writes_of = |point: &PointFacts| match point.entries {
            0 => point.id.clone(),
            entries => entries.to_string(),
        };
        let newest = match self.newest {
            _ if planted!(LaterPointsIgnored) => String::new(),
            None => "none".to_owned(),
            Some(_) if self.has_final_point() => "final".to_owned(),
            Some(newest) => writes_of(newest),
        };
        let chosen_id = if chosen.is_final_for(self.known) {
            "final".to_owned()
        } else {
            writes_of(chosen)
        };

        let digest = |text: &str| format!("{:0CODE_DIGITS$x}", crc32c::crc32c(text.as_bytes()) >> 8);
        let attempt = format!(
            "{} {shown:?} {} {chosen_id}",
            stop_number(self.known),
            chosen.cluster_id
        );
        let of_loss = digest(&format!("{attempt} {newest}"));
        match shown {
            Shown::BeforeStopByStandby | Shown::BeforeStopByCluster => format!("{}{of_loss}", digest(&attempt)),
            Shown::AfterStop => of_loss,
        }
    }

    fn before_stop(&self) -> Shown {
        if self.candidate.follower.is_some() {
            Shown::BeforeStopByStandby
        } else {
            Shown::BeforeStopByCluster
        }
    }

    fn loss(&self) -> TakeOverLoss {
        let owner = &self.known.owner_id;
        let chosen = &self.candidate.point;
        let mut lines = Vec::new();
        if !is_stop(self.known) {
            let obstacle = self.obstacle();
            lines.extend(obstacle.map(|obstacle| format!("{obstacle}, so {owner} has not been told to stop.")));
        } else if !self.has_final_point() {
            let seconds = WAIT_MAX.as_secs();
            lines.push(format!(
                "No final point after {seconds}s. {owner} may still be running."
            ));
        }

        if self.has_every_write() {
            lines.push(format!(
                "No write is lost, but {} workflow tasks did not finish before {owner} stopped. They will run again, \
                 with their local activities.",
                chosen.unfinished_tasks
            ));
        } else {
            lines.push(describe_lost_writes(owner, chosen));
            lines.extend(self.describe_unapplied());
        }
        lines.extend(self.advice());

        let shown = if is_stop(self.known) {
            Shown::AfterStop
        } else {
            lines.push(format!(
                "The code stops {owner}, which gets {}s to store a final point. If it has stored more writes by then, \
                 the command asks once more.",
                WAIT_MAX.as_secs()
            ));
            self.before_stop()
        };
        TakeOverLoss {
            code: self.code(shown),
            lines,
            is_owner_stopped: is_stop(self.known),
        }
    }

    fn describe_unapplied(&self) -> Option<String> {
        match (self.lagging_follower(), self.newest) {
            (Some(follower), Some(newest)) => Some(format!(
                "Unapplied points: {}, up to {} ({}).",
                follower.unapplied_points.max(1),
                format_time(newest.time),
                follower.text
            )),
            _ if self.candidate.follower.is_some() => Some("Unapplied points: 0.".to_owned()),
            (_, Some(newest)) if newest.adds_to(&self.candidate.point) => Some(format!(
                "The backup has a point from {}, but an existing cluster cannot catch up. To keep its writes, restore \
                 that point, and take over there instead.",
                format_time(newest.time)
            )),
            (_, Some(_) | None) => None,
        }
    }

    /// Says what to do besides accepting the loss.
    fn advice(&self) -> Vec<String> {
        let owner = &self.known.owner_id;
        let mut lines = Vec::new();
        if self.is_owner_writing() {
            lines.push(format!(
                "{owner} has not obeyed the stop, and stored new writes a moment ago, which changes the code. If it \
                 still runs, shut it down, or see in `bristlecone cluster health` there why it cannot read the owner \
                 log."
            ));
        }

        let Some(follower) = &self.candidate.follower else {
            if !is_stop(self.known) {
                lines.push(format!(
                    "If {owner} should keep the workflows, wipe this cluster's data directories instead."
                ));
            }
            return lines;
        };
        if self.newest.is_none() && self.candidate.point.cluster_id != *owner {
            lines.push(format!(
                "If {owner} is running, wait until it has stored its first base, and nothing will be lost."
            ));
        }
        if follower.may_have_expired_runs {
            lines.push(
                "Closed runs may have passed their retention since this point. Add --delete-expired, or the new \
                 cluster will count them, and stay held so that you can raise the retention."
                    .to_owned(),
            );
            if !is_stop(self.known) {
                lines.push(format!(
                    "If {owner} is running, run `bristlecone backup run` there instead, and nothing will be lost."
                ));
            }
        }
        lines
    }
}

/// Measures how long a text has stayed the same.
#[derive(Debug, Default)]
struct Stopwatch(Mutex<Option<(String, Instant)>>);

impl Stopwatch {
    fn elapsed(&self, text: String) -> Duration {
        let mut last = self.0.lock();
        last.take_if(|(known, _)| *known != text);
        last.get_or_insert((text, Instant::now())).1.elapsed()
    }
}

fn check_confirmed(known: &Ownership, request: &TakeOverRequest) -> Result<(), Halt> {
    let is_same_stop = request.without_bucket || request.stop == 0 || request.stop == stop_number(known);
    if request.from == known.owner_id && is_same_stop {
        Ok(())
    } else {
        Err(owned_by(&known.owner_id).into())
    }
}

fn final_point_of(owner_id: &str) -> String {
    format!("cluster {owner_id} to stop, and to store its final point")
}

#[cfg(test)]
mod tests {
    use bristlecone_engine::metadata::ownership::initial;
    use bristlecone_proto::record::ownership::Phase;

    use super::*;

    /// Cluster a runs at odd numbers, and is stopped at even ones.
    fn log(number: u64) -> Ownership {
        let mut known = Ownership {
            number,
            ..initial("a", "uri", "")
        };
        if number.is_multiple_of(2) {
            known.set_phase(Phase::Draining);
        }
        known
    }

    fn point(writes: u8, final_stop: u64) -> PointFacts {
        PointFacts {
            cluster_id: "a".into(),
            id: writes.to_string(),
            key: writes.to_string(),
            entries: writes.into(),
            final_stop,
            ..PointFacts::default()
        }
    }

    fn member(point: PointFacts) -> Candidate {
        Candidate { point, follower: None }
    }

    fn standby(point: PointFacts) -> Candidate {
        let follower = Some(Follower {
            is_failing: true,
            ..Follower::default()
        });
        Candidate { point, follower }
    }

    /// Returns "wait", "stop", "replace" or a code.
    fn step(number: u64, candidate: &Candidate, newest: &PointFacts, seconds: u64, code: &str) -> String {
        let situation = Situation {
            known: &log(number),
            candidate,
            newest: Some(newest),
            waited: Duration::from_secs(seconds),
            stalled: Duration::from_secs(seconds),
            quiet: Duration::from_secs(seconds),
        };
        match situation.decide(code) {
            Ok(next) => format!("{next:?}").to_lowercase(),
            Err(Halt::Loss(loss)) => loss.code,
            Err(_) => "wait".into(),
        }
    }

    fn is_code(outcome: &str) -> bool {
        u64::from_str_radix(outcome, 16).is_ok()
    }

    #[test]
    fn only_the_newest_final_point_of_this_stop_needs_no_consent() {
        let last = point(5, 4);
        assert_eq!(step(3, &standby(point(4, 0)), &point(4, 0), 0, ""), "stop");
        assert_eq!(step(4, &standby(point(4, 0)), &point(4, 0), 29, ""), "wait");
        assert_eq!(step(4, &standby(last.clone()), &last, 0, ""), "replace");
        assert_eq!(step(4, &member(last.clone()), &point(6, 4), 0, ""), "replace");

        // The final point of an earlier stop, one that the owner has passed, and one with unfinished tasks.
        assert!(is_code(&step(6, &standby(last.clone()), &last, 30, "")));
        assert!(is_code(&step(4, &member(last.clone()), &point(6, 0), 30, "")));
        let unfinished = PointFacts {
            unfinished_tasks: 1,
            ..last
        };
        assert!(is_code(&step(4, &standby(unfinished.clone()), &unfinished, 0, "")));
    }

    #[test]
    fn a_code_accepts_only_the_loss_that_was_shown() {
        let chosen = point(4, 0);
        let code = step(2, &standby(chosen.clone()), &chosen, 30, "");
        // Another node, or a restarted one, does not wait again.
        assert_eq!(step(2, &standby(chosen.clone()), &chosen, 0, &code), "replace");
        assert_eq!(step(2, &member(chosen.clone()), &chosen, 0, &code), "replace");

        for later in [point(5, 0), point(5, 2)] {
            assert!(is_code(&step(2, &member(chosen.clone()), &later, 30, &code)));
        }
        assert!(is_code(&step(2, &member(point(3, 0)), &chosen, 30, &code)));
        assert!(is_code(&step(4, &member(chosen.clone()), &chosen, 30, &code)));
    }

    #[test]
    fn a_standby_that_cannot_catch_up_waits_and_then_asks() {
        let behind = standby(point(3, 0));
        for (number, newest) in [(1, point(5, 0)), (2, point(5, 2))] {
            assert_eq!(step(number, &behind, &newest, 29, ""), "wait");
            assert!(is_code(&step(number, &behind, &newest, 30, "")));
        }

        // Consent before the stop does not shorten the owner's time to stop.
        let newest = point(5, 0);
        let code = step(1, &behind, &newest, 30, "");
        assert_eq!(step(1, &behind, &newest, 0, &code), "stop");
        assert_eq!(step(2, &behind, &newest, 29, &code), "wait");
        assert_eq!(step(2, &behind, &newest, 30, &code), "replace");
        // The cluster that the standby becomes does not wait again.
        assert_eq!(step(2, &member(point(3, 0)), &newest, 0, &code), "replace");
    }

    /// Returns the lines of the loss that is shown after both waits, or else the step. The owner last stored a write
    /// `quiet` seconds ago.
    fn shown(number: u64, candidate: &Candidate, newest: Option<&PointFacts>, quiet: u64) -> String {
        let situation = Situation {
            known: &log(number),
            candidate,
            newest,
            waited: WAIT_MAX,
            stalled: WAIT_MAX,
            quiet: Duration::from_secs(quiet),
        };
        match situation.decide("") {
            Err(Halt::Loss(loss)) => loss.lines.join(" "),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn a_standby_asks_before_the_stop_if_it_might_not_run_after_it() {
        let of_predecessor = standby(PointFacts {
            cluster_id: "former".into(),
            ..point(4, 0)
        });
        let text = shown(3, &of_predecessor, None, 30);
        assert!(text.contains("has not been told to stop") && text.contains("only a has will be lost"));

        let newest = point(4, 0);
        let mut old = standby(newest.clone());
        old.follower.get_or_insert_default().may_have_expired_runs = true;
        let text = shown(3, &old, Some(&newest), 30);
        assert!(text.contains("has not been told to stop") && text.contains("--delete-expired"));
        let code = step(3, &old, &newest, 0, "");
        assert_eq!(step(3, &old, &newest, 0, &code), "stop");
        assert_eq!(step(4, &old, &newest, 30, &code), "replace");
    }

    #[test]
    fn a_cluster_asks_before_the_stop_if_its_loss_is_certain() {
        let newest = point(4, 0);
        let of_other = PointFacts {
            cluster_id: "former".into(),
            ..point(9, 0)
        };
        for candidate in [member(point(3, 0)), member(of_other)] {
            let text = shown(3, &candidate, Some(&newest), 30);
            assert!(text.contains("has not been told to stop") && text.contains("wipe"));

            // A dead owner takes one code and one wait.
            let code = step(3, &candidate, &newest, 0, "");
            assert_eq!(step(3, &candidate, &newest, 0, &code), "stop");
            assert_eq!(step(4, &candidate, &newest, 29, &code), "wait");
            assert_eq!(step(4, &candidate, &newest, 30, &code), "replace");

            // A busy owner is stopped too, but its later writes need their own consent.
            assert_eq!(step(3, &candidate, &point(5, 0), 0, &code), "stop");
            let second = step(4, &candidate, &point(6, 4), 0, &code);
            assert!(is_code(&second));
            assert_eq!(step(4, &candidate, &point(6, 4), 0, &second), "replace");
            assert!(is_code(&step(5, &candidate, &newest, 0, &code)), "it was called off");
        }
        assert_eq!(step(3, &member(newest.clone()), &newest, 0, ""), "stop");
    }

    #[test]
    fn the_code_of_an_idle_owner_stays_and_a_busy_owner_is_pointed_out() {
        let newest = point(4, 0);
        let repeated = PointFacts {
            id: "5".into(),
            key: "5".into(),
            ..newest.clone()
        };
        let current = standby(newest.clone());
        let code = step(2, &current, &newest, 30, "");
        assert_eq!(step(2, &standby(repeated.clone()), &repeated, 30, &code), "replace");

        assert!(shown(2, &current, Some(&newest), 5).contains("has not obeyed the stop"));
        assert!(!shown(2, &current, Some(&newest), 30).contains("has not obeyed the stop"));
    }

    #[test]
    fn a_restore_is_advised_only_for_a_point_with_more_writes() {
        let is_advised = |writes| shown(2, &member(point(writes, 0)), Some(&point(4, 0)), 30).contains("restore that");
        assert_eq!([3, 4, 5].map(is_advised), [true, false, false]);
    }

    #[test]
    fn a_retry_does_not_stop_the_owner_again_after_a_call_off() {
        let request = |from: &str| TakeOverRequest {
            from: from.into(),
            stop: 2,
            ..TakeOverRequest::default()
        };
        let outcomes = [1, 2, 3, 4].map(|number| check_confirmed(&log(number), &request("a")).is_ok());
        assert_eq!(outcomes, [true, true, false, false]);
        assert_eq!(check_confirmed(&log(2), &request("b")), Err(owned_by("a").into()));
    }
}

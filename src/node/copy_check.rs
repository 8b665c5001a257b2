//! Ends a process that runs on a copy of a node's data directory, and finds members that have moved.
//!
//! # Contract
//! Peers refuse a copy in the handshake (`peer/history.rs`). This is the copy's side. Before it talks to any peer, a
//! process probes its former address, all members and its seeds, so one node that knows better stops it before another
//! admits it. It goes on probing while members are missing, in case they were unreachable at first. A process that has
//! been part of a quorum ends only on stronger evidence than a newcomer: a copy must not be able to end the original.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bristlecone_proto::node::Refusal;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::health::Health;
use crate::metadata::MetaView;
use crate::transport::{Found, Peers};

/// How long a probe waits. An address that drops packets delays a start by this much.
const PROBE_TIME: Duration = Duration::from_millis(500);
/// Pause between probes while the start waits for one of the two conditions below.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Another process that stays connected to a member for this long is alive; a dead one times out in two seconds.
const RUNNING_TIME: Duration = Duration::from_secs(6);
/// How long a start waits for a former address that hangs, or whose name is still being looked up.
const FORMER_TIME: Duration = Duration::from_secs(10);
/// Pause between probes until the node has been part of a quorum, and afterwards.
const EAGER_PAUSE: Duration = Duration::from_millis(500);
const CALM_PAUSE: Duration = Duration::from_secs(2);
/// How long after its start a node that has moved keeps probing its former address, which others may use by now.
const FORMER_WATCH_TIME: Duration = Duration::from_secs(600);

/// Probes on behalf of one process, and judges the answers.
#[derive(Debug)]
pub struct CopyCheck {
    node_id: u64,
    peers: Peers,
    view: watch::Receiver<Arc<MetaView>>,
    seeds: Vec<String>,
    started: Instant,
    /// Since when members have reported another running process of this node, without interruption.
    running_since: Option<Instant>,
}

/// What was found at each address.
type Survey = BTreeMap<String, Found>;

/// What a process knows of itself when it judges a survey.
#[derive(Debug, Clone, Default)]
struct Position {
    /// Its former address, while the cluster has not accepted the move.
    moving_from: Option<String>,
    /// Whether this process has been part of a quorum.
    is_established: bool,
    /// Other members, and how many of them it hears.
    others: usize,
    heard: usize,
    /// Whether another process has been reported as running for [`RUNNING_TIME`].
    is_outlived: bool,
}

impl CopyCheck {
    pub fn new(node_id: u64, peers: Peers, view: watch::Receiver<Arc<MetaView>>, seeds: Vec<String>) -> Self {
        Self { node_id, peers, view, seeds, started: Instant::now(), running_since: None }
    }

    /// Returns when a restarted node may talk to its peers.
    ///
    /// # Errors
    /// The data directory is a copy, may be one, or belongs to another cluster than a seed.
    pub async fn before_start(&mut self) -> anyhow::Result<()> {
        loop {
            let survey = self.survey(false).await;
            for seed in &self.seeds {
                if let Some(Found::Refused { code: Refusal::AnotherCluster, message, .. }) = survey.get(seed) {
                    bail!("the data directory holds a node of another cluster than {seed}: {message}");
                }
            }
            if let Some(reason) = self.judge(&survey, false) {
                bail!(reason);
            }
            let position = self.position(false);
            let unsure = position.moving_from.filter(|_| position.others > 0 && !saw_exit(&survey));
            let is_late = self.started.elapsed() >= FORMER_TIME;
            match unsure.as_ref().and_then(|former| Some((former, survey.get(former)?))) {
                Some((former, Found::Hung)) if is_late => bail!(self.ending(&format!(
                    "its former address {former} accepts connections but does not answer, so the node may be paused \
                     there. If this directory was moved, end the process that listens at {former}"
                ))),
                Some((_, Found::Hung | Found::Resolving)) if !is_late => {}
                _ if self.running_since.is_some() => {}
                _ => return Ok(()),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Keeps probing while the node runs, and reports to `fatal` if it turns out to be a copy.
    pub async fn watch(mut self, health: Arc<Health>, fatal: UnboundedSender<String>) {
        loop {
            let is_established = health.is_caught_up();
            if is_established {
                self.peers.settle_address();
            }
            let survey = self.survey(is_established).await;
            if let Some(reason) = self.judge(&survey, health.is_caught_up()) {
                // The receiver is gone when the node is stopping already.
                drop(fatal.send(reason));
                return;
            }
            sleep(if is_established { CALM_PAUSE } else { EAGER_PAUSE }).await;
        }
    }

    /// The other members, each with the addresses at which it may be. The metadata may lag, or be empty after a crash.
    fn members(&self) -> BTreeMap<u64, Vec<String>> {
        let view = Arc::clone(&self.view.borrow());
        let registered = view.present_members().map(|member| (member.node_id, member.internal_address.clone()));
        let mut members: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for (node_id, address) in registered.chain(self.peers.remembered_addresses()) {
            if node_id != self.node_id {
                members.entry(node_id).or_default().push(address);
            }
        }
        members
    }

    async fn survey(&self, is_established: bool) -> Survey {
        let (own, members) = (self.peers.own_addresses(), self.members());
        let is_alone = members.is_empty();
        let missing = members.into_iter().filter(|(node_id, _)| !self.peers.heard_lately(*node_id));
        let mut addresses: BTreeSet<String> = missing.flat_map(|(_, addresses)| addresses).collect();
        if !is_established {
            // A name may lead to another process than this one.
            addresses.extend(self.seeds.iter().cloned().chain([own.current]));
        }
        if !is_established || (!is_alone && self.started.elapsed() < FORMER_WATCH_TIME) {
            addresses.extend(own.former.clone());
        }
        let moving_from = own.former.filter(|_| own.is_moving);
        let probe = async |address: String| {
            let probe = self.peers.probe(&address, PROBE_TIME);
            // Only at the former address is it worth waiting to learn whether the listener hangs.
            let found = match !is_alone && moving_from.as_ref() == Some(&address) {
                true => probe.await,
                false => timeout(PROBE_TIME, probe).await.unwrap_or(Found::Nothing),
            };
            (address, found)
        };
        let mut probes: FuturesUnordered<_> = addresses.into_iter().map(probe).collect();
        let mut survey = Survey::new();
        while let Some((address, found)) = probes.next().await {
            survey.insert(address, found);
            let only_former_left = probes.len() == 1 && moving_from.as_ref().is_some_and(|at| !survey.contains_key(at));
            if only_former_left && saw_exit(&survey) {
                break;
            }
        }
        survey
    }

    /// Why this process must end, if it must.
    fn judge(&mut self, survey: &Survey, is_established: bool) -> Option<String> {
        let is_running = survey.values().any(|found| matches!(found, Found::Refused { code: Refusal::Running, .. }));
        self.running_since = is_running.then(|| self.running_since.unwrap_or_else(Instant::now));
        evidence(survey, &self.position(is_established)).map(|evidence| self.ending(&evidence))
    }

    fn position(&self, is_established: bool) -> Position {
        let (own, members) = (self.peers.own_addresses(), self.members());
        Position {
            moving_from: own.former.filter(|_| own.is_moving && !is_established),
            is_established,
            others: members.len(),
            heard: members.keys().filter(|node_id| self.peers.heard_lately(**node_id)).count(),
            is_outlived: self.running_since.is_some_and(|since| since.elapsed() >= RUNNING_TIME),
        }
    }

    fn ending(&self, evidence: &str) -> String {
        format!(
            "the process at {} cannot run as node {}: {evidence}. Only one copy of a data directory may be used (see \
             \"Copied or restored disks\" in docs/operations.md)",
            self.peers.own_addresses().current,
            self.node_id
        )
    }
}

/// Whether a member saw this node's previous process exit, so that it cannot be at the former address any more.
fn saw_exit(survey: &Survey) -> bool {
    survey.values().any(|found| matches!(found, Found::Accepted { saw_exit: true, .. }))
}

/// What in `survey` shows that a process in `position` must end.
fn evidence(survey: &Survey, position: &Position) -> Option<String> {
    let mut is_accepted = position.heard > 0;
    let mut refusals = BTreeMap::new();
    for (address, found) in survey {
        match found {
            Found::Twin { is_older, is_connected }
                if position.moving_from.as_ref() == Some(address) || (*is_older && *is_connected) =>
            {
                return Some(format!("that node is running at {address}, from another copy of its data directory"));
            }
            Found::Accepted { .. } => is_accepted = true,
            Found::Refused { node_id, code, message } => {
                let said = format!("node {node_id} at {address} refuses it: {message}");
                match (code, &position.moving_from) {
                    (Refusal::OlderCopy, _) => return Some(said),
                    (Refusal::Running, _) if !position.is_outlived => {}
                    (Refusal::Running, _) if !position.is_established => return Some(said),
                    (Refusal::Superseded | Refusal::Fork, Some(former)) => {
                        return Some(format!("{said} (this directory last ran at {former})"));
                    }
                    (Refusal::Superseded | Refusal::Running, _) => drop(refusals.insert(node_id, said)),
                    (Refusal::Fork, None)
                    | (Refusal::Unspecified | Refusal::AnotherCluster | Refusal::Removed | Refusal::NotYet, _) => {}
                }
            }
            Found::Twin { .. } | Found::Nothing | Found::Resolving | Found::Hung => {}
        }
    }
    let members = position.others + 1;
    let leaves_no_majority = members.saturating_sub(refusals.len()) <= members / 2;
    let is_unwanted = !position.is_established && !is_accepted;
    refusals.into_values().next().filter(|_| leaves_no_majority || is_unwanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(position: &Position, found: &[Found]) -> bool {
        let survey = ["former", "two", "three"].into_iter().map(str::to_string).zip(found.iter().cloned()).collect();
        evidence(&survey, position).is_some()
    }

    fn refused(node_id: u64, code: Refusal) -> Found {
        Found::Refused { node_id, code, message: String::new() }
    }

    #[test]
    fn the_longer_a_process_has_belonged_the_more_it_takes_to_end_it() {
        let restarted = Position { others: 2, ..Position::default() };
        let moved = Position { moving_from: Some("former".into()), ..restarted.clone() };
        let established = Position { is_established: true, ..restarted.clone() };
        let twin = |is_older, is_connected| Found::Twin { is_older, is_connected };
        let (none, accepts) = (|| Found::Nothing, || Found::Accepted { node_id: 3, saw_exit: false });
        for (found, expected) in [
            (vec![none(), none(), none()], [false, false, false]),
            (vec![twin(false, true)], [true, false, false]),
            (vec![twin(true, false)], [true, false, false]),
            (vec![twin(true, true)], [true, true, true]),
            (vec![none(), refused(2, Refusal::OlderCopy), accepts()], [true, true, true]),
            // One member that has only seen a copy does not lock the original out.
            (vec![none(), refused(2, Refusal::Superseded), accepts()], [true, false, false]),
            (vec![none(), refused(2, Refusal::Superseded), none()], [true, true, false]),
            (vec![none(), refused(2, Refusal::Superseded), refused(3, Refusal::Superseded)], [true, true, true]),
            (vec![none(), refused(2, Refusal::Fork), refused(3, Refusal::Fork)], [true, false, false]),
            (vec![none(), refused(2, Refusal::Running), refused(3, Refusal::NotYet)], [false, false, false]),
        ] {
            assert_eq!(
                [&moved, &restarted, &established].map(|position| ends(position, &found)),
                expected,
                "{found:?}"
            );
        }
        let running = [none(), refused(2, Refusal::Running), accepts()];
        assert!(ends(&Position { is_outlived: true, ..restarted }, &running));
        assert!(!ends(&Position { is_outlived: true, ..established }, &running));
    }
}

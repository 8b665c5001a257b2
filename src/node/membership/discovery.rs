//! How a node with an empty data directory finds its cluster, or agrees with other empty nodes to create one.
//!
//! `bootstrap.rs` calls [`run`]. A member is *silent* if it does not respond to the other members.
//!
//! # Contract
//! The node sends a join request to every address of every seed, repeatedly. A member accepts it. A node that is in no
//! cluster responds with its *key*, which is random and identifies its data directory. A cluster is created only when:
//!
//! 1. every seed has responded that it is in no cluster, because a seed that does not respond may be in one;
//! 2. at least the expected number of nodes want to create a cluster, with the same settings and, if they were
//!    restored, from the same point (these are the *candidates*);
//! 3. each candidate reports that its own seeds lead to exactly these candidates (`seed_answers.rs`);
//! 4. no member of another cluster calls the candidates (`second_cluster.rs`), which happens if they were members of
//!    that cluster and have all lost their disks;
//! 5. they were restored, or `--backup-to` has no backups of an earlier cluster (`earlier_backups.rs`);
//! 6. the first candidate by name has made, and then collected from all others, a durable *promise* (`applicant.rs`).
//!
//! That candidate, the *founder*, then builds the cluster's initial state (`founding.rs`). The other candidates receive
//! that state in the response to their next join request. A promise is an agreement to create a cluster with exactly
//! these candidates. It is needed because a node's situation can change between its response and the founder's
//! decision:
//!
//! | race | why there is only one cluster |
//! | --- | --- |
//! | two nodes collect promises | a node aborts its own attempt when it makes a later promise |
//! | a node's seeds change after it promised | each of its promises must include the nodes of the one before |
//! | the founder is wiped, and nobody has its cluster | that cluster never had a quorum; the nodes start over |
//! | the founder is wiped, and its response is in flight | a promise voids the responses to earlier requests |
//! | the founder is wiped, and another node has its cluster | that node does not promise; the founder is replaced |

mod applicant;
mod seed_answers;

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bristlecone_proto::node::join_reply::Conflict;
use bristlecone_proto::node::{BootstrapSettings, JoinReply, JoinRequest, Request, request, response};
use bristlecone_proto::record::{Candidate, Promise, RestoredData};
use bristlecone_runtime::millis;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

pub(crate) use self::applicant::Applicant;
use bristlecone_transport::PeerError;

use self::seed_answers::{Answer, SeedAnswers};
use super::bootstrap::Newcomer;
use super::earlier_backups::EarlierBackups;
use super::joins::JoinHandler;
use super::restored_start;
use super::second_cluster::{self, LISTEN_TIME, LISTENING};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_WAIT: Duration = Duration::from_secs(1);
/// The pause between rounds is a tenth of the time waited so far, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between log lines about the same seed.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The outcome of discovery.
#[derive(Debug)]
pub(crate) enum Found {
    /// A member has accepted this node.
    Cluster(Box<JoinReply>),
    /// This node must create a cluster of these nodes. It is the first of them.
    Candidates(BootstrapSettings, Vec<Candidate>),
}

/// Asks the seeds until this node has joined a cluster or must create one.
///
/// # Errors
/// A member permanently rejects this node, or the data directory is unreadable.
pub(crate) async fn run(
    node: Newcomer<'_>,
    joins: &JoinHandler,
    key: String,
    restored: Option<&RestoredData>,
) -> anyhow::Result<Found> {
    let applicant = Arc::new(Applicant::new(node, key, restored)?);
    joins.set_applicant(&applicant);
    node.ports.report("asking the seeds for the cluster");
    let earlier_backups = match restored {
        Some(_) => None,
        None => EarlierBackups::new(
            node.config,
            node.env.owner_log(node.config),
            Arc::clone(&node.env.clock),
        ),
    };
    let mut discovery = Discovery {
        node,
        applicant,
        earlier_backups,
        started: Instant::now(),
        logged: None,
        silent_since: None,
        agreed_at: None,
    };
    loop {
        if let Some(found) = discovery.round().await? {
            return Ok(found);
        }
        metrics::counter!("join_retries").increment(1);
        sleep((discovery.started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

struct Discovery<'a> {
    node: Newcomer<'a>,
    applicant: Arc<Applicant>,
    /// `None` if backups cannot keep this node from creating a cluster.
    earlier_backups: Option<EarlierBackups<'a>>,
    started: Instant,
    logged: Option<Instant>,
    /// When a seed first said that the member with this node's name is silent. Cleared if a seed says that the member
    /// is running.
    silent_since: Option<Instant>,
    /// When the candidates first agreed that this node must create the cluster.
    agreed_at: Option<Instant>,
}

impl Discovery<'_> {
    /// Asks every seed once. Returns `None` if the node has to keep waiting.
    async fn round(&mut self) -> anyhow::Result<Option<Found>> {
        let Newcomer {
            config, peers, ports, ..
        } = self.node;
        let seeds = ports
            .given_seed()
            .map_or_else(|| config.role.seeds().to_vec(), |seed| vec![seed]);
        let lookups = join_all(seeds.iter().map(|seed| peers.resolve(seed, LOOKUP_WAIT))).await;
        let mut answers = SeedAnswers::default();
        for (seed, lookup) in seeds.iter().zip(lookups) {
            let addresses = lookup.unwrap_or_else(|error| {
                answers.record(seed, seed, Answer::Silent(error.to_string()));
                Vec::new()
            });
            // Ask one at a time. If the seeds were in different clusters, each would otherwise add this node.
            for address in addresses {
                match self.join(&address).await? {
                    Ok(reply) => return Ok(Some(Found::Cluster(Box::new(reply)))),
                    Err(answer) => answers.record(seed, &address, answer),
                }
            }
        }
        let reason = match self.applicant.settings {
            Some(settings) => match self.agree(settings, &answers).await {
                Ok(candidates) => return Ok(Some(Found::Candidates(settings, candidates))),
                Err(reason) => reason,
            },
            None => "no seed has accepted it".to_string(),
        };
        self.report(&reason, &answers.describe(&self.applicant.candidate.key));
        Ok(None)
    }

    /// Sends a join request. The inner result is the acceptance, or else what the node at `address` said.
    async fn join(&mut self, address: &str) -> anyhow::Result<Result<JoinReply, Answer>> {
        let Candidate {
            key, member, restore, ..
        } = self.applicant.candidate.clone();
        let has_waited = |delay: &Duration| self.silent_since.is_some_and(|since| since.elapsed() >= *delay);
        let replace_after = self.node.config.replace_after.filter(has_waited);
        let replace_after_ms = replace_after.map(millis);
        let request = request::Kind::Join(JoinRequest {
            member,
            request_key: key,
            replace_after_ms,
            restore,
        });
        let promises = self.applicant.promises().await;
        let reply = match self.call(address, request).await {
            Ok(response::Kind::Join(reply)) => reply,
            Ok(response::Kind::Unjoined(unjoined)) => return Ok(Err(Answer::Unjoined(Box::new(unjoined)))),
            Ok(_) => return Ok(Err(Answer::Other("unexpected response".to_string()))),
            Err(answer) => return Ok(Err(answer)),
        };
        let reason = match reply.conflict() {
            _ if reply.refused.is_empty() && self.applicant.commit(promises).await => return Ok(Ok(reply)),
            _ if reply.refused.is_empty() => "another node began to create a cluster at the same time".to_string(),
            Conflict::Unspecified => bail!("{address} rejected the join request: {}", reply.refused),
            Conflict::InUse => {
                self.silent_since = None;
                reply.refused
            }
            Conflict::Silent => self.wait_to_replace(reply.refused),
        };
        Ok(Err(Answer::Other(reason)))
    }

    /// Starts the delay before a silent member is replaced, and adds the next step to the seed's `reason`.
    fn wait_to_replace(&mut self, reason: String) -> String {
        let waited = self.silent_since.get_or_insert_with(Instant::now).elapsed();
        match self.node.config.replace_after.map(|delay| delay.saturating_sub(waited)) {
            None => {
                format!("{reason}; mount its disk or, if that is lost, remove it with `bristlecone cluster remove`")
            }
            Some(Duration::ZERO) => reason,
            Some(left) => {
                format!(
                    "{reason}; this node replaces it in {} s (is its disk mounted?)",
                    left.as_secs_f64().ceil()
                )
            }
        }
    }

    /// Returns the first members if this node must create the cluster now, and otherwise the reason to wait.
    async fn agree(&mut self, settings: BootstrapSettings, answers: &SeedAnswers) -> Result<Vec<Candidate>, String> {
        let me = &self.applicant.candidate;
        let mut candidates = answers.candidates(me, settings);
        // A node that reaches no candidates makes no promise, so this also stops a founder without `--backup-to`.
        if candidates.is_ok()
            && let Some(backups) = &mut self.earlier_backups
            && let Some(reason) = backups.obstacle().await
        {
            candidates = Err(reason);
        }
        self.applicant
            .set_reached(candidates.as_deref().unwrap_or_default())
            .await;
        let candidates = candidates?;
        if candidates.len() >= settings.expect as usize {
            restored_start::check_replicas(&self.applicant.restored_shards, &candidates, settings)?;
        }
        answers.check_agreement(me, settings, &candidates)?;
        // Leave time for an existing cluster to call the candidates, which then refuse to promise. Count that time from
        // now, because their DNS names may have only just begun to resolve.
        if second_cluster::may_be_called(self.node)
            && self.agreed_at.get_or_insert_with(Instant::now).elapsed() < LISTEN_TIME
        {
            return Err(LISTENING.to_string());
        }
        let promise = Promise { candidates };
        let promises = self.applicant.promise(promise.clone()).await?;
        for other in promise.candidates.iter().filter(|other| other.key != me.key) {
            let address = answers.address_of(&other.key).unwrap_or_default();
            match self.call(address, request::Kind::Promise(promise.clone())).await {
                Ok(response::Kind::Done(_)) => {}
                Ok(_) => return Err(format!("{address} sent an unexpected response")),
                Err(answer) => return Err(format!("{address} did not agree to create the cluster: {answer}")),
            }
        }
        match self.applicant.commit(promises).await {
            true => Ok(promise.candidates),
            false => Err("another node is creating the cluster".to_string()),
        }
    }

    async fn call(&self, address: &str, kind: request::Kind) -> Result<response::Kind, Answer> {
        let request = Request {
            // 0 selects the receiver's default timeout.
            timeout_ms: 0,
            trace: None,
            kind: Some(kind),
        };
        match self
            .node
            .peers
            .call_address(address, request, CALL_TIMEOUT)
            .await
            .map(|response| response.kind)
        {
            Ok(Some(response::Kind::Failed(rejection))) => Err(Answer::Other(rejection.message)),
            Ok(Some(kind)) => Ok(kind),
            Ok(None) => Err(Answer::Other("empty response".to_string())),
            Err(PeerError::Unreachable(reason)) => Err(Answer::Silent(
                reason.trim_start_matches(address).trim_start_matches(": ").to_string(),
            )),
            Err(error) => Err(Answer::Other(error.to_string())),
        }
    }

    /// Publishes why the node is waiting and what each seed said, and logs that from time to time.
    fn report(&mut self, reason: &str, seeds: &[(String, String)]) {
        let details: String = seeds
            .iter()
            .map(|(seed, answer)| format!("; {seed}: {answer}"))
            .collect();
        self.node
            .ports
            .report_waiting(format!("this node belongs to no cluster yet: {reason}{details}"));
        if self.logged.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        // Nodes that start together miss each other at first, which is not worth a warning.
        match self.logged.replace(Instant::now()) {
            None => tracing::info!(reason, "waiting for a cluster"),
            Some(_) => {
                tracing::warn!(
                    reason,
                    waited_s = self.started.elapsed().as_secs(),
                    "still waiting for a cluster"
                );
            }
        }
        for (seed, answer) in seeds {
            tracing::info!(seed, reason = answer, "cannot join through this seed; will retry");
        }
    }
}

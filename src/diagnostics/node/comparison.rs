//! Compares the rows of a group's replicas, and tells those in the minority to repair themselves.
//!
//! A hash with its row count is a *digest*. The *map* is the list of shards in the metadata.
//!
//! `cluster verify` and each node's periodic checks use this. The replicas hash their rows a few megabytes at a time,
//! and only the hashes are sent.
//!
//! # Contract
//! - Any node can run a comparison, and the leader's rows have no special weight.
//! - Only hashes taken at the same log index are compared. A replica that is down or lagging is reported as skipped,
//!   never as equal or different.
//! - A difference counts only if it is found twice in a row, so a transient fault while hashing raises no alarm.
//! - A replica is repaired only if at least two others agree, among them a majority of the group's voters. Any other
//!   difference is a *dispute*, which is only reported.
//! - A comparison fails if the shard has split since the comparison began, because it would miss the rows that moved to
//!   the child shard.

use std::collections::BTreeMap;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members};
use bristlecone_engine::metadata::{META_GROUP, group_name, slots};
use bristlecone_engine::routing::Result;
use bristlecone_engine::routing::errors::{reason_of, unavailable};
use bristlecone_proto::admin::CheckReplicasResponse;
use bristlecone_proto::node::row_hash::Digest;
use bristlecone_proto::node::{Done, HashRows, RepairReplica, RowHash, request, response};
use bristlecone_proto::record::{Divergence, Shard};
use bristlecone_proto::reply;
use bristlecone_raft::RowDigest;
use bristlecone_storage::state::{KeyRange, keys};
use futures::future::BoxFuture;
use metrics::counter;
use tokio::time::Instant;

use super::ClusterControl;

/// The size of the keys and values that one hash covers.
const STEP_BYTES: u64 = 4 << 20;
/// How long a replica waits to reach the index of a hash.
const INDEX_WAIT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How many times a step tries to catch all replicas at one index.
const ATTEMPTS_MAX: usize = 8;
/// How many times a step compares the rows before it gives up on getting the same result twice.
const SAMPLES_MAX: usize = 4;

/// A comparison of one group's replicas, which proceeds through a key range in bounded steps.
#[derive(Debug)]
pub struct Comparison<'a> {
    control: &'a ClusterControl,
    group_id: u64,
    /// The shard's generation in the map. `None` for the meta group.
    generation: Option<u64>,
    /// The keys that are left to compare.
    rest: KeyRange,
    /// The replicas that still take part.
    nodes: Vec<u64>,
    /// How far ahead of the replicas the index is chosen, so that a busy group has not passed it when they are asked.
    margin: u64,
    is_overtaken: bool,
    report: CheckReplicasResponse,
}

/// The digests of the same rows at the same index.
#[derive(Debug)]
struct Sample {
    index: u64,
    /// The digest of each node, with the node's incarnation.
    digests: BTreeMap<u64, (Digest, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// These nodes differ from the majority.
    Minority(Vec<u64>),
    Disputed,
}

impl ClusterControl {
    /// Begins a comparison of a group's rows in `range`.
    ///
    /// # Errors
    /// `NOT_FOUND` if there is no such group.
    pub fn compare_replicas(&self, group_id: u64, range: KeyRange) -> Result<Comparison<'_>> {
        let view = self.router.meta();
        let (nodes, generation, rest) = match view.shard(group_id) {
            Some(shard) => (
                shard.replicas.clone(),
                Some(shard.generation),
                range.within(&keys_of(shard)),
            ),
            None if group_id == META_GROUP => (view.present_nodes().collect(), None, range),
            None => return Err(reply::not_found(format!("the cluster has no group {group_id}"))),
        };
        Ok(Comparison {
            control: self,
            group_id,
            generation,
            rest,
            nodes,
            margin: 0,
            is_overtaken: false,
            report: Default::default(),
        })
    }

    /// Moves each of this node's disputes to the shards that now own its rows.
    pub fn reassign_disputes(&self) {
        let view = self.router.meta();
        let owners: Vec<(u64, KeyRange)> = view.shards().map(|shard| (shard.group_id, keys_of(shard))).collect();
        self.health.repair.reassign_disputes(&owners);
    }

    /// Serves a request for a hash of this node's rows.
    pub async fn serve_hash_rows(&self, request: HashRows) -> response::Kind {
        self.hash_rows(request)
            .await
            .map_or_else(response::Kind::Failed, response::Kind::RowHash)
    }

    /// Serves the report that one of this node's replicas is in the minority.
    pub fn serve_repair_replica(&self, request: RepairReplica) -> response::Kind {
        let repair = &self.health.repair;
        // Ignore a report about hashes that an earlier process of this node computed.
        if request.incarnation == repair.incarnation()
            && let Some(divergence) = request.divergence
        {
            repair.report_divergence(divergence);
        }
        response::Kind::Done(Done {})
    }

    async fn hash_rows(&self, request: HashRows) -> Result<RowHash> {
        let HashRows {
            group_id,
            index,
            start,
            end,
            bytes_max,
        } = request;
        let group = self.groups.group(group_id);
        let group = group.ok_or_else(|| reply::not_found(format!("this node has no replica of group {group_id}")))?;
        let hashed = match index {
            0 => Ok(None),
            _ => {
                group
                    .hash_rows(index, KeyRange::new(start, end), bytes_max.min(STEP_BYTES), INDEX_WAIT)
                    .await
            }
        };
        let digest = hashed.map_err(|error| unavailable(&error.to_string()))?;
        let digest = digest.map(
            |RowDigest {
                 hash,
                 rows,
                 bytes,
                 next,
                 voters,
             }| Digest {
                hash,
                rows,
                bytes,
                next,
                voters,
            },
        );
        let generation = group.extent().map_or(0, |extent| extent.generation);
        Ok(RowHash {
            digest,
            applied_index: group.applied(),
            incarnation: self.health.repair.incarnation(),
            generation,
        })
    }
}

impl Comparison<'_> {
    /// Returns the number of replicas that still take part.
    pub fn replicas(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the whole range has been compared.
    pub fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    /// If a step has failed because a replica has split beyond the shard's generation in the map, returns that
    /// generation. Another comparison can continue from the report's `next`, once the map has the split.
    pub fn overtaken_generation(&self) -> Option<u64> {
        if self.is_overtaken { self.generation } else { None }
    }

    /// Returns the results of all steps so far.
    pub fn into_report(self) -> CheckReplicasResponse {
        self.report
    }

    /// Compares the next few megabytes, and acts on a difference. Returns the number of bytes compared.
    ///
    /// # Errors
    /// `UNAVAILABLE` if no replica responds, or no reliable result was obtained. The step can be repeated.
    pub fn step(&mut self) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let (sample, verdict) = self.confirmed_sample().await?;
            // Continue where the shortest digest ends, so that no replica has rows that are never hashed.
            let digests = sample.digests.values().map(|(digest, _)| digest);
            let shortest = digests.min_by_key(|digest| (digest.next.is_empty(), digest.next.clone()));
            let Digest { next, rows, bytes, .. } = shortest.cloned().unwrap_or_default();
            let end = if next.is_empty() {
                self.rest.end.clone()
            } else {
                next.clone()
            };
            let compared = KeyRange::new(std::mem::replace(&mut self.rest.start, end.clone()), end);
            self.report.next = next;
            self.report.rows += rows;
            self.report.bytes += bytes;
            counter!("replica_check_bytes").increment(bytes);
            match verdict {
                Verdict::Equal => {}
                Verdict::Minority(nodes) => self.request_repairs(&sample, nodes).await,
                Verdict::Disputed => self.report_dispute(&sample, compared),
            }
            Ok(bytes)
        })
    }

    async fn confirmed_sample(&mut self) -> Result<(Sample, Verdict)> {
        let mut previous = Verdict::Equal;
        for _ in 0..SAMPLES_MAX {
            let sample = self.sample().await?;
            let verdict = sample.verdict();
            if verdict == Verdict::Equal || verdict == previous {
                return Ok((sample, verdict));
            }
            previous = verdict;
        }
        Err(unavailable(&format!(
            "comparing {} gave a different result each time; retry",
            group_name(self.group_id)
        )))
    }

    async fn sample(&mut self) -> Result<Sample> {
        let name = group_name(self.group_id);
        for _ in 0..ATTEMPTS_MAX {
            // With index 0, each replica only reports its applied index.
            let newest = self.ask_all(0).await.values().map(|reply| reply.applied_index).max();
            let newest = newest.ok_or_else(|| unavailable(&format!("no replica of {name} responds; retry")))?;
            let index = newest.saturating_add(self.margin);
            let replies = self.ask_all(index).await;
            if self
                .generation
                .is_some_and(|known| replies.values().any(|reply| reply.generation > known))
            {
                self.is_overtaken = true;
                self.report.next = self.rest.start.clone();
                return Err(unavailable(&format!("{name} has split during the comparison; retry")));
            }
            if replies
                .values()
                .any(|reply| reply.digest.is_none() && reply.applied_index >= index)
            {
                // A replica had already passed the index, so aim further ahead.
                self.margin = self.margin.saturating_mul(4).max(2);
            } else if replies.values().all(|reply| reply.digest.is_none()) {
                // No replica reached the index, so the group has become idle. Ask for its current index next.
                self.margin = 0;
            } else {
                let digest = |(node, reply): (u64, RowHash)| Some((node, (reply.digest?, reply.incarnation)));
                let digests: BTreeMap<_, _> = replies.into_iter().filter_map(digest).collect();
                self.skip_all_but(&digests);
                return Ok(Sample { index, digests });
            }
        }
        Err(unavailable(&format!(
            "the replicas of {name} could not be hashed at the same index; retry"
        )))
    }

    /// Asks each replica for a hash at `index`, and skips those that do not respond.
    async fn ask_all(&mut self, index: u64) -> BTreeMap<u64, RowHash> {
        let control = self.control;
        let KeyRange { start, end } = self.rest.clone();
        let request = HashRows {
            group_id: self.group_id,
            index,
            start,
            end,
            bytes_max: STEP_BYTES,
        };
        let Responses {
            by_node: replies,
            silent,
        } = ask_members(self.nodes.clone(), |node| ask(control, node, request.clone())).await;
        if !silent.is_empty() {
            tracing::debug!(group = self.group_id, ?silent, "the comparison skips some replicas");
        }
        self.skip_all_but(&replies);
        replies
    }

    fn skip_all_but<T>(&mut self, kept: &BTreeMap<u64, T>) {
        for node in self.nodes.extract_if(.., |node| !kept.contains_key(node)) {
            counter!("replica_check_skipped").increment(1);
            self.report.skipped.push(node);
        }
    }

    async fn request_repairs(&mut self, sample: &Sample, nodes: Vec<u64>) {
        let control = self.control;
        let group_id = self.group_id;
        let index = sample.index;
        tracing::error!(
            group = group_id,
            index,
            ?nodes,
            "replicas differ from the majority and will be repaired"
        );
        counter!("replica_check_differences", "outcome" => "repair").increment(1);
        let divergence = Divergence {
            group_id,
            index,
            node_ids: nodes.clone(),
        };
        let me = control.info.node_id;
        let request = |node: u64| RepairReplica {
            divergence: Some(divergence.clone()),
            incarnation: sample.digests.get(&node).map_or(0, |(_, incarnation)| *incarnation),
        };
        for node in nodes.iter().copied().filter(|node| *node != me) {
            // Ignore the result, because the node may restart before it responds. If the request is lost, the next
            // comparison repeats it.
            let kind = request::Kind::RepairReplica(request(node));
            drop(
                control
                    .router
                    .peers()
                    .ask(node, kind, Instant::now() + INDEX_WAIT)
                    .await,
            );
        }
        // This node's own repair comes last, because it stops the node immediately.
        if nodes.contains(&me) {
            control.serve_repair_replica(request(me));
        }
        self.nodes.retain(|node| !nodes.contains(node));
        self.report.diverged.extend(nodes);
    }

    fn report_dispute(&mut self, sample: &Sample, range: KeyRange) {
        let hashes: BTreeMap<u64, u64> = sample
            .digests
            .iter()
            .map(|(node, (digest, _))| (*node, digest.hash))
            .collect();
        let group = self.group_id;
        let index = sample.index;
        tracing::error!(
            group,
            index,
            ?hashes,
            "replicas differ and no majority agrees, so none is repaired"
        );
        counter!("replica_check_differences", "outcome" => "dispute").increment(1);
        self.control.health.repair.add_dispute(group, range);
        self.report.is_disputed = true;
    }
}

impl Sample {
    fn verdict(&self) -> Verdict {
        let digests = || self.digests.iter().map(|(node, (digest, _))| (*node, digest));
        let majorities = digests().filter_map(|(_, candidate)| {
            let (agreeing, others): (Vec<_>, Vec<_>) = digests().partition(|(_, digest)| *digest == candidate);
            let votes = agreeing
                .iter()
                .filter(|(node, _)| candidate.voters.contains(node))
                .count();
            let is_majority = agreeing.len() >= 2 && votes > candidate.voters.len() / 2;
            (is_majority || others.is_empty()).then(|| others.into_iter().map(|(node, _)| node).collect::<Vec<_>>())
        });
        match majorities.min_by_key(Vec::len) {
            Some(others) if others.is_empty() => Verdict::Equal,
            Some(others) => Verdict::Minority(others),
            None => Verdict::Disputed,
        }
    }
}

fn keys_of(shard: &Shard) -> KeyRange {
    let owned = slots::of_shard(shard);
    keys::slot_range(owned.start, owned.end)
}

async fn ask(control: &ClusterControl, node: u64, request: HashRows) -> std::result::Result<RowHash, String> {
    if node == control.info.node_id {
        return control.hash_rows(request).await.map_err(|rejection| rejection.message);
    }
    let peers = control.router.peers();
    if peers.health().member(node).is_down() {
        return Err("it is presumed down".to_string());
    }
    match peers
        .ask(node, request::Kind::HashRows(request), Instant::now() + CALL_TIMEOUT)
        .await
    {
        Ok(Some(response::Kind::RowHash(reply))) => Ok(reply),
        other => Err(reason_of(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict on nodes 1, 2, ... with these hashes. A hash of 0 means that the node was skipped.
    fn verdict(voters: u64, hashes: &[u64]) -> Verdict {
        let digest = |hash| {
            (
                Digest {
                    hash,
                    voters: (1..=voters).collect(),
                    ..Digest::default()
                },
                1,
            )
        };
        let hashes = (1..).zip(hashes).filter(|(_, hash)| **hash != 0);
        Sample {
            index: 1,
            digests: hashes.map(|(node, hash)| (node, digest(*hash))).collect(),
        }
        .verdict()
    }

    #[test]
    fn only_a_majority_of_the_voters_outvotes_a_replica() {
        assert_eq!(verdict(3, &[7, 7, 7]), Verdict::Equal);
        assert_eq!(verdict(3, &[7, 0, 0]), Verdict::Equal);
        assert_eq!(verdict(3, &[8, 7, 7]), Verdict::Minority(vec![1]));
        assert_eq!(verdict(5, &[7, 8, 7, 9, 7]), Verdict::Minority(vec![2, 4]));
        assert_eq!(
            verdict(3, &[7, 7, 0, 8]),
            Verdict::Minority(vec![4]),
            "a learner is repaired too"
        );
        assert_eq!(verdict(3, &[7, 8, 9]), Verdict::Disputed);
        assert_eq!(verdict(3, &[7, 8, 0]), Verdict::Disputed);
        assert_eq!(verdict(5, &[7, 7, 8, 0, 0]), Verdict::Disputed);
        assert_eq!(
            verdict(3, &[7, 8, 0, 7]),
            Verdict::Disputed,
            "a learner may be a copy of the wrong replica"
        );
        assert_eq!(verdict(1, &[7, 8]), Verdict::Disputed);
    }
}

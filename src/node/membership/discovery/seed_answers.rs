//! Decides from the seeds' responses in one round of discovery whether a cluster may be created, and by which node. It
//! does no I/O. `discovery.rs` calls it, and lists the rules.
//!
//! A *candidate* is a node that wants to create a cluster, and its *key* is a random id of its data directory.

use std::fmt;

use bristlecone_proto::node::{BootstrapSettings, Unjoined};
use bristlecone_proto::record::Candidate;
use bristlecone_runtime::planted;

use crate::membership::restored_start::describe_data;

/// The outcome of a join request that did not accept this node.
#[derive(Debug)]
pub(super) enum Answer {
    /// The seed is in no cluster.
    Unjoined(Box<Unjoined>),
    /// No node could be reached, for the given reason.
    Silent(String),
    /// The seed may be in a cluster, but gave this reason for not accepting the node.
    Other(String),
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unjoined(_) => f.write_str("it is not in a cluster either"),
            Self::Silent(reason) | Self::Other(reason) => f.write_str(reason),
        }
    }
}

/// The answers of one round.
#[derive(Debug, Default)]
pub(super) struct SeedAnswers(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    seed: String,
    /// One of the seed's addresses, or the seed itself if it could not be resolved.
    address: String,
    answer: Answer,
}

impl SeedAnswers {
    pub fn record(&mut self, seed: &str, address: &str, answer: Answer) {
        self.0.push(Entry {
            seed: seed.to_string(),
            address: address.to_string(),
            answer,
        });
    }

    /// Returns each seed's address and answer for the operator, except for the node with `own_key`.
    pub fn describe(&self, own_key: &str) -> Vec<(String, String)> {
        let others = self
            .entries()
            .filter(|entry| entry.unjoined().is_none_or(|(node, _)| node.key != own_key));
        let describe = |Entry { seed, address, answer }: &Entry| {
            (
                if seed == address {
                    seed.clone()
                } else {
                    format!("{seed} ({address})")
                },
                answer.to_string(),
            )
        };
        others.map(describe).collect()
    }

    /// Returns an address at which the node with `key` responded.
    pub fn address_of(&self, key: &str) -> Option<&str> {
        let entry = self
            .entries()
            .find(|entry| entry.unjoined().is_some_and(|(node, _)| node.key == key))?;
        Some(&entry.address)
    }

    /// Returns the nodes that want to create a cluster, including `me`, ordered by name.
    ///
    /// # Errors
    /// The reason to wait: a seed may be in a cluster, or two nodes are configured inconsistently.
    pub fn candidates(&self, me: &Candidate, settings: BootstrapSettings) -> Result<Vec<Candidate>, String> {
        let mut candidates = vec![me.clone()];
        for (node, unjoined) in self.entries().filter_map(Entry::unjoined) {
            let Some(theirs) = unjoined.settings else { continue };
            if theirs != settings {
                return Err(format!(
                    "{} has {}, but this node has {}",
                    name_of(node),
                    flags(theirs),
                    flags(settings)
                ));
            }
            if node.restore != me.restore {
                return Err(format!(
                    "{} has {}, but this node has {}; restore the same point on every first member",
                    name_of(node),
                    describe_data(node.restore.as_ref()),
                    describe_data(me.restore.as_ref())
                ));
            }
            match candidates.iter().find(|known| is_same_machine(known, node)) {
                None => candidates.push(node.clone()),
                Some(known) if known == node => {}
                Some(known) => {
                    return Err(format!(
                        "{} and {} have the same name, the same address, or copies of one data directory",
                        name_of(known),
                        name_of(node)
                    ));
                }
            }
        }
        let is_excused = |entry: &Entry| planted!(SilenceMeansEmpty) && entry.is_silent();
        if self
            .entries()
            .any(|entry| entry.unjoined().is_none() && !is_excused(entry))
        {
            return Err("no seed has accepted it, and not all have confirmed that they are in no cluster".to_string());
        }
        // Compare lengths first, so that n10 follows n9.
        candidates.sort_by_cached_key(|node| (name_and_address(node).0.len(), name_of(node)));
        Ok(candidates)
    }

    /// Checks that `me` is the node that must create a cluster of `candidates` now.
    ///
    /// # Errors
    /// The reason to wait.
    pub fn check_agreement(
        &self,
        me: &Candidate,
        settings: BootstrapSettings,
        candidates: &[Candidate],
    ) -> Result<(), String> {
        let found = candidates.len();
        let expect = settings.expect;
        if found < expect as usize {
            return Err(format!(
                "the seeds lead to only {found} of {expect} nodes with --bootstrap-expect {expect}"
            ));
        }
        let keys = keys(candidates);
        let unjoined = self.entries().filter_map(Entry::unjoined);
        for (node, theirs) in unjoined.filter(|(node, theirs)| theirs.settings.is_some() && node.key != me.key) {
            if theirs.reached.is_empty() {
                return Err(format!("{} has not heard from all of its own seeds", name_of(node)));
            }
            if theirs.reached != keys {
                return Err(format!(
                    "the --join list of {} leads to other nodes than this node's",
                    name_of(node)
                ));
            }
        }
        match candidates.first() {
            Some(first) if first.key != me.key => Err(format!("waiting for {} to create the cluster", name_of(first))),
            _ => Ok(()),
        }
    }

    /// Returns the entries that count. A name often has both IPv4 and IPv6 addresses while the nodes listen on only one
    /// kind, so if a seed responds only in one address family, its addresses in the other family are ignored.
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(|entry| {
            let responsive = || {
                self.0
                    .iter()
                    .filter(|other| other.seed == entry.seed && !other.is_silent())
            };
            responsive().next().is_none() || responsive().any(|other| other.is_ipv6() == entry.is_ipv6())
        })
    }
}

impl Entry {
    fn unjoined(&self) -> Option<(&Candidate, &Unjoined)> {
        let Answer::Unjoined(unjoined) = &self.answer else {
            return None;
        };
        Some((unjoined.candidate.as_ref()?, unjoined))
    }

    fn is_silent(&self) -> bool {
        matches!(self.answer, Answer::Silent(_))
    }

    fn is_ipv6(&self) -> bool {
        self.address.starts_with('[')
    }
}

/// Returns the sorted keys of `candidates`.
pub(super) fn keys(candidates: &[Candidate]) -> Vec<String> {
    let mut keys: Vec<String> = candidates.iter().map(|node| node.key.clone()).collect();
    keys.sort();
    keys
}

/// Returns whether two records describe the same machine, which may have moved or lost its disk in between.
pub(super) fn is_same_machine(one: &Candidate, other: &Candidate) -> bool {
    let (name, address) = name_and_address(one);
    let (other_name, other_address) = name_and_address(other);
    one.key == other.key || address == other_address || (!name.is_empty() && name == other_name)
}

/// Describes a node for the operator.
pub(super) fn name_of(node: &Candidate) -> String {
    match name_and_address(node) {
        ("", address) => format!("the node at {address}"),
        (name, address) => format!("{name} at {address}"),
    }
}

fn name_and_address(node: &Candidate) -> (&str, &str) {
    node.member
        .as_ref()
        .map_or(("", ""), |member| (&member.name, &member.internal_address))
}

fn flags(
    BootstrapSettings {
        expect,
        shards,
        replication_factor,
    }: BootstrapSettings,
) -> String {
    format!("--bootstrap-expect {expect} --replication-factor {replication_factor} ({shards} shards)")
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::record::Member;

    use super::*;

    const THREE: BootstrapSettings = BootstrapSettings {
        expect: 3,
        shards: 3,
        replication_factor: 3,
    };

    fn node(name: char) -> Candidate {
        let member = Member {
            name: name.into(),
            internal_address: format!("{name}:1"),
            ..Member::default()
        };
        Candidate {
            key: name.into(),
            member: Some(member),
            ..Candidate::default()
        }
    }

    fn empty(name: char, reached: &str) -> Unjoined {
        Unjoined {
            candidate: Some(node(name)),
            settings: Some(THREE),
            reached: reached.chars().map(String::from).collect(),
        }
    }

    /// Returns the answers for one name with an IPv4 address for each of `nodes`.
    fn answers_of(nodes: impl IntoIterator<Item = Unjoined>) -> SeedAnswers {
        let mut answers = SeedAnswers::default();
        for (number, node) in nodes.into_iter().enumerate() {
            answers.record("all:1", &format!("10.0.0.{number}:1"), Answer::Unjoined(Box::new(node)));
        }
        answers
    }

    fn verdict(answers: &SeedAnswers, me: char) -> String {
        let candidates = answers.candidates(&node(me), THREE);
        candidates
            .and_then(|all| answers.check_agreement(&node(me), THREE, &all))
            .err()
            .unwrap_or("create".into())
    }

    #[test]
    fn the_first_node_creates_the_cluster_once_all_agree() {
        let with = |third: Unjoined| answers_of([empty('b', "abc"), empty('a', "abc"), empty('b', "abc"), third]);
        let restored = Candidate {
            restore: Some(Default::default()),
            ..node('c')
        };
        let clone = Candidate {
            key: "b".into(),
            ..node('c')
        };
        for (third, me, expected) in [
            (empty('c', "abc"), 'a', "create"),
            (empty('c', "abc"), 'b', "waiting for a at a:1"),
            (empty('c', "abc"), 'd', "leads to other nodes"),
            (empty('c', "cde"), 'a', "--join list of c at c:1"),
            (empty('c', ""), 'a', "has not heard from all"),
            (empty('a', "abc"), 'a', "only 2 of 3"),
            (
                Unjoined {
                    settings: None,
                    ..empty('c', "")
                },
                'a',
                "only 2 of 3",
            ),
            (
                Unjoined {
                    settings: Some(BootstrapSettings { expect: 2, ..THREE }),
                    ..empty('c', "")
                },
                'a',
                "expect 2",
            ),
            (
                Unjoined {
                    candidate: Some(restored),
                    ..empty('c', "abc")
                },
                'a',
                "this node has no restored data",
            ),
            (
                Unjoined {
                    candidate: Some(clone),
                    ..empty('c', "abc")
                },
                'a',
                "copies of one data directory",
            ),
        ] {
            let verdict = verdict(&with(third), me);
            assert!(verdict.contains(expected), "{expected}: {verdict}");
        }
    }

    #[test]
    fn silence_blocks_unless_it_is_an_unused_address_family() {
        for (seed, address, answer, creates) in [
            ("all:1", "[::1]:1", Answer::Silent(String::new()), true),
            ("all:1", "[::1]:1", Answer::Other(String::new()), false),
            ("all:1", "10.0.0.9:1", Answer::Silent(String::new()), false),
            ("other:1", "[::1]:1", Answer::Silent(String::new()), false),
        ] {
            let mut answers = answers_of(['a', 'b', 'c'].map(|name| empty(name, "abc")));
            answers.record(seed, address, answer);
            assert_eq!(verdict(&answers, 'a') == "create", creates, "{seed} {address}");
        }
    }
}

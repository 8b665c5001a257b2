//! Decides from the command line which tests run. Nothing here does I/O.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};

use crate::declaration::{Test, Tier};
use crate::parts::{self, Kind, Part};

/// CI runs one of this many shares of the long tests.
const ROTATION_SHARES: usize = 12;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Run the second tier: real processes under faults, all SDKs, a browser, comparisons with Temporal, and lints.
    /// Without a PART, add a twelfth of the third tier, chosen by the commit. Many of these tests need root
    #[arg(long)]
    ci: bool,
    /// Run the third tier, in its short form
    #[arg(long)]
    long: bool,
    /// Run all tiers in their long form, which takes hours: a release build, 2,000 seeds, and 20 rounds of each fault.
    /// This enforces the latency and throughput targets
    #[arg(long)]
    pub full: bool,
    /// Run only the Kth of N shares of the second and third tiers, to divide them among N machines
    #[arg(long, value_name = "K/N", default_value = "1/1")]
    shard: Share,
    /// Run only these parts. FILTER is text that a test's name must contain, as in cluster/dns:: or python/test_search
    #[arg(value_name = "PART[/FILTER]")]
    parts: Vec<NamedPart>,
}

/// The tests that a run includes.
#[derive(Debug)]
pub struct Selection {
    tiers: Vec<Tier>,
    /// Empty if all parts run.
    pub parts: Vec<NamedPart>,
    pub shard: Share,
    /// The share of the long tests that is added to the second tier.
    pub rotation: Option<Share>,
}

/// A part on the command line, with the text that the names of its tests must contain.
#[derive(Debug, Clone)]
pub struct NamedPart {
    pub part: &'static Part,
    filter: String,
}

/// One of `count` disjoint shares of a list. They are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub number: usize,
    pub count: usize,
}

impl Selection {
    /// `commit_number` chooses the rotating share. Fails if a part is named twice.
    pub fn new(arguments: &Arguments, commit_number: usize) -> Result<Self> {
        for named in &arguments.parts {
            let mentions = arguments.parts.iter().filter(|other| other.part == named.part);
            ensure!(mentions.count() == 1, "the part {} is named twice", named.part.name);
        }

        let runs_all_parts = arguments.parts.is_empty();
        let tiers = match arguments {
            Arguments { full: true, .. } => vec![Tier::Quick, Tier::Ci, Tier::Long],
            Arguments {
                ci: true, long: true, ..
            } => vec![Tier::Ci, Tier::Long],
            Arguments { ci: true, .. } => vec![Tier::Ci],
            Arguments { long: true, .. } => vec![Tier::Long],
            _ if runs_all_parts => vec![Tier::Quick],
            _ => vec![Tier::Quick, Tier::Ci],
        };
        let rotation = if runs_all_parts && tiers == [Tier::Ci] {
            Some(Share {
                number: commit_number % ROTATION_SHARES + 1,
                count: ROTATION_SHARES,
            })
        } else {
            None
        };

        Ok(Self {
            tiers,
            parts: arguments.parts.clone(),
            shard: arguments.shard,
            rotation,
        })
    }

    pub fn has_tier(&self, tier: Tier) -> bool {
        self.tiers.contains(&tier)
    }

    pub fn has_part(&self, part: &str) -> bool {
        self.filter_of(part).is_some()
    }

    /// Returns the text that the names of the part's tests must contain, or `None` if the part does not run.
    pub fn filter_of(&self, part: &str) -> Option<&str> {
        if self.parts.is_empty() {
            return Some("");
        }
        let named = self.parts.iter().find(|named| named.part.name == part)?;
        Some(&named.filter)
    }

    /// Returns the tests of the second and third tiers that run. `tests` must have the same order on every machine.
    pub fn select(&self, mut tests: Vec<Test>) -> Vec<Test> {
        tests.retain(|test| test.tier != Tier::Quick && self.matches(test));

        let (mut selected, mut others): (Vec<_>, Vec<_>) = tests.into_iter().partition(|test| self.has_tier(test.tier));
        if let Some(rotation) = self.rotation {
            others.retain(|test| test.rotates);
            selected.extend(rotation.of(others));
        }
        self.shard.of(selected)
    }

    fn matches(&self, test: &Test) -> bool {
        let Some(filter) = self.filter_of(test.part.name) else {
            return false;
        };
        // A Python suite passes the filter on to pytest.
        test.part.kind == Kind::Python || test.path.contains(filter)
    }
}

impl FromStr for NamedPart {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, filter) = text.split_once('/').unwrap_or((text, ""));
        let part = parts::named(name).context("there is no such part")?;
        Ok(Self {
            part,
            filter: filter.to_owned(),
        })
    }
}

impl fmt::Display for NamedPart {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.filter.is_empty() {
            write!(formatter, "{}", self.part.name)
        } else {
            write!(formatter, "{}/{}", self.part.name, self.filter)
        }
    }
}

impl Share {
    fn of(self, tests: Vec<Test>) -> Vec<Test> {
        tests.into_iter().skip(self.number - 1).step_by(self.count).collect()
    }
}

impl FromStr for Share {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (number, count) = text.split_once('/').context("expected K/N")?;
        let share = Self {
            number: number.parse()?,
            count: count.parse()?,
        };
        ensure!((1..=share.count).contains(&share.number), "K must be from 1 to N");
        Ok(share)
    }
}

impl fmt::Display for Share {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.count)
    }
}

#[cfg(test)]
pub mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    pub fn selection(line: &str, commit_number: usize) -> Result<Selection> {
        let command = Arguments::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace())?;
        Selection::new(&Arguments::from_arg_matches(&matches)?, commit_number)
    }

    fn selected(line: &str, commit_number: usize) -> Vec<String> {
        let declared = [
            ("cluster", "dns::tier_ci"),
            ("cluster", "tls::tier_ci::idle"),
            ("cluster", "large::tier_long"),
            ("faults", "hours::tier_long::no_rotation"),
            ("faults", "power::tier_long"),
            ("sim", "seeds::tier_quick"),
            ("suites", "check::clippy::tier_ci"),
            ("suites", "python::ci::tier_ci"),
        ];
        let tests = declared.map(|(program, path)| Test::parse(program, path).unwrap().unwrap());
        let tests = selection(line, commit_number).unwrap().select(tests.into());
        tests.into_iter().map(|test| test.name).collect()
    }

    #[test]
    fn flags_and_parts_choose_the_tiers() {
        assert!(selected("", 0).is_empty());
        assert_eq!(selected("cluster", 0), ["cluster/dns", "cluster/tls"]);
        assert_eq!(selected("--long cluster", 0), ["cluster/large"]);
        assert_eq!(selected("--ci --long cluster", 0).len(), 3);
        assert_eq!(selected("--full", 0).len(), 7);
        assert!(selection("cluster", 0).unwrap().has_tier(Tier::Quick));
        assert!(!selection("--ci", 0).unwrap().has_tier(Tier::Quick));
    }

    #[test]
    fn a_filter_selects_rust_tests_and_is_left_to_python_suites() {
        assert_eq!(
            selected("cluster/dns python/test_search check/sources", 0),
            ["cluster/dns", "suites/python::ci"]
        );
    }

    #[test]
    fn a_whole_rotation_runs_each_rotating_test_once() {
        let all: Vec<String> = (0..ROTATION_SHARES)
            .flat_map(|commit| selected("--ci", commit))
            .collect();
        let runs = |test: &str| all.iter().filter(|name| *name == test).count();
        assert_eq!(runs("cluster/dns"), ROTATION_SHARES);
        assert_eq!(runs("cluster/large"), 1);
        assert_eq!(runs("faults/power"), 1);
        assert_eq!(runs("faults/hours"), 0);
    }

    #[test]
    fn the_shards_together_run_each_test_once() {
        let mut sharded: Vec<String> = (1..=3)
            .flat_map(|shard| selected(&format!("--full --shard {shard}/3"), 0))
            .collect();
        let mut all = selected("--full", 0);
        sharded.sort();
        all.sort();
        assert_eq!(sharded, all);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "clutser",
            "cluster/a cluster/b",
            "--shard 0/2",
            "--shard 3/2",
            "--shard 1",
        ] {
            assert!(selection(line, 0).is_err(), "{line}");
        }
    }
}

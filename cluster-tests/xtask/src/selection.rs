//! Decides from the command line which tests run. Nothing here does I/O.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};

use crate::areas::{self, Area};
use crate::declaration::{Test, Tier};
use crate::parts::{self, Kind, Part};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Run the second tier: the simulation's scenarios and planted bugs, lints, and a thin layer of real processes
    /// under faults, with each SDK and a browser. Many of these tests need root
    #[arg(long)]
    ci: bool,
    /// Run the long tier, in its short form and with a new seed. BRISTLECONE_SEED chooses the seed
    #[arg(long)]
    long: bool,
    /// Run the long tests of an area, and with --ci also its tests of the second tier. May be repeated
    #[arg(long = "area", value_name = "AREA", value_parser = areas::named)]
    areas: Vec<&'static Area>,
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
    /// The parts on the command line, each of which must have a test that runs.
    pub parts: Vec<NamedPart>,
    /// Those parts, and the parts of the areas. Empty if all parts run.
    included: Vec<NamedPart>,
    pub shard: Share,
}

/// A part on the command line, with the text that the names of its tests must contain.
#[derive(Debug, Clone)]
pub struct NamedPart {
    pub part: &'static Part,
    pub filter: String,
}

/// One of `count` disjoint shares of a list. They are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub number: usize,
    pub count: usize,
}

impl Selection {
    /// Fails if a part with quick tests is named twice, because a filter that matches none would go unnoticed.
    pub fn new(arguments: &Arguments) -> Result<Self> {
        for named in arguments.parts.iter().filter(|named| named.part.has_quick_tests()) {
            let mentions = arguments.parts.iter().filter(|other| other.part == named.part);
            ensure!(
                mentions.count() == 1,
                "the part {} takes only one filter",
                named.part.name
            );
        }

        let has_long = arguments.long || !arguments.areas.is_empty();
        let tiers = match (arguments.ci, has_long) {
            _ if arguments.full => vec![Tier::Quick, Tier::Ci, Tier::Long],
            (true, true) => vec![Tier::Ci, Tier::Long],
            (true, false) => vec![Tier::Ci],
            (false, true) => vec![Tier::Long],
            (false, false) if arguments.parts.is_empty() => vec![Tier::Quick],
            (false, false) => vec![Tier::Quick, Tier::Ci],
        };

        let mut included = arguments.parts.clone();
        included.extend(arguments.areas.iter().flat_map(|area| area.parts()));
        Ok(Self {
            tiers,
            parts: arguments.parts.clone(),
            included,
            shard: arguments.shard,
        })
    }

    pub fn has_tier(&self, tier: Tier) -> bool {
        self.tiers.contains(&tier)
    }

    /// Returns the texts of which the name of a test in `part` must contain one. Empty if the part does not run.
    pub fn filters_of(&self, part: &str) -> Vec<&str> {
        let named = self.included.iter().filter(|named| named.part.name == part);
        let filters: Vec<&str> = named.map(|named| named.filter.as_str()).collect();
        if self.included.is_empty() || filters.contains(&"") {
            vec![""]
        } else {
            filters
        }
    }

    /// Returns a line PART/FILTER for each filter, as `cluster-tests/harness/plugin.py` reads them.
    pub fn filter_lines(&self) -> String {
        let mut lines = Vec::new();
        for part in parts::ALL {
            let filters = self.filters_of(part.name);
            lines.extend(filters.iter().map(|filter| format!("{}/{filter}", part.name)));
        }
        lines.join("\n")
    }

    /// Like [`Self::filters_of`], for the part's tests of the quick tier.
    pub fn quick_filters_of(&self, part: &str) -> Vec<&str> {
        let is_seeded = parts::named(part).is_some_and(|part| part.kind == Kind::Seeded);
        if self.has_tier(Tier::Quick) || (is_seeded && self.has_tier(Tier::Long)) {
            self.filters_of(part)
        } else {
            Vec::new()
        }
    }

    /// Returns the tests of the second and third tiers that run. `tests` must have the same order on every machine.
    pub fn select(&self, mut tests: Vec<Test>) -> Vec<Test> {
        tests.retain(|test| test.tier != Tier::Quick && self.has_tier(test.tier) && self.matches(test));
        self.shard.of(tests)
    }

    fn matches(&self, test: &Test) -> bool {
        // A Python suite applies the filters to its own tests.
        let is_match = |filter: &&str| test.part.kind == Kind::Python || test.path.contains(filter);
        self.filters_of(test.part.name).iter().any(is_match)
    }
}

impl FromStr for NamedPart {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, filter) = text.split_once('/').unwrap_or((text, ""));
        let part = parts::named(name).context("there is no such part; `scripts/test help` lists them")?;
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

#[cfg(test)]
pub mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    pub fn selection(line: &str) -> Result<Selection> {
        let command = Arguments::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace())?;
        Selection::new(&Arguments::from_arg_matches(&matches)?)
    }

    fn selected(line: &str) -> Vec<String> {
        let declared = [
            ("cluster", "dns::tier_ci"),
            ("cluster", "tls::tier_ci::idle"),
            ("cluster", "large::tier_long"),
            ("faults", "hours::tier_long"),
            ("faults", "power::all::tier_long"),
            ("sim", "seeds::tier_quick"),
            ("suites", "check::clippy::tier_ci"),
            ("suites", "python::ci::tier_ci"),
        ];
        let tests = declared.map(|(program, path)| Test::parse(program, path).unwrap().unwrap());
        let tests = selection(line).unwrap().select(tests.into());
        tests.into_iter().map(|test| test.name).collect()
    }

    #[test]
    fn flags_and_parts_choose_the_tiers() {
        assert!(selected("").is_empty());
        assert_eq!(selected("cluster"), ["cluster/dns", "cluster/tls"]);
        assert_eq!(selected("--long cluster"), ["cluster/large"]);
        assert_eq!(selected("--ci --long cluster").len(), 3);
        assert_eq!(selected("--full").len(), 7);
        assert!(selection("cluster").unwrap().has_tier(Tier::Quick));
        assert!(!selection("--ci").unwrap().has_tier(Tier::Quick));
    }

    #[test]
    fn a_filter_selects_rust_tests_and_is_left_to_python_suites() {
        assert_eq!(
            selected("cluster/dns python/test_search check/sources"),
            ["cluster/dns", "suites/python::ci"]
        );
    }

    #[test]
    fn the_second_tier_has_no_long_test() {
        assert_eq!(
            selected("--ci"),
            [
                "cluster/dns",
                "cluster/tls",
                "suites/check::clippy",
                "suites/python::ci"
            ]
        );
    }

    #[test]
    fn the_filters_of_a_part_add_up() {
        assert_eq!(selected("cluster/dns cluster/tls"), ["cluster/dns", "cluster/tls"]);
        assert_eq!(selection("python/a python").unwrap().filters_of("python"), [""]);
    }

    #[test]
    fn an_area_selects_its_long_tests() {
        assert_eq!(selected("--area storage"), ["faults/power::all"]);
        assert_eq!(
            selected("--area storage cluster/large"),
            ["cluster/large", "faults/power::all"]
        );
    }

    #[test]
    fn the_long_tier_repeats_only_the_seeded_parts_of_the_quick_tier() {
        let long = selection("--long").unwrap();
        assert_eq!(long.quick_filters_of("fuzz"), [""]);
        assert!(long.quick_filters_of("tidy").is_empty());
        assert!(selection("--ci").unwrap().quick_filters_of("fuzz").is_empty());
    }

    #[test]
    fn the_shards_together_run_each_test_once() {
        let mut sharded: Vec<String> = (1..=3)
            .flat_map(|shard| selected(&format!("--full --shard {shard}/3")))
            .collect();
        let mut all = selected("--full");
        sharded.sort();
        all.sort();
        assert_eq!(sharded, all);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "clutser",
            "--area clutser",
            "unit/a unit/b",
            "--shard 0/2",
            "--shard 3/2",
            "--shard 1",
        ] {
            assert!(selection(line).is_err(), "{line}");
        }
    }
}

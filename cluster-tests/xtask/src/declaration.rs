//! Reads a test's `#[tier]` declaration.
//!
//! Nextest can schedule tests only by name, so the attribute appends its arguments to the name of the test, as in
//! `dns::resolves::tier_ci::idle::needs_root`. `cluster-tests/tier` explains the words.

use anyhow::{Context, Result, bail};

use crate::parts::{self, Part, SUITES_PROGRAM};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    Quick,
    Ci,
    Long,
}

/// How a test shares the machine with other tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    Busy,
    Idle,
    Alone,
    Background,
}

/// A test and its declaration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Test {
    /// The name in reports, such as `cluster/dns::resolves`.
    pub name: String,
    /// The name within its program, including the declaration.
    pub path: String,
    pub part: &'static Part,
    pub tier: Tier,
    pub class: Class,
    pub is_in_memory: bool,
    pub needs: Vec<String>,
}

impl Test {
    /// Returns `None` for a plain `#[test]`. Fails if a word of the declaration or the test's part is unknown.
    pub fn parse(program: &str, path: &str) -> Result<Option<Self>> {
        let Some((function, declaration)) = path.split_once("::tier_") else {
            return Ok(None);
        };
        let mut words = declaration.split("::");
        let tier = match words.next() {
            Some("quick") => Tier::Quick,
            Some("ci") => Tier::Ci,
            Some("long") => Tier::Long,
            _ => bail!("the test {path} has an unknown tier"),
        };

        let part_name = match function.split_once("::") {
            Some((module, _)) if program == SUITES_PROGRAM => module,
            _ => program,
        };
        let part = parts::named(part_name)
            .with_context(|| format!("the part {part_name} is unknown: add it to cluster-tests/xtask/src/parts.rs"))?;

        let mut test = Self {
            name: format!("{program}/{function}"),
            path: path.to_owned(),
            part,
            tier,
            class: Class::Busy,
            is_in_memory: false,
            needs: Vec::new(),
        };
        for word in words {
            match word {
                "idle" => test.class = Class::Idle,
                "alone" => test.class = Class::Alone,
                "background" => test.class = Class::Background,
                "in_memory" => test.is_in_memory = true,
                // Only nextest's configuration uses this word.
                "slow" => {}
                _ => match word.strip_prefix("needs_") {
                    Some(need) => test.needs.push(need.to_owned()),
                    None => bail!("the test {path} declares the unknown word {word}"),
                },
            }
        }
        Ok(Some(test))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_every_word() {
        let path = "disks::hang::tier_long::alone::in_memory::slow::needs_go_sdk::needs_root";
        let expected = Test {
            name: "faults/disks::hang".into(),
            path: path.into(),
            part: parts::named("faults").unwrap(),
            tier: Tier::Long,
            class: Class::Alone,
            is_in_memory: true,
            needs: vec!["go_sdk".into(), "root".into()],
        };
        assert_eq!(Test::parse("faults", path).unwrap(), Some(expected));
    }

    #[test]
    fn a_suite_belongs_to_the_part_of_its_module() {
        let test = Test::parse("suites", "console::ci::tier_ci").unwrap().unwrap();
        assert_eq!(test.part.name, "console");
    }

    #[test]
    fn a_plain_test_has_no_declaration() {
        assert_eq!(Test::parse("sim", "stale_read_is_not_linearizable").unwrap(), None);
    }

    #[test]
    fn unknown_words_and_parts_are_errors() {
        assert!(Test::parse("cluster", "a::tier_weekly").is_err());
        assert!(Test::parse("cluster", "a::tier_ci::lonely").is_err());
        assert!(Test::parse("suites", "cobol::ci::tier_ci").is_err());
    }
}

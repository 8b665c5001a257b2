//! Finds the environment variables that a flag on the command line overrides.
//!
//! # Contract
//! clap lets a flag override its own variable. This module also lets it override the variable of every flag that it
//! conflicts with, so that `--api-key-file` works while `TEMPORAL_API_KEY` is set.
//!
//! Most conflicts come from the command's definition. Conflicts that depend on a value or on a configuration file are
//! unknown to clap, and come from the `ALTERNATIVES` tables. The command itself must still reject two conflicting
//! flags, or two conflicting variables.

use std::ffi::{OsStr, OsString};

use bristlecone_node::server::settings;
use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::connection;

/// One side of a conflict.
#[derive(Debug, Clone, Copy)]
struct Side<'a> {
    arg: &'a Arg,
    /// The value with which a boolean flag conflicts. `None` if any use of the flag conflicts.
    only_if: Option<bool>,
}

/// Returns the names of the variables to ignore when `argv` is parsed. `value` looks up a variable.
pub(super) fn overridden_variables(
    root: Command,
    argv: &[OsString],
    value: &dyn Fn(&OsStr) -> Option<OsString>,
) -> Vec<OsString> {
    // This pass only finds the given flags. The caller's pass reports any error.
    let mut root = root.ignore_errors(true);
    let Ok(matches) = root.try_get_matches_from_mut(argv) else {
        return Vec::new();
    };
    let (command, matches) = innermost(&root, &matches);
    let overridden = conflicts(command)
        .into_iter()
        .filter(|(flag, _)| flag.is_given(matches));
    let variables = overridden.filter_map(|(_, other)| {
        other
            .arg
            .get_env()
            .filter(|name| value(name).is_some_and(|value| other.applies_to(&value)))
    });
    variables.map(OsStr::to_owned).collect()
}

/// Returns the subcommand that was selected, and its arguments.
pub(super) fn innermost<'a>(command: &'a Command, matches: &'a ArgMatches) -> (&'a Command, &'a ArgMatches) {
    match matches
        .subcommand()
        .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)))
    {
        Some((command, matches)) => innermost(command, matches),
        None => (command, matches),
    }
}

/// Returns each pair of conflicting flags of a built command, in both orders.
fn conflicts(command: &Command) -> Vec<(Side<'_>, Side<'_>)> {
    let mut pairs = Vec::new();
    for arg in command.get_arguments() {
        let others = command.get_arg_conflicts_with(arg);
        let others = others
            .iter()
            .filter_map(|other| Side::find(command, other.get_id().as_str()));
        pairs.extend(others.map(|other| (Side { arg, only_if: None }, other)));
    }
    let mut add = |ones: &[&str], others: &[&str]| {
        for one in ones.iter().filter_map(|id| Side::find(command, id)) {
            let others = others.iter().filter_map(|id| Side::find(command, id));
            pairs.extend(others.filter(|other| other.arg != one.arg).map(|other| (one, other)));
        }
    };
    for group in command.get_groups().filter(|group| !(*group).clone().is_multiple()) {
        let ids: Vec<&str> = group.get_args().map(clap::Id::as_str).collect();
        add(&ids, &ids);
    }
    for (ones, others) in connection::ALTERNATIVES.iter().chain(settings::ALTERNATIVES) {
        add(ones, others);
    }
    pairs
        .into_iter()
        .flat_map(|(one, other)| [(one, other), (other, one)])
        .collect()
}

impl<'a> Side<'a> {
    /// Finds the flag for an entry such as `http_port` or `no_http=true`.
    fn find(command: &'a Command, entry: &str) -> Option<Self> {
        let (id, only_if) = entry
            .split_once('=')
            .map_or((entry, None), |(id, value)| (id, Some(value == "true")));
        command
            .get_arguments()
            .find(|arg| arg.get_id() == id)
            .map(|arg| Self { arg, only_if })
    }

    fn is_given(self, matches: &ArgMatches) -> bool {
        let id = self.arg.get_id().as_str();
        matches.value_source(id) == Some(ValueSource::CommandLine)
            && matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .all(|value| self.applies_to(value))
    }

    fn applies_to(self, value: &OsStr) -> bool {
        self.only_if.is_none()
            || self.only_if == BoolishValueParser::new().parse_ref(&Command::new(""), None, value).ok()
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;
    use crate::grammar::commands;

    /// Returns the variables that `line` overrides if all variables have `value`.
    fn overridden(line: &str, value: &str) -> Vec<OsString> {
        let argv: Vec<OsString> = ["bristlecone"]
            .into_iter()
            .chain(line.split(' '))
            .map(OsString::from)
            .collect();
        overridden_variables(Cli::command(), &argv, &|_| Some(value.into()))
    }

    #[test]
    fn a_flag_overrides_the_variable_of_every_conflicting_flag() {
        let value_of = |side: &Side<'_>| side.only_if.map_or_else(|| "1".to_owned(), |value| value.to_string());
        let mut checked = 0;
        for (path, command) in commands() {
            for (flag, other) in conflicts(&command) {
                let (Some(long), Some(variable)) = (flag.arg.get_long(), other.arg.get_env()) else {
                    continue;
                };
                let takes_value = flag.arg.get_action().takes_values();
                let word = if takes_value {
                    format!("--{long}={}", value_of(&flag))
                } else {
                    format!("--{long}")
                };
                let argv = [OsString::from(&path), OsString::from(&word)];
                let found = overridden_variables(command.clone(), &argv, &|_| Some(value_of(&other).into()));
                assert!(
                    found.iter().any(|name| name == variable),
                    "{path} {word} leaves {}",
                    variable.display()
                );
                checked += 1;
            }
        }
        assert!(checked > 100, "{checked}");
    }

    #[test]
    fn flags_whose_names_are_alternatives_conflict() {
        for (path, command) in commands() {
            let pairs = conflicts(&command);
            let stem = |arg: &Arg| {
                let id = arg.get_id().as_str();
                ["_file", "_path", "_data"]
                    .iter()
                    .find_map(|suffix| id.strip_suffix(suffix))
                    .unwrap_or(id)
                    .to_owned()
            };
            for one in command.get_arguments() {
                for other in command
                    .get_arguments()
                    .filter(|other| *other != one && stem(other) == stem(one))
                {
                    let is_declared = pairs.iter().any(|(a, b)| a.arg == one && b.arg == other);
                    assert!(
                        is_declared,
                        "{path}: {} and {} must conflict",
                        one.get_id(),
                        other.get_id()
                    );
                }
            }
        }
    }

    #[test]
    fn the_tables_name_existing_flags() {
        let root = Cli::command();
        for (name, table) in [("doctor", connection::ALTERNATIVES), ("start", settings::ALTERNATIVES)] {
            let command = root.find_subcommand(name).expect(name);
            for entry in table.iter().flat_map(|(ones, others)| ones.iter().chain(*others)) {
                assert!(Side::find(command, entry).is_some(), "{name} has no {entry}");
            }
        }
    }

    #[test]
    fn only_conflicting_values_are_overridden() {
        assert_eq!(overridden("auth whoami --api-key-file f", "x"), ["TEMPORAL_API_KEY"]);
        assert_eq!(overridden("start --no-http", "1"), ["BRISTLECONE_HTTP_PORT"]);
        assert!(overridden("start --no-http=false", "1").is_empty());
        assert_eq!(overridden("auth whoami --tls-server-name n1", "0"), ["TEMPORAL_TLS"]);
        assert!(overridden("auth whoami --tls-server-name n1", "true").is_empty());
    }
}

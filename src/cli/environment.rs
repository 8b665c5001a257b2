//! Parses the command line together with the environment variables that can supply flag values.
//!
//! # Contract
//! A variable counts as unset if it is empty or holds a Kubernetes service link: a service `bristlecone-metrics` sets
//! `BRISTLECONE_METRICS_PORT=tcp://10.0.0.1:9090` in every pod of its namespace. Any other invalid value is an error
//! that names the variable. A variable is also ignored if a conflicting flag [overrides](super::overrides) it.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::num::NonZero;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, Parser};

use super::overrides::{innermost, overridden_variables};

/// The shortest value of a variable that `annotate` searches for in an error message. Shorter values, such as `false`,
/// match by coincidence.
const DISTINCTIVE_BYTES_MIN: usize = 6;

/// The variables that supplied a value to the command being run.
#[derive(Debug, Default)]
pub(super) struct Variables(Vec<Variable>);

#[derive(Debug)]
struct Variable {
    name: String,
    flag: String,
    values: Vec<String>,
}

/// Parses the command line together with the environment.
///
/// # Errors
/// The parser's error (which may be a request for help), and the variable that caused it, if one did.
pub(super) fn parse<P: Parser>(argv: &[OsString]) -> Result<(P, Variables), (clap::Error, Option<String>)> {
    let overridden = overridden_variables(P::command(), argv, &value);
    let applies = |name: &OsStr| value(name).is_some() && overridden.iter().all(|other| other != name);
    // Remove the ignored variables from the command's definition. A variable that is not set at all stays in it, so
    // that the help shows the variable.
    let mut command = retain(P::command(), &|name| applies(name) || std::env::var_os(name).is_none());
    let matches = command
        .try_get_matches_from_mut(argv)
        .map_err(|error| (error, culprit::<P>(argv, &applies)))?;
    let parsed = P::from_arg_matches(&matches).map_err(|error| (error, None))?;
    Ok((parsed, Variables::used(&command, &matches)))
}

/// Logs each variable of a command that is ignored because it holds a service link.
pub(super) fn log_service_links<A: clap::Args>() {
    for name in A::augment_args(Command::new(""))
        .get_arguments()
        .filter_map(Arg::get_env)
    {
        if std::env::var_os(name).is_some_and(|value| is_service_link(name, &value)) {
            tracing::info!(variable = %name.display(), "ignoring a Kubernetes service link in the environment");
        }
    }
}

/// Warns of each `BRISTLECONE_*` variable that no command reads, because it is probably misspelled.
pub(super) fn log_unknown_variables<P: Parser>() {
    let mut known = BTreeSet::new();
    let mut commands = vec![P::command()];
    while let Some(command) = commands.pop() {
        known.extend(command.get_arguments().filter_map(Arg::get_env).map(OsStr::to_owned));
        commands.extend(command.get_subcommands().cloned());
    }

    for (name, content) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Kubernetes sets these too, for a service whose name begins with `bristlecone`.
        let is_from_kubernetes =
            text.contains("_SERVICE_") || text.contains("_PORT_") || is_service_link(&name, &content);
        if text.starts_with("BRISTLECONE_") && !known.contains(&name) && !is_from_kubernetes {
            tracing::warn!(variable = %text, "this variable is no setting; check its spelling in docs/reference/cli.md");
        }
    }
}

/// Returns the number of runtime threads. tokio reads the same variable, but panics if it is empty or invalid.
///
/// # Errors
/// `TOKIO_WORKER_THREADS` is not a positive number.
pub(super) fn worker_threads() -> anyhow::Result<usize> {
    const NAME: &str = "TOKIO_WORKER_THREADS";
    let Some(value) = value(NAME.as_ref()) else {
        return Ok(std::thread::available_parallelism().map_or(1, NonZero::get));
    };
    let threads = value
        .to_str()
        .and_then(|text| text.parse().ok())
        .map(NonZero::<usize>::get);
    threads.with_context(|| format!("the environment variable {NAME} is not a positive number: {value:?}"))
}

impl Variables {
    fn used(command: &Command, matches: &ArgMatches) -> Self {
        let (command, matches) = innermost(command, matches);
        let variable = |arg: &Arg| {
            let name = arg.get_env()?;
            let id = arg.get_id().as_str();
            if matches.value_source(id) != Some(ValueSource::EnvVariable) {
                return None;
            }
            let values = matches.get_raw(id)?;
            Some(Variable {
                name: name.display().to_string(),
                flag: format!("--{}", arg.get_long()?),
                values: values.map(|value| value.display().to_string()).collect(),
            })
        };
        Self(command.get_arguments().filter_map(variable).collect())
    }

    /// Appends a note to an error message for each variable whose flag or value the message mentions.
    pub(super) fn annotate(&self, message: String) -> String {
        let words: Vec<&str> = message
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
            .collect();
        let is_quoted = |value: &String| value.len() >= DISTINCTIVE_BYTES_MIN && message.contains(value);
        let notes: Vec<String> = (self.0.iter())
            .filter(|variable| words.contains(&variable.flag.as_str()) || variable.values.iter().any(is_quoted))
            .map(|variable| format!("{} is set by {}", variable.flag, variable.name))
            .collect();
        if notes.is_empty() {
            message
        } else {
            format!("{message} ({})", notes.join(", "))
        }
    }
}

/// Returns the value of a variable, unless it counts as unset.
fn value(name: &OsStr) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty() && !is_service_link(name, value))
}

fn is_service_link(name: &OsStr, value: &OsStr) -> bool {
    let has_protocol = |protocol: &str| value.as_encoded_bytes().starts_with(protocol.as_bytes());
    name.as_encoded_bytes().ends_with(b"_PORT") && ["tcp://", "udp://", "sctp://"].into_iter().any(has_protocol)
}

/// Makes a command and its subcommands read only the variables that `keep` accepts.
fn retain(command: Command, keep: &dyn Fn(&OsStr) -> bool) -> Command {
    command
        .mut_args(|arg| {
            if arg.get_env().is_none_or(keep) {
                arg
            } else {
                arg.env(None)
            }
        })
        .mut_subcommands(|command| retain(command, keep))
}

/// Finds the variable that makes parsing fail. clap's errors name at most the flag, so each variable is tried alone.
fn culprit<P: Parser>(argv: &[OsString], applies: &dyn Fn(&OsStr) -> bool) -> Option<String> {
    let parses_with = |only: Option<&OsStr>| {
        retain(P::command(), &|name| Some(name) == only)
            .try_get_matches_from(argv)
            .is_ok()
    };
    if !parses_with(None) {
        return None;
    }
    let mut names = Vec::new();
    collect_names(&P::command(), &mut names);
    let name = names
        .into_iter()
        .find(|name| applies(name) && !parses_with(Some(name)))?;
    Some(name.display().to_string())
}

fn collect_names(command: &Command, names: &mut Vec<OsString>) {
    names.extend(command.get_arguments().filter_map(Arg::get_env).map(OsStr::to_owned));
    for command in command.get_subcommands() {
        collect_names(command, names);
    }
}

//! `bristlecone config validate`: the strict check of what a node would be started with.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::{Args as _, Subcommand};
use serde::Serialize;
use serde_json::json;
use toml::{Spanned, Table, Value};

use super::cluster::Output;
use super::say::say;
use super::settings::Settings;
use super::{Outcome, logging};
use crate::config::{self, Problem, Setting, Severity};

const EXIT_CODES: &str = "Exit codes: 0 valid, perhaps with notes; 1 errors: a node would not start; \
2 warnings: a node would start, but probably not as intended.";
const COMMAND_LINE: &str = "command line";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Reports every problem in a node's configuration and dynamic configuration. Takes the flags of `start`.
    #[command(after_help = EXIT_CODES)]
    Validate(Box<Args>),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Files to check: a node's configuration if the name ends in .toml, otherwise a dynamic configuration.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// A node's TOML configuration. The dynamic configuration that it names is checked too.
    #[arg(long, env = "BRISTLECONE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten, next_help_heading = "Flags of start")]
    settings: Settings,
}

pub(super) fn run(Command::Validate(args): Command) -> anyhow::Result<Outcome> {
    let output = args.output;
    let report = check(*args);
    ensure!(!report.checked.is_empty(), "nothing to check: name a file, or use --config, --dynamic-config or --set");
    let count = |severity| report.problems.iter().filter(|found| found.problem.severity == severity).count();
    let (errors, warnings, notes) = (count(Severity::Error), count(Severity::Warning), count(Severity::Note));
    match output {
        Output::Table => {
            report.problems.iter().for_each(|found| say(found.text()));
            say(format_args!(
                "checked {}: errors {errors}, warnings {warnings}, notes {notes}",
                report.checked.join(", ")
            ));
        }
        Output::Json => {
            let valid = errors + warnings == 0;
            say(format_args!(
                "{:#}",
                json!({ "valid": valid, "checked": report.checked, "problems": report.problems })
            ));
        }
    }
    match (errors, warnings) {
        (0, 0) => Ok(Outcome::Done),
        (0, _) => Ok(Outcome::Unhealthy),
        _ => bail!("the configuration is invalid"),
    }
}

#[derive(Debug, Default)]
struct Report {
    checked: Vec<String>,
    problems: Vec<Found>,
}

#[derive(Debug, Serialize)]
struct Found {
    file: String,
    #[serde(flatten)]
    problem: Problem,
}

impl Found {
    /// In the form that editors and CI systems recognize: `file:line: severity: text`.
    fn text(&self) -> String {
        let line = self.problem.line.map(|line| format!(":{line}")).unwrap_or_default();
        let severity = format!("{:?}", self.problem.severity).to_lowercase();
        format!("{}{line}: {severity}: {}", self.file, Problem { line: None, ..self.problem.clone() })
    }
}

impl Report {
    fn add(&mut self, file: String, mut problems: Vec<Problem>) {
        problems.sort_by_key(|problem| problem.line);
        self.problems.extend(problems.into_iter().map(|problem| Found { file: file.clone(), problem }));
        self.checked.push(file);
    }
}

fn check(args: Args) -> Report {
    let mut report = Report::default();
    let mut flags = args.settings;
    let (set, dynamic_config) = flags.take_dynamic();
    let (mut node_files, mut dynamic_files): (Vec<_>, Vec<_>) =
        args.files.into_iter().partition(|path| path.extension().is_some_and(|extension| extension == "toml"));
    node_files.extend(args.config);
    let mut of_flags = check_set(set.as_deref().unwrap_or_default(), None);
    if node_files.is_empty() {
        of_flags.extend(check_values(&flags, Table::new(), &BTreeMap::new()));
    }
    if set.is_some() || !of_flags.is_empty() {
        report.add(COMMAND_LINE.into(), of_flags);
    }
    for path in node_files {
        let (problems, named) = check_node_file(&path, &flags);
        report.add(path.display().to_string(), problems);
        dynamic_files.extend(named.filter(|_| dynamic_config.is_none()));
    }
    dynamic_files.extend(dynamic_config);
    dynamic_files.dedup();
    for path in dynamic_files {
        report.add(path.display().to_string(), config::check_file(&path));
    }
    report
}

/// The problems in a node's file, and the dynamic configuration that it names.
fn check_node_file(path: &Path, flags: &Settings) -> (Vec<Problem>, Option<PathBuf>) {
    let error = |line, key: &str, message: &str| Problem::new(Severity::Error, line, key, message.trim());
    let text = match config::read_file(path) {
        Ok(text) => text,
        Err(cause) => return (vec![error(None, "", &format!("cannot read the file: {cause}"))], None),
    };
    let line_at = |offset: usize| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    let keys: BTreeMap<Spanned<String>, Value> = match toml::from_str(&text) {
        Ok(keys) => keys,
        Err(cause) => {
            let message = format!("invalid TOML: {}", cause.message());
            return (vec![error(cause.span().map(|span| line_at(span.start)), "", &message)], None);
        }
    };
    let start = Settings::augment_args(clap::Command::new("start"));
    let names = || start.get_arguments().filter_map(clap::Arg::get_long);
    let (mut problems, mut valid, mut lines, mut named) = (Vec::new(), Table::new(), BTreeMap::new(), None);
    for (key, value) in keys {
        let line = line_at(key.span().start);
        let key = key.into_inner();
        match Table::from_iter([(key.clone(), value.clone())]).try_into::<Settings>().map(|mut one| one.take_dynamic())
        {
            Ok((Some(set), _)) => problems.extend(check_set(&set, Some(line))),
            Ok((_, Some(path))) => named = Some(path),
            Ok((None, None)) => {
                lines.insert(key.clone(), line);
                valid.insert(key, value);
            }
            Err(cause) if names().any(|name| name == key) => problems.push(error(Some(line), &key, cause.message())),
            Err(_) => {
                let nearest = config::nearest(&key, names()).unwrap_or_default();
                problems.push(error(Some(line), &key, &format!("unknown key: the nearest known key is {nearest}")));
            }
        }
    }
    if !flags.has_data_dir() && !valid.contains_key("data-dir") {
        problems.push(Problem::new(Severity::Note, None, "data-dir", "not set: the node needs --data-dir"));
    }
    problems.extend(check_values(flags, valid, &lines));
    (problems, named)
}

/// Runs the checks of `start`. Those stop at the first error, so the key at fault is removed and they run again.
fn check_values(flags: &Settings, mut file: Table, lines: &BTreeMap<String, usize>) -> Vec<Problem> {
    let mut problems = Vec::new();
    while let Some(message) = first_error(flags, &file) {
        let without = |key: &String| {
            let mut rest = file.clone();
            rest.remove(key);
            first_error(flags, &rest)
        };
        let suspects = file.keys().map(|key| (key, without(key))).filter(|(_, error)| error.as_ref() != Some(&message));
        // Prefer a key that the message names, then one whose removal leaves no error.
        let culprit = suspects.max_by_key(|(key, error)| (message.contains(&format!("--{key} ")), error.is_none()));
        let key = culprit.map(|(key, _)| key.clone()).unwrap_or_default();
        problems.push(Problem::new(Severity::Error, lines.get(&key).copied(), &key, message));
        if file.remove(&key).is_none() {
            break;
        }
    }
    problems
}

fn first_error(flags: &Settings, file: &Table) -> Option<String> {
    let check = || {
        let mut file = file.clone();
        // It is often given by a flag that differs from node to node, and is not opened here.
        file.entry("data-dir").or_insert_with(|| ".".into());
        let settings = flags.clone().or(file.try_into()?);
        logging::filter(settings.log_level())?;
        settings.into_config()
    };
    check().err().map(|error| format!("{error:#}"))
}

fn check_set(given: &[String], line: Option<usize>) -> Vec<Problem> {
    let check = |text: &String| match text.parse::<Setting>() {
        Ok(setting) => config::set_all(&mut config::Settings::default(), &[setting]),
        Err(message) => vec![Problem::new(Severity::Error, None, "set", message)],
    };
    given.iter().flat_map(check).map(|problem| Problem { line, ..problem }).collect()
}

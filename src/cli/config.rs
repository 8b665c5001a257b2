//! `bristlecone config validate`: checks a node's configuration without starting the node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use bristlecone_base::config_file::read_file;
use bristlecone_config::{self as config, Problem, Setting, Severity};
use bristlecone_node::PeerTlsOptions;
use bristlecone_node::server::settings::Settings;
use clap::{Args as _, Subcommand};
use serde::Serialize;
use serde_json::json;
use toml::{Spanned, Table, Value};

use super::cluster::Output;
use super::output::{print_json, print_line};
use super::{Outcome, help};

const COMMAND_LINE: &str = "command line";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Report all problems in a node's configuration and dynamic configuration.
    ///
    /// Accepts the same flags and environment variables as `start`.
    #[command(after_help = help::CONFIG_VALIDATE)]
    Validate(Box<Args>),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Files to check. A .toml file is read as a node configuration, and any other as a dynamic configuration.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Node configuration file (TOML). The dynamic configuration file that it refers to is checked too.
    #[arg(long, env = "BRISTLECONE_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten, next_help_heading = "Node settings")]
    settings: Settings,
}

pub(super) fn run(Command::Validate(args): Command) -> anyhow::Result<Outcome> {
    let output = args.output;
    let report = check(*args);
    ensure!(
        !report.checked.is_empty(),
        "nothing to check: name a file, or use --config, --dynamic-config or --set"
    );
    let count = |severity| {
        report
            .problems
            .iter()
            .filter(|found| found.problem.severity == severity)
            .count()
    };
    let errors = count(Severity::Error);
    let warnings = count(Severity::Warning);
    let notes = count(Severity::Note);
    match output {
        Output::Table => {
            report.problems.iter().for_each(|found| print_line(found.text()));
            print_line(format_args!(
                "checked {}: errors {errors}, warnings {warnings}, notes {notes}",
                report.checked.join(", ")
            ));
        }
        Output::Json => {
            let valid = errors + warnings == 0;
            print_json(&json!({ "valid": valid, "checked": report.checked, "problems": report.problems }));
        }
    }
    match (errors, warnings) {
        (0, 0) => Ok(Outcome::Done),
        (0, _) => Ok(Outcome::Unhealthy),
        _ => bail!("the configuration is invalid"),
    }
}

/// Returns the problems that `config validate` finds in the arguments of `start`.
pub(super) fn problems(start: super::start::Args) -> Vec<(Severity, String)> {
    let report = check(Args {
        files: Vec::new(),
        config: start.config,
        output: Output::default(),
        settings: start.flags,
    });
    report
        .problems
        .iter()
        .map(|found| (found.problem.severity, found.text()))
        .collect()
}

#[derive(Debug, Default)]
struct Report {
    checked: Vec<String>,
    problems: Vec<FileProblem>,
}

#[derive(Debug, Serialize)]
struct FileProblem {
    file: String,
    #[serde(flatten)]
    problem: Problem,
}

impl FileProblem {
    /// Formats the problem as `file:line: severity: text`, which editors and CI systems recognize.
    fn text(&self) -> String {
        let line = self.problem.line.map_or_default(|line| format!(":{line}"));
        let severity = format!("{:?}", self.problem.severity).to_lowercase();
        format!(
            "{}{line}: {severity}: {}",
            self.file,
            Problem {
                line: None,
                ..self.problem.clone()
            }
        )
    }
}

impl Report {
    fn add(&mut self, file: String, mut problems: Vec<Problem>) {
        problems.sort_by_key(|problem| problem.line);
        self.problems.extend(problems.into_iter().map(|problem| FileProblem {
            file: file.clone(),
            problem,
        }));
        self.checked.push(file);
    }
}

fn check(args: Args) -> Report {
    let mut report = Report::default();
    let mut flags = args.settings.with_set_split().with_otel_variables();
    let (set, dynamic_config) = flags.take_dynamic();
    let (mut node_files, mut dynamic_files): (Vec<_>, Vec<_>) = args
        .files
        .into_iter()
        .partition(|path| path.extension().is_some_and(|extension| extension == "toml"));
    node_files.extend(args.config);
    let mut flag_problems = check_set(set.as_deref().unwrap_or_default(), None);
    if node_files.is_empty() {
        flag_problems.extend(check_values(&flags, Table::new(), &BTreeMap::new()));
        check_files(&flags, &mut report);
    }
    let has_token = matches!(flags.peer_tls_options(), Ok(Some(PeerTlsOptions::JoinToken(_))));
    if set.is_some() || has_token || !flag_problems.is_empty() {
        report.add(COMMAND_LINE.into(), flag_problems);
    }
    let mut nodes = if node_files.is_empty() {
        vec![(flags.clone(), None)]
    } else {
        Vec::new()
    };
    for path in node_files {
        let (problems, named) = check_node_file(&path, &flags);
        report.add(path.display().to_string(), problems);
        let merged = flags.clone().or(Settings::from_file(&path).unwrap_or_default());
        check_files(&merged, &mut report);
        // --dynamic-config overrides the path in the file.
        let named = if dynamic_config.is_some() { None } else { named };
        nodes.push((merged, named));
    }
    dynamic_files.extend(dynamic_config);
    let mut all_files: Vec<_> = dynamic_files
        .iter()
        .chain(nodes.iter().flat_map(|(_, named)| named))
        .collect();
    all_files.dedup();
    for path in all_files {
        report.add(path.display().to_string(), config::check_file(path));
    }
    for (mut node, named) in nodes {
        let given = node.take_dynamic().0.into_iter().chain(set.clone()).flatten();
        let given: Vec<Setting> = given.filter_map(|text| text.parse().ok()).collect();
        let files: Vec<_> = dynamic_files.iter().cloned().chain(named).collect();
        let problem = node
            .fixed_memory_limit()
            .and_then(|limit| config::check_memory(&given, &files, limit));
        report.problems.extend(problem.map(|problem| FileProblem {
            file: "memory-limit".into(),
            problem,
        }));
    }
    // The flags have been compared with that directory's previous start.
    if report.checked.is_empty() && flags.has_data_dir() {
        report.add(COMMAND_LINE.into(), Vec::new());
    }
    report
}

fn check_files(settings: &Settings, report: &mut Report) {
    for (path, problems) in settings.check_files() {
        report.add(path.display().to_string(), problems);
    }
}

/// Returns the problems in a node configuration file, and the path of the dynamic configuration that it refers to.
fn check_node_file(path: &Path, flags: &Settings) -> (Vec<Problem>, Option<PathBuf>) {
    let error = |line, key: &str, message: &str| Problem::new(Severity::Error, line, key, message.trim());
    let text = match read_file(path) {
        Ok(text) => text,
        Err(cause) => return (vec![error(None, "", &format!("cannot read the file: {cause}"))], None),
    };
    let line_at = |offset: usize| text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
    let keys: BTreeMap<Spanned<String>, Value> = match toml::from_str(&text) {
        Ok(keys) => keys,
        Err(cause) => {
            let message = format!("invalid TOML: {}", cause.message());
            return (
                vec![error(cause.span().map(|span| line_at(span.start)), "", &message)],
                None,
            );
        }
    };
    let start = Settings::augment_args(clap::Command::new("start"));
    let names = || start.get_arguments().filter_map(clap::Arg::get_long);
    let mut problems = Vec::new();
    let mut valid = Table::new();
    let mut lines = BTreeMap::new();
    let mut named = None;
    for (key, value) in keys {
        let line = line_at(key.span().start);
        let key = key.into_inner();
        match Table::from_iter([(key.clone(), value.clone())])
            .try_into::<Settings>()
            .map(|mut one| one.take_dynamic())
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
                problems.push(error(
                    Some(line),
                    &key,
                    &format!("unknown key: the nearest known key is {nearest}"),
                ));
            }
        }
    }
    if !flags.has_data_dir() && !valid.contains_key("data-dir") {
        problems.push(Problem::new(
            Severity::Note,
            None,
            "data-dir",
            "not set: the node needs --data-dir",
        ));
    }
    problems.extend(check_values(flags, valid, &lines));
    (problems, named)
}

/// Runs the same checks as `start`. Those checks stop at the first error, so this removes the offending key and runs
/// them again, to find all errors. `lines` has the line number of each key.
fn check_values(flags: &Settings, mut file: Table, lines: &BTreeMap<String, usize>) -> Vec<Problem> {
    let mut problems = Vec::new();
    while let Some(message) = first_error(flags, &file) {
        let without = |key: &String| {
            let mut rest = file.clone();
            rest.remove(key);
            first_error(flags, &rest)
        };
        let suspects = file
            .keys()
            .map(|key| (key, without(key)))
            .filter(|(_, error)| error.as_ref() != Some(&message));
        // Prefer a key that the message names, then one whose removal leaves no error.
        let culprit = suspects.max_by_key(|(key, error)| (message.contains(&format!("--{key} ")), error.is_none()));
        let key = culprit.map_or_default(|(key, _)| key.clone());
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
        // The data directory is often passed as a per-node flag. This placeholder has no node's files.
        file.entry("data-dir").or_insert_with(|| "/nonexistent".into());
        super::start::validate(flags.clone().or(file.try_into()?))
    };
    check().err().map(|error| format!("{error:#}"))
}

fn check_set(given: &[String], line: Option<usize>) -> Vec<Problem> {
    let check = |text: &String| match text.parse::<Setting>() {
        Ok(setting) => config::set_all(&mut config::Settings::default(), &[setting]),
        Err(message) => vec![Problem::new(Severity::Error, None, "set", message)],
    };
    given
        .iter()
        .flat_map(check)
        .map(|problem| Problem { line, ..problem })
        .collect()
}

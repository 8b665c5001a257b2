//! Compares the names that `docs/reference/stability.md` promises to keep with their list, `docs/reference/stable.txt`.
//!
//! # Contract
//! Each line of the list is a name, followed by *facts* on which users rely, such as a default or a type. The test
//! fails if a listed name or fact is gone, and also if a stable one is not listed. `BRISTLECONE_REWRITE=1` adds what is
//! new, and never removes anything.
//!
//! `cluster-tests/programs/test_json_output.py` does the same for the names that begin with `json`, and
//! `src/stable_api.rs` covers the Rust library.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bristlecone_base::prometheus::catalog::{self, Kind};
use bristlecone_config::{KEYS, Scope, yaml_to_json};
use bristlecone_diagnostics::cluster_status::kinds;
use clap::{Arg, Command, CommandFactory};
use serde_json::Value;

use super::{Cli, EXIT_FAILED, Outcome, connection};

const LIST: &str = "docs/reference/stable.txt";
const ALERTS: &str = "scripts/deploy/monitoring/alerts.yaml";
const CONTAINERFILE: &str = "scripts/deploy/Containerfile";
const SEPARATOR: &str = " | ";
/// The beginning of the lines that this test keeps, but does not compare with the code.
const NOT_COMPARED: &str = "json ";

/// The commands, or groups of them, whose JSON output is not stable. It describes internal mechanisms, or is the
/// report of a rare operation that a person supervises.
const UNSTABLE_JSON: &[&str] = &[
    "archive",
    "cluster ca",
    "cluster erase-deleted",
    "cluster invite",
    "cluster rebalance",
    "cluster recover",
    "cluster repair-clock",
    "cluster verify",
    "migrate",
    "namespace list-defaults",
    "namespace unset-defaults",
    "quarantine",
    "shard",
    "standby clone",
    "visibility",
];

/// The facts about each name.
type Names = BTreeMap<String, BTreeSet<String>>;

#[test]
fn stable_names_match_their_list() {
    let _lock = lock_list();
    let text = read(LIST);
    let mut listed = parse(&text);
    let current = current_names();

    let mut compared = listed.clone();
    compared.retain(|name, _| !name.starts_with(NOT_COMPARED));
    let broken = missing_from(&current, &compared);
    assert!(
        broken.is_empty(),
        "these stable names are gone or have changed. If users gain from that, edit {LIST} by hand, and put the \
         upgrade step into CHANGELOG.md:\n{}",
        broken.join("\n")
    );

    let unlisted = missing_from(&listed, &current);
    if std::env::var("BRISTLECONE_REWRITE").is_ok_and(|value| value == "1") {
        for (name, facts) in current {
            listed.entry(name).or_default().extend(facts);
        }
        fs::write(root().join(LIST), render(&text, &listed)).expect("it is writable");
    } else {
        assert!(
            unlisted.is_empty(),
            "these are new; mark them as unstable, or promise to keep them with BRISTLECONE_REWRITE=1:\n{}",
            unlisted.join("\n")
        );
    }
}

#[test]
fn a_lost_name_or_fact_is_found() {
    let listed = parse("# Comment\nflag a | default 1 | value\nflag b\n");
    assert_eq!(
        missing_from(&parse("flag a | default 2 | value\nflag c\n"), &listed),
        ["flag a | default 1", "flag b"]
    );
    let grown = parse("flag a | default 1 | short a | value\nflag b\nflag c\n");
    assert!(missing_from(&grown, &listed).is_empty());
    assert_eq!(parse(&render("# Comment\n", &grown)), grown);
}

#[test]
fn json_output_is_listed_or_declared_unstable() {
    let _lock = lock_list();
    let listed = parse(&read(LIST));
    let mut undecided = Vec::new();
    for name in current_names().keys() {
        let Some(path) = name
            .strip_prefix("flag ")
            .and_then(|flag| flag.strip_suffix(" --output"))
        else {
            continue;
        };
        if listed.contains_key(&format!("json {path} $")) == has_unstable_json(path) {
            undecided.push(path.to_owned());
        }
    }
    assert!(
        undecided.is_empty(),
        "each of these must be either in UNSTABLE_JSON or in cluster-tests/programs/test_json_output.py: {undecided:?}"
    );
}

/// Operators copy the alert rules, so the rules must go on working after an upgrade.
#[test]
fn alerts_use_only_stable_metrics() {
    let alerts = read(ALERTS);
    for metric in catalog::all().filter(|metric| !metric.is_stable) {
        assert!(!alerts.contains(metric.name), "an alert uses {}", metric.name);
    }
}

/// Returns whether the command at `path`, such as `shard list`, is excepted from the promise about JSON output.
pub(super) fn has_unstable_json(path: &str) -> bool {
    UNSTABLE_JSON
        .iter()
        .any(|group| path == *group || path.starts_with(&format!("{group} ")))
}

fn current_names() -> Names {
    let mut names = Names::new();
    let mut cli = Cli::command();
    cli.build();
    for command in cli.get_subcommands() {
        add_command(&mut names, command, command.get_name());
    }
    add_exit_codes(&mut names);
    add_settings(&mut names);
    add_metrics(&mut names);
    add_problems_and_alerts(&mut names);
    add_image(&mut names);

    let schema = read("scripts/deploy/helm/bristlecone/values.schema.json");
    let schema: Value = serde_json::from_str(&schema).expect("the schema is JSON");
    let defaults = yaml_to_json(&read("scripts/deploy/helm/bristlecone/values.yaml")).expect("the values are YAML");
    add_chart_value(&mut names, "$", &schema, &defaults, &schema);
    names
}

fn add_command(names: &mut Names, command: &Command, path: &str) {
    let about = command.get_about().map_or_default(ToString::to_string);
    if command.is_hide_set() || command.get_name() == "help" || is_marked_unstable(&about) {
        return;
    }

    add(names, format!("command {path}"), []);
    for arg in command.get_arguments() {
        let help = arg.get_help().map_or_default(ToString::to_string);
        // Many commands share these flags, so they are listed once. The help of each hidden one is in its sibling's.
        if arg.get_help_heading() == Some(connection::HEADING) {
            let long = arg.get_long().expect("a connection flag has a long name");
            add(
                names,
                format!("connection-flag --{long}"),
                facts_of_argument(arg, &help),
            );
            add(names, format!("command {path}"), ["connection flags".to_owned()]);
            continue;
        }
        if arg.is_hide_set() || arg.get_long() == Some("help") || is_marked_unstable(&help) {
            continue;
        }
        let name = match (arg.get_long(), arg.get_index()) {
            (Some(long), _) => format!("flag {path} --{long}"),
            (None, Some(index)) => format!("argument {path} {index}"),
            (None, None) => panic!("{path} has a flag without a long name: {}", arg.get_id()),
        };
        add(names, name, facts_of_argument(arg, &help));
    }
    for subcommand in command.get_subcommands() {
        add_command(names, subcommand, &format!("{path} {}", subcommand.get_name()));
    }
}

fn is_marked_unstable(help: &str) -> bool {
    help.starts_with("Unstable:") || help.starts_with("Preview:")
}

fn facts_of_argument(arg: &Arg, help: &str) -> Vec<String> {
    let mut facts = Vec::new();
    facts.extend(arg.get_short().map(|short| format!("short {short}")));
    facts.extend(arg.get_env().map(|name| format!("variable {}", name.display())));
    if !arg.is_required_set() {
        facts.push("optional".to_owned());
    }
    if arg.get_num_args().is_some_and(|count| count.min_values() == 0) {
        facts.push("switch".to_owned());
    }
    if !arg.get_action().takes_values() {
        return facts;
    }

    facts.push("value".to_owned());
    let values = arg.get_possible_values();
    let shown = values.iter().filter(|value| !value.is_hide_set());
    facts.extend(shown.map(|value| format!("accepts {}", value.get_name())));
    if let Some(default) = arg.get_default_values().first() {
        facts.push(format!("default {}", default.display()));
    } else if let Some((_, rest)) = help.split_once("[default: ")
        && let Some((default, _)) = rest.split_once(']')
        && !is_description(default)
    {
        // A node's settings have their defaults only in the help. The tests of `Settings` check the real values.
        facts.push(format!("default {default}"));
    }
    facts
}

/// Returns whether a default in a flag's help is prose, which may be reworded, instead of a value.
fn is_description(default: &str) -> bool {
    default.contains(' ') || default.starts_with("--") || matches!(default, "disabled" | "nothing")
}

fn add_exit_codes(names: &mut Names) {
    for (meaning, code) in [
        ("success", Outcome::Done as u8),
        ("failed", EXIT_FAILED),
        ("problems-found", Outcome::Unhealthy as u8),
        ("node-failed", Outcome::NodeFailed as u8),
        ("quorum-lost", Outcome::QuorumLost as u8),
    ] {
        add(names, format!("exit-code {meaning}"), [code.to_string()]);
    }
}

fn add_settings(names: &mut Names) {
    for key in KEYS.iter().filter(|key| key.is_stable) {
        let scopes: &[&str] = match key.scope {
            Scope::Cluster => &[],
            Scope::Namespace => &["namespace"],
            Scope::Queue => &["namespace", "task queue"],
            Scope::Destination => &["namespace", "destination"],
        };
        let mut facts: Vec<String> = scopes.iter().map(|scope| format!("per {scope}")).collect();
        facts.push(format!("default {}", key.default_value()));
        add(names, format!("setting {}", key.name), facts);
    }
}

fn add_metrics(names: &mut Names) {
    for metric in catalog::all().filter(|metric| metric.is_stable) {
        let kind = metric.exported_kind();
        let mut facts = vec![kind.name().to_owned()];
        facts.extend(metric.labels.iter().map(|label| format!("label {label}")));
        if let Kind::Histogram(buckets) = kind {
            facts.push(format!("buckets {buckets:?}"));
            let bounds = buckets.bounds().iter().map(f64::to_string);
            add(names, format!("buckets {buckets:?}"), bounds);
        }
        add(names, format!("metric {}", metric.name), facts);
    }
}

fn add_problems_and_alerts(names: &mut Names) {
    for kind in kinds::of_cluster().chain(kinds::of_standby()) {
        add(names, format!("problem {}", kind.name), []);
    }

    let alerts = yaml_to_json(&read(ALERTS)).expect("the rules are YAML");
    for group in alerts["groups"].as_array().expect("a list of groups") {
        let rules = group["rules"].as_array().expect("a list of rules");
        for alert in rules.iter().filter_map(|rule| rule["alert"].as_str()) {
            add(names, format!("alert {alert}"), []);
        }
    }
}

/// Adds what a Compose file or a pod relies on: the image's user, ports, volume and command.
fn add_image(names: &mut Names) {
    for line in read(CONTAINERFILE).lines() {
        if let Some((instruction @ ("USER" | "EXPOSE" | "VOLUME" | "ENTRYPOINT"), rest)) = line.split_once(' ') {
            add(
                names,
                format!("image {instruction}"),
                rest.split(' ').map(str::to_owned),
            );
        }
    }
}

/// Adds the value at `path` and those below it. `default` is null if it has none. `whole` is the chart's whole schema.
fn add_chart_value(names: &mut Names, path: &str, schema: &Value, default: &Value, whole: &Value) {
    if let Some(reference) = schema["$ref"].as_str() {
        let definition = whole.pointer(reference.trim_start_matches('#')).expect("it is defined");
        return add_chart_value(names, path, definition, default, whole);
    }

    for combination in ["allOf", "anyOf"] {
        for part in schema[combination].as_array().into_iter().flatten() {
            add_chart_value(names, path, part, default, whole);
        }
    }

    let types = match &schema["type"] {
        Value::Array(several) => several.as_slice(),
        one => std::slice::from_ref(one),
    };
    let mut facts: Vec<String> = types.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let accepted = schema["enum"].as_array().into_iter().flatten();
    facts.extend(accepted.map(|value| format!("accepts {value}")));
    // The defaults of an object with known keys are listed with those keys. The tag of an image changes with releases.
    if !default.is_null() && schema["properties"].is_null() && !path.ends_with(".tag") {
        facts.push(format!("default {default}"));
    }
    add(names, format!("chart {path}"), facts);

    for (key, child) in schema["properties"].as_object().into_iter().flatten() {
        add_chart_value(names, &format!("{path}.{key}"), child, &default[key.as_str()], whole);
    }
    if let Some(items) = schema.get("items") {
        add_chart_value(names, &format!("{path}[]"), items, &Value::Null, whole);
    }
}

fn add(names: &mut Names, name: String, facts: impl IntoIterator<Item = String>) {
    names.entry(name).or_default().extend(facts);
}

/// Returns a line for each name and each fact of `expected` that `actual` does not have.
fn missing_from(actual: &Names, expected: &Names) -> Vec<String> {
    let mut missing = Vec::new();
    for (name, facts) in expected {
        match actual.get(name) {
            Some(found) => missing.extend(facts.difference(found).map(|fact| format!("{name}{SEPARATOR}{fact}"))),
            None => missing.push(name.clone()),
        }
    }
    missing
}

fn parse(text: &str) -> Names {
    let mut names = Names::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut parts = line.split(SEPARATOR).map(str::to_owned);
        let name = parts.next().expect("a split has a first part");
        add(&mut names, name, parts);
    }
    names
}

/// Returns the list with the comments of its `previous` text.
fn render(previous: &str, names: &Names) -> String {
    let mut text = String::new();
    for comment in previous.lines().filter(|line| line.starts_with('#')) {
        text += comment;
        text.push('\n');
    }
    for (name, facts) in names {
        text += name.as_str();
        text.extend(facts.iter().map(|fact| format!("{SEPARATOR}{fact}")));
        text.push('\n');
    }
    text
}

/// Keeps other tests, also the one of the JSON output, from rewriting the list until the result is dropped.
fn lock_list() -> File {
    let file = File::open(root().join(LIST)).expect("it is in the repository");
    file.lock().expect("lock the list");
    file
}

fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).unwrap_or_else(|error| panic!("cannot read {name}: {error}"))
}

fn root() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).to_path_buf()
}

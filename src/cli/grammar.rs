//! The naming rules for commands and flags, and the tests that check every command against them. The CLI reference
//! quotes the rules.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory};

use super::{Cli, hints};

/// The rules, in Markdown. The table of [`VERBS`] follows them.
pub(super) const RULES: &str = "\
- A command is `bristlecone NOUN VERB`, where the noun is what the verb acts on. A second noun narrows the first, as \
in `workflow limit set`. Only `start`, `start-dev`, `ready`, `doctor`, `bench`, `completion` and `version` have no \
noun.
- A verb has one meaning. A report may be named after its content: `status`, `health`, `members`, `usage`, `whoami`.
- A flag has the same name, short form and kind of value in every command. It follows the `temporal` CLI where that \
has the same flag: `--address`, `-n`, `-w`, `-r`, `-s`, `-t`, `-q` and `-o`. Namespaces and workflows are always \
named with flags. `--from` is a source, `--to` a destination, and `--at` a point in time. A duration has a unit, as \
in `30s` or `7d`.
- A flag overrides its environment variable, and the variables of the flags that it conflicts with. For example, \
`--api-key-file` overrides `TEMPORAL_API_KEY`.
- With `-o json`, each line on standard error is a JSON object with one of the keys `error`, `warning` and `message`. \
That includes usage errors.
";

/// The verbs that several nouns may have, with their meanings.
pub(super) const VERBS: &[(&str, &str)] = &[
    ("list", "Show many things, one on each line"),
    ("describe", "Show one thing in detail"),
    ("status", "Show the current state or progress, and any problems"),
    ("set", "Change the named settings, and keep the others"),
    ("unset", "Remove the named settings"),
    ("create", "Add something to the cluster"),
    ("generate", "Make a secret locally, without a cluster"),
    ("issue", "Sign a certificate"),
    ("rotate", "Replace a key while the cluster runs"),
    ("revoke", "Invalidate a credential permanently"),
    ("delete", "Erase data permanently"),
    ("verify", "Read stored data, and report what is corrupt or differs"),
    ("export", "Copy data out of Bristlecone"),
    (
        "restore",
        "Bring back the noun from a copy: a whole backup, or single workflows",
    ),
];

/// The verbs and reports that belong to one noun.
const OWN_VERBS: &str = "\
    abort clone configure confirm cutover drain erase-deleted finalize health hold init invite join leave lock \
    members move plan prune rebalance rebuild recover release relocate remove repair-clock resume run schedule \
    soft-delete split start take-over transfer-leader undelete undo undrain usage validate whoami";

const WITHOUT_NOUN: [&str; 7] = [
    "start",
    "start-dev",
    "ready",
    "doctor",
    "bench",
    "completion",
    "version",
];

/// Returns the path and the definition of every command and group of commands.
pub(super) fn commands() -> Vec<(String, Command)> {
    fn collect(command: &Command, prefix: &str, found: &mut Vec<(String, Command)>) {
        for child in command.get_subcommands().filter(|child| child.get_name() != "help") {
            let path = format!("{prefix}{}", child.get_name());
            found.push((path.clone(), child.clone()));
            collect(child, &format!("{path} "), found);
        }
    }
    let mut root = Cli::command();
    let mut found = Vec::new();
    root.build();
    collect(&root, "", &mut found);
    found
}

/// Like [`commands`], without `server`, whose name the SDKs' test environments prescribe, and `debug`, which is not a
/// stable interface.
fn public_commands() -> Vec<(String, Command)> {
    commands()
        .into_iter()
        .filter(|(path, _)| !path.starts_with("server") && !path.starts_with("debug"))
        .collect()
}

fn is_shared_verb(name: &str) -> bool {
    VERBS.iter().any(|(verb, _)| name.split('-').next() == Some(*verb))
}

fn is_own_verb(name: &str) -> bool {
    OWN_VERBS.split(' ').any(|verb| verb == name)
}

#[test]
fn commands_are_nouns_followed_by_a_verb() {
    let commands = public_commands();
    let mut owners = BTreeMap::new();
    for (path, command) in &commands {
        let name = command.get_name();
        assert!(
            hints::SYNONYMS.iter().all(|(synonym, _)| *synonym != name),
            "{path}: use our verb for this meaning"
        );
        if command.has_subcommands() {
            assert!(
                !is_shared_verb(name) && !is_own_verb(name),
                "{path}: a group of commands is named by a noun"
            );
            let is_compound = commands.iter().any(|(noun, _)| path.starts_with(&format!("{noun}-")));
            assert!(!is_compound, "{path}: a second noun is a word of its own");
        } else if name == path {
            assert!(WITHOUT_NOUN.contains(&name), "{path} needs a noun");
        } else if !is_shared_verb(name) {
            assert!(
                is_own_verb(name),
                "{path}: use a verb from VERBS, or add it to OWN_VERBS"
            );
            assert_eq!(
                owners.insert(name, path),
                None,
                "{path}: define the meaning of this verb in VERBS"
            );
        }
    }
    assert_eq!(
        owners.len(),
        OWN_VERBS.split(' ').count(),
        "OWN_VERBS has a verb that no command uses"
    );
}

/// Returns the placeholder of a flag's value, or `None` for a switch, which may have an optional boolean value.
fn placeholder(arg: &Arg) -> Option<String> {
    let name = arg.get_value_names()?.first()?.to_string();
    (arg.get_action().takes_values() && name != "BOOL").then_some(name)
}

#[test]
fn a_flag_has_one_form() {
    let mut by_long = BTreeMap::new();
    let mut by_short = BTreeMap::new();
    for (path, command) in public_commands() {
        for arg in command.get_arguments() {
            let Some(long) = arg.get_long() else { continue };
            if let Some(short) = arg.get_short() {
                assert_eq!(
                    by_short.entry(short).or_insert_with(|| long.to_owned()),
                    long,
                    "{path}: -{short}"
                );
            }
            // These flags may take different kinds of values. Sources and destinations are of several kinds, and `set`
            // takes a count where other verbs only select a limit.
            let is_free = ["from", "to", "max", "per-key", "key"].contains(&long);
            let value_name = if is_free { None } else { placeholder(arg) };
            let form = (arg.get_short(), value_name);
            assert_eq!(
                *by_long.entry(long.to_owned()).or_insert_with(|| form.clone()),
                form,
                "{path}: --{long}"
            );
        }
    }
    let temporal = [
        ('n', "namespace"),
        ('w', "workflow-id"),
        ('r', "run-id"),
        ('s', "schedule-id"),
        ('t', "task-queue"),
        ('q', "query"),
        ('o', "output"),
    ];
    for (short, long) in temporal {
        assert_eq!(by_short[&short], long);
    }
}

#[test]
fn a_value_has_one_flag() {
    for (path, command) in public_commands() {
        for arg in command.get_arguments() {
            let id = arg.get_id().as_str();
            let value = placeholder(arg).unwrap_or_default();
            assert!(
                !arg.is_positional() || !["namespace", "workflow_id"].contains(&id),
                "{path}: {id} needs a flag"
            );
            assert!(
                !["SECONDS", "MS", "DAYS"].contains(&value.as_str()),
                "{path}: {id} must take a DURATION"
            );
            assert_eq!(
                value == "TIME",
                arg.get_long() == Some("at"),
                "{path}: a point in time is --at"
            );
            let is_address = arg.get_env().is_some_and(|name| name == "TEMPORAL_ADDRESS");
            assert_eq!(
                is_address,
                arg.get_long() == Some("address"),
                "{path}: a node's address is --address"
            );
        }
    }
}

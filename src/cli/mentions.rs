//! Finds every `bristlecone` command that the documentation, messages, alerts, charts and the console mention, and
//! tests that the command and its flags exist.

use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use super::{Cli, hints};

const SEARCHED: [&str; 5] = ["ARCHITECTURE.md", "README.md", "docs", "scripts", "src"];
/// Files that are not searched. The CLI reference is generated from the help texts, which are searched instead. The
/// list of stable names has a format of its own, and the other files have wrong commands on purpose.
const SKIPPED: [&str; 4] = [
    "docs/reference/cli.md",
    "docs/reference/stable.txt",
    "src/cli/hints.rs",
    "src/cli/mentions.rs",
];
/// Code spans that only begin like a command: names of trace spans and of warnings, and labels in formats.
const NOT_COMMANDS: [&str; 5] = [
    "archive block",
    "archive header",
    "backup not continued",
    "visibility query",
    "visibility search",
];
/// What ends a command, apart from its closing quote.
const ENDS: [&str; 8] = ["`", "|", ";", "#", "&&", ")", " -- ", "\\n"];

#[test]
fn mentioned_commands_exist() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let cli = Cli::command();
    let mut paths = Vec::from(SEARCHED.map(|name| root.join(name)));
    let mut count = 0;
    let mut wrong = Vec::new();
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.expect("readable").path()));
            paths.retain(|path| !path.ends_with("node_modules") && !path.ends_with("target"));
        } else if let Ok(text) = fs::read_to_string(&path)
            && !SKIPPED.iter().any(|skipped| path.ends_with(skipped))
        {
            // Join the lines that a backslash continues, in a shell or in a Rust string.
            let text = text.replace("\\\n", " ");
            for mention in text.lines().flat_map(|line| mentions(&cli, line)) {
                count += 1;
                wrong.extend(problem(&cli, mention).map(|problem| format!("{}: {mention}: {problem}", path.display())));
            }
        }
    }
    assert!(count > 500, "only {count} commands were found");
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn wrong_commands_and_flags_are_found() {
    let cli = Cli::command();
    let problems = |line| {
        mentions(&cli, line)
            .into_iter()
            .filter_map(|mention| problem(&cli, mention))
            .count()
    };
    let wrong = [
        "bristlecone clusters status",
        "run `bristlecone cluster drain n1 --nonsense`",
        "see `cluster state`",
        "h('code', null, 'bristlecone task-queue limit show')",
        r#"found(summary).command("cluster check")"#,
    ];
    assert_eq!(wrong.map(problems), [1; 5]);
    let right = [
        "bristlecone cluster status -o json | jq -r .name",
        "helm install bristlecone chart",
        "`workflow list`",
    ];
    assert_eq!(right.map(problems), [0; 3]);
}

/// Returns the commands in a line, without the program's name.
fn mentions<'a>(cli: &Command, line: &'a str) -> Vec<&'a str> {
    let first_command = |text: &str| cli.find_subcommand(text.split(' ').next().unwrap_or_default());
    let mut found = Vec::new();
    for (at, name) in line.match_indices("bristlecone ") {
        let before = &line[..at];
        let rest = &line[at + name.len()..];
        let quote = before.chars().next_back().filter(|c| "`'\"".contains(*c));
        // In these places, the name may also be that of a user, a package or a Helm release. So it counts only if one
        // of our commands follows.
        let is_inline = before.ends_with([' ', '(', '"']) && first_command(rest).is_some();
        if before.ends_with(['`', '\'']) || before.trim().is_empty() || is_inline {
            found.push(until_end(rest, quote));
        }
    }
    // A code span may leave out the program's name.
    let spans = line
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|span| !NOT_COMMANDS.iter().any(|prefix| span.starts_with(prefix)));
    found.extend(
        spans
            .filter(|span| first_command(span).is_some())
            .map(|span| until_end(span, None)),
    );
    // The commands that the cluster's status suggests for a problem also leave out the program's name.
    for opening in [".command(\"", ".command(format_args!(\""] {
        found.extend(line.split(opening).skip(1).map(|rest| until_end(rest, Some('"'))));
    }
    found
}

fn until_end(text: &str, quote: Option<char>) -> &str {
    let ends = ENDS
        .iter()
        .filter_map(|end| text.find(end))
        .chain(quote.and_then(|quote| text.find(quote)));
    &text[..ends.min().unwrap_or(text.len())]
}

/// Returns what is wrong with a command. A command of the `temporal` CLI is accepted, because code spans leave out that
/// program's name too.
fn problem(cli: &Command, mention: &str) -> Option<String> {
    let words: Vec<&str> = mention
        .split_whitespace()
        .map(|word| word.trim_end_matches(['"', '.', ',']))
        .collect();
    let (command, depth) = hints::resolve(cli, &words);
    if command.has_subcommands() {
        let unknown = words.get(depth).filter(|word| hints::is_word(word))?;
        return hints::temporal_command(&words)
            .is_none()
            .then(|| format!("there is no command {unknown}"));
    }
    let is_known = |flag: &str| {
        let is_named = |arg: &Arg| {
            arg.get_long().is_some_and(|long| flag == format!("--{long}"))
                || arg.get_short().is_some_and(|short| flag == format!("-{short}"))
        };
        flag == "--help" || command.get_arguments().any(is_named)
    };
    let flags = words.iter().filter_map(|word| word.split('=').next());
    let mut flags = flags.filter(|word| word.starts_with('-') && hints::is_word(word.trim_start_matches('-')));
    flags
        .find(|flag| !is_known(flag))
        .map(|flag| format!("there is no flag {flag}"))
}

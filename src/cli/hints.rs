//! Suggests what the user probably meant by an unknown command: a command of the `temporal` CLI, or a similar command
//! of ours.

use clap::Command;

const INSTALL: &str = "https://docs.temporal.io/cli#install";

/// The commands of the `temporal` CLI. Each entry has a first word (which may be empty), the words that may follow it,
/// and the prefix that the `temporal` CLI needs. For example, our `namespace create` is `temporal operator namespace
/// create`.
const TEMPORAL: &[(&str, &str, &str)] = &[
    ("", "activity batch env operator schedule worker", ""),
    ("", "deployment", "worker "),
    ("", "search-attribute", "operator "),
    ("cluster", "system upsert", "operator "),
    ("config", "delete delete-profile get list set", ""),
    ("namespace", "create delete describe list update", "operator "),
    ("nexus", "endpoint", "operator "),
    ("nexus", "operation", ""),
    (
        "task-queue",
        "config describe get-build-id-reachability get-build-ids update-build-ids versioning",
        "",
    ),
    (
        "workflow",
        "cancel count delete describe execute execute-update-with-start fix-history-json list metadata pause query \
         reset result show signal signal-with-start stack start start-update-with-start terminate trace unpause \
         update update-options",
        "",
    ),
];

/// Verbs that other tools use, each with our verb for the same meaning.
pub(super) const SYNONYMS: &[(&str, &str)] = &[
    ("check", "verify"),
    ("get", "describe"),
    ("info", "describe"),
    ("inspect", "describe"),
    ("ls", "list"),
    ("show", "describe"),
    ("update", "set"),
];

/// Likely guesses that a search for their last word would not resolve, each with our command.
const GUESSES: &[(&str, &str)] = &[
    ("auth key delete", "auth key revoke"),
    ("auth key remove", "auth key revoke"),
    ("backup create", "backup run"),
    ("cluster describe", "cluster status"),
    ("cluster list", "cluster members"),
    ("cluster token delete", "cluster token revoke"),
    ("cluster token remove", "cluster token revoke"),
    ("node", "cluster members"),
    ("nodes", "cluster members"),
    ("serve", "start"),
    ("server start", "start"),
    ("status", "cluster status"),
];

/// Returns the error message for `arguments`, which follow the program's name. Returns `None` if they name a command,
/// or if there is nothing to suggest.
pub(super) fn unknown_command(root: &Command, arguments: &[&str]) -> Option<String> {
    // Only plain words are repeated in the message, because other arguments may be secrets.
    let words: Vec<&str> = arguments
        .iter()
        .copied()
        .skip_while(|word| *word == "help")
        .take_while(|word| is_word(word))
        .collect();
    let (parent, depth) = resolve(root, &words);
    let (known, rest) = words.split_at_checked(depth)?;
    if !parent.has_subcommands() {
        return None;
    }
    let unknown = rest.first()?;

    let typed = [known, &[*unknown]].concat().join(" ");
    if let Some(command) = temporal_command(&words) {
        return Some(format!(
            "`{typed}` is a command of the `temporal` CLI, which works with Bristlecone. Run `{command}`. To install \
             that CLI, see {INSTALL}"
        ));
    }
    let similar: Vec<String> = similar_commands(root, known, unknown)
        .iter()
        .map(|path| format!("`bristlecone {path}`"))
        .collect();
    (!similar.is_empty()).then(|| format!("there is no command `{typed}`; did you mean {}?", similar.join(" or ")))
}

/// Returns whether `word` has the form of a command's name.
pub(super) fn is_word(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_lowercase()) && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

/// Returns the innermost command that `words` begin with, and the number of words that name it.
pub(super) fn resolve<'a>(root: &'a Command, words: &[&str]) -> (&'a Command, usize) {
    let mut command = root;
    let mut depth = 0;
    while let Some(child) = words.get(depth).and_then(|word| command.find_subcommand(word)) {
        command = child;
        depth += 1;
    }
    (command, depth)
}

/// Returns the command of the `temporal` CLI that `words` stand for.
pub(super) fn temporal_command(words: &[&str]) -> Option<String> {
    TEMPORAL.iter().find_map(|(first, following, prefix)| {
        let rest = if first.is_empty() {
            words
        } else {
            words.strip_prefix(&[*first])?
        };
        let next = rest.first()?;
        following
            .split(' ')
            .any(|word| word == *next)
            .then(|| format!("temporal {prefix}{}", words.join(" ")))
    })
}

/// Returns the commands below `known` that have the word `unknown`, or else the only such command anywhere.
fn similar_commands(root: &Command, known: &[&str], unknown: &str) -> Vec<String> {
    let wanted = SYNONYMS
        .iter()
        .find(|(other, _)| *other == unknown)
        .map_or(unknown, |(_, ours)| ours);
    let meant = [known, &[wanted]].concat().join(" ");
    if let Some((_, command)) = GUESSES.iter().find(|(guess, _)| *guess == meant) {
        return vec![(*command).to_owned()];
    }
    let mut found = Vec::new();
    search(root, "", &format!(" {} ", wanted.replace('-', " ")), &mut found);
    let is_below = |path: &String| path.split(' ').take(known.len()).eq(known.iter().copied());
    if found.len() > 1 {
        found.retain(is_below);
    }
    found
}

/// Collects the outermost commands whose path contains `wanted`. `wanted` must have a space before and after it, so
/// that only whole words match.
fn search(command: &Command, prefix: &str, wanted: &str, found: &mut Vec<String>) {
    for child in command.get_subcommands() {
        let path = format!("{prefix}{}", child.get_name());
        if format!(" {} ", path.replace('-', " ")).contains(wanted) {
            found.push(path);
        } else {
            search(child, &format!("{path} "), wanted, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    fn hint(line: &str) -> Option<String> {
        unknown_command(&Cli::command(), &line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn commands_of_the_temporal_cli_point_to_it() {
        for (line, expected) in [
            ("workflow list --api-key secret", "`temporal workflow list`"),
            ("help workflow start", "`temporal workflow start`"),
            ("namespace create -n shop", "`temporal operator namespace create`"),
            ("operator namespace list", "`temporal operator namespace list`"),
            ("schedule create", "`temporal schedule create`"),
            ("nexus endpoint list", "`temporal operator nexus endpoint list`"),
            ("task-queue describe -t orders", "`temporal task-queue describe`"),
            ("batch", "`temporal batch`"),
        ] {
            let hint = hint(line).expect(line);
            assert!(
                hint.contains(expected) && hint.contains(INSTALL) && !hint.contains("secret"),
                "{hint}"
            );
        }
    }

    #[test]
    fn guesses_point_to_our_commands() {
        for (line, expected) in [
            ("status", &["cluster status"][..]),
            ("cluster show", &["cluster status"]),
            ("drain n2", &["cluster drain"]),
            ("restore backup", &["workflow restore", "backup restore"]),
            ("workflow-limit set", &["workflow limit"]),
            ("retention show", &["retention describe"]),
            ("cluster check", &["cluster verify"]),
            ("cluster undelete shop", &["namespace undelete"]),
            ("cert server", &["cert issue-server"]),
            ("backup create", &["backup run"]),
            ("auth key delete k", &["auth key revoke"]),
            ("auth key remove k", &["auth key revoke"]),
            ("cluster token remove t", &["cluster token revoke"]),
        ] {
            let commands: Vec<String> = expected.iter().map(|path| format!("`bristlecone {path}`")).collect();
            let hint = hint(line).expect(line);
            assert!(
                hint.ends_with(&format!("did you mean {}?", commands.join(" or "))),
                "{hint}"
            );
        }
    }

    #[test]
    fn known_commands_and_typos_are_left_to_the_parser() {
        for line in [
            "cluster status --nonsense",
            "cluster drain list",
            "workflow",
            "workflow limt",
            "shard delete",
        ] {
            assert_eq!(hint(line), None, "{line}");
        }
    }

    #[test]
    fn the_tables_agree_with_the_command_tree() {
        let root = Cli::command();
        let exists = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            resolve(&root, &words).1 == words.len()
        };
        for (first, following, _) in TEMPORAL {
            for word in following.split(' ') {
                assert!(!exists(&format!("{first} {word}")), "{first} {word} is ours");
            }
        }
        for (guess, command) in GUESSES {
            assert!(!exists(guess) && exists(command), "{guess}");
        }
    }
}

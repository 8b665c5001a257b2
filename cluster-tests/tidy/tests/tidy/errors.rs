//! Rules for the messages of errors: what they name, and that no code depends on their text.

use std::fs;

use crate::{assert_none, root, sources, texts};

/// The error for a limit carries the limit's key as data, through `over_limit`. Its text is Temporal's, which programs
/// compare and histories store, so the text does not name the key.
#[test]
fn errors_name_the_settings_of_limits() {
    // These limits cause no error. They cap a value, or delay or divide work.
    let silent = [
        "MaxPageSize",
        "retryPolicy.maxInterval",
        "RetryMaxInterval",
        "BurstRatio",
        "outbound",
        "bristlecone.backupMaxUnshippedBytes",
        "bristlecone.maxCommitWindow",
        "bristlecone.residentRequestIds",
        "bristlecone.resetChunkEvents",
        "component.nexusoperations.limit.request.timeout.min",
        "component.nexusoperations.limit.scheduleToCloseTimeout",
        "history.discardSpeculative",
        "history.historyMaxAutoResetPoints",
        "history.maximumBufferedEvents",
        "history.timerProcessorMaxTimeShift",
        "worker.schedulerNamespaceStartWorkflowRPS",
    ];
    let table = fs::read_to_string(root().join("src/config/keys.rs")).expect("the table of keys");
    let keys: Vec<_> = table
        .lines()
        .filter_map(|line| line.strip_prefix("    \"")?.split_once("\": "))
        .collect();
    let is_server = |name: &str| {
        let is_shared = name.starts_with("src/base/") || name.starts_with("src/config/");
        name.starts_with("src/") && !is_shared && !name.contains("tests")
    };
    let sources = sources();
    let mut code = Vec::new();
    for (name, text) in &sources {
        if is_server(name) {
            let lines = text.lines().take_while(|line| *line != "mod tests {");
            let lines = lines.filter(|line| !line.trim_start().starts_with("//"));
            code.extend(lines.map(|line| (name.as_str(), line)));
        }
    }

    let limits = keys.iter().filter(|(_, row)| {
        ["_max;", "_max,", "_min;", "_min,", " rate,"]
            .iter()
            .any(|part| row.contains(part))
    });
    let limits: Vec<&str> = limits
        .filter(|(_, row)| !row.contains(" flag,"))
        .map(|(key, _)| *key)
        .collect();
    assert!(limits.len() > 50, "the table was not understood");

    let mut found = Vec::new();
    for key in limits {
        let literal = format!("\"{key}\"");
        let is_silent = silent.iter().any(|part| key.contains(part));
        if !is_silent && !code.iter().any(|(_, line)| line.contains(&literal)) {
            found.push(format!("no error carries {key}; pass it to `over_limit`"));
        }
        // These make the failures that histories store.
        let stores = |name: &str| name.starts_with("src/machine/") || name.starts_with("src/node/jobs/outbound/nexus");
        for (name, line) in &code {
            if stores(name) && line.replace(&literal, "").contains(key) {
                found.push(format!(
                    "{name} names {key} in a message; pass it to `over_limit` instead"
                ));
            }
        }
    }

    let prefixes = [
        "limit.",
        "frontend.",
        "history.",
        "matching.",
        "component.",
        "system.",
        "callback.",
        "chasm.",
    ];
    for (name, line) in &code {
        if line.contains("(setting: ") && line.contains('"') {
            found.push(format!("{name} appends a setting to a message; use `over_limit`"));
        }
        let is_handler = name.starts_with("src/machine/")
            || name.starts_with("src/engine/")
            || name.starts_with("src/api/frontend/");
        for literal in line.split('"').skip(1).step_by(2) {
            let is_like_key = prefixes.iter().any(|prefix| literal.starts_with(prefix)) && !literal.contains(' ');
            if is_handler && is_like_key && keys.iter().all(|(key, _)| *key != literal) {
                found.push(format!("{name}: {literal} is not a key"));
            }
        }
    }
    assert_none(found);
}

/// Code tells errors apart by their kind, and not by their text, which may change and may quote user input.
#[test]
fn no_decision_depends_on_the_text_of_an_error() {
    let allowed = [
        // These errors of Go's gRPC library, RocksDB and Temporal differ only in their text.
        "proto/src/grpc.rs",
        "storage/src/state/rocks/messages.rs",
        "src/migrate/temporal/errors.rs",
        // This reason is not an error's. It is the note that a cutover has left on a task queue.
        "src/migrate/source/handover.rs",
        // These only add to a message where its cause is: a line of a file, a variable, or a position in a query.
        "src/cli/config.rs",
        "src/cli/environment.rs",
        "src/api/console/assets/pages/list/search.js",
    ];
    let subjects = [
        "message",
        "message()",
        "reason",
        "detail",
        "error.to_string()",
        "error.to_string().lines()",
    ];
    let tests = [
        ".contains(\"",
        ".contains(&",
        ".starts_with(",
        ".ends_with(",
        ".strip_prefix(",
        ".strip_suffix(",
    ];
    let tests = [
        &tests[..],
        &[".to_lowercase()", ".includes(", ".startsWith(", ".endsWith(", ".match("],
    ]
    .concat();
    let mut patterns: Vec<String> = subjects
        .iter()
        .flat_map(|text| tests.iter().map(move |test| [*text, *test].concat()))
        .collect();
    patterns.extend(
        [
            ".message == ",
            ".message != ",
            ".message() == ",
            ".message === ",
            ".message.contains(",
        ]
        .map(String::from),
    );
    let is_regex_match = |line: &str| {
        let mut arguments = [".test(", ".exec("]
            .iter()
            .filter_map(|call| line.split_once(call)?.1.split(')').next());
        arguments.any(|argument| argument.ends_with("message"))
    };
    let is_checked = |name: &str| {
        let is_server = ["src/", "raft/src/", "storage/src/"]
            .iter()
            .any(|dir| name.starts_with(dir));
        let is_code = (name.ends_with(".rs") || name.ends_with(".js")) && !name.contains("tests");
        is_server && is_code && !allowed.iter().any(|prefix| name.starts_with(prefix))
    };
    let mut found = Vec::new();
    for (name, text) in texts().into_iter().filter(|(name, _)| is_checked(name)) {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let matches = |line: &&str| is_regex_match(line) || patterns.iter().any(|pattern| line.contains(pattern));
        found.extend(
            code.lines()
                .filter(matches)
                .map(|line| format!("{name}: {}", line.trim())),
        );
    }
    assert_none(found);
}

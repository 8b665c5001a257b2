//! Writes a command's results to standard output and its messages to standard error, without panicking on errors.
//!
//! # Contract
//! With `-o json`, each message is one line with a JSON object, whose only key is `error`, `warning` or `message`.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) use bristlecone_base::shell::quoted;
use bristlecone_base::stdio;

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Selects the format of messages. This reads the raw arguments, so that the format also applies to errors in parsing
/// them.
pub(super) fn select_format(arguments: &[&str]) {
    IS_JSON.store(asks_for_json(arguments), Ordering::Relaxed);
}

/// Returns whether messages are written as JSON.
pub(super) fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Reports progress, or anything else that is not a result.
pub(super) fn note(message: impl Display) {
    report("message", "", &message);
}

/// Reports a problem that does not make the command fail.
pub(super) fn warn(message: impl Display) {
    report("warning", "warning: ", &message);
}

/// Reports that the command, or a part of its work, has failed.
pub(super) fn error(message: impl Display) {
    report("error", "", &message);
}

/// Prints a line. Exits the process with code 0 if the reader has closed the pipe (as `head` does), and with code 1 on
/// any other write error.
pub(super) fn print_line(line: impl Display) {
    write(format_args!("{line}\n"));
}

/// Prints an indented JSON document.
pub(super) fn print_json(document: &serde_json::Value) {
    print_line(format_args!("{document:#}"));
}

/// Like [`print_line`], but without a trailing newline.
pub(super) fn print_text(text: impl Display) {
    write(format_args!("{text}"));
}

fn asks_for_json(arguments: &[&str]) -> bool {
    let own = arguments.split(|word| *word == "--").next().unwrap_or_default();
    own.iter()
        .any(|word| matches!(*word, "--output=json" | "-o=json" | "-ojson"))
        || own.windows(2).any(|pair| matches!(pair, ["--output" | "-o", "json"]))
}

fn report(key: &str, prefix: &str, message: &dyn Display) {
    if is_json() {
        let line = format!("{}\n", serde_json::json!({ key: message.to_string() }));
        // There is nowhere left to report a failure.
        drop(io::stderr().write_all(line.as_bytes()));
    } else {
        stdio::report(format_args!("{prefix}{message}"));
    }
}

fn write(text: std::fmt::Arguments<'_>) {
    let mut out = io::stdout().lock();
    if let Err(cause) = out.write_fmt(text).and_then(|()| out.flush()) {
        if cause.kind() == ErrorKind::BrokenPipe {
            stdio::exit(0);
        }
        error(format_args!("cannot write to standard output: {cause}"));
        stdio::exit(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_every_spelling_of_json_output() {
        let asks = |line: &str| asks_for_json(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(
            [
                "x -o json",
                "x -ojson",
                "x -o=json",
                "x --output json y",
                "--output=json"
            ]
            .map(asks),
            [true; 5]
        );
        assert_eq!(["x json", "x -o table", "x -o", "x -- -o json"].map(asks), [false; 4]);
    }
}

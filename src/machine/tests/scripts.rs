//! Golden tests of the state machine. Each script in `testdata` sends inputs to a test shell and records the output.
//!
//! A script is a sequence of steps. Each step is a command with optional indented lines, then a line `----`, then the
//! expected output up to an empty line. `BRISTLECONE_REWRITE=1` regenerates the expected outputs. The commands are
//! listed in `script/commands.rs`.

#![allow(deprecated, reason = "old clients send deprecated fields")]
#![allow(clippy::indexing_slicing, reason = "a panic fails the test")]

mod script;
mod shell;

use std::path::Path;
use std::{env, fs};

use script::Script;

#[test]
fn scripts_match_expected_output() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let rewrite = env::var("BRISTLECONE_REWRITE").is_ok_and(|value| value == "1");
    let mut paths: Vec<_> = fs::read_dir(dir)
        .expect("testdata exists")
        .map(|e| e.expect("readable").path())
        .collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    assert!(!paths.is_empty(), "no scripts");
    let mut wrong = Vec::new();
    for path in paths {
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        let text = fs::read_to_string(&path).expect("readable");
        let printed = Script::parse(&text).run(&name);
        if printed == text {
            continue;
        }
        if rewrite {
            fs::write(&path, printed).expect("writable");
        } else {
            wrong.push(format!("{name}:\n{}", first_difference(&text, &printed)));
        }
    }
    assert!(
        wrong.is_empty(),
        "{}\n(set BRISTLECONE_REWRITE=1 to accept the new output)",
        wrong.join("\n")
    );
}

fn first_difference(expected: &str, printed: &str) -> String {
    let mut line = 1;
    for (old, new) in expected.lines().zip(printed.lines()) {
        if old != new {
            return format!("line {line}\n  - {old}\n  + {new}");
        }
        line += 1;
    }
    format!("line {line}: the outputs differ in length")
}

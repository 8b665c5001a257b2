//! Checks that the quick build compiles each large function once.
//!
//! Build time follows the amount of machine code. Unlike the time, that amount is the same on every run.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::workspace::{Workspace, text_of};

const BASELINE_FILE: &str = ".cargo/code-size.txt";
const BASELINE_TITLE: &str =
    "# Machine code of each crate in the quick build, in kB. Written by `cargo xtask code-size --accept`.";
/// A crate may grow by a tenth, plus this much so that small crates have room.
const SLACK_KB: u64 = 100;

/// Large functions that only one crate may compile.
struct Rule {
    owner: &'static str,
    matches: fn(&str) -> bool,
    advice: &'static str,
}

const RULES: [Rule; 3] = [
    Rule {
        owner: "proto",
        matches: is_large_codec,
        advice: "Use bristlecone_proto::Message instead of prost's.",
    },
    Rule {
        owner: "raft",
        matches: is_raft_core,
        advice: "Return a BoxFuture from the awaited function of the raft crate.",
    },
    Rule {
        owner: "node",
        matches: is_node_startup,
        advice: "Return a BoxFuture from the awaited function of the node crate.",
    },
];

#[derive(Debug, PartialEq, Eq)]
struct Function {
    name: String,
    /// `None` if the crate only calls the function.
    bytes: Option<u64>,
}

/// The functions of each crate.
type Crates = BTreeMap<String, Vec<Function>>;

/// With `accept`, records the present sizes instead of comparing them.
pub fn check(mut workspace: Workspace, accept: bool) -> Result<()> {
    workspace.need("build_tools")?;
    let crates = read_crates(&workspace)?;
    let mut problems = find_copies(&crates);

    let path = workspace.root.join(BASELINE_FILE);
    let compiler_line = format!(
        "# {} {}\n",
        cargo::compiler_property(&workspace, "host")?,
        cargo::compiler_property(&workspace, "release")?,
    );
    if accept {
        let rows: Vec<String> = crates
            .iter()
            .map(|(name, functions)| format!("{name} {}\n", kilobytes(functions)))
            .collect();
        fs::write(path, format!("{BASELINE_TITLE}\n{compiler_line}{}", rows.concat()))?;
    } else if let Some((_title, baseline)) = fs::read_to_string(path)?.split_once(&compiler_line) {
        problems.extend(find_growth(&crates, baseline)?);
    } else {
        eprintln!("the sizes in {BASELINE_FILE} are from another compiler, so they were not compared");
    }

    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

fn read_crates(workspace: &Workspace) -> Result<Crates> {
    let mut crates = Crates::new();
    for library in cargo::build(workspace, &["--quiet", "--bin", "bristlecone"])? {
        if let Some(name) = library.name.strip_prefix("bristlecone_") {
            let mut nm = workspace.command("nm");
            nm.args(["--demangle", "--print-size", "--radix=d"])
                .arg(&library.path)
                .stderr(Stdio::null());
            crates.insert(
                name.to_owned(),
                text_of(&mut nm)?.lines().filter_map(parse_function).collect(),
            );
        }
    }
    Ok(crates)
}

/// Parses a line of `nm`, unless it is about something other than a function.
fn parse_function(line: &str) -> Option<Function> {
    if let Some(name) = line.trim_start().strip_prefix("U ") {
        return Some(Function {
            name: name.into(),
            bytes: None,
        });
    }
    let fields: Vec<&str> = line.splitn(4, ' ').collect();
    let [_address, bytes, "T" | "t" | "W", name] = fields[..] else {
        return None;
    };
    Some(Function {
        name: name.into(),
        bytes: Some(bytes.parse().ok()?),
    })
}

/// A call counts as a copy, because a release build compiles a generic function again in each crate that calls it.
fn find_copies(crates: &Crates) -> Vec<String> {
    let mut problems = Vec::new();
    for (name, functions) in crates {
        for rule in &RULES {
            match functions.iter().find(|function| (rule.matches)(&function.name)) {
                Some(copy) if name != rule.owner => {
                    problems.push(format!("{name} compiles {}. {}", copy.name, rule.advice));
                }
                None if name == rule.owner => problems.push(format!("the rule for {name} matches nothing: update it")),
                _ => {}
            }
        }
    }

    for method in ["merge_field", "encode_raw"] {
        let copies = crates
            .values()
            .flatten()
            .filter(|function| function.bytes.is_some())
            .filter_map(|function| parse_codec(&function.name))
            .filter(|(message, name)| message.ends_with("::HistoryEvent") && *name == method)
            .count();
        if copies != 1 {
            problems.push(format!(
                "there are {copies} copies of HistoryEvent::{method} instead of one"
            ));
        }
    }
    problems
}

fn find_growth(crates: &Crates, baseline: &str) -> Result<Vec<String>> {
    let baseline: BTreeMap<&str, &str> = baseline.lines().filter_map(|line| line.split_once(' ')).collect();
    let mut problems = Vec::new();
    for (name, functions) in crates {
        let before: u64 = match baseline.get(name.as_str()) {
            Some(size) => size
                .parse()
                .with_context(|| format!("{BASELINE_FILE} has an invalid size for {name}"))?,
            None => 0,
        };
        let now = kilobytes(functions);
        if now > before + before / 10 + SLACK_KB {
            problems.push(format!(
                "{name} has grown from {before} to {now} kB. Look for copies with `nm -SC`, or accept the size with \
                 `cargo xtask code-size --accept`."
            ));
        }
    }
    Ok(problems)
}

fn kilobytes(functions: &[Function]) -> u64 {
    functions.iter().filter_map(|function| function.bytes).sum::<u64>() / 1000
}

/// Returns the message and the name of a method of prost's `Message`. Returns `None` for any other function, including
/// one that has such a method in its type arguments.
fn parse_codec(function: &str) -> Option<(&str, &str)> {
    let (message, rest) = function
        .strip_prefix('<')?
        .split_once(" as prost::message::Message>::")?;
    if message.contains('<') || rest.contains("{closure") {
        return None;
    }
    Some((message, rest.split("::").next()?))
}

fn is_large_codec(function: &str) -> bool {
    let Some((message, method)) = parse_codec(function) else {
        return false;
    };
    let large_messages = [
        "::history::v1::HistoryEvent",
        "::node::v1::Request",
        "::node::v1::Response",
        "::entity::v1::Input",
        "::entity::v1::Reply",
        "::record::v1::Head",
    ];
    large_messages.iter().any(|large| message.ends_with(large)) && contains_any(method, &["merge_field", "encode_raw"])
}

fn is_raft_core(function: &str) -> bool {
    function.contains("openraft::core::raft_core::RaftCore")
        && contains_any(function, &["::main", "::runtime_loop", "::run_command"])
}

fn is_node_startup(function: &str) -> bool {
    let startup = [
        "bristlecone_node::startup::start::",
        "bristlecone_node::server::supervisor::supervise",
    ];
    contains_any(function, &startup) && function.contains("{closure")
}

fn contains_any(text: &str, pieces: &[&str]) -> bool {
    pieces.iter().any(|piece| text.contains(piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_crate(name: &str, symbols: &str) -> Crates {
        Crates::from([(name.into(), symbols.lines().filter_map(parse_function).collect())])
    }

    #[test]
    fn only_defined_functions_count_towards_growth() {
        let crates = one_crate(
            "api",
            "a.o:\n0 01000000 T a\n0 00200000 t <b as c>::d\n0 09000000 r table\n    U e",
        );
        assert!(find_growth(&crates, "api 1000").unwrap().is_empty());
        assert!(find_growth(&crates, "api 999").unwrap()[0].starts_with("api has grown from 999 to 1200 kB"));
    }

    #[test]
    fn a_codec_in_a_type_argument_is_no_copy() {
        let codec = "<v1::Event as prost::message::Message>::merge_field::<Reader>";
        assert_eq!(parse_codec(codec), Some(("v1::Event", "merge_field")));
        assert_eq!(parse_codec(&format!("<Result<(), Error>>::map_err::<{codec}>")), None);
        assert_eq!(parse_codec(&format!("{codec}::{{closure#0}}")), None);
    }

    #[test]
    fn a_call_from_another_crate_and_an_outdated_rule_are_problems() {
        let caller = one_crate(
            "node",
            "    U openraft::core::raft_core::RaftCore<C>::main::{{closure}}",
        );
        let problems = find_copies(&caller);
        assert!(problems[0].starts_with("node compiles openraft::"), "{problems:?}");
        assert!(
            problems[1].starts_with("the rule for node matches nothing"),
            "{problems:?}"
        );
    }
}

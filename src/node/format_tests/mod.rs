//! Compares the stored and peer formats with `proto/formats.txt`, which gives the feature level of each item.
//!
//! # Contract
//! An item of a released level never changes and is never removed. A new item needs a level that is not released yet.
//! `BRISTLECONE_REWRITE=1` records new items at [`FEATURE_LEVEL_MAX`], but accepts no violation of these rules.

mod keys;
mod schema;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bristlecone_proto::FEATURE_LEVEL_MAX;

/// The highest feature level of any release or release candidate. Raise it with each one.
const LEVEL_RELEASED: u32 = 5;
/// The item that stands for all messages of Temporal's API. Unlike the others, it may change with a new level.
const API_DIGEST: &str = "digest of temporal.api";
const HEADER: &str = "\
# The stored and peer formats. Each line is LEVEL NAME = DEFINITION, with the feature level that introduced the item.
# See \"A format change\" in docs/internals/extending.md.
# To add new items: BRISTLECONE_REWRITE=1 scripts/test unit
";

/// Definitions by name.
type Items = BTreeMap<String, String>;
/// Levels and definitions by name.
type Listing = BTreeMap<String, (u32, String)>;

#[test]
fn formats_match_their_listing() {
    let path = root().join("proto/formats.txt");
    let text = fs::read_to_string(&path).expect("it is in the repository");
    let items = schema::items().into_iter().chain(keys::items()).collect();
    let listing = update(&parse(&text), items, LEVEL_RELEASED, FEATURE_LEVEL_MAX);
    let expected = render(&listing.unwrap_or_else(|violations| panic!("\n{}", violations.join("\n"))));
    if std::env::var("BRISTLECONE_REWRITE").is_ok_and(|value| value == "1") {
        return fs::write(path, expected).expect("it is writable");
    }
    let undeclared: Vec<&str> = expected
        .lines()
        .filter(|line| !text.lines().any(|known| known == *line))
        .collect();
    assert!(
        text == expected,
        "proto/formats.txt is out of date. Follow \"A format change\" in docs/internals/extending.md, then declare \
         the change with BRISTLECONE_REWRITE=1:\n{}",
        undeclared.join("\n")
    );
}

#[test]
fn released_items_are_frozen_and_new_ones_need_an_open_level() {
    let listed = parse(&format!("0 a = x\n1 b = y\n0 {API_DIGEST} = 1\n"));
    let try_with = |items: [(&str, &str); 2], digest: &str, released| {
        let items = items
            .into_iter()
            .chain([(API_DIGEST, digest)])
            .map(|(name, text)| (name.into(), text.into()));
        update(&listed, items.collect(), released, 1)
    };
    assert_eq!(try_with([("a", "x"), ("b", "y")], "1", 1), Ok(listed.clone()));
    assert!(try_with([("a", "retyped"), ("b", "y")], "1", 0).is_err());
    assert!(try_with([("renumbered", "x"), ("b", "y")], "1", 0).is_err());
    assert!(try_with([("a", "x"), ("b", "y")], "2", 1).is_err());
    let changed = parse(&format!("0 a = x\n1 c = z\n1 {API_DIGEST} = 2\n"));
    assert_eq!(try_with([("a", "x"), ("c", "z")], "2", 0), Ok(changed));
}

/// Returns the listing of `items`, or the violations of the rules.
fn update(listed: &Listing, items: Items, released: u32, current: u32) -> Result<Listing, Vec<String>> {
    let mut violations = Vec::new();
    for (name, (level, text)) in listed {
        if *level <= released && name != API_DIGEST && items.get(name) != Some(text) {
            let now = items.get(name).map_or("removed", String::as_str);
            violations.push(format!(
                "{name} was released at level {level} as `{text}`, but is now `{now}`"
            ));
        }
    }
    let mut listing = Listing::new();
    for (name, text) in items {
        let level = listed
            .get(&name)
            .filter(|(_, known)| *known == text)
            .map(|(level, _)| *level);
        if level.is_none() && current <= released {
            violations.push(format!("{name} needs a new feature level: raise FEATURE_LEVEL_MAX"));
        }
        listing.insert(name, (level.unwrap_or(current), text));
    }
    if violations.is_empty() {
        Ok(listing)
    } else {
        Err(violations)
    }
}

fn parse(text: &str) -> Listing {
    let item = |line: &str| {
        let (level, rest) = line.split_once(' ')?;
        let (name, definition) = rest.split_once(" = ")?;
        Some((name.to_string(), (level.parse().ok()?, definition.to_string())))
    };
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| item(line).unwrap_or_else(|| panic!("not LEVEL NAME = DEFINITION: {line}")))
        .collect()
}

fn render(listing: &Listing) -> String {
    let lines = listing
        .iter()
        .map(|(name, (level, text))| format!("{level} {name} = {text}\n"));
    std::iter::once(HEADER.to_string()).chain(lines).collect()
}

fn root() -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).to_path_buf()
}

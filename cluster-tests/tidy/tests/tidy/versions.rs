//! The documentation names the versions of SDKs that the tests really use.

use crate::{assert_none, read};

/// Each client's name on the page, the file that pins its version, and the text before the version in that file.
const PINS: [(&str, &str, &str); 7] = [
    ("Go SDK", "cluster-tests/sdk/go/go.mod", "go.temporal.io/sdk v"),
    (
        "Go SDK, the oldest",
        "cluster-tests/sdk/go-oldest/go.mod",
        "go.temporal.io/sdk v",
    ),
    (
        "Java SDK",
        "docs/examples/java/pom.xml",
        "<artifactId>temporal-sdk</artifactId>",
    ),
    ("Python SDK", "cluster-tests/harness/requirements.txt", "temporalio=="),
    (
        "Rust SDK",
        "cluster-tests/sdk/rust/Cargo.lock",
        "name = \"temporalio-sdk\"",
    ),
    (
        "TypeScript SDK",
        "docs/examples/typescript/package-lock.json",
        "\"node_modules/@temporalio/worker\"",
    ),
    ("`temporal` CLI", "scripts/lib.sh", "temporalio-cli="),
];

#[test]
fn documented_sdk_versions_are_the_pinned_ones() {
    let page = read("docs/reference/stability.md");
    let mut found = Vec::new();
    for (client, file, marker) in PINS {
        let text = read(file);
        let (_, rest) = text
            .split_once(marker)
            .unwrap_or_else(|| panic!("{file} has no {marker}"));
        let mut words = rest.split(|c: char| !c.is_ascii_digit() && c != '.');
        let version = words.find(|word| !word.is_empty()).expect("a version follows");

        let row = format!("| {client} | {version} |");
        if !page.contains(&row) {
            found.push(format!("docs/reference/stability.md needs the row {row}"));
        }
    }
    assert_none(found);
}

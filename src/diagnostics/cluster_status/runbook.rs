//! Generates the list of problems in `docs/operate/runbook.md`, and tests that the committed page is current.

use std::collections::BTreeSet;
use std::fs;

use bristlecone_proto::admin::problem::Severity;
use regex::Regex;

use super::kinds::{self, Kind, Verdict};

/// The generated part follows this line, and ends the page.
const MARKER: &str = "<!-- Generated from cluster_status/kinds.rs. Update: BRISTLECONE_REWRITE=1 scripts/test unit -->";

#[test]
fn the_runbook_has_every_kind() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/runbook.md");
    let page = fs::read_to_string(path).expect("it is in the repository");
    let (introduction, _) = page.split_once(MARKER).expect("the page has the marker");
    let expected = format!("{introduction}{MARKER}\n{}", generate());

    let names: Vec<&str> = kinds::of_cluster()
        .chain(kinds::of_standby())
        .map(|kind| kind.name)
        .collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    for name in names {
        assert!(expected.contains(&format!("\n### {name}\n")), "{name} is in no section");
    }

    if std::env::var("BRISTLECONE_REWRITE").is_ok_and(|value| value == "1") {
        fs::write(path, expected).expect("it is writable");
    } else {
        assert!(page == expected, "{path} is out of date; set BRISTLECONE_REWRITE=1");
    }
}

fn generate() -> String {
    let sections = [
        ("Problems with availability", kinds::AVAILABILITY),
        ("Problems with nodes", kinds::NODES),
        ("Problems with replicas", kinds::REPLICAS),
        ("Problems with disks, memory and clocks", kinds::RESOURCES),
        ("Problems with backups and archival", kinds::BACKUPS),
        ("Problems with certificates, keys and the audit log", kinds::SECURITY),
        ("Problems with jobs and maintenance", kinds::OPERATIONS),
        ("Problems of a standby", kinds::STANDBY),
    ];
    let mut text = String::new();
    for (title, section) in sections {
        text += &format!("\n## {title}\n");
        text.extend(section.iter().copied().map(entry));
    }

    // The texts are also shown in terminals, so they name pages by their paths.
    let path = Regex::new(r"docs/([\w/-]+\.md(#[\w-]+)?)").expect("valid");
    path.replace_all(&text, "[$1](../$1)").into_owned()
}

fn entry(kind: &Kind) -> String {
    let class = match (kind.severity, kind.verdict) {
        (Severity::Warning, Verdict::Healthy) => "Warning",
        (Severity::Warning, Verdict::Unhealthy) => "Warning, unhealthy",
        (Severity::Error, Verdict::Healthy) => "Error",
        (Severity::Error, Verdict::Unhealthy) => "Error, unhealthy",
        (Severity::Critical, Verdict::Unhealthy) => "Critical, unhealthy",
        (Severity::Critical, Verdict::Healthy) | (Severity::Unspecified, _) => panic!("{} is invalid", kind.name),
    };
    let mut text = format!(
        "\n### {}\n\n**{class}.** {}\n\n**Remedy.** {}\n",
        kind.name, kind.meaning, kind.remedy
    );
    if let Some(remedy) = kinds::single_node_remedy(kind.name) {
        text += &format!("\n**On a single node.** {remedy}\n");
    }
    text
}

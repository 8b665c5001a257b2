//! The parts into which the tests are grouped. Their names are the arguments of `scripts/test`.

/// A group of tests that can be run by its name.
#[derive(Debug, PartialEq, Eq)]
pub struct Part {
    pub name: &'static str,
    pub kind: Kind,
    description: &'static str,
}

/// Where a part has its tests of the second and third tiers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It has only tests of the quick tier.
    QuickOnly,
    /// It has only tests of the quick tier, which the long tier repeats with its own seed.
    Seeded,
    /// In the Rust test program with the part's name.
    Program,
    /// In Python suites, which the part's module in `cluster-tests/suites` runs.
    Python,
    /// In static checks, which the part's module in `cluster-tests/suites` runs.
    Checks,
}

/// The test program that runs the Python suites and the static checks.
pub const SUITES_PROGRAM: &str = "suites";

#[rustfmt::skip]
pub const ALL: &[Part] = &[
    part("unit", Kind::Seeded, "the unit tests of all crates, and the scripts and properties of the state machine"),
    part("tidy", Kind::QuickOnly, "repository rules: layering, idioms, file sizes, documentation links"),
    part("fuzz", Kind::Seeded, "mutated bytes for every decoder (scripts/fuzz runs it for longer)"),
    part("journey", Kind::QuickOnly, "the Python SDK through a failover, a join, TLS, a restore; the JSON output"),
    part("sim", Kind::Program, "deterministic simulation of whole clusters, and its detection of planted bugs"),
    part("api_fuzz", Kind::Program, "requests generated from the API's descriptors, against three nodes"),
    part("cluster", Kind::Program, "real processes: membership, corrupt files, limits, bad input, archives, backups"),
    part("faults", Kind::Program, "crashes, hangs, partitions and disk faults under load (scripts/faults repeats one)"),
    part("restarts", Kind::Program, "rolling restarts and a rolling upgrade behind HAProxy, under load from two SDKs"),
    part("soak", Kind::Program, "operator actions and faults under applications (scripts/soak takes an hour)"),
    part("python", Kind::Python, "workers of the Python SDK on three nodes"),
    part("go", Kind::Python, "workers of the Go SDK, and the SDK benchmark"),
    part("oldest_sdk", Kind::Python, "a Go SDK as old as Temporal 1.22"),
    part("typescript", Kind::Python, "the TypeScript example, and the npm package"),
    part("java", Kind::Python, "the Java example"),
    part("rust", Kind::Python, "workers of the Rust SDK"),
    part("security", Kind::Python, "SDKs and the temporal CLI over TLS, with an API key, a certificate and a JWT"),
    part("one_node", Kind::Python, "one node with the image's defaults: secured, restored, and grown to three"),
    part("containers", Kind::Python, "auto-setup's variables, tctl's admin calls, and Testcontainers' command"),
    part("safeguards", Kind::Python, "grace periods and confirmations of retentions, resumes, restores and backups"),
    part("service", Kind::Python, "a node as a service: what it tells systemd, and root's commands on its directories"),
    part("standby", Kind::Python, "a secured standby: bad backups, outages, lost nodes and operators' mistakes"),
    part("upgrades", Kind::Python, "the frozen data of each release, and a rolling upgrade from the baseline's binary"),
    part("readme", Kind::Python, "the commands of scripts/cluster, and the book's failover demo"),
    part("aged", Kind::Python, "stores with a month of runs, and the benchmark of scripts/aged-store"),
    part("benchmarks", Kind::Python, "short runs of scripts/bench, and its statistics"),
    part("differential", Kind::Python, "the same calls to Bristlecone and to Temporal"),
    part("migration", Kind::Python, "moves namespaces from a real Temporal and back, also under applications"),
    part("rules", Kind::Python, "every way to change a run, crossed with every rule and every state of a namespace"),
    part("console", Kind::Python, "the web console and Temporal's Web UI in headless Chromium"),
    part("monitoring", Kind::Python, "metrics, the dashboard and alerts in Prometheus; traces in an OTLP receiver"),
    part("deploy", Kind::Python, "the Helm chart, also on kubelets; the packages, image, compose file and service"),
    part("machines", Kind::Python, "from one node to three, under Podman and on virtual machines with systemd"),
    part("arm", Kind::Python, "a release that is cross-built for Arm, under qemu-user, also with 64 KiB pages"),
    part("check", Kind::Checks, "formatting, lints, the book, the dependency policy, API docs"),
];

const fn part(name: &'static str, kind: Kind, description: &'static str) -> Part {
    Part {
        name,
        kind,
        description,
    }
}

impl Part {
    /// Whether it has tests of the quick tier. Those are only counted, and not recorded by name.
    pub fn has_quick_tests(&self) -> bool {
        matches!(self.kind, Kind::QuickOnly | Kind::Seeded) || self.name == "sim"
    }
}

pub fn named(name: &str) -> Option<&'static Part> {
    ALL.iter().find(|part| part.name == name)
}

/// Returns the list of parts for the help text.
pub fn help() -> String {
    help_table("Parts", ALL.iter().map(|part| (part.name, part.description)))
}

/// Lays out names and their descriptions for the help text.
pub fn help_table<'a>(title: &str, entries: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let rows: Vec<String> = entries
        .map(|(name, description)| format!("  {name:<12} {description}"))
        .collect();
    format!("{title}:\n{}", rows.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runner builds only the programs that it knows, so the tests of any other would never run.
    #[test]
    fn every_program_of_process_tests_is_a_part() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests")).unwrap() {
            let path = entry.unwrap().path();
            let program = path.file_stem().unwrap().to_str().unwrap();
            assert_eq!(named(program).map(|part| part.kind), Some(Kind::Program), "{program}");
        }
    }
}

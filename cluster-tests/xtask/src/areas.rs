//! The areas of the product, each with the tests that cover it. `scripts/test --area` runs an area's long tests.
//!
//! # Contract
//! Every file of tests in the later tiers belongs to at least one area.

use anyhow::{Context, Result};

use crate::parts::help_table;
use crate::selection::NamedPart;

/// A subject that a change may touch.
#[derive(Debug)]
pub struct Area {
    name: &'static str,
    description: &'static str,
    /// Arguments of `scripts/test`, separated by white space.
    parts: &'static str,
}

#[rustfmt::skip]
const ALL: &[Area] = &[
    area("workflows", "the state machine, the API and its agreement with Temporal", "
        differential rules api_fuzz/no_request cluster/compatibility:: cluster/large_runs::
        cluster/fan_out:: cluster/quarantine:: cluster/release:: cluster/workflow_tasks::
        cluster/batch:: cluster/long_polls:: faults/requests:: python/test_activities.py
        python/test_compatibility.py python/test_capabilities.py python/test_protocol.py
        python/test_reads.py python/test_request_fields.py python/test_rules.py python/test_updates.py
        python/test_workflows.py python/test_operations.py python/test_time_skipping.py
        python/test_standalone_activities.py python/test_standalone_operators.py
        python/test_schedules.py python/test_schedule_lifecycle.py python/test_eager_activities.py
        python/test_http.py"),
    area("queues", "task queues, limits and deployments", "
        cluster/concurrency:: cluster/workflow_tasks:: python/test_task_queues.py
        python/test_concurrency_limits.py python/test_workflow_limits.py python/test_deployments.py
        python/test_rollout.py python/test_version_routing.py"),
    area("nexus", "Nexus and callbacks", "
        cluster/callbacks:: cluster/nexus_failover:: python/test_nexus_"),
    area("search", "visibility", "
        aged cluster/visibility:: cluster/large_stores:: cluster/split_exactness:: python/test_search.py"),
    area("replication", "Raft, the network, clocks and restarts", "
        sim restarts soak/applications_see_nothing_of_operations cluster/clocks:: cluster/connections::
        cluster/dns:: cluster/health:: cluster/redundancy:: cluster/shutdown:: cluster/starvation::
        faults/clocks:: faults/crashes:: faults/network:: faults/regions:: faults/restarts::
        faults/sequence:: faults/snapshots:: faults/lasting:: python/test_cluster.py"),
    area("storage", "the log, the store, disks and repairs", "
        cluster/corruption:: cluster/data_directory:: cluster/durability:: cluster/repair::
        cluster/syncs:: faults/corruption:: faults/disks:: faults/fsync:: faults/power::"),
    area("membership", "starts, joins, placement and splits", "
        soak/zones:: one_node cluster/bootstrap:: cluster/copies:: cluster/discovery:: cluster/growth::
        cluster/operations:: cluster/placement:: cluster/rejections:: cluster/scaling:: cluster/splits::
        cluster/split_exactness:: faults/members:: faults/moves::"),
    area("resources", "memory, overload and the isolation of tenants", "
        api_fuzz/hostile:: cluster/admission:: cluster/isolation:: cluster/listeners:: cluster/memory::
        cluster/stalls:: faults/overload:: faults/throttling::"),
    area("security", "TLS, authentication, authorization and the audit log", "
        security cluster/at_rest:: cluster/authentication:: cluster/authorization:: cluster/http_port::
        cluster/node_tls:: cluster/tls::"),
    area("backups", "backups, restores, standbys and takeovers", "
        standby safeguards cluster/backup:: cluster/backup_directories:: cluster/disasters::
        cluster/object_stores:: cluster/refusals:: cluster/restore:: cluster/stored_backups::
        cluster/takeover_model::"),
    area("retention", "retention, archives, deletion and undeletion", "
        cluster/archival:: cluster/archive_reading:: cluster/deletion:: cluster/object_stores::
        python/test_archive.py python/test_retention.py python/test_settings.py python/test_undelete.py"),
    area("upgrades", "feature levels and rolling upgrades", "
        upgrades restarts/rolling_upgrade cluster/upgrades::"),
    area("migration", "moves from and to Temporal", "
        migration"),
    area("sdks", "the SDKs and their examples", "
        go oldest_sdk typescript java rust python/test_examples.py"),
    area("tools", "the command line, the configuration, the scripts and the benchmarks", "
        readme benchmarks containers cluster/bench:: cluster/command_line:: cluster/configuration::
        cluster/environment:: python/test_development.py python/test_doctor.py python/test_settings.py"),
    area("console", "the console, metrics and traces", "
        console monitoring"),
    area("packaging", "the chart, the packages, the image and the API docs", "
        deploy machines service arm check"),
];

const fn area(name: &'static str, description: &'static str, parts: &'static str) -> Area {
    Area {
        name,
        description,
        parts,
    }
}

pub fn named(name: &str) -> Result<&'static Area> {
    let area = ALL.iter().find(|area| area.name == name);
    area.context("there is no such area; `scripts/test help` lists them")
}

/// Returns the list of areas for the help text.
pub fn help() -> String {
    help_table("Areas", ALL.iter().map(|area| (area.name, area.description)))
}

impl Area {
    pub fn parts(&self) -> impl Iterator<Item = NamedPart> {
        self.parts
            .split_whitespace()
            .map(|text| text.parse().expect("an area lists only known parts"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::parts::{self, Kind};

    /// Returns the text that filters are matched against, for each test of a part that areas divide among them.
    fn names_in(part: &str) -> Vec<String> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        if part == "python" {
            let entries = fs::read_dir(root.join("sdk/python")).unwrap();
            let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            return names.filter(|name| name.starts_with("test_")).collect();
        }
        let program = root.join("tests").join(part);
        let mut names = Vec::new();
        let path = if program.is_dir() {
            program
        } else {
            program.with_extension("rs")
        };
        collect_tests(&path, "", &mut names);
        names
    }

    fn collect_tests(path: &Path, module: &str, names: &mut Vec<String>) {
        if path.is_dir() {
            for entry in fs::read_dir(path).unwrap() {
                let path = entry.unwrap().path();
                match path.file_stem().unwrap().to_str().unwrap() {
                    "main" => collect_tests(&path, module, names),
                    stem => collect_tests(&path, &format!("{module}{stem}::"), names),
                }
            }
            return;
        }
        for declared in fs::read_to_string(path).unwrap().split("\n#[tier(").skip(1) {
            let (_, rest) = declared.split_once("fn ").unwrap();
            names.push(format!("{module}{}", rest.split_once('(').unwrap().0));
        }
    }

    #[test]
    fn every_test_is_in_an_area_and_every_filter_matches() {
        let listed: Vec<NamedPart> = ALL.iter().flat_map(Area::parts).collect();
        for part in parts::ALL {
            if matches!(part.kind, Kind::QuickOnly | Kind::Seeded) {
                continue;
            }
            let of_part = listed.iter().filter(|named| named.part == part);
            let filters: Vec<&str> = of_part.map(|named| named.filter.as_str()).collect();
            assert!(!filters.is_empty(), "no area has the part {}", part.name);
            if filters.iter().all(|filter| filter.is_empty()) {
                continue;
            }

            let names = names_in(part.name);
            for name in &names {
                let is_listed = filters.iter().any(|filter| name.contains(filter));
                assert!(is_listed, "no area has {}/{name}", part.name);
            }
            for filter in filters {
                let is_used = names.iter().any(|name| name.contains(filter));
                assert!(is_used, "{}/{filter} matches no test", part.name);
            }
        }
    }
}

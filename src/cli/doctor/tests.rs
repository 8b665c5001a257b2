//! Tests the thresholds of the checks, and the contents of bundles.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bristlecone_diagnostics::cluster_status::Criteria;
use bristlecone_diagnostics::cluster_status::example::three_nodes;
use bristlecone_diagnostics::doctor::OMITTED;
use bristlecone_diagnostics::doctor::settings::{local, shared, shared_in_part};
use bristlecone_node::VERSION;
use bristlecone_proto::admin::{BackupWarning, ConnectionFailure, DiagnoseResponse, Problem};
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Disk, Measurements, Memory, OpenFiles, Peer, Protection, SyncProbe};
use bristlecone_proto::node::{
    ArchiveBacklog, GroupClock, NodeStatus, QuarantinedWorkflow, RepairStatus, ShardStatus, StatusReply,
};
use bristlecone_proto::record::Cluster;
use prost_types::Timestamp;

use super::bundle::{BUNDLE_BYTES_MAX, Bundle};
use super::evidence::Evidence;
use super::report::Status::{Failed, Ok as Fine, Skipped, Warning};
use super::report::{Check, Report, Status};
use super::{cluster_checks, node_checks};

const MIB: u64 = 1 << 20;
const DAY: i64 = 86_400;

/// Returns a healthy cluster of three nodes.
fn cluster() -> Evidence {
    let measurements = |me: u64| {
        let peers = (1..=3).filter(|node_id| *node_id != me).map(|node_id| Peer {
            node_id,
            round_trip_us: Some(1_000),
            clock_ahead_us: None,
        });
        let measured = Measurements {
            peers: peers.collect(),
            ..Measurements::default()
        };
        (me, measured)
    };
    let mut status = three_nodes();
    for member in &mut status.members {
        member.version = VERSION.to_string();
    }
    Evidence {
        status,
        diagnosis: Ok(DiagnoseResponse {
            nodes: (1..=3).map(measurements).collect(),
            ..Default::default()
        }),
    }
}

fn diagnosis(evidence: &mut Evidence) -> &mut DiagnoseResponse {
    evidence.diagnosis.as_mut().expect("measured")
}

fn node(evidence: &mut Evidence, node_id: u64) -> &mut Measurements {
    diagnosis(evidence).nodes.get_mut(&node_id).expect("a member")
}

fn named(evidence: &Evidence, name: &str) -> Vec<Check> {
    cluster_checks::report(evidence, Criteria::default())
        .checks
        .into_iter()
        .filter(|check| check.name == name)
        .collect()
}

fn statuses(evidence: &Evidence, name: &str) -> Vec<Status> {
    named(evidence, name).iter().map(|check| check.status).collect()
}

fn files_in(bundle: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(
        std::fs::File::open(bundle).expect("opened"),
    ));
    let entries = archive.entries().expect("a tar file").map(|entry| {
        let mut entry = entry.expect("an entry");
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("text");
        (entry.path().expect("a path").display().to_string(), text)
    });
    entries.collect()
}

#[test]
fn a_problem_of_the_cluster_is_one_check_with_its_severity() {
    for (seconds, kind, expected) in [
        (0, "cluster", Fine),
        (30, "clock-recovering", Warning),
        (7_200, "clock-ahead", Failed),
    ] {
        let mut evidence = cluster();
        let clock = GroupClock {
            gap: seconds * 1_000_000_000,
            ..GroupClock::default()
        };
        evidence.status.nodes.entry(1).or_default().clocks = Vec::from_iter((seconds > 0).then_some(clock));
        assert_eq!(statuses(&evidence, kind), [expected]);
    }
}

#[test]
fn work_in_progress_fails_no_check_but_is_not_healthy() {
    let mut evidence = cluster();
    assert!(cluster_checks::report(&evidence, Criteria::default()).healthy);
    let reply = evidence.status.nodes.entry(3).or_default();
    reply.node.get_or_insert_default().stopping = true;
    let report = cluster_checks::report(&evidence, Criteria::default());
    assert!(!report.healthy && report.checks.iter().all(|check| check.status != Failed));
}

#[test]
fn a_dead_node_fails_one_check_and_a_slow_link_warns() {
    let mut evidence = cluster();
    node(&mut evidence, 2).peers[0].round_trip_us = Some(100_001);
    assert_eq!(statuses(&evidence, "round-trip"), [Fine, Warning, Fine]);
    assert_eq!(named(&evidence, "round-trip")[1].measured, "100ms to n1");

    diagnosis(&mut evidence).nodes.remove(&3);
    assert_eq!(statuses(&evidence, "measurements"), [Failed]);
    evidence.status.nodes.remove(&3);
    assert_eq!(statuses(&evidence, "measurements"), [Skipped]);
    assert_eq!(statuses(&evidence, "node-unreachable"), [Failed]);
}

#[test]
fn judges_a_disk() {
    let fsync = |latencies: &[u64], stuck_ms| {
        node_checks::fsync(&SyncProbe {
            latencies_us: latencies.to_vec(),
            stuck_ms,
            error: String::new(),
        })
        .status
    };
    assert_eq!(
        [fsync(&[900_000, 1, 20_000], None), fsync(&[20_001], None)],
        [Fine, Warning]
    );
    assert_eq!(
        [fsync(&[500_001], None), fsync(&[], None), fsync(&[], Some(3_000))],
        [Failed; 3]
    );

    let space = |free, total| Disk {
        free_bytes: free * MIB,
        total_bytes: total * MIB,
        ..Disk::default()
    };
    let spaces = [
        space(10_000, 100_000),
        space(9_999, 100_000),
        space(1_023, 100_000),
        space(49, 1_000),
        space(0, 0),
    ];
    assert_eq!(
        spaces.map(|disk| node_checks::disk_space(&disk).status),
        [Fine, Warning, Failed, Failed, Skipped]
    );

    let kind = |(name, impermanence): (&str, &str)| {
        node_checks::file_system(&Disk {
            file_system: name.into(),
            impermanence: impermanence.into(),
            ..Disk::default()
        })
        .status
    };
    assert_eq!(
        [
            ("xfs", ""),
            ("tmpfs", "is in memory"),
            ("nfs", ""),
            ("ext4", "is on an anonymous volume"),
            ("", "")
        ]
        .map(kind),
        [Fine, Warning, Warning, Warning, Skipped]
    );
}

#[test]
fn judges_limits() {
    let files = |(limit, used)| {
        node_checks::open_files(OpenFiles {
            limit,
            used: Some(used),
        })
        .status
    };
    let cases = [
        (4_096, 10),
        (u64::MAX, 10),
        (4_095, 10),
        (10_000, 8_001),
        (255, 10),
        (10_000, 9_501),
    ];
    assert_eq!(cases.map(files), [Fine, Fine, Warning, Warning, Failed, Failed]);

    let memory = |limit, cgroup_limit, resident, is_development| {
        node_checks::memory(
            Memory {
                limit,
                cgroup_limit,
                physical: 8_000,
                resident,
            },
            is_development,
        )
        .status
    };
    assert_eq!(
        [memory(1_000, Some(1_000), 900, false), memory(8_000, None, 100, false)],
        [Fine; 2]
    );
    assert_eq!(
        [
            memory(1_001, Some(1_000), 100, false),
            memory(1_000, Some(1_000), 951, false)
        ],
        [Failed; 2]
    );
    let warned = [memory(1_001, Some(1_000), 100, true), memory(8_001, None, 100, false)];
    assert_eq!(warned, [Warning; 2]);
}

#[test]
fn judges_certificates() {
    let check = |purpose: Purpose, days: &[(i64, i64)]| {
        let time = |day: i64| {
            Some(Timestamp {
                seconds: (1_000 + day) * DAY,
                nanos: 0,
            })
        };
        let certificate = |&(from, until): &(i64, i64)| Certificate {
            purpose: purpose.into(),
            not_before: time(from),
            not_after: time(until),
            renews_itself: false,
        };
        node_checks::certificates(&days.iter().map(certificate).collect::<Vec<_>>(), 1_000 * DAY).remove(0)
    };
    let cases = [(-300, 30), (-1, 1), (-300, 29), (-300, -1), (1, 300)];
    assert_eq!(
        cases.map(|days| check(Purpose::Api, &[days]).status),
        [Fine, Fine, Warning, Failed, Failed]
    );
    assert!(
        check(Purpose::Api, &[(-1, 900), (-1, 90)])
            .measured
            .starts_with("expires in 90d")
    );
    let one_expired = [(-300, 300), (-300, -1)];
    assert_eq!(
        [Purpose::Node, Purpose::NodeCa].map(|purpose| check(purpose, &one_expired).status),
        [Failed, Warning]
    );
    assert_eq!(check(Purpose::ClientCa, &[(-300, -1)]).status, Failed);
}

#[test]
fn a_running_node_shows_its_sound_certificates_and_leaves_the_others_to_the_problems() {
    let day = |day: i64| {
        Some(Timestamp {
            seconds: day * DAY,
            nanos: 0,
        })
    };
    let certificate = |purpose: Purpose, last_day: i64| Certificate {
        purpose: purpose.into(),
        not_before: day(0),
        not_after: day(last_day),
        renews_itself: false,
    };
    let mut evidence = cluster();
    let measured = node(&mut evidence, 3);
    measured.now = day(300);
    measured.certificates = vec![certificate(Purpose::Node, 400), certificate(Purpose::Api, 301)];
    assert_eq!(statuses(&evidence, "node-certificate"), [Fine]);
    assert!(named(&evidence, "api-certificate").is_empty());
}

#[test]
fn missing_protection_is_expected_only_of_a_local_development_server() {
    let status = |turned_on, is_development| node_checks::protection(turned_on, is_development).status;
    let none = Protection::default();
    let all = Protection {
        api_tls: true,
        authorization: true,
        node_tls: true,
        ..Default::default()
    };
    assert_eq!(
        [status(all, false), status(none, false), status(none, true)],
        [Fine, Warning, Skipped]
    );
    assert_eq!(
        status(
            Protection {
                is_api_exposed: true,
                ..none
            },
            true
        ),
        Warning
    );
}

#[test]
fn warns_if_no_node_has_the_version_of_the_cli() {
    let mut evidence = cluster();
    for member in 0..3 {
        assert_eq!(statuses(&evidence, "cli-version"), [Fine]);
        evidence.status.members[member].version = "99".into();
    }
    assert_eq!(statuses(&evidence, "cli-version"), [Warning]);
}

#[test]
fn compares_shared_settings_even_if_their_values_are_hidden() {
    let mut evidence = cluster();
    for (node_id, key) in [(1, "a"), (2, "a"), (3, "b")] {
        node(&mut evidence, node_id).settings = vec![
            local("listen", node_id),
            shared("tls", "on"),
            shared_in_part("key", OMITTED, key),
        ];
    }
    node(&mut evidence, 2).dynamic_config = vec![shared("limit", 7)];
    let found: Vec<_> = named(&evidence, "settings")
        .into_iter()
        .map(|check| check.measured)
        .collect();
    assert!(
        found.len() == 2 && found[0].contains("<omitted> on n1, n2"),
        "{found:?}"
    );
    assert_eq!(found[1], "limit differs: default on n1, n3; 7 on n2");
}

#[test]
fn a_report_sends_no_control_characters_to_the_terminal() {
    let check = Check::new("cluster", "a\u{1b}[2Jb", "")
        .raise(Failed, "c\rd")
        .with_error("e\u{7}");
    let text = Report::new(vec![Check {
        node: Some("\u{9b}n".into()),
        ..check
    }])
    .to_string();
    assert!(text.chars().all(|c| c == '\n' || !c.is_control()), "{text:?}");
    assert!(text.ends_with("ok 0, warning 0, failed 1, skipped 0"), "{text}");
}

#[test]
fn a_bundle_has_no_text_or_bytes_that_are_not_allowed() {
    let canary = || "canary".to_string();
    let mut evidence = cluster();
    let shard = ShardStatus {
        problem: canary(),
        quarantined_count: 1,
        quarantined: vec![QuarantinedWorkflow {
            namespace: "shop".into(),
            workflow_id: canary(),
            reason: canary(),
        }],
        archive_backlogs: vec![ArchiveBacklog {
            runs: 1,
            error: canary(),
            ..ArchiveBacklog::default()
        }],
        ..ShardStatus::default()
    };
    let reply = StatusReply {
        node: Some(NodeStatus {
            unready_reason: canary(),
            archival_problem: canary(),
            ..NodeStatus::default()
        }),
        shards: vec![shard],
        repair: Some(RepairStatus {
            reason: canary(),
            recent_repairs: 1,
            ..RepairStatus::default()
        }),
        ..StatusReply::default()
    };
    let status = &mut evidence.status;
    status.nodes = BTreeMap::from([(1, reply)]);
    status.cluster = Some(Cluster {
        token_key: canary().into(),
        ..Cluster::default()
    });
    status.backup_warnings = vec![BackupWarning {
        text: canary(),
        ..BackupWarning::default()
    }];
    status.problems = vec![Problem {
        summary: canary(),
        ..Problem::default()
    }];
    status.connection_failures.insert(
        2,
        ConnectionFailure {
            reason: canary(),
            is_another_cluster: false,
        },
    );
    node(&mut evidence, 1).settings = vec![shared_in_part("key", OMITTED, "guessable")];
    assert!(format!("{:?}", named(&evidence, "backup-failing")).contains("canary"));

    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("bundle.tar.gz");
    let mut bundle = Bundle::create(&path).expect("new");
    bundle
        .add_evidence(&evidence, Criteria::default())
        .and_then(|()| bundle.finish())
        .expect("written");
    let files = files_in(&path);
    assert!(files["bristlecone-doctor/cluster-status.json"].contains("shop"));
    for (name, text) in files {
        // The second is the canary in base64.
        assert!(
            ["canary", "Y2FuYXJ5", "digest"]
                .iter()
                .all(|hidden| !text.contains(hidden)),
            "{name}: {text}"
        );
    }
}

#[test]
fn a_bundle_is_private_new_bounded_and_complete_or_absent() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("bundle.tar.gz");
    drop(Bundle::create(&path).expect("new"));
    let mut bundle = Bundle::create(&path).expect("the unfinished one is gone");
    bundle
        .add("huge", &vec![0; BUNDLE_BYTES_MAX + 1])
        .and_then(|()| bundle.finish())
        .expect("written");
    assert!(Bundle::create(&path).is_err());
    assert_eq!(path.metadata().expect("kept").permissions().mode() & 0o777, 0o600);
    let files = files_in(&path);
    assert!(
        files.len() == 1 && files["bristlecone-doctor/manifest.json"].contains("size limit"),
        "{files:?}"
    );
}

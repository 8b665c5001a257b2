//! Tests the thresholds of the checks, and the contents of bundles.

use std::collections::BTreeMap;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bristlecone_diagnostics::cluster_status::Criteria;
use bristlecone_diagnostics::doctor::OMITTED;
use bristlecone_diagnostics::doctor::settings::{local, shared, shared_in_part};
use bristlecone_node::VERSION;
use bristlecone_proto::FEATURE_LEVEL_MAX;
use bristlecone_proto::admin::{ClusterStatusResponse, ConnectionFailure, DiagnoseResponse, Problem};
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Disk, Measurements, Memory, OpenFiles, Peer, Protection, SyncProbe};
use bristlecone_proto::node::{
    ArchiveBacklog, NodeStatus, QuarantinedWorkflow, RepairStatus, ShardStatus, StatusReply,
};
use bristlecone_proto::record::{Cluster, Member, member::State};
use prost_types::Timestamp;

use super::bundle::{BUNDLE_BYTES_MAX, Bundle};
use super::evidence::Evidence;
use super::report::Status::{Failed, Ok as Fine, Skipped, Warning};
use super::report::{Check, Report, Status};
use super::{cluster_checks, network_checks, node_checks};

const MIB: u64 = 1 << 20;
const DAY: i64 = 86_400;

/// Returns a cluster whose nodes have these clocks, in milliseconds, and are 150 ms of network delay apart.
fn cluster(clocks: &[i64]) -> Evidence {
    let nodes = || (1_u64..).zip(clocks);
    let measurements = |(me, own): (u64, &i64)| {
        let peers = nodes()
            .filter(|(node_id, _)| *node_id != me)
            .map(|(node_id, clock)| Peer {
                node_id,
                round_trip_us: Some(1_000),
                clock_ahead_us: Some((clock - own - 150) * 1_000),
            });
        (
            me,
            Measurements {
                peers: peers.collect(),
                ..Measurements::default()
            },
        )
    };
    let member = |(node_id, _)| Member {
        node_id,
        name: format!("n{node_id}"),
        state: State::Active.into(),
        version: VERSION.to_string(),
        feature_level_max: FEATURE_LEVEL_MAX,
        ..Member::default()
    };
    let status = ClusterStatusResponse {
        cluster: Some(Cluster {
            feature_level: FEATURE_LEVEL_MAX,
            ..Cluster::default()
        }),
        members: nodes().map(member).collect(),
        nodes: nodes().map(|(node_id, _)| (node_id, StatusReply::default())).collect(),
        ..ClusterStatusResponse::default()
    };
    Evidence {
        status,
        diagnosis: Ok(DiagnoseResponse {
            nodes: nodes().map(measurements).collect(),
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
    cluster_checks::all(evidence, Criteria::default())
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
fn only_the_clocks_without_a_majority_are_blamed() {
    let clocks = |clocks: &[i64]| statuses(&cluster(clocks), "clock");
    assert_eq!(clocks(&[0]), [Skipped]);
    assert_eq!(clocks(&[0, 0, 100]), [Fine, Fine, Fine]);
    assert_eq!(clocks(&[-101, 0, 501]), [Warning, Fine, Failed]);
    assert_eq!(clocks(&[0, 900]), [Failed, Failed]);
    assert_eq!(clocks(&[0, 0, 0, 900]), [Fine, Fine, Fine, Failed]);
    let check = network_checks::clock(diagnosis(&mut cluster(&[0, 0, -700])), 3);
    assert_eq!(check.measured, "700ms behind the median");
}

#[test]
fn a_partition_fails_but_a_dead_peer_only_warns() {
    let mut evidence = cluster(&[0, 0, 0]);
    node(&mut evidence, 1).peers[1].round_trip_us = None;
    node(&mut evidence, 2).peers[0].round_trip_us = Some(100_001);
    assert_eq!(statuses(&evidence, "peers"), [Failed, Warning, Fine]);
    assert_eq!(
        named(&evidence, "peers")[0].measured,
        "reaches 1 of 2 within 1.0ms, not n3"
    );
    evidence.status.nodes.remove(&3);
    diagnosis(&mut evidence).nodes.remove(&3);
    assert_eq!(
        (statuses(&evidence, "peers"), statuses(&evidence, "measurements")),
        (vec![Warning; 2], vec![Failed])
    );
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

    let kind = |name: &str| {
        node_checks::file_system(&Disk {
            file_system: name.into(),
            ..Disk::default()
        })
        .status
    };
    assert_eq!(
        ["xfs", "tmpfs", "nfs", "overlay", ""].map(kind),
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
    let warned = [
        memory(1_001, Some(1_000), 100, true),
        memory(8_001, None, 100, false),
        memory(500, None, 501, false),
    ];
    assert_eq!(warned, [Warning; 3]);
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
fn compares_versions_and_feature_levels() {
    let mut evidence = cluster(&[0, 0]);
    let both = |evidence: &Evidence| {
        [
            statuses(evidence, "versions")[0],
            statuses(evidence, "feature-level")[0],
        ]
    };
    assert_eq!(both(&evidence), [Fine, Fine]);
    evidence.status.members[0].version = "99".into();
    evidence.status.members[0].feature_level_max = 99;
    assert!(both(&evidence) == [Warning; 2] && named(&evidence, "versions")[0].measured.contains("99 on n1"));
    evidence.status.members[1].version = "99".into();
    evidence.status.members[1].feature_level_max = 99;
    assert!(named(&evidence, "versions")[0].remedy.contains("CLI"));
    assert!(named(&evidence, "feature-level")[0].remedy.contains("finalize"));
    evidence.status.members[1].feature_level_min = 99;
    assert_eq!(both(&evidence), [Warning, Failed]);
}

#[test]
fn compares_shared_settings_even_if_their_values_are_hidden() {
    let mut evidence = cluster(&[0, 0, 0]);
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
    let mut evidence = cluster(&[0, 0]);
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
    status.backup_warnings = vec![canary()];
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
    assert!(format!("{:?}", named(&evidence, "cluster")).contains("canary"));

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

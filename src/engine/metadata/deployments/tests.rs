//! Tests of the rules for deployments, and of the routing that follows from them.

use bristlecone_proto::node::TaskKind;
use bristlecone_proto::node::deployment_change::{
    ConfirmRouting, DeleteVersion, Limits, Reactivate, RecordDrainage, Route, UpdateMetadata,
};
use bristlecone_proto::reply::code;
use bristlecone_proto::temporal::api::common::v1::Payload;
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::deployment::v1::worker_deployment_version_info::VersionTaskQueueInfo;
use bristlecone_proto::temporal::api::enums::v1::WorkerDeploymentVersionStatus as Status;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::*;
use crate::metadata::decide::create_namespace;
use crate::put_row::PutRow;

const NAMESPACE_ID: &str = "ns";

/// A view to which changes are applied. Its clock stands still, so only the conflict tokens order them.
struct Meta {
    view: MetaView,
    limits: Limits,
    now: UnixNanos,
}

impl Meta {
    fn new() -> Self {
        let mut rows = BatchBuilder::new();
        rows.put_row(META_SLOT, &Key::Cluster, &record::Cluster::default());
        create_namespace(
            &mut rows,
            record::Namespace {
                id: NAMESPACE_ID.into(),
                ..record::Namespace::default()
            },
        );
        let limits = Limits {
            deployments_max: 9,
            versions_max: 999,
            queues_per_version_max: 9,
            versions_per_queue_max: 9,
        };
        let mut meta = Self {
            view: MetaView::default(),
            limits,
            now: 1,
        };
        meta.commit(rows);
        meta
    }

    fn commit(&mut self, rows: BatchBuilder) {
        self.view = self
            .view
            .after(self.view.index + 1, &rows.finish().expect("small"))
            .expect("own rows");
    }

    /// Applies a change to `version`, which is `name:build`, as if it had no pollers. Returns whether it wrote rows.
    fn apply(&mut self, version: &str, kind: Kind) -> Result<bool, i32> {
        let (name, build_id) = version.split_once(':').expect("a colon");
        let asked = DeploymentChange {
            namespace_id: NAMESPACE_ID.into(),
            deployment_name: name.into(),
            build_id: build_id.into(),
            limits: Some(self.limits),
            unpolled_build_ids: vec![build_id.into()],
            kind: Some(kind),
            ..DeploymentChange::default()
        };
        let mut rows = BatchBuilder::new();
        change(&self.view, &mut rows, &asked, self.now).map_err(|rejection| rejection.code)?;
        let has_written = !rows.is_empty();
        self.commit(rows);
        Ok(has_written)
    }

    fn poll(&mut self, version: &str, queue: &str) -> Result<bool, i32> {
        let queue = VersionTaskQueueInfo {
            name: queue.into(),
            r#type: TaskKind::Workflow.into(),
        };
        self.apply(version, Kind::RegisterQueue(queue))
    }

    fn set_current(&mut self, version: &str) {
        let route = Route {
            allow_no_pollers: true,
            ..Route::default()
        };
        self.apply(version, Kind::SetCurrent(route)).expect("allowed");
    }

    fn ramp(&mut self, version: &str, percentage: f32) {
        self.apply(
            version,
            Kind::SetRamping(Route {
                percentage,
                ..Route::default()
            }),
        )
        .expect("allowed");
    }

    fn version(&self, version: &str) -> &VersionEntry {
        let version = bristlecone_machine::versioning::parse(version).expect("a version");
        self.view.deployment_version(NAMESPACE_ID, &version).expect("it exists")
    }

    /// Returns a queue's routing as `current ramping percentage`, with a dash for unversioned workers.
    fn routing(&self, queue: &str) -> String {
        let routing = self
            .view
            .queue_routing(NAMESPACE_ID, TaskKind::Query, queue)
            .cloned()
            .unwrap_or_default();
        let name =
            |version: Option<WorkerDeploymentVersion>| version.map_or_else(|| "-".into(), |version| version.build_id);
        format!(
            "{} {} {}",
            name(routing.current),
            name(routing.ramping),
            routing.ramp_percentage
        )
    }
}

#[test]
fn nothing_is_written_for_a_known_queue() {
    let mut meta = Meta::new();
    assert_eq!([meta.poll("d:1", "q"), meta.poll("d:1", "q")], [Ok(true), Ok(false)]);
}

#[test]
fn a_version_applies_only_to_the_queues_that_it_has_polled() {
    let mut meta = Meta::new();
    for (version, queue) in [("d:1", "both"), ("d:1", "old"), ("d:2", "both")] {
        meta.poll(version, queue).expect("registered");
    }
    meta.set_current("d:1");
    meta.ramp("d:2", 10.0);
    assert_eq!([meta.routing("both"), meta.routing("old")], ["1 2 10", "1 - 0"]);
    meta.set_current("d:2");
    assert_eq!([meta.routing("both"), meta.routing("old")], ["2 - 0", "- - 0"]);
    meta.ramp("d:", 5.0);
    assert_eq!([meta.routing("both"), meta.routing("old")], ["2 - 5", "- - 0"]);
    meta.poll("d:2", "old").expect("registered");
    assert_eq!(meta.routing("old"), "2 - 5");
    meta.set_current("d:");
    assert_eq!(meta.routing("both"), "- - 0");
}

#[test]
fn a_queue_moves_to_the_deployment_whose_current_version_was_set_last() {
    let mut meta = Meta::new();
    for (now, version) in [(100, "b:old"), (200, "a:new")] {
        meta.now = now;
        meta.poll(version, "q").expect("registered");
        meta.set_current(version);
    }
    assert_eq!(meta.routing("q"), "new - 0");
    // Neither a ramp nor a current version of unversioned workers takes the queue from another deployment's version.
    meta.now = 300;
    meta.set_current("b:elsewhere");
    meta.ramp("b:", 50.0);
    assert_eq!(meta.routing("q"), "new - 0");
    meta.set_current("b:");
    assert_eq!(meta.routing("q"), "new - 0");
    for version in ["b:old", "a:new"] {
        meta.set_current("a:");
        meta.apply(version, Kind::DeleteVersion(DeleteVersion { skip_drainage: true }))
            .expect("unused");
    }
    assert_eq!(meta.view.queue_routing(NAMESPACE_ID, TaskKind::Workflow, "q"), None);
}

#[test]
fn the_ramp_is_proportional_and_accepts_every_workflow_id() {
    let inside = |percentage| {
        (0..10_000)
            .filter(|number| is_in_ramp(&format!("order-{number}"), percentage))
            .count()
    };
    assert_eq!((inside(0.0), inside(100.0)), (0, 10_000));
    assert!((2_300..2_700).contains(&inside(25.0)), "{}", inside(25.0));
    // An addition in the hash function wraps for this id.
    assert!(is_in_ramp("order-12eoRl3456", 100.0));
}

#[test]
fn a_late_result_applies_neither_to_a_later_drainage_nor_to_a_later_deployment() {
    let mut meta = Meta::new();
    let drained = |meta: &Meta| {
        Kind::RecordDrainage(RecordDrainage {
            draining_since: meta.version("d:1").draining_since(),
            is_drained: true,
        })
    };
    meta.set_current("d:1");
    meta.set_current("d:2");
    let late = drained(&meta);
    meta.set_current("d:1");
    assert_eq!(meta.apply("d:1", late.clone()), Ok(false));
    meta.set_current("d:2");
    assert_eq!(meta.apply("d:1", late), Ok(false));
    assert_eq!(meta.apply("d:1", drained(&meta)), Ok(true));
    assert_eq!(meta.version("d:1").info.status(), Status::Drained);
    assert_eq!(meta.apply("d:2", Kind::Reactivate(Reactivate {})), Ok(false));
    assert_eq!(meta.apply("d:1", Kind::Reactivate(Reactivate {})), Ok(true));
    assert_eq!(
        meta.apply(
            "d:",
            Kind::ConfirmRouting(ConfirmRouting {
                revision: 9,
                create_time: None
            })
        ),
        Ok(false)
    );
}

#[test]
fn a_namespace_at_its_size_limit_can_still_roll_back_and_delete() {
    let mut meta = Meta::new();
    let fill = |meta: &mut Meta, version: &str, bytes: usize| {
        let upsert = [(
            "key".to_owned(),
            Payload {
                data: vec![0; bytes].into(),
                ..Payload::default()
            },
        )]
        .into();
        meta.apply(
            version,
            Kind::UpdateMetadata(UpdateMetadata {
                upsert,
                remove: Vec::new(),
            }),
        )
    };
    for number in 0..17 {
        meta.set_current(&format!("d:{number}"));
    }
    assert_eq!(fill(&mut meta, "d:0", 1 << 20), Err(code::INVALID_ARGUMENT));
    let outcomes: Vec<_> = (0..17)
        .map(|number| fill(&mut meta, &format!("d:{number}"), 1_040_000))
        .collect();
    assert_eq!(outcomes[15..], [Ok(true), Err(code::RESOURCE_EXHAUSTED)]);
    meta.set_current("d:0");
    assert_eq!(
        meta.apply("d:1", Kind::DeleteVersion(DeleteVersion { skip_drainage: true })),
        Ok(true)
    );
    assert_eq!(fill(&mut meta, "d:16", 1_040_000), Ok(true));
}

#[test]
fn a_large_namespace_is_removed_in_several_entries() {
    let mut meta = Meta::new();
    for number in 0..600 {
        meta.set_current(&format!("{}:{number:0480}", "d".repeat(480)));
    }
    let removed = [(); 2].map(|()| {
        let mut rows = BatchBuilder::new();
        let is_done = remove_some(&meta.view, &mut rows, NAMESPACE_ID);
        meta.commit(rows);
        is_done
    });
    assert_eq!(removed, [false, true]);
    assert!(meta.view.deployments(NAMESPACE_ID).is_none());
}

//! Tests of retention sweeps, on a store with only visibility rows.

use bristlecone_proto::record::Head;
use bristlecone_proto::time::timestamp;
use bristlecone_storage::state::keys::RunRow;
use bristlecone_storage::state::{BatchBuilder, ModelOptions, ModelStore, RocksOptions, RocksStore, StateStore};
use bristlecone_storage::vfs::ModelVfs;

use super::*;
use crate::put_row::PutRow;

const NAMESPACE: &str = "2b1f0d7a-3f0c-4f4e-9c2b-0a4f8d1c5e6f";

fn run(number: usize, closed: Option<i64>) -> (String, Visibility) {
    let run_id = format!("00000000-0000-4000-8000-{number:012}");
    let record = Visibility {
        workflow_id: format!("w{number}"),
        run_id: run_id.clone(),
        workflow_type: "t".into(),
        start_time: Some(timestamp(1)),
        close_time: closed.map(timestamp),
        ..Visibility::default()
    };
    (run_id, record)
}

fn uniform(retention: i64, archives: bool) -> Policy {
    Policy {
        retentions: OUTCOMES.map(|(status, _)| (status, retention)),
        archives,
    }
}

/// Reads one page of the slots 6 to 8, in which every namespace has `policy`.
fn sweep(store: &ModelStore, policy: Policy, now: UnixNanos, after: Option<Position>, owed: usize) -> Swept {
    Page::new(store, &(6..9), now, owed, &Skipped::default())
        .unwrap()
        .read(6..9, &|_| Some(policy), after)
        .unwrap()
}

#[test]
fn only_runs_that_closed_long_enough_ago_are_found() {
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    let mut batch = BatchBuilder::default();
    for (run_id, record) in [run(1, Some(100)), run(2, Some(500)), run(3, None), run(4, Some(50))] {
        crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
    }
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
    let found = |retention, now| {
        let expired = sweep(&store, uniform(retention, false), now, None, 0).expired;
        expired
            .into_iter()
            .map(|expired| expired.entity.encoded_id)
            .collect::<Vec<_>>()
    };
    assert_eq!(found(300, 401), ["w4", "w1"]);
    assert_eq!(found(300, 400), ["w4"]);
    assert_eq!(found(300, 10_000), ["w4", "w1", "w2"]);
    assert!(found(0, 10_000).is_empty());
}

#[test]
fn a_run_that_skipped_time_expires_by_its_real_close_time() {
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    let mut batch = BatchBuilder::default();
    let (run_id, record) = run(1, Some(9_100));
    let record = Visibility {
        close_time_offset: 9_000,
        ..record
    };
    crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
    let found = |now| sweep(&store, uniform(300, false), now, None, 0).expired.len();
    assert_eq!([found(400), found(401)], [0, 1]);
}

#[test]
fn runs_that_are_kept_for_longer_cost_nothing_unless_they_skipped_time() {
    const KEPT: usize = PAGE_VISITS_MAX + 100;
    const EXPIRED: usize = PAGE_WEIGHT + 10;
    let retentions = OUTCOMES.map(|(status, _)| (status, if status == Status::Failed { 1_000_000 } else { 1 }));
    for (offset, pages_expected) in [(0, 2), (5_000_000, 3)] {
        let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
        let mut batch = BatchBuilder::default();
        for number in 0..KEPT + EXPIRED {
            let (run_id, record) = run(number, Some(number as i64 + offset));
            let status = if number < KEPT {
                Status::Failed
            } else {
                [Status::Completed, Status::TimedOut][number % 2]
            };
            let record = Visibility {
                status: status.into(),
                close_time_offset: offset,
                ..record
            };
            crate::visibility::index::write(7, NAMESPACE, &run_id, None, Some(&record), &mut batch);
        }
        store
            .write(&[batch.finish().expect("a batch")])
            .expect("write succeeds");
        let mut found = Vec::new();
        let mut after = None;
        let mut pages = 0;
        while pages == 0 || after.is_some() {
            let swept = sweep(
                &store,
                Policy {
                    retentions,
                    archives: false,
                },
                10_000,
                after,
                0,
            );
            found.extend(swept.expired.into_iter().map(|expired| expired.run_id));
            after = swept.next;
            pages += 1;
        }
        found.sort();
        assert_eq!(
            found,
            Vec::from_iter((KEPT..KEPT + EXPIRED).map(|number| run(number, None).0))
        );
        assert_eq!(pages, pages_expected);
    }
}

#[test]
fn runs_that_are_never_purged_do_not_hide_the_others() {
    const RUNS: usize = 2 * PAGE_WEIGHT + 100;
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    let mut batch = BatchBuilder::default();
    for number in 0..RUNS {
        let (run_id, record) = run(number, Some(100));
        let slot = if number < PAGE_WEIGHT + 50 { 6 } else { 8 };
        crate::visibility::index::write(slot, NAMESPACE, &run_id, None, Some(&record), &mut batch);
    }
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
    let mut found = std::collections::BTreeSet::new();
    let mut after = None;
    for _ in 0..3 {
        let swept = sweep(&store, uniform(1, false), 10_000, after, 0);
        found.extend(swept.expired.into_iter().map(|expired| expired.run_id));
        after = swept.next;
    }
    assert_eq!((found.len(), after), (RUNS, None));
}

#[test]
fn runs_that_wait_for_archival_do_not_use_up_the_sweep() {
    const DUE: usize = 2 * PAGE_WEIGHT;
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    let mut batch = BatchBuilder::default();
    for number in 0..DUE + 3 {
        let (run_id, record) = run(number, Some(100 + number as i64));
        // Slot 7 has one due run, followed by three archived ones.
        let slot = if number < DUE - 1 { 6 } else { 7 };
        let head = Head {
            archive_due: i64::from(number < DUE),
            ..Head::default()
        };
        batch.put_row(slot, &Key::run(&run_id, RunRow::Head), &head);
        crate::visibility::index::write(slot, NAMESPACE, &run_id, None, Some(&record), &mut batch);
    }
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
    let swept = sweep(&store, uniform(1, true), 10_000, None, 0);
    assert_eq!((swept.expired.len(), swept.next), (3, None));
}

/// Returns a store with `runs` runs in slot 7, spread over `namespaces`. Run `n` closed at time `n`.
fn store_with(runs: usize, namespaces: usize) -> ModelStore {
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    let mut batch = BatchBuilder::default();
    for number in 0..runs {
        let (run_id, record) = run(number, Some(number as i64));
        let namespace = (number % namespaces).to_string();
        crate::visibility::index::write(7, &namespace, &run_id, None, Some(&record), &mut batch);
    }
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
    store
}

#[test]
fn a_page_visits_a_limited_number_of_namespaces_and_the_next_continues() {
    let store = store_with(PAGE_VISITS_MAX + 10, PAGE_VISITS_MAX + 10);
    let policy = uniform(1, false);
    let first = sweep(&store, policy, 0, None, 0);
    assert!(first.expired.is_empty() && first.next.is_some());
    let second = sweep(&store, policy, 10_000, first.next, 0);
    assert_eq!((second.expired.len(), second.next), (10, None));
}

#[tokio::test(start_paused = true)]
async fn only_a_sweep_over_many_namespaces_lengthens_the_pause() {
    let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
    let interval = sweeper.interval();
    let took = Duration::from_secs(2);
    let mut pause_after = |next| {
        sweeper.page_read(
            Swept {
                next,
                ..Swept::default()
            },
            took,
        );
        sweeper.page_purged();
        sweeper.next_at().unwrap() - Instant::now()
    };
    assert_eq!(pause_after(None), interval);
    assert_eq!(
        pause_after(Some(Position {
            slot: 7,
            namespace_id: NAMESPACE.into(),
            key: None
        })),
        PAGE_PAUSE_MIN
    );
    assert_eq!(pause_after(None), took * PAUSE_FACTOR);
}

#[tokio::test(start_paused = true)]
async fn a_sweep_pauses_on_a_quiet_shard_and_outpaces_a_busy_one() {
    let store = store_with(4_000, 3);
    let policy = uniform(1, false);
    let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
    let mut page = |closed| {
        let found = read_page(&mut sweeper, &store, policy, 10_000).len();
        sweeper.count_closed(ClosedRuns {
            count: closed,
            earliest: None,
        });
        sweeper.page_purged();
        (found, sweeper.take_due(Instant::now()))
    };
    assert_eq!(page(0), (PAGE_WEIGHT, false));
    assert_eq!(page(1_500), (PAGE_WEIGHT, true));
    assert_eq!(page(0), (PAGE_RUNS_MAX, true));
    assert_eq!(page(0), (3_000 - PAGE_RUNS_MAX, false));
}

/// Reads the sweeper's next page of the slots 6 to 8.
fn read_page(sweeper: &mut Sweeper, store: &dyn Read, policy: Policy, now: UnixNanos) -> Vec<Expired> {
    sweeper.begin_page();
    let page = Page::new(store, &(6..9), now, sweeper.owed, &sweeper.skipped).unwrap();
    let swept = page.read(6..9, &|_| Some(policy), sweeper.after.clone()).unwrap();
    sweeper.page_read(swept, Duration::ZERO)
}

/// Writes or deletes runs in one slot. Run `n` closed at time `n`.
fn set_runs(store: &dyn StateStore, (slot, namespace): (Slot, &str), numbers: Range<usize>, exist: bool) {
    let mut batch = BatchBuilder::default();
    for (run_id, record) in numbers.map(|number| run(number, Some(number as i64))) {
        let (before, now) = if exist {
            (None, Some(&record))
        } else {
            (Some(&record), None)
        };
        crate::visibility::index::write(slot, namespace, &run_id, before, now, &mut batch);
    }
    store
        .write(&[batch.finish().expect("a batch")])
        .expect("write succeeds");
}

#[tokio::test(start_paused = true)]
async fn a_namespace_with_many_expired_runs_takes_turns_with_the_others() {
    const MANY: usize = 30 * PAGE_WEIGHT;
    let store = ModelStore::new(Arc::new(ModelVfs::new(1)), ModelOptions::default());
    set_runs(&store, (6, "large"), 0..MANY / 2, true);
    set_runs(&store, (7, "large"), MANY / 2..MANY, true);
    set_runs(&store, (8, "small"), MANY..MANY + 1, true);
    let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
    let mut found = Vec::new();
    while found.is_empty() || sweeper.is_busy() {
        found.extend(read_page(&mut sweeper, &store, uniform(1, false), 100_000));
        sweeper.page_purged();
        tokio::time::advance(TURN_MIN / 4).await;
    }
    let waited = found
        .iter()
        .position(|run| run.entity.namespace_id == "small")
        .expect("it has expired");
    assert!(waited <= 5 * PAGE_WEIGHT, "{waited}");
    // Nothing was purged, so a namespace that started over would have been found twice.
    found.retain(|run| run.entity.namespace_id == "large");
    assert!(
        found
            .into_iter()
            .map(|expired| expired.run_id)
            .eq((0..MANY).map(|number| run(number, None).0))
    );
}

#[tokio::test(start_paused = true)]
async fn a_sweep_skips_the_tombstones_of_earlier_purges_but_no_run() {
    const PURGED: usize = 2_000;
    let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
    let place = (7, NAMESPACE);
    set_runs(&store, place, 0..PURGED + 1, true);
    // The view keeps the tombstones from being dropped.
    store.flush().unwrap();
    let _older = store.view();
    set_runs(&store, place, 0..PURGED, false);
    store.flush().unwrap();
    let mut sweeper = Sweeper::after_failover(Arc::new(DynamicConfig::fixed(Default::default())));
    let sweep = |sweeper: &mut Sweeper, policy| {
        let before = store.activity().unwrap().read_rows;
        let found = read_page(sweeper, &store, policy, PURGED as i64).len();
        (found, store.activity().unwrap().read_rows - before)
    };
    let first = sweep(&mut sweeper, uniform(1, false));
    let second = sweep(&mut sweeper, uniform(1, false));
    assert!(first.1 > PURGED as u64 && second.1 < 100, "{first:?}, {second:?}");

    assert!(
        sweep(&mut sweeper, uniform(PURGED as i64, false)).1 < PURGED as u64 / 4,
        "with a longer retention"
    );
    sweep(&mut sweeper, uniform(1, false));

    // An import of a run that closed long ago.
    set_runs(&store, place, 5..6, true);
    let mut closed = ClosedRuns::default();
    closed.add(&run(5, Some(5)).1);
    sweeper.count_closed(closed);
    for (retention, expired) in [(1, 1), (1, 1), (0, 0), (1, 1)] {
        assert_eq!(sweep(&mut sweeper, uniform(retention, false)).0, expired);
    }
}

#[test]
fn a_sweep_reads_no_more_from_a_store_with_ten_times_the_runs() {
    let [small, large] = [500, 5_000].map(|runs| {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        set_runs(&store, (7, NAMESPACE), 0..runs, true);
        store.flush().unwrap();
        let skipped = Skipped::default();
        let before = store.activity().unwrap();
        let page = Page::new(&store, &(6..9), 21, 0, &skipped).unwrap();
        assert_eq!(
            page.read(6..9, &|_| Some(uniform(1, false)), None)
                .unwrap()
                .expired
                .len(),
            20
        );
        let after = store.activity().unwrap();
        [after.read_rows - before.read_rows, after.read_bytes - before.read_bytes]
    });
    assert!(
        large[0] < 2 * small[0] && large[1] < 2 * small[1],
        "{small:?} rows and bytes became {large:?}"
    );
}

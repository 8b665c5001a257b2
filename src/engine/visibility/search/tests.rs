//! Checks that every cover returns the same runs, in the same order, as filtering all runs in memory.

use std::time::Duration;

use bristlecone_proto::Message;
use bristlecone_proto::node::{Scan, ScanPosition};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes};
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_proto::time::timestamp;
use bristlecone_query::{Access, GroupBy, INDEX_VERSION, IndexProbe, NAMESPACE_DIVISION, Value, status_name};
use bristlecone_storage::state::keys::Id;
use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};
use bytes::Bytes;
use proptest::prelude::*;
use tokio::time::Instant;

use super::choose::Cover;
use super::meter::{RECORD_COST, SEEK_COST};
use super::page::PAGE_BYTES_MAX;
use super::ranges::append_default_key;
use super::*;
use crate::visibility::index::{self, order_of};

mod growth;
mod skewed;

const NAMESPACE: &str = "0192f1a0-0000-7000-8000-000000000001";
const SLOTS: Range<Slot> = 10..14;

fn custom() -> BTreeMap<String, i32> {
    let kinds = [
        ("Color", Kind::Keyword),
        ("Tags", Kind::KeywordList),
        ("Note", Kind::Text),
        ("Size", Kind::Int),
        ("Weight", Kind::Double),
        ("Flag", Kind::Bool),
        ("At", Kind::Datetime),
    ];
    kinds
        .into_iter()
        .map(|(name, kind)| (name.to_owned(), kind.into()))
        .collect()
}

fn payload(kind: Kind, json: String) -> Payload {
    let metadata = [("encoding", "json/plain".to_owned()), ("type", format!("{kind:?}"))];
    Payload {
        metadata: metadata
            .into_iter()
            .map(|(key, value)| (key.to_owned(), Bytes::from(value)))
            .collect(),
        data: json.into(),
        ..Payload::default()
    }
}

/// Generates search attributes from small value ranges, so that filters often match.
fn attributes() -> impl Strategy<Value = BTreeMap<String, Payload>> {
    let text = |all: &'static [&'static str]| proptest::option::of(proptest::sample::select(all));
    let some = |kind: Kind, name: &str, json: Option<String>| json.map(|json| (name.to_owned(), payload(kind, json)));
    (
        text(&["red", "rose", "blue", ""]),
        proptest::option::of(proptest::collection::vec(
            proptest::sample::select(vec!["x", "y", "z"]),
            0..3,
        )),
        text(&[
            "Hello there",
            "hello",
            "THERE you are",
            "—",
            "Héllo_there",
            "he\u{301}llo",
            "Ḥello",
        ]),
        proptest::option::of(prop_oneof![
        4 => (-2..5_i64).prop_map(|size| size.to_string()),
        1 => proptest::collection::vec(-2..5_i64, 0..3).prop_map(|sizes| format!("{sizes:?}")),
        ]),
        proptest::option::of(proptest::sample::select(vec![-0.5, -0.0, 0.0, 2.0, 2.5, 3.5])),
        proptest::option::of(any::<bool>()),
        proptest::option::of(proptest::sample::select(vec![
            "2020-01-01T00:00:05Z",
            "2020-01-01T01:00:07+01:00",
            "2999-01-01T00:00:00Z",
            "9999-01-01T00:00:00Z",
            "1500-01-01T00:00:00Z",
        ])),
        text(&["TemporalScheduler"]),
    )
        .prop_map(move |(color, tags, note, size, weight, flag, at, division)| {
            [
                some(Kind::Keyword, "Color", color.map(|text| format!("{text:?}"))),
                // As if the attribute had been a list, and had been removed and added again.
                some(
                    Kind::KeywordList,
                    "Color",
                    (color == Some("rose") && flag == Some(true)).then(|| r#"["blue", "rose"]"#.to_owned()),
                ),
                some(Kind::KeywordList, "Tags", tags.map(|tags| format!("{tags:?}"))),
                some(Kind::Text, "Note", note.map(|text| format!("\"{text}\""))),
                some(Kind::Int, "Size", size),
                some(Kind::Double, "Weight", weight.map(|weight: f64| format!("{weight:?}"))),
                // As if the attribute had been removed, and added again with another type.
                some(
                    Kind::Int,
                    "Weight",
                    weight.filter(|weight| *weight == 2.5).map(|_| "2".to_owned()),
                ),
                some(Kind::Bool, "Flag", flag.map(|flag| flag.to_string())),
                some(Kind::Datetime, "At", at.map(|at| format!("{at:?}"))),
                some(
                    Kind::Keyword,
                    NAMESPACE_DIVISION,
                    division.map(|text| format!("{text:?}")),
                ),
            ]
            .into_iter()
            .flatten()
            .collect()
        })
}

fn run() -> impl Strategy<Value = Visibility> {
    let statuses = vec![
        Status::Running,
        Status::Completed,
        Status::Completed,
        Status::Failed,
        Status::Paused,
    ];
    let times = (
        0..20_i64,
        prop_oneof![3 => Just(0), 1 => 1..9_i64],
        0..10_i64,
        proptest::sample::select(statuses),
    );
    let numbers = (0..4_u8, 0..3_u8, 0..2_u8, 0..3_i32, 0..4_i64);
    (
        numbers,
        times,
        proptest::option::of(0..4_u8),
        attributes(),
        any::<u128>(),
    )
        .prop_map(
            |(
                (id, kind, queue, priority_key, length),
                (start, delay, lasts, status),
                parent,
                indexed_fields,
                run_id,
            )| {
                let open = matches!(status, Status::Running | Status::Paused);
                let run_id = uuid::Uuid::from_u128(run_id).to_string();
                let parent_id = parent.map_or_default(|parent| format!("w{parent}"));
                let parent_run_id = parent.map_or_default(|parent| format!("r{parent}"));
                Visibility {
                    workflow_id: format!("w{id}"),
                    workflow_type: format!("T{kind}"),
                    task_queue: format!("q{queue}"),
                    status: status.into(),
                    start_time: Some(timestamp(start)),
                    execution_time: Some(timestamp(start + delay)),
                    close_time: (!open).then(|| timestamp(start + lasts)),
                    history_length: length,
                    priority_key,
                    root_workflow_id: if parent.is_some() {
                        parent_id.clone()
                    } else {
                        format!("w{id}")
                    },
                    root_run_id: if parent.is_some() {
                        parent_run_id.clone()
                    } else {
                        run_id.clone()
                    },
                    parent_workflow_id: parent_id,
                    parent_run_id,
                    run_id,
                    search_attributes: Some(SearchAttributes { indexed_fields }),
                    ..Visibility::default()
                }
            },
        )
}

const PREDICATES: &[&str] = &[
    "ExecutionStatus = 'Paused'",
    "ExecutionStatus = 'Running'",
    "ExecutionStatus NOT IN ('Running', 'Completed')",
    "ExecutionTime > 12",
    "ExecutionTime BETWEEN 4 AND 9",
    "ExecutionDuration >= 5",
    "ExecutionDuration < 0",
    "HistoryLength = 2",
    "HistoryLength IS NULL",
    "ParentRunId IN ('r1', 'r2')",
    "RootRunId = 'r1'",
    "RunId < '8'",
    "RunId STARTS_WITH 'r'",
    "RunId STARTS_WITH '0'",
    "RootRunId STARTS_WITH 'a'",
    "StartTime IN (3, 9)",
    "TaskQueue != 'q0'",
    "TaskQueue NOT IN ('q', 'q1') AND TemporalNamespaceDivision IS NULL",
    "WorkflowType != 'T1'",
    "TemporalPriorityKey >= 1",
    "Size < 2",
    "Size > 0 AND Size < 3",
    "Size > 1.5",
    "ExecutionTime > 4 AND ExecutionTime <= 12",
    "Note = 'there_hello'",
    "Note IS NULL",
    "WorkflowId = 'w1'",
    "WorkflowId IN ('w1', 'w2')",
    "WorkflowId STARTS_WITH 'w'",
    "WorkflowId > 'w1'",
    "WorkflowType = 'T0'",
    "WorkflowType BETWEEN 'T1' AND 'T2'",
    "ParentWorkflowId = 'w1'",
    "ParentWorkflowId IS NULL",
    "RootWorkflowId = 'w1'",
    "TaskQueue = 'q1'",
    "ExecutionStatus = 'Completed'",
    "ExecutionStatus IN ('Running', 'Failed')",
    "ExecutionStatus != 'Running'",
    "StartTime > 7",
    "StartTime <= 7",
    "StartTime BETWEEN 5 AND 12",
    "CloseTime >= 12",
    "CloseTime < 12",
    "CloseTime IS NULL",
    "Color = 'red'",
    "Color = ''",
    "Color != 'red'",
    "Color STARTS_WITH 'r'",
    "Color > 'blue'",
    "Color > 'c' AND Color < 'q'",
    "Color IS NOT NULL",
    "Tags = 'x'",
    "Tags IN ('x', 'y')",
    "Tags IS NOT NULL",
    "Note = 'hello'",
    "Note = 'there hello'",
    "Note IS NOT NULL",
    "Note = 'hello_there'",
    "Note != 'héllo'",
    "At > '3000-01-01T00:00:00Z'",
    "At BETWEEN '1400-01-01T00:00:00Z' AND '2999-01-01T00:00:00Z'",
    "ExecutionStatus > 1",
    "ExecutionStatus NOT BETWEEN 2 AND 4",
    "Size IN (-9, -2, 0, 1, 4, 5, 6, 7, 8, 9)",
    "Tags IN ('a', 'b', 'c', 'd', 'x', 'xx', 'yy', 'z', 'zz')",
    "Size >= 3",
    "Size BETWEEN -1 AND 2",
    "Size = 2.0",
    "Weight = 2",
    "Weight != 2",
    "Weight = 0",
    "Weight >= 0",
    "Weight <= -0.0",
    "Weight IN (0, 2.5)",
    "Flag = true",
    "At >= '2020-01-01T00:00:06Z'",
    "TemporalNamespaceDivision = 'TemporalScheduler'",
];

const ORDERS: &[&str] = &[
    "",
    "",
    "ORDER BY CloseTime DESC",
    "ORDER BY CloseTime DESC, WorkflowId",
    "ORDER BY StartTime DESC, Size",
    "ORDER BY ExecutionTime",
    "ORDER BY ExecutionTime DESC",
    "ORDER BY ExecutionDuration DESC",
    "ORDER BY HistoryLength",
    "ORDER BY ExecutionStatus",
    "ORDER BY ExecutionStatus DESC",
    "ORDER BY WorkflowType DESC",
    "ORDER BY TaskQueue",
    "ORDER BY RunId",
    "ORDER BY RunId DESC",
    "ORDER BY RootRunId",
    "ORDER BY RootWorkflowId DESC",
    "ORDER BY ParentRunId",
    "ORDER BY Size",
    "ORDER BY Size DESC",
    "ORDER BY Weight",
    "ORDER BY Weight DESC",
    "ORDER BY At",
    "ORDER BY Color",
    "",
    "ORDER BY StartTime DESC",
    "ORDER BY StartTime",
    "ORDER BY Size DESC, Color",
    "ORDER BY CloseTime ASC",
    "ORDER BY Tags DESC",
    "ORDER BY WorkflowId",
    "ORDER BY At DESC",
    "ORDER BY ExecutionStatus, StartTime DESC",
];

fn query() -> impl Strategy<Value = String> {
    let test = proptest::sample::select(PREDICATES).prop_map(str::to_owned);
    test.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            3 => proptest::collection::vec(inner.clone(), 2..4).prop_map(|all| format!("({})", all.join(" AND "))),
            1 => proptest::collection::vec(inner.clone(), 2..4).prop_map(|any| format!("({})", any.join(" OR "))),
            1 => inner.prop_map(|inner| format!("(NOT {inner})")),
        ]
    })
}

fn group_by() -> impl Strategy<Value = GroupBy> {
    proptest::sample::select(vec![GroupBy::Status, GroupBy::TypeAndStatus, GroupBy::Division])
}

/// Returns a slice that ends after the first slot at which it has cost `cost`.
fn slice(cost: u64) -> Slice {
    let soft = Limit {
        cost,
        until: Instant::now() + Duration::from_secs(3_600),
    };
    Slice {
        soft,
        hard: None,
        is_canceled: Default::default(),
    }
}

/// Searches with one slice for each slot, and fetches the records of a list.
fn run_search(store: &dyn StateStore, filter: &Filter, list: &VisibilityQuery) -> ListPage {
    run_cover(store, filter, list, None).0
}

/// Like [`run_search`], but also returns the work done. With `cover`, no other cover is considered.
fn run_cover(
    store: &dyn StateStore,
    filter: &Filter,
    list: &VisibilityQuery,
    cover: Option<&Cover>,
) -> (ListPage, Work) {
    let mut work = Work::default();
    let mut run = |list: &VisibilityQuery| {
        let mut search = ShardSearch::new(filter.clone(), list.clone(), SLOTS);
        search.cover = cover.map(|cover| with_executor(store, &mut search, |executor| executor.prepare(cover.clone())));
        while !search.rest().is_empty() {
            let slice = search.run(&*store.view(), &slice(1)).expect("search succeeds");
            work.cost += slice.cost;
            work.records += slice.records;
        }
        search.into_page()
    };

    let mut page = run(list);
    if list.scan.is_none() && !page.rows.is_empty() {
        let fetched = run(&VisibilityQuery {
            fetch: page.rows,
            ..list.clone()
        });
        page.rows = fetched.rows;
        page.is_truncated |= fetched.is_truncated;
    }
    (page, work)
}

/// Returns the cover that a search chooses, and what choosing has cost. A real shard spreads that cost over many slots.
fn chosen_cover(store: &dyn StateStore, filter: &Filter, list: &VisibilityQuery) -> (Cover, u64) {
    let mut search = ShardSearch::new(filter.clone(), list.clone(), SLOTS);
    let view = store.view();
    let mut cursor = view
        .cursor(&keys::slot_range(SLOTS.start, SLOTS.end))
        .expect("a cursor");
    with_executor(store, &mut search, |executor| {
        let prepared = executor.choose(&SLOTS, &mut *cursor).expect("choosing succeeds");
        (prepared.cover, executor.meter.cost)
    })
}

fn with_executor<T>(
    store: &dyn StateStore,
    search: &mut ShardSearch,
    call: impl FnOnce(&mut Executor<'_, '_>) -> T,
) -> T {
    let view = store.view();
    let slice = slice(u64::MAX);
    let mut meter = Meter::new(&slice);
    let by_index = &mut search.filter_by_index;
    let mut executor = Executor::new(&*view, &search.filter, &search.query, by_index, None, &mut meter);
    call(&mut executor)
}

/// Returns the run ids of all pages of a list. With `cover`, no other cover is considered.
fn list_all(store: &dyn StateStore, filter: &Filter, mut list: VisibilityQuery, cover: Option<&Cover>) -> Vec<String> {
    let mut found = Vec::new();
    loop {
        let (page, _) = run_cover(store, filter, &list, cover);
        assert!(page.rows.len() <= list.page_size as usize);
        let next = match page.rows.last() {
            Some(last) if page.rows.len() == list.page_size as usize => last.sort_key.clone(),
            _ => page.horizon,
        };
        found.extend(page.rows.into_iter().map(|row| row.run_id));
        if next.is_empty() {
            return found;
        }
        assert!(next > list.after, "no progress");
        list.after = next;
    }
}

/// Returns the covers that a search would try if any one test were the largest or the smallest, and `None` for the one
/// that it chooses.
fn all_covers(store: &dyn StateStore, filter: &Filter, list: &VisibilityQuery) -> Vec<Option<Cover>> {
    let mut search = ShardSearch::new(filter.clone(), list.clone(), SLOTS);
    let tests = search.filter_by_index.tests.accesses().len();
    let mut covers = vec![None];
    with_executor(store, &mut search, |executor| {
        for (special, (special_size, usual_size)) in (0..tests).flat_map(|test| [(test, (0, 9)), (test, (9, 1))]) {
            let mut sizes = vec![usual_size; tests];
            sizes[special] = special_size;
            let tried = if list.count_only {
                Vec::from_iter(executor.smallest_cover(&sizes, &|_| true))
            } else {
                [executor.covers_for_list(&sizes), executor.covers_by_duration()].concat()
            };
            for cover in tried.into_iter().map(Some) {
                if !covers.contains(&cover) {
                    covers.push(cover);
                }
            }
        }
    });
    covers
}

/// Returns the groups of a count.
fn groups_of(page: ListPage) -> BTreeMap<Vec<String>, i64> {
    let groups = page.groups.into_iter();
    groups.map(|group| (group.values, group.count)).collect()
}

/// Groups runs in memory.
fn expected_groups(runs: &[&Visibility], group_by: GroupBy) -> BTreeMap<Vec<String>, i64> {
    let mut groups = BTreeMap::new();
    for run in runs {
        let value = |name: &&str| match bristlecone_query::values(name, Kind::Keyword, run).pop() {
            Some(Value::Text(text)) => text,
            Some(Value::Status(status)) => status_name(status),
            _ => String::new(),
        };
        *groups.entry(group_by.names().iter().map(value).collect()).or_insert(0) += 1;
    }
    groups
}

fn fill(runs: &[Visibility]) -> RocksStore {
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    let mut batch = BatchBuilder::new();
    for (at, run) in runs.iter().enumerate() {
        let slot = SLOTS.start + Slot::try_from(at).expect("few") % 4;
        // Write the run as open first and then in its final state, as the shard does.
        let open = Visibility {
            status: Status::Running.into(),
            close_time: None,
            ..run.clone()
        };
        index::write(slot, NAMESPACE, &run.run_id, None, Some(&open), &mut batch);
        index::write(slot, NAMESPACE, &run.run_id, Some(&open), Some(run), &mut batch);
        // Add and delete another run, which must leave no trace.
        let gone = uuid::Uuid::from_u128(u128::MAX - at as u128).to_string();
        index::write(slot, NAMESPACE, &gone, None, Some(run), &mut batch);
        index::write(slot, NAMESPACE, &gone, Some(run), None, &mut batch);
    }
    store
        .write(&[batch.finish().expect("a small batch")])
        .expect("write succeeds");
    store
}

fn list(filter: &Filter, page_size: u32, after: Bytes, count_only: bool) -> VisibilityQuery {
    let namespace_id = NAMESPACE.to_owned();
    let query = filter.to_string();
    let index_version = INDEX_VERSION;
    VisibilityQuery {
        namespace_id,
        query,
        page_size,
        after,
        count_only,
        index_version,
        ..VisibilityQuery::default()
    }
}

fn sort_key(filter: &Filter, run: &Visibility) -> Vec<u8> {
    let mut key = filter.sort_values(run);
    let (close, start) = order_of(run);
    append_default_key(close, start, &Id::new(&run.run_id), &mut key);
    key
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 120, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn search_matches_a_brute_force_filter(
        runs in proptest::collection::vec(run(), 0..60),
        queries in proptest::collection::vec(
            (query(), proptest::sample::select(ORDERS), 1..9_u32, prop_oneof![Just(0), 1..100_u64], group_by()),
            12,
        ),
    ) {
        let store = fill(&runs);
        for (query, order, page_size, range_cost_max, group_by) in queries {
            let filter = Filter::parse(&format!("{query} {order}"), &custom()).expect("a valid query");
            let mut expected: Vec<&Visibility> = runs.iter().filter(|run| filter.matches(run)).collect();
            expected.sort_by_cached_key(|run| sort_key(&filter, run));

            let groups = expected_groups(&expected, group_by);
            let count = list(&filter, 0, Bytes::new(), true);
            let grouped = Filter { group_by: Some(group_by), ..filter.clone() };
            for cover in all_covers(&store, &filter, &count) {
                let total = run_cover(&store, &filter, &count, cover.as_ref()).0.count;
                prop_assert_eq!(total, i64::try_from(expected.len()).expect("few"), "count of {} by {:?}", query, cover);
                let (counted, _) = run_cover(&store, &grouped, &count, cover.as_ref());
                prop_assert_eq!((counted.count, &groups_of(counted)), (total, &groups), "{} by {:?}", query, cover);
            }

            let list = VisibilityQuery { range_cost_max, ..list(&filter, page_size, Bytes::new(), false) };
            let expected: Vec<String> = expected.iter().map(|run| run.run_id.clone()).collect();
            for cover in all_covers(&store, &filter, &list) {
                let found = list_all(&store, &filter, list.clone(), cover.as_ref());
                prop_assert_eq!(&found, &expected, "{} {} by {:?}", query, order, cover);
            }
        }
    }

    #[test]
    fn a_scan_finds_each_run_or_each_workflow_once(
        runs in proptest::collection::vec(run(), 0..60),
        queries in proptest::collection::vec((query(), any::<bool>(), 1..5_u32), 3),
    ) {
        let store = fill(&runs);
        for (query, every_run, page_size) in queries {
            let filter = Filter::parse(&query, &custom()).expect("a valid query");
            // `fill` assigns runs to slots round-robin. No run here continues another.
            let matches = runs.iter().enumerate().filter(|(_, run)| filter.matches(run) && order_of(run).1.0 <= 15);
            let mut expected: Vec<(usize, &Visibility)> = matches.map(|(at, run)| (at % 4, run)).collect();
            expected.sort_by_key(|(slot, run)| (*slot, run.workflow_id.clone(), sort_key(&filter, run)));
            expected.dedup_by(|a, b| !every_run && (a.0, &a.1.workflow_id) == (b.0, &b.1.workflow_id));

            let mut found = Vec::new();
            let mut from = ScanPosition { slot: SLOTS.start.into(), ..ScanPosition::default() };
            while from.slot < SLOTS.end.into() {
                let scan = Some(Scan { from: Some(from), end_slot: keys::SLOTS.into(), every_run, started_until: 15 });
                let request = VisibilityQuery { scan, ..list(&filter, page_size, Bytes::new(), false) };
                let page = run_search(&store, &filter, &request);
                prop_assert!(page.rows.len() < 2 * page_size as usize);
                from = page.next.expect("the shard owns the slot");
                found.extend(page.rows.into_iter().filter_map(|row| row.visibility).map(|run| run.run_id));
            }
            let expected: Vec<String> = expected.iter().map(|(_, run)| run.run_id.clone()).collect();
            prop_assert_eq!(found, expected, "{}", query);
        }
    }
}

#[test]
fn a_scan_counts_a_run_from_before_a_repair_of_the_clock_as_started() {
    let run = |started: u8| Visibility {
        workflow_id: format!("started-{started}"),
        run_id: uuid::Uuid::from_u128(started.into()).to_string(),
        status: Status::Running.into(),
        start_time: Some(timestamp(started.into())),
        ..Visibility::default()
    };
    let store = fill(&[run(10), run(20), run(90)]);
    let mut state = GroupState::default();
    state.cursor.get_or_insert_default().time = 30;
    let mut batch = BatchBuilder::new();
    batch.put(&keys::group_state(0), &state.encode_to_vec());
    store.write(&[batch.finish().unwrap()]).unwrap();

    let filter = Filter::default();
    let mut found = Vec::new();
    for slot in SLOTS {
        let scan = Some(Scan {
            from: Some(ScanPosition {
                slot: slot.into(),
                ..ScanPosition::default()
            }),
            end_slot: u32::from(slot) + 1,
            every_run: false,
            started_until: 15,
        });
        let query = VisibilityQuery {
            scan,
            ..list(&filter, 50, Bytes::new(), false)
        };
        let page = run_search(&store, &filter, &query);
        assert_eq!(page.time, Some(30));
        found.extend(
            page.rows
                .into_iter()
                .filter_map(|row| row.visibility)
                .map(|run| run.workflow_id),
        );
    }
    assert_eq!(found, ["started-10", "started-90"]);
}

#[test]
fn a_scan_skips_nothing_when_records_are_too_large_for_one_page() {
    let run = |at: u8| {
        let fields = [(
            "m".to_owned(),
            Payload {
                data: vec![0; 800 << 10].into(),
                ..Payload::default()
            },
        )]
        .into();
        let memo = Some(bristlecone_proto::temporal::api::common::v1::Memo { fields });
        let run_id = uuid::Uuid::from_u128(at.into()).to_string();
        Visibility {
            workflow_id: format!("w{at}"),
            run_id,
            memo,
            ..Visibility::default()
        }
    };
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    for run in (0..7).map(run) {
        let mut batch = BatchBuilder::new();
        index::write(SLOTS.start, NAMESPACE, &run.run_id, None, Some(&run), &mut batch);
        store
            .write(&[batch.finish().expect("one record")])
            .expect("write succeeds");
    }
    let filter = Filter::default();
    let mut found = 0;
    let mut from = ScanPosition {
        slot: SLOTS.start.into(),
        ..ScanPosition::default()
    };
    while from.slot < SLOTS.end.into() {
        let scan = Some(Scan {
            from: Some(from),
            end_slot: SLOTS.end.into(),
            ..Scan::default()
        });
        let page = run_search(
            &store,
            &filter,
            &VisibilityQuery {
                scan,
                ..list(&filter, 50, Bytes::new(), false)
            },
        );
        found += page.rows.len();
        from = page.next.expect("the shard owns the slot");
    }
    assert_eq!(found, 7);
}

fn open_run(workflow_id: &str, number: u8) -> Visibility {
    Visibility {
        workflow_id: workflow_id.into(),
        run_id: uuid::Uuid::from_u128(number.into()).to_string(),
        status: Status::Running.into(),
        start_time: Some(timestamp(number.into())),
        ..Visibility::default()
    }
}

#[test]
fn a_workflow_that_continues_as_new_before_the_fetch_stays_on_the_page() {
    let first = open_run("w", 1);
    let store = fill(std::slice::from_ref(&first));
    let filter = Filter::parse("ExecutionStatus = 'Running'", &custom()).expect("a valid query");
    let search = |query: VisibilityQuery| {
        let mut search = ShardSearch::new(filter.clone(), query, SLOTS);
        search.run(&*store.view(), &slice(u64::MAX)).expect("search succeeds");
        search.into_page().rows
    };
    let query = list(&filter, 10, Bytes::new(), false);
    let fetch = search(query.clone());

    let continued = Visibility {
        status: Status::ContinuedAsNew.into(),
        close_time: Some(timestamp(2)),
        ..first.clone()
    };
    let second = open_run("w", 2);
    let mut batch = BatchBuilder::new();
    index::write(
        SLOTS.start,
        NAMESPACE,
        &first.run_id,
        Some(&first),
        Some(&continued),
        &mut batch,
    );
    index::write(SLOTS.start, NAMESPACE, &second.run_id, None, Some(&second), &mut batch);
    store
        .write(&[batch.finish().expect("a small batch")])
        .expect("write succeeds");

    let rows = search(VisibilityQuery { fetch, ..query });
    let listed: Vec<_> = rows.into_iter().filter_map(|row| row.visibility).collect();
    assert_eq!(listed, [second]);
}

#[test]
fn a_scan_moves_past_index_rows_without_records() {
    let store = fill(&[]);
    let mut batch = BatchBuilder::new();
    for (number, workflow_id) in (1..).zip(["a", "stray-1", "stray-2", "z"]) {
        let run = open_run(workflow_id, number);
        index::write(SLOTS.start, NAMESPACE, &run.run_id, None, Some(&run), &mut batch);
        if workflow_id.starts_with("stray") {
            let record = keys::Key::Visibility {
                namespace: Id::new(NAMESPACE),
                run: Id::new(&run.run_id),
            };
            batch.delete(&record.encode(SLOTS.start));
        }
    }
    store
        .write(&[batch.finish().expect("a small batch")])
        .expect("write succeeds");

    let filter = Filter::default();
    let mut found = Vec::new();
    let mut from = ScanPosition {
        slot: SLOTS.start.into(),
        ..ScanPosition::default()
    };
    for _ in 0..4 {
        let scan = Some(Scan {
            from: Some(from),
            end_slot: SLOTS.end.into(),
            every_run: false,
            started_until: i64::MAX,
        });
        let page = run_search(
            &store,
            &filter,
            &VisibilityQuery {
                scan,
                ..list(&filter, 1, Bytes::new(), false)
            },
        );
        found.extend(
            page.rows
                .into_iter()
                .filter_map(|row| row.visibility)
                .map(|run| run.workflow_id),
        );
        from = page.next.expect("the shard owns the slot");
    }
    assert_eq!(found, ["a", "z"]);
}

#[test]
fn a_long_value_list_costs_in_proportion_to_stored_rows() {
    const RUNS: u32 = 200;
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    let mut batch = BatchBuilder::new();
    let workflow_id = |at: u32| format!("w{at}");
    let run_id = |at: u32| uuid::Uuid::from_u128(at.into()).to_string();
    for at in (0..RUNS).map(|at| at * 7) {
        let indexed_fields = [("Size".to_owned(), payload(Kind::Int, at.to_string()))].into();
        let search_attributes = Some(SearchAttributes { indexed_fields });
        let run = Visibility {
            workflow_id: workflow_id(at),
            run_id: run_id(at),
            search_attributes,
            ..Visibility::default()
        };
        index::write(
            keys::slot_of(NAMESPACE, &run.workflow_id),
            NAMESPACE,
            &run.run_id,
            None,
            Some(&run),
            &mut batch,
        );
    }
    store
        .write(&[batch.finish().expect("a small batch")])
        .expect("write succeeds");
    let even = |value: &dyn Fn(u32) -> String| {
        (0..8_000)
            .map(|at| format!("'{}'", value(2 * at)))
            .collect::<Vec<_>>()
            .join(",")
    };
    let lists = [
        ("WorkflowId", even(&workflow_id)),
        ("RunId", even(&run_id)),
        ("Size", even(&|at| at.to_string())),
    ];
    for (name, values) in lists {
        let filter = Filter::parse(&format!("{name} IN ({values})"), &custom()).expect("a valid query");
        let rows = store.view();
        let count = list(&filter, 0, Bytes::new(), true);
        let slice = slice(u64::MAX);
        let mut search = ShardSearch::new(filter.clone(), count, 0..keys::SLOTS);
        search.cover = Some(with_executor(&store, &mut search, |executor| {
            let accesses = executor.filter_by_index.tests.accesses().into_iter().flatten();
            let listed = accesses
                .max_by_key(|accesses| accesses.len())
                .expect("a test with ranges");
            let cover = Cover {
                accesses: listed.to_vec(),
                strategy: ranges::Strategy::EachValue,
            };
            executor.prepare(cover)
        }));
        let cost = search.run(&*rows, &slice).expect("search succeeds").cost;
        assert_eq!(search.into_page().count, i64::from(RUNS / 2), "{name}");
        // One seek for each value in each slot would be eight million.
        assert!(cost < 10_000 * SEEK_COST, "{name} cost {cost}");
    }
}

#[test]
fn sorts_by_attribute_with_missing_values_last() {
    let run = |id: u8, size: Option<i64>| Visibility {
        workflow_id: format!("w{id}"),
        status: Status::Running.into(),
        run_id: uuid::Uuid::from_u128(id.into()).to_string(),
        start_time: Some(timestamp(id.into())),
        search_attributes: size.map(|size| SearchAttributes {
            indexed_fields: [("Size".to_owned(), payload(Kind::Int, size.to_string()))].into(),
        }),
        ..Visibility::default()
    };
    let store = fill(&[
        run(1, Some(5)),
        run(2, None),
        run(3, Some(-7)),
        run(4, Some(12)),
        run(5, None),
    ]);
    let ids = |order: &str| {
        let filter = Filter::parse(order, &custom()).expect("a valid query");
        let page = run_search(&store, &filter, &list(&filter, 10, Bytes::new(), false));
        page.rows
            .into_iter()
            .filter_map(|row| row.visibility)
            .map(|run| run.workflow_id)
            .collect::<Vec<_>>()
    };
    assert_eq!(ids("ORDER BY Size"), ["w3", "w1", "w4", "w5", "w2"]);
    assert_eq!(ids("ORDER BY Size DESC"), ["w4", "w1", "w3", "w5", "w2"]);
    assert_eq!(ids("ORDER BY StartTime"), ["w1", "w2", "w3", "w4", "w5"]);
    assert_eq!(ids("ORDER BY WorkflowId DESC"), ["w5", "w4", "w3", "w2", "w1"]);
}

#[test]
fn large_rows_end_a_page_early_and_none_is_lost() {
    use bristlecone_proto::temporal::api::common::v1::Memo;
    let run = |at: u32| {
        let bytes = [100, 700_000, 100, PAGE_BYTES_MAX + 1, 100, 100, 900_000][at as usize % 7];
        let memo = Payload {
            data: vec![0; bytes].into(),
            ..Payload::default()
        };
        Visibility {
            workflow_id: format!("w{at}"),
            workflow_type: "T".into(),
            task_queue: "q".into(),
            status: Status::Running.into(),
            run_id: uuid::Uuid::from_u128(at.into()).to_string(),
            start_time: Some(timestamp(i64::from(at))),
            memo: Some(Memo {
                fields: [("m".to_owned(), memo)].into(),
            }),
            ..Visibility::default()
        }
    };
    let runs: Vec<Visibility> = (0..10).map(run).collect();
    let store = fill(&runs);
    for order in [
        "",
        "ORDER BY StartTime",
        "ORDER BY WorkflowId DESC",
        "ORDER BY Size DESC, Color",
    ] {
        let filter = Filter::parse(order, &custom()).expect("a valid query");
        let mut found = Vec::new();
        let mut after = Bytes::new();
        loop {
            let page = run_search(&store, &filter, &list(&filter, 100, after, false));
            assert!(page.rows.len() == 1 || page.encoded_len() < PAGE_BYTES_MAX, "{order}");
            found.extend(page.rows.iter().map(|row| row.sort_key.to_vec()));
            match page.rows.last() {
                Some(last) if page.is_truncated => after = last.sort_key.clone(),
                _ => break,
            }
        }
        let expected: BTreeSet<_> = runs.iter().map(|run| sort_key(&filter, run)).collect();
        assert_eq!(found, Vec::from_iter(expected), "{order}");
    }
}

#[test]
fn chooses_the_cheapest_cover() {
    let run = |at: u32, color: &str| Visibility {
        workflow_id: format!("w{at}"),
        workflow_type: "T".into(),
        run_id: uuid::Uuid::from_u128(at.into()).to_string(),
        status: Status::Completed.into(),
        start_time: Some(timestamp(i64::from(at))),
        close_time: Some(timestamp(i64::from(at) + 1)),
        search_attributes: Some(SearchAttributes {
            indexed_fields: [("Color".to_owned(), payload(Kind::Keyword, format!("{color:?}")))].into(),
        }),
        ..Visibility::default()
    };
    let runs: Vec<Visibility> = (0..200)
        .map(|at| run(at, if at % 50 == 0 { "rare" } else { "common" }))
        .collect();
    let store = fill(&runs);
    let chosen = |query: &str| {
        let filter = Filter::parse(query, &custom()).expect("a valid query");
        let mut search = ShardSearch::new(filter.clone(), list(&filter, 10, Bytes::new(), false), SLOTS);
        search.run(&*store.view(), &slice(1)).expect("search succeeds");
        search.cover.expect("a cover").cover.accesses
    };
    let index = |name: &str, value| Access::Index {
        name: name.into(),
        probe: IndexProbe::Is(value),
    };
    let rare = index("Color", Value::Text("rare".into()));
    assert_eq!(
        chosen("WorkflowType = 'T' AND ExecutionStatus = 'Completed' AND Color = 'rare'"),
        [rare]
    );
    let workflow = index("WorkflowId", Value::Text("w7".into()));
    assert_eq!(chosen("Color = 'common' AND WorkflowId = 'w7'"), [workflow]);
    assert_eq!(
        chosen("Color > 'a' AND CloseTime > 190"),
        [Access::Closed((190, i64::MAX))]
    );
    assert_eq!(chosen("Color != 'common'"), Access::ALL);
}

#[test]
fn a_canceled_search_stops_within_its_slot() {
    let run = |at: u32| Visibility {
        run_id: uuid::Uuid::from_u128(at.into()).to_string(),
        ..Visibility::default()
    };
    let store = fill(&(0..200).map(run).collect::<Vec<_>>());
    let slice = slice(u64::MAX);
    let filter = Filter::parse("Note != 'x'", &custom()).expect("a valid query");
    let mut search = ShardSearch::new(filter.clone(), list(&filter, 0, Bytes::new(), true), SLOTS);
    slice.is_canceled.store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(matches!(search.run(&*store.view(), &slice), Err(SearchError::Canceled)));
    assert_eq!(search.rest(), SLOTS);
}

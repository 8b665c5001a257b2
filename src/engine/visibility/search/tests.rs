//! Checks that every plan returns the same runs, in the same order, as filtering all runs in memory.

use std::collections::BTreeMap;

use bristlecone_machine::time::timestamp;
use bristlecone_proto::node::{Scan, ScanPosition};
use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};
use proptest::prelude::*;

use super::*;
use crate::visibility::index;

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
    kinds.into_iter().map(|(name, kind)| (name.to_owned(), kind.into())).collect()
}

fn payload(kind: Kind, json: String) -> Payload {
    let metadata = [("encoding", "json/plain".to_owned()), ("type", format!("{kind:?}"))];
    Payload {
        metadata: metadata.into_iter().map(|(key, value)| (key.to_owned(), Bytes::from(value))).collect(),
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
        proptest::option::of(proptest::collection::vec(proptest::sample::select(vec!["x", "y", "z"]), 0..3)),
        text(&["Hello there", "hello", "THERE you are", "—", "Héllo_there", "he\u{301}llo", "Ḥello"]),
        proptest::option::of(-2..5_i64),
        proptest::option::of(proptest::sample::select(vec![-0.5, -0.0, 0.0, 2.0, 2.5])),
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
                some(Kind::KeywordList, "Tags", tags.map(|tags| format!("{tags:?}"))),
                some(Kind::Text, "Note", note.map(|text| format!("\"{text}\""))),
                some(Kind::Int, "Size", size.map(|size| size.to_string())),
                some(Kind::Double, "Weight", weight.map(|weight: f64| format!("{weight:?}"))),
                some(Kind::Bool, "Flag", flag.map(|flag| flag.to_string())),
                some(Kind::Datetime, "At", at.map(|at| format!("{at:?}"))),
                some(Kind::Keyword, NAMESPACE_DIVISION, division.map(|text| format!("{text:?}"))),
            ]
            .into_iter()
            .flatten()
            .collect()
        })
}

fn run() -> impl Strategy<Value = Visibility> {
    let status = proptest::sample::select(vec![Status::Running, Status::Completed, Status::Failed, Status::Paused]);
    let closed = (0..20_i64, 0..10_i64, status);
    (0..4_u8, 0..3_u8, closed, proptest::option::of(0..4_u8), attributes(), any::<u128>()).prop_map(
        |(id, kind, (start, lasts, status), parent, indexed_fields, run_id)| {
            let open = matches!(status, Status::Running | Status::Paused);
            let run_id = uuid::Uuid::from_u128(run_id).to_string();
            let parent_id = parent.map(|parent| format!("w{parent}")).unwrap_or_default();
            Visibility {
                workflow_id: format!("w{id}"),
                workflow_type: format!("T{kind}"),
                status: status.into(),
                start_time: Some(timestamp(start)),
                close_time: (!open).then(|| timestamp(start + lasts)),
                root_workflow_id: if parent.is_some() { parent_id.clone() } else { format!("w{id}") },
                root_run_id: run_id.clone(),
                parent_workflow_id: parent_id,
                run_id,
                search_attributes: Some(SearchAttributes { indexed_fields }),
                ..Visibility::default()
            }
        },
    )
}

const PREDICATES: [&str; 50] = [
    "WorkflowId = 'w1'",
    "WorkflowId IN ('w1', 'w2')",
    "WorkflowId STARTS_WITH 'w'",
    "WorkflowId > 'w1'",
    "WorkflowType = 'T0'",
    "WorkflowType BETWEEN 'T1' AND 'T2'",
    "ParentWorkflowId = 'w1'",
    "ParentWorkflowId IS NULL",
    "RootWorkflowId = 'w1'",
    "TaskQueue = 'q'",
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
    "Weight = 0",
    "Weight >= 0",
    "Weight <= -0.0",
    "Weight IN (0, 2.5)",
    "Flag = true",
    "At >= '2020-01-01T00:00:06Z'",
    "TemporalNamespaceDivision = 'TemporalScheduler'",
];

const ORDERS: [&str; 9] = [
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
    let test = proptest::sample::select(&PREDICATES[..]).prop_map(str::to_owned);
    test.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            3 => proptest::collection::vec(inner.clone(), 2..4).prop_map(|all| format!("({})", all.join(" AND "))),
            1 => proptest::collection::vec(inner.clone(), 2..4).prop_map(|any| format!("({})", any.join(" OR "))),
            1 => inner.prop_map(|inner| format!("(NOT {inner})")),
        ]
    })
}

const LONG: Duration = Duration::from_secs(30);

fn run_search(store: &dyn StateStore, filter: &Filter, list: &VisibilityQuery) -> ListPage {
    search(&*store.view(), SLOTS, filter, list, LONG).expect("search succeeds")
}

fn fill(runs: &[Visibility]) -> RocksStore {
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    let mut batch = BatchBuilder::new();
    for (at, run) in runs.iter().enumerate() {
        let slot = SLOTS.start + Slot::try_from(at).expect("few") % 4;
        // Write the run as open first and then in its final state, as the shard does.
        let open = Visibility { status: Status::Running.into(), close_time: None, ..run.clone() };
        index::write(slot, NAMESPACE, &run.run_id, None, Some(&open), &mut batch);
        index::write(slot, NAMESPACE, &run.run_id, Some(&open), Some(run), &mut batch);
        // Add and delete another run, which must leave no trace.
        let gone = uuid::Uuid::from_u128(u128::MAX - at as u128).to_string();
        index::write(slot, NAMESPACE, &gone, None, Some(run), &mut batch);
        index::write(slot, NAMESPACE, &gone, Some(run), None, &mut batch);
    }
    store.write(&[batch.finish().expect("a small batch")]).expect("write succeeds");
    store
}

fn list(filter: &Filter, page_size: u32, after: Bytes, count_only: bool) -> VisibilityQuery {
    let (namespace_id, query) = (NAMESPACE.to_owned(), filter.to_string());
    VisibilityQuery { namespace_id, query, page_size, after, count_only, group_id: 1, ..VisibilityQuery::default() }
}

fn sort_key(filter: &Filter, run: &Visibility) -> Vec<u8> {
    let mut key = filter.sort_values(run);
    let (close, start) = order_of(run);
    default_sort_key(close.0, start.0, &Id::new(&run.run_id), &mut key);
    key
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn search_matches_a_brute_force_filter(
        runs in proptest::collection::vec(run(), 0..60),
        queries in proptest::collection::vec((query(), proptest::sample::select(&ORDERS[..]), 1..9_u32), 12),
    ) {
        let store = fill(&runs);
        for (query, order, page_size) in queries {
            let filter = Filter::parse(&format!("{query} {order}"), &custom()).expect("a valid query");
            let mut expected: Vec<&Visibility> = runs.iter().filter(|run| filter.matches(run)).collect();
            expected.sort_by_key(|run| sort_key(&filter, run));

            let counted = run_search(&store, &filter, &list(&filter, 0, Bytes::new(), true));
            prop_assert_eq!(counted.count, i64::try_from(expected.len()).expect("few"), "count of {}", query);
            let mut groups = BTreeMap::new();
            for run in &expected {
                *groups.entry(query::status_name(run.status())).or_insert(0) += 1;
            }
            prop_assert_eq!(counted.groups, groups, "groups of {}", query);

            let mut found = Vec::new();
            let mut after = Bytes::new();
            loop {
                let page = run_search(&store, &filter, &list(&filter, page_size, after, false));
                prop_assert!(page.rows.len() <= page_size as usize);
                let Some(last) = page.rows.last() else { break };
                after = last.sort_key.clone();
                found.extend(page.rows.into_iter().filter_map(|row| row.visibility).map(|run| run.run_id));
            }
            let expected: Vec<&String> = expected.iter().map(|run| &run.run_id).collect();
            prop_assert_eq!(found.iter().collect::<Vec<_>>(), expected, "{} {}", query, order);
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
fn a_scan_skips_nothing_when_records_are_too_large_for_one_page() {
    let run = |at: u8| {
        let fields = [("m".to_owned(), Payload { data: vec![0; 800 << 10].into(), ..Payload::default() })].into();
        let memo = Some(bristlecone_proto::temporal::api::common::v1::Memo { fields });
        let run_id = uuid::Uuid::from_u128(at.into()).to_string();
        Visibility { workflow_id: format!("w{at}"), run_id, memo, ..Visibility::default() }
    };
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    for run in (0..7).map(run) {
        let mut batch = BatchBuilder::new();
        index::write(SLOTS.start, NAMESPACE, &run.run_id, None, Some(&run), &mut batch);
        store.write(&[batch.finish().expect("one record")]).expect("write succeeds");
    }
    let (filter, mut found) = (Filter::default(), 0);
    let mut from = ScanPosition { slot: SLOTS.start.into(), ..ScanPosition::default() };
    while from.slot < SLOTS.end.into() {
        let scan = Some(Scan { from: Some(from), end_slot: SLOTS.end.into(), ..Scan::default() });
        let page = run_search(&store, &filter, &VisibilityQuery { scan, ..list(&filter, 50, Bytes::new(), false) });
        found += page.rows.len();
        from = page.next.expect("the shard owns the slot");
    }
    assert_eq!(found, 7);
}

#[test]
fn a_long_value_list_costs_in_proportion_to_stored_rows() {
    const RUNS: u32 = 200;
    let store = RocksStore::in_memory(RocksOptions::small()).expect("in memory");
    let mut batch = BatchBuilder::new();
    let (workflow_id, run_id) = (|at: u32| format!("w{at}"), |at: u32| uuid::Uuid::from_u128(at.into()).to_string());
    for at in (0..RUNS).map(|at| at * 7) {
        let indexed_fields = [("Size".to_owned(), payload(Kind::Int, at.to_string()))].into();
        let search_attributes = Some(SearchAttributes { indexed_fields });
        let run =
            Visibility { workflow_id: workflow_id(at), run_id: run_id(at), search_attributes, ..Visibility::default() };
        index::write(keys::slot_of(NAMESPACE, &run.workflow_id), NAMESPACE, &run.run_id, None, Some(&run), &mut batch);
    }
    store.write(&[batch.finish().expect("a small batch")]).expect("write succeeds");
    let even = |value: &dyn Fn(u32) -> String| {
        (0..8_000).map(|at| format!("'{}'", value(2 * at))).collect::<Vec<_>>().join(",")
    };
    let lists = [("WorkflowId", even(&workflow_id)), ("RunId", even(&run_id)), ("Size", even(&|at| at.to_string()))];
    for (name, values) in lists {
        let filter = Filter::parse(&format!("{name} IN ({values})"), &custom()).expect("a valid query");
        let (rows, count) = (store.view(), list(&filter, 0, Bytes::new(), true));
        let mut search = Search::new(&*rows, &filter, &count, 0, Instant::now() + LONG);
        search.slots(0..keys::SLOTS, &(0..keys::SLOTS), &filter.plans()[0]).expect("search succeeds");
        assert_eq!(search.page.count, i64::from(RUNS / 2), "{name}");
        // One seek for each value in each slot would be eight million.
        assert!(search.cost < 10_000 * SEEK_COST, "{name} cost {}", search.cost);
    }
}

#[test]
fn sorts_by_attribute_with_missing_values_last() {
    let run = |id: u8, size: Option<i64>| Visibility {
        workflow_id: format!("w{id}"),
        run_id: uuid::Uuid::from_u128(id.into()).to_string(),
        start_time: Some(timestamp(id.into())),
        search_attributes: size.map(|size| SearchAttributes {
            indexed_fields: [("Size".to_owned(), payload(Kind::Int, size.to_string()))].into(),
        }),
        ..Visibility::default()
    };
    let store = fill(&[run(1, Some(5)), run(2, None), run(3, Some(-7)), run(4, Some(12)), run(5, None)]);
    let ids = |order: &str| {
        let filter = Filter::parse(order, &custom()).expect("a valid query");
        let page = run_search(&store, &filter, &list(&filter, 10, Bytes::new(), false));
        page.rows.into_iter().filter_map(|row| row.visibility).map(|run| run.workflow_id).collect::<Vec<_>>()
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
        let memo = Payload { data: vec![0; bytes].into(), ..Payload::default() };
        Visibility {
            run_id: uuid::Uuid::from_u128(at.into()).to_string(),
            start_time: Some(timestamp(i64::from(at))),
            memo: Some(Memo { fields: [("m".to_owned(), memo)].into() }),
            ..Visibility::default()
        }
    };
    let runs: Vec<Visibility> = (0..10).map(run).collect();
    let store = fill(&runs);
    for order in ORDERS {
        let filter = Filter::parse(order, &custom()).expect("a valid query");
        let (mut found, mut after) = (Vec::new(), Bytes::new());
        loop {
            let page = run_search(&store, &filter, &list(&filter, 100, after, false));
            assert!(page.rows.len() == 1 || page.encoded_len() < PAGE_BYTES_MAX, "{order}");
            found.extend(page.rows.iter().map(|row| row.sort_key.to_vec()));
            let Some(last) = page.rows.last().filter(|_| page.is_truncated) else { break };
            after = last.sort_key.clone();
        }
        let expected: BTreeSet<_> = runs.iter().map(|run| sort_key(&filter, run)).collect();
        assert_eq!(found, Vec::from_iter(expected), "{order}");
    }
}

#[test]
fn chooses_the_cheapest_plan() {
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
    let runs: Vec<Visibility> = (0..200).map(|at| run(at, if at % 50 == 0 { "rare" } else { "common" })).collect();
    let store = fill(&runs);
    let chosen = |query: &str| {
        let filter = Filter::parse(query, &custom()).expect("a valid query");
        choose(&*store.view(), &SLOTS, &filter, &list(&filter, 10, Bytes::new(), false), Instant::now() + LONG)
            .expect("search succeeds")
    };
    let index = |name: &str, value| Access::Index { name: name.into(), probe: Probe::Is(value) };
    let rare = index("Color", Value::Text("rare".into()));
    assert_eq!(chosen("WorkflowType = 'T' AND ExecutionStatus = 'Completed' AND Color = 'rare'"), [rare]);
    let workflow = index("WorkflowId", Value::Text("w7".into()));
    assert_eq!(chosen("Color = 'common' AND WorkflowId = 'w7'"), [workflow]);
    assert_eq!(chosen("Color = 'common' AND CloseTime > 190"), [Access::Closed { from: 190, to: i64::MAX }]);
    assert_eq!(chosen("Color != 'common'").len(), 2, "everything");
}

//! Checks answers and costs on a store whose slots are as full and as skewed as those of two million real runs.

use std::sync::LazyLock;

use super::growth::store_of;
use super::*;

/// About 2,000 for each slot.
const RUNS: i64 = 8_000;
const PAGE_SIZE: u32 = 10;

static RECORDS: LazyLock<Vec<Visibility>> = LazyLock::new(|| (0..RUNS).map(|age| run(age, RUNS)).collect());
static STORE: LazyLock<RocksStore> = LazyLock::new(|| store_of(RUNS, run));

/// Tests that an index decides by a few values.
const EQUALITIES: &[&str] = &[
    "Color = 'c0'",
    "Color = 'c90'",
    "Color != 'c0'",
    "Color IN ('c1', 'c77')",
    "Flag = true",
    "Flag IS NULL",
    "Tags = 'patched'",
    "Tags != 'patched'",
    "Tags IS NULL",
    "Note = 'invoice'",
    "Note = 'w40'",
    "WorkflowType = 'T0'",
    "WorkflowType = 'T30'",
    "WorkflowType != 'T0'",
    "TaskQueue = 'q1'",
    "ExecutionStatus = 'Running'",
    "ExecutionStatus = 'Failed'",
    "ExecutionStatus != 'Completed'",
    "StartTime < -7000",
    "CloseTime > -500",
];
/// Tests of ranges and phrases, for which a record can be the cheapest or the only way.
const OTHERS: &[&str] = &[
    "Size > 50000",
    "Size < 300",
    "Size > 400 AND Size < 900",
    "Note = 'invoice-w40'",
    "Note != 'paid-invoice'",
    "ParentWorkflowId IS NULL",
    "RootWorkflowId = 'p3'",
    "ExecutionDuration > 100",
];

/// Returns the run that started this long ago. Only the oldest runs lack the tag `patched`.
fn run(age: i64, runs: i64) -> Visibility {
    let random = xxhash_rust::xxh3::xxh3_128(&age.to_le_bytes());
    let pick = |shift: u32, below: u32| i64::from((random >> shift) as u32 % below);
    // Low numbers are far more frequent than high ones.
    let skewed = |shift: u32, below: i64| (pick(shift, 1_000).pow(4) * below) / 1_000_i64.pow(4);
    let status = match pick(0, 50) {
        0 => Status::Failed,
        1..=4 => Status::Running,
        _ => Status::Completed,
    };
    let note = format!("\"{}invoice-w{}\"", ["", "paid-"][pick(4, 2) as usize], pick(8, 500));
    let mut fields = BTreeMap::from([
        ("Color", payload(Kind::Keyword, format!("\"c{}\"", skewed(16, 100)))),
        ("Note", payload(Kind::Text, note)),
    ]);
    if pick(96, 1_500) > 0 {
        fields.insert("Size", payload(Kind::Int, pick(24, 100_000).to_string()));
    }
    if pick(32, 10) > 0 {
        fields.insert("Flag", payload(Kind::Bool, (pick(40, 2) == 0).to_string()));
    }
    if age < runs - 60 {
        fields.insert("Tags", payload(Kind::KeywordList, "[\"patched\"]".into()));
    }
    let parent = if pick(48, 4) == 0 {
        format!("p{}", pick(56, 200))
    } else {
        String::new()
    };
    let lasts = if pick(64, 30) == 0 { age } else { age.min(3) };
    Visibility {
        workflow_id: format!("w{}", pick(72, u32::MAX)),
        run_id: uuid::Uuid::from_u128(random).to_string(),
        workflow_type: format!("T{}", skewed(80, 120)),
        task_queue: format!("q{}", pick(88, 3)),
        status: status.into(),
        start_time: Some(timestamp(-age)),
        close_time: (status != Status::Running).then(|| timestamp(lasts - age)),
        root_workflow_id: parent.clone(),
        parent_workflow_id: parent,
        search_attributes: Some(SearchAttributes {
            indexed_fields: fields
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
        }),
        ..Visibility::default()
    }
}

/// Generates a query of these tests, and the same query with all operands in reverse order.
fn mirrored_query(tests: Vec<&'static str>) -> impl Strategy<Value = (String, String)> {
    let test = proptest::sample::select(tests).prop_map(|test| (format!("({test})"), format!("({test})")));
    test.prop_recursive(2, 6, 3, |inner| {
        let operator = proptest::sample::select(vec![" AND ", " AND ", " OR "]);
        (proptest::collection::vec(inner, 2..4), operator).prop_map(|(operands, operator)| {
            let (forward, mut backward): (Vec<_>, Vec<_>) = operands.into_iter().unzip();
            backward.reverse();
            (
                format!("({})", forward.join(operator)),
                format!("({})", backward.join(operator)),
            )
        })
    })
}

fn search(query: &str, count_only: bool) -> (ListPage, Work) {
    let filter = Filter::parse(query, &custom()).expect(query);
    let mut list = VisibilityQuery {
        range_cost_max: 4_096,
        ..list(&filter, PAGE_SIZE, Bytes::new(), count_only)
    };
    let search_round = |list: &VisibilityQuery| {
        let (cover, choosing_cost) = chosen_cover(&*STORE, &filter, list);
        let (page, mut work) = run_cover(&*STORE, &filter, list, Some(&cover));
        // One of these four slots is sampled, but only one of eleven on a cluster with 96 shards.
        work.cost += choosing_cost * 4 / 11;
        (page, work)
    };
    let (mut page, mut work) = search_round(&list);

    // Continue after a horizon, as the calling node does.
    while !page.horizon.is_empty() {
        list.after = page.horizon;
        list.page_size = PAGE_SIZE - page.rows.len() as u32;
        let (round, round_work) = search_round(&list);
        page.rows.extend(round.rows);
        page.horizon = round.horizon;
        work.cost += round_work.cost;
        work.records += round_work.records;
    }
    (page, work)
}

/// Asserts that the count and the first page are those of a scan, and returns the work for each.
fn check_answers(query: &str) -> (Work, Work) {
    let filter = Filter::parse(query, &custom()).expect(query);
    let mut expected: Vec<_> = RECORDS.iter().filter(|run| filter.matches(run)).collect();
    expected.sort_by_cached_key(|run| sort_key(&filter, run));

    let (counted, count_work) = search(query, true);
    assert_eq!(counted.count, expected.len() as i64, "{query}");
    let (page, page_work) = search(query, false);
    let listed: Vec<_> = page.rows.iter().map(|row| &row.run_id).collect();
    let first = expected.iter().take(PAGE_SIZE as usize).map(|run| &run.run_id);
    assert_eq!(listed, first.collect::<Vec<_>>(), "{query}");
    (count_work, page_work)
}

fn check_page_cost(query: &str, count: Work, page: Work) {
    // The second term is for the first small chunks, which four slots do not spread as a whole shard does.
    let allowance = u64::from(PAGE_SIZE) * RECORD_COST + 2_048;
    assert!(
        page.cost <= 2 * count.cost + allowance,
        "{query}: the page took {page:?}, and the count {count:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_order_of_terms_changes_neither_answers_nor_costs(
        (query, mirrored) in mirrored_query([EQUALITIES, OTHERS].concat()),
        order in proptest::sample::select(vec!["", "", "ORDER BY Size DESC", "ORDER BY Flag DESC", "ORDER BY StartTime"]),
    ) {
        let (count, page) = check_answers(&format!("{query} {order}"));
        prop_assert_eq!(search(&format!("{mirrored} {order}"), true).1, count, "{}", query);
        prop_assert_eq!(search(&format!("{mirrored} {order}"), false).1, page, "{}", query);
    }

    #[test]
    fn equalities_read_only_the_records_on_the_page((query, _) in mirrored_query(EQUALITIES.to_vec())) {
        let (count, page) = check_answers(&query);
        prop_assert_eq!(count.records, 0, "{}", query);
        prop_assert!(page.records <= PAGE_SIZE.into(), "{}: {:?}", query, page);
        if !Filter::parse(&query, &custom()).expect("a valid query").is_countable_from_counters() {
            check_page_cost(&query, count, page);
        }
    }
}

#[test]
fn rare_matches_cost_no_more_to_list_than_to_count() {
    for query in [
        "WorkflowType = 'T0' AND Tags IS NULL",
        "Color = 'c90' AND Flag IS NULL",
        "TaskQueue = 'q1' AND ExecutionStatus = 'Failed' AND (Flag IS NULL OR WorkflowType = 'T30')",
        "StartTime < -7000 AND Tags IS NULL",
        "WorkflowType = 'T0' AND Tags != 'patched' AND ExecutionStatus = 'Running'",
        "Color = 'c1' AND Flag = true AND TaskQueue = 'q1' AND WorkflowType = 'T0' AND ExecutionStatus = 'Failed'",
    ] {
        let (count, page) = check_answers(query);
        assert!(count.records == 0 && page.records <= PAGE_SIZE.into(), "{query}");
        check_page_cost(query, count, page);
    }
}

#[test]
fn an_order_by_time_adds_no_seek_for_a_rare_value() {
    let scan_cost = |order: &str| {
        let query = format!("Color = 'unused' AND Size < 500 {order}");
        let filter = Filter::parse(&query, &custom()).expect("a valid query");
        let list = list(&filter, PAGE_SIZE, Bytes::new(), false);
        let (cover, _) = chosen_cover(&*STORE, &filter, &list);
        run_cover(&*STORE, &filter, &list, Some(&cover)).1.cost
    };
    for order in ["ORDER BY StartTime", "ORDER BY StartTime DESC", "ORDER BY CloseTime"] {
        assert_eq!(scan_cost(order), scan_cost(""), "{order}");
    }
}

#[test]
fn a_list_subtracts_an_index_of_many_values_only_once() {
    let query = "Size IS NULL";
    let (count, page) = check_answers(query);
    check_page_cost(query, count, page);
}

#[test]
fn a_count_reads_no_record_for_a_range_of_values() {
    for query in ["Color = 'c90' AND Size > 5", "RunId IS NOT NULL"] {
        assert_eq!(check_answers(query).0.records, 0, "{query}");
    }
}

#[test]
fn both_bounds_narrow_a_sorted_list() {
    for condition in ["Size >= 100 AND Size < 50000", "Size < 50000 AND Size >= 100"] {
        let (_, page) = check_answers(&format!("{condition} ORDER BY Size DESC"));
        assert!(page.cost < RUNS as u64 / 2, "{condition}: {page:?}");
    }
}

#[test]
fn a_rare_test_narrows_a_search_wherever_it_stands() {
    for query in [
        "(Flag = true AND Color = 'c90') OR (Flag = false AND Color = 'c91')",
        "Note = 'invoice-w40'",
        "Size > 400 AND Size < 900",
        "RunId STARTS_WITH 'ab'",
    ] {
        let (count, page) = check_answers(query);
        assert!(
            count.cost.max(page.cost) < RUNS as u64 * 2 / 3,
            "{query}: {count:?}, {page:?}"
        );
    }
}

#[test]
fn groups_by_type_and_status_without_records() {
    for condition in ["", "Flag = true", "Color = 'c0' AND StartTime < -1000"] {
        let query = format!("{condition} GROUP BY WorkflowType, ExecutionStatus");
        let filter = Filter::parse(&query, &custom()).expect("a valid query");
        let matches: Vec<_> = RECORDS.iter().filter(|run| filter.matches(run)).collect();
        let (counted, work) = search(&query, true);
        assert_eq!(groups_of(counted), expected_groups(&matches, GroupBy::TypeAndStatus));
        assert_eq!(work.records, 0, "{query}");
    }
}

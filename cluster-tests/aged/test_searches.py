"""Searches of an aged store return what a scan does, and read no more than they need."""

import concurrent.futures
import itertools
import random
import typing

import pytest

from everyday import COLUMNS
from harness import SEED, eventually
from queries import (
    GROUPS,
    TYPES,
    WAITING_FOR,
    Comparison,
    Generator,
    Junction,
    Scan,
    all_of,
    any_of,
    count_query,
    equals,
    list_query,
)
from searcher import RECORD_ROWS, Searcher

pytestmark = pytest.mark.long

PAGE_SIZE = 100
# A count that mentions only these reads stored counters, and no index.
COUNTED = {"WorkflowType", "ExecutionStatus"}


class Size(typing.NamedTuple):
    runs: int
    queries: int
    # The records that a search may read instead of an index. It does so if a slot has few candidates, and a test has
    # many more rows there, so these cost less than one scan of an index. The slots of a small store never have so many.
    spare_records: int


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(Size(runs=20_000, queries=25, spare_records=0), id="small"),
        pytest.param(
            Size(runs=100_000, queries=80, spare_records=100_000 // RECORD_ROWS),
            id="large",
        ),
    ],
)
def size(request):
    return request.param


@pytest.fixture(scope="module")
def searcher(cluster_with, size):
    with cluster_with(size.runs) as cluster, Searcher(cluster) as searcher:
        yield searcher


@pytest.fixture(scope="module")
def scan(searcher, size):
    scan = Scan(searcher)
    # The scan is a search too, so compare it with the number of runs that were written.
    assert len(scan.positions["RunId"]) == len(scan.runs) == size.runs - searcher.cluster.count(namespace="small")
    return scan


class Bounds:
    """Collects the searches that read too much, so that a failure shows all of them, and hides no wrong answer."""

    def __init__(self):
        self.exceeded = []

    def check(self, what, read, limit, query):
        if read > limit:
            self.exceeded.append(f"{what}: {read:,} instead of at most {limit:,}, for `{query}`")

    def check_alike(self, what, one, other, query):
        self.check(what, max(one.rows, other.rows), 2 * min(one.rows, other.rows), query)

    def assert_kept(self):
        assert not self.exceeded, "\n".join(self.exceeded)


def run_ids(executions):
    return [each.execution.run_id for each in executions]


def check_count(searcher, scan, condition, group_by=()):
    """Compares a count with the scan's, and returns what it has read."""
    query = count_query(condition, group_by)
    with searcher.reads() as reads:
        assert searcher.count(query) == scan.count(condition, group_by), query
    return reads


def check_pages(searcher, scan, condition, order_by=(), count=1):
    """Compares the first `count` pages with the scan's, and returns what the first one has read."""
    query = list_query(condition, order_by)
    pages = searcher.pages(query, PAGE_SIZE)
    with searcher.reads() as reads:
        first = next(pages)
    listed = itertools.chain(first, *itertools.islice(pages, count - 1))
    assert run_ids(listed) == scan.run_ids(condition, order_by)[: count * PAGE_SIZE], query
    assert reads.records >= len(first), "the metric must count the records on the page"
    return reads


def indexes_decide(condition):
    """No index has the order of the words in a text, or whether a task waits. A run id is the key of its record."""

    def decides(comparison):
        is_phrase = TYPES[comparison.name] == "Text" and any("-" in value for value in comparison.values)
        names_runs = comparison.name == "RunId" and comparison.operator in ("=", "IN")
        return not is_phrase and not names_runs and comparison.name != WAITING_FOR

    return all(map(decides, condition.comparisons()))


def test_the_store_is_unkind(searcher, scan):
    """Keeps the properties without which the other tests would pass too easily."""

    def share(name, *values, operator="="):
        return len(Comparison(name, operator, values).select(scan)) / len(scan.runs)

    assert set(TYPES) <= {name for name, values in scan.positions.items() if values}
    assert len(scan.positions["WorkflowType"]) == 120 and share("WorkflowType", "Order") > 0.1
    assert share("Customer", "c-0") > 0.05 and len(scan.positions["Customer"]) > 1_000
    assert share("Title", "invoice") > 0.5 and share("Name", "example.com") > 0.3
    assert 0.99 < share("TemporalChangeVersion", "fraud-check-1") < 1
    assert share("ParentRunId", operator="IS NOT NULL") > 0.1
    assert share("ExecutionDuration", 86_400 * 10**9, operator=">") > 0.01
    assert sum(run["ExecutionTime"] > run["StartTime"] for run in scan.runs) > 0.01 * len(scan.runs)
    # The builder leaves its latest files, which have the tombstones, above the compacted ones.
    eventually(lambda: searcher.cluster.metric("storage_level0_files") > 1, "a sample with files in level 0")


def test_generated_queries_return_what_a_scan_does_at_a_bounded_cost(searcher, scan, size):
    bounds = Bounds()
    for seed in range((SEED - 1) * size.queries, SEED * size.queries):
        generator = Generator(scan, random.Random(seed))
        condition = generator.condition()
        order_by = generator.order_by()

        count = check_count(searcher, scan, condition)
        if group_by := generator.group_by():
            check_count(searcher, scan, condition, group_by)
        if indexes_decide(condition):
            bounds.check("records of a count", count.records, size.spare_records, condition)

        page = check_pages(searcher, scan, condition, count=2)
        of_indexes = count
        if {comparison.name for comparison in condition.comparisons()} <= COUNTED:
            # A page cannot be served from counters. This condition is always true, and makes the count use indexes.
            of_indexes = check_count(searcher, scan, all_of(condition, Comparison("StartTime", "IS NOT NULL")))
        rows_max = 2 * of_indexes.rows + PAGE_SIZE * RECORD_ROWS
        bounds.check("rows of a page", page.rows, rows_max, condition)

        if order_by:
            # A count never reads the values that a list is sorted by, which may take the record of each match.
            page = check_pages(searcher, scan, condition, order_by, count=2)
            rows_max += 2 * RECORD_ROWS * len(scan.matches(condition))
            bounds.check("rows of a sorted page", page.rows, rows_max, list_query(condition, order_by))

        if isinstance(condition, Junction):
            shuffled = condition.shuffled(generator.random)
            bounds.check_alike("rows of a reordered count", check_count(searcher, scan, shuffled), count, shuffled)
            reordered = check_pages(searcher, scan, shuffled, order_by)
            bounds.check_alike("rows of a reordered page", reordered, page, list_query(shuffled, order_by))
    bounds.assert_kept()


def test_a_rare_term_narrows_a_search_wherever_it_stands(searcher, scan):
    europe = equals("Region", "eu"), equals("Customer", "c-777")
    america = equals("Region", "us"), equals("Customer", "c-778")
    phrase = equals("Title", "invoice-w400")
    address = equals("Name", "ann@example.com")

    bounds = Bounds()
    for plain, lucky in [
        (any_of(all_of(*europe), all_of(*america)), any_of(all_of(*europe[::-1]), all_of(*america[::-1]))),
        (phrase, all_of(equals("Title", "w400"), phrase)),
        (address, all_of(equals("Name", "ann"), address)),
    ]:
        page = check_pages(searcher, scan, plain)
        bounds.check_alike("rows", page, check_pages(searcher, scan, lucky), plain)
        bounds.check("records", page.records, PAGE_SIZE, plain)
    bounds.assert_kept()


def test_a_page_does_not_read_the_records_that_it_rejects(searcher, scan, size):
    order = equals("WorkflowType", "Order")
    unpatched = Comparison("TemporalChangeVersion", "IS NOT NULL", is_negated=True)
    common = {"WorkflowType": "Payment", "Region": "ap", "Customer": "c-1", "Urgent": False, "TaskQueue": "main"}

    bounds = Bounds()
    for condition in [
        all_of(order, unpatched),
        all_of(order, unpatched, equals("ExecutionStatus", "Running")),
        all_of(order, Comparison("TemporalChangeVersion", "=", ("fraud-check-1",), is_negated=True)),
        all_of(*itertools.starmap(equals, common.items())),
    ]:
        count = check_count(searcher, scan, condition)
        page = check_pages(searcher, scan, condition)
        bounds.check("records of a count", count.records, size.spare_records, condition)
        bounds.check("records of a page", page.records, PAGE_SIZE + size.spare_records, condition)
        bounds.check("rows of a page", page.rows, 2 * count.rows + PAGE_SIZE * RECORD_ROWS, condition)

    customer = equals("Customer", "c-3")
    page = check_pages(searcher, scan, customer, [("Amount", "DESC")])
    bounds.check("records of a sorted page", page.records, len(scan.matches(customer)) + 2 * PAGE_SIZE, customer)
    bounds.assert_kept()


# Shards cannot be merged again, so this test must be the last.
def test_splits_change_neither_the_answers_nor_the_records_of_a_page(searcher, scan, size):
    cluster = searcher.cluster
    generator = Generator(scan, random.Random(0))
    conditions = (generator.condition() for _ in itertools.count())
    broad = (condition for condition in conditions if len(condition.select(scan)) > 12 * PAGE_SIZE)
    followed = [(condition, generator.order_by()) for condition in itertools.islice(broad, size.queries // 8)]
    measured = [
        (all_of(), []),
        (equals("Region", "eu"), [("Amount", "DESC")]),
        *((condition, []) for condition in itertools.islice(filter(indexes_decide, broad), size.queries // 8)),
        *((all_of(), [(column, direction)]) for column in COLUMNS.split() for direction in ("ASC", "DESC")),
    ]

    # A node with many cores splits its first three shards by itself.
    assert len(cluster.shards()) <= 6
    on_few = [check_pages(searcher, scan, *search) for search in measured]

    cursors = [searcher.pages(list_query(*search), PAGE_SIZE) for search in followed]
    listed = [[run_ids(next(pages))] for pages in cursors]
    # A split pauses its shard. With many at once on a busy machine, a search can give up before a pause ends.
    with searcher.retrying(), concurrent.futures.ThreadPoolExecutor() as pool:
        for group_by in itertools.cycle(GROUPS):
            if len(cluster.shards()) >= 96:
                break
            splitting = pool.submit(cluster.split_shards)
            check_count(searcher, scan, generator.condition(), group_by)
            for so_far, pages in zip(listed, cursors, strict=True):
                so_far.append(run_ids(next(pages)))
            splitting.result()

    for search, so_far, pages in zip(followed, listed, cursors, strict=True):
        so_far.append(run_ids(next(pages)))
        expected = scan.run_ids(*search)[: len(so_far) * PAGE_SIZE]
        assert list(itertools.chain(*so_far)) == expected, list_query(*search)

    bounds = Bounds()
    for search, few in zip(measured, on_few, strict=True):
        many = check_pages(searcher, scan, *search)
        bounds.check("records on 96 shards", many.records, 2 * few.records + size.spare_records, list_query(*search))
    bounds.assert_kept()

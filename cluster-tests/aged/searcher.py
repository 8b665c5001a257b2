"""Lists and counts the workflows of the namespace `default` over gRPC, and measures what that reads."""

import asyncio
import contextlib
import dataclasses
import datetime
import json

from temporalio.api.workflowservice.v1 import CountWorkflowExecutionsRequest, ListWorkflowExecutionsRequest

CALL_TIMEOUT = datetime.timedelta(seconds=60)
# The number of index rows that the server counts for a record.
RECORD_ROWS = 32


@dataclasses.dataclass
class Reads:
    """What searches have read. `rows` counts a record and a seek as `RECORD_ROWS` index rows each."""

    rows: int = 0
    records: int = 0


class Searcher(contextlib.AbstractContextManager):
    """A blocking client of node 1. By default it does not retry, so that each call is measured once."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.runner = asyncio.Runner()
        self.service = self.runner.run(cluster.connect()).workflow_service
        self.retries = False

    def __exit__(self, *_):
        self.runner.close()

    @contextlib.contextmanager
    def retrying(self):
        """Within the block, calls have the SDK's default retries, as an application's do."""
        self.retries = True
        try:
            yield
        finally:
            self.retries = False

    def count(self, query):
        """Returns the number of matches, and the number in each group by the tuple of its values."""
        request = CountWorkflowExecutionsRequest(namespace="default", query=query)
        response = self._call(self.service.count_workflow_executions, request)
        groups = {
            tuple(json.loads(value.data) for value in group.group_values): group.count for group in response.groups
        }
        return response.count, groups

    def pages(self, query, size):
        """Yields the executions in pages of `size`. It follows the tokens of short pages to fill each."""
        request = ListWorkflowExecutionsRequest(namespace="default", query=query)
        page = []
        while True:
            request.page_size = size - len(page)
            response = self._call(self.service.list_workflow_executions, request)
            page += response.executions
            request.next_page_token = response.next_page_token
            if not response.next_page_token:
                yield page
                return
            if len(page) == size:
                yield page
                page = []

    def first_page(self, query, size):
        return next(self.pages(query, size))

    @contextlib.contextmanager
    def reads(self):
        """Yields `Reads`, which at the end of the block are those of its searches on all nodes."""
        reads = Reads()
        rows_before, records_before = self._totals()
        yield reads
        rows, records = self._totals()
        reads.rows = rows - rows_before
        reads.records = records - records_before

    def _call(self, method, request):
        return self.runner.run(method(request, retry=self.retries, timeout=CALL_TIMEOUT))

    def _totals(self):
        names = ["visibility_search_cost", "visibility_search_records"]
        of_nodes = [self.cluster.metrics(names, n) for n in self.cluster.processes]
        return [round(sum(values)) for values in zip(*of_nodes, strict=True)]

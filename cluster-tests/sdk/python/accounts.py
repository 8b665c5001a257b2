"""What the applications of the soak test and the migration drill share."""

import os
import sys
import traceback
from collections.abc import Awaitable
from datetime import UTC, datetime

from temporalio import workflow


@workflow.defn
class Account:
    """Adds up its credits, and continues as new after `credits_per_run` of them. A credit of 0 closes it."""

    @workflow.init
    def __init__(self, balance: int, credits_per_run: int) -> None:
        self.credits = [balance]

    @workflow.run
    async def run(self, balance: int, credits_per_run: int) -> int:
        await workflow.wait_condition(lambda: 0 in self.credits[1:] or len(self.credits) > credits_per_run)
        if 0 not in self.credits[1:]:
            workflow.continue_as_new(args=[self.balance(), credits_per_run])
        return self.balance()

    @workflow.signal
    def credit(self, amount: int) -> None:
        self.credits.append(amount)

    @workflow.query
    def balance(self) -> int:
        return sum(self.credits)


def fail(what: str) -> None:
    print(f"{what}\n{datetime.now(UTC):%T.%f} FAILED", file=sys.stderr, flush=True)
    os._exit(1)


async def or_fail(work: Awaitable):
    try:
        return await work
    except Exception:
        fail(traceback.format_exc())

"""Application for the drill: application.py ADDRESS NAMESPACE. Equivalent to the Go program `migration`."""

import asyncio
import os
import sys
import time
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
    WorkflowUpdateStage,
)
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner, Worker

from accounts import Account, fail, or_fail

QUEUE = "python"
ACCOUNTS = 3
CLIENTS = 2
CREDITS_PER_RUN = 6
# A task that a killed node has lost is started again after this time.
TASK_TIMEOUT = timedelta(seconds=4)
# The Go SDK's default.
QUERY_TIMEOUT = timedelta(seconds=10)
START = {"task_queue": QUEUE, "task_timeout": TASK_TIMEOUT}
RETRY = RetryPolicy(initial_interval=timedelta(milliseconds=100))


@workflow.defn
class Transfer:
    def __init__(self) -> None:
        self.notes = self.approvals = 0

    @workflow.run
    async def run(self, amount: int) -> int:
        await workflow.wait_condition(lambda: self.approvals > 0)
        await workflow.execute_activity("confirm", False, start_to_close_timeout=TASK_TIMEOUT, retry_policy=RETRY)
        await asyncio.sleep(0.2)
        await workflow.execute_child_workflow(Move.run, amount, task_timeout=TASK_TIMEOUT)
        return self.approvals + self.notes

    @workflow.signal
    def note(self) -> None:
        self.notes += 1

    @workflow.update
    def approve(self) -> int:
        self.approvals += 1
        return self.approvals


@workflow.defn
class Move:
    @workflow.run
    async def run(self, amount: int) -> None:
        await send(account_id(amount), "credit", -amount)
        await send(account_id(amount + 1), "credit", amount)


@workflow.defn
class Escrow:
    @workflow.run
    async def run(self) -> str:
        hour = timedelta(hours=1)
        return await workflow.execute_activity("confirm", True, start_to_close_timeout=hour, retry_policy=RETRY)


@workflow.defn
class Loan:
    @workflow.run
    async def run(self) -> int:
        options = {"id": f"python-collateral-{workflow.time_ns()}", "task_timeout": TASK_TIMEOUT}
        return await workflow.execute_child_workflow(Account.run, args=[0, CREDITS_PER_RUN], **options)


@workflow.defn
class Debt:
    @workflow.run
    async def run(self) -> str:
        timeouts = {"start_to_close_timeout": TASK_TIMEOUT, "schedule_to_close_timeout": timedelta(hours=1)}
        return await workflow.execute_activity("collect", retry_policy=RetryPolicy(backoff_coefficient=1), **timeouts)


@workflow.defn
class Fee:
    @workflow.run
    async def run(self) -> None:
        await send("python-payer", "credit", -1)
        await send("python-ledger", "pay", workflow.info().workflow_id)


@workflow.defn
class Ledger:
    def __init__(self) -> None:
        self.paid: list[str] = []

    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: False)

    @workflow.signal
    def pay(self, fee: str) -> None:
        self.paid.append(fee)

    @workflow.query
    def fees(self) -> list[str]:
        return self.paid


# Outside debug mode, the SDK takes a stall of 2 s for a deadlock.
WORKFLOWS = {
    "workflows": [Account, Transfer, Move, Escrow, Loan, Debt, Fee, Ledger],
    "workflow_runner": UnsandboxedWorkflowRunner(),
    "debug_mode": True,
    "build_id": "drill",
}


class Bank:
    """The client and the activities. Each other public method is a command."""

    def __init__(self, client: Client) -> None:
        self.client, self.started, self.completed = client, 0, [0] * CLIENTS
        self.accounts = [client.get_workflow_handle(account_id(number)) for number in range(ACCOUNTS)]
        self.attempts: set[tuple[str, int]] = set()
        self.completions: list[asyncio.Task] = []
        self.escrow_token: asyncio.Future[bytes] = asyncio.Future()
        self.replayer = Replayer(**WORKFLOWS)
        self.timed_out: list[str] = []
        self.is_released = self.is_leaving = self.is_stopped = False

    @activity.defn
    async def confirm(self, is_escrow: bool) -> None:
        info = activity.info()
        self._record_attempt(info)
        if info.attempt == 1:
            raise ApplicationError("try again", category=ApplicationErrorCategory.BENIGN)
        if is_escrow:
            self.escrow_token.set_result(info.task_token)
        else:
            self.completions.append(asyncio.create_task(or_fail(self._complete(info.task_token))))
        activity.raise_complete_async()

    @activity.defn
    async def collect(self) -> str:
        self._record_attempt(activity.info())
        if not self.is_released:
            raise ApplicationError("try again", category=ApplicationErrorCategory.BENIGN)
        return "collected"

    async def infer_stages(self) -> None:
        """Gives an update's response the stage that Temporal 1.22 omits, without which the SDK repeats the call."""
        update = self.client.workflow_service.update_workflow_execution

        async def update_with_stage(*arguments, **options):
            response = await update(*arguments, **options)
            if response.HasField("outcome"):
                response.stage = WorkflowUpdateStage.COMPLETED
            return response

        self.client.workflow_service.update_workflow_execution = update_with_stage

    async def open(self) -> None:
        for account in [*map(account_id, range(ACCOUNTS)), "python-payer"]:
            await self.client.start_workflow(Account.run, args=[0, CREDITS_PER_RUN], id=account, **START)
        await self.client.start_workflow(Ledger.run, id="python-ledger", **START)
        await self.client.start_workflow(Escrow.run, id="python-escrow", **START)
        await self.client.start_workflow(Loan.run, id="python-loan", **START)
        await self.client.start_workflow(Debt.run, id="python-debt", **START)
        action = ScheduleActionStartWorkflow(Fee.run, id="python-fee", **START)
        spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(timedelta(seconds=4))])
        policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)
        await self.client.create_schedule("python-fees", Schedule(action, spec, policy))
        await self.escrow_token

    async def watch(self) -> None:
        self.waiters = asyncio.gather(*(or_fail(account.result()) for account in self.accounts))

    async def run(self) -> None:
        self.transfers = asyncio.gather(*(or_fail(self._run_transfers(n)) for n in range(CLIENTS)))
        self.queries = asyncio.create_task(or_fail(self._run_queries()))

    async def wait(self) -> None:
        """Waits until each client has completed a transfer."""
        before = self.completed.copy()
        while any(now == then for now, then in zip(self.completed, before, strict=True)):
            await asyncio.sleep(0.05)

    async def leave(self) -> None:
        """Temporal's import restarts the count of an activity that waits for its next attempt."""
        self.is_leaving = True

    async def release(self) -> None:
        self.is_released = True
        escrow = self.client.get_async_activity_handle(task_token=await self.escrow_token)
        await escrow.heartbeat()
        await escrow.complete("released")
        assert await self.client.get_workflow_handle("python-escrow").result() == "released"
        assert await self.client.get_workflow_handle("python-debt").result() == "collected"

    async def timeouts(self) -> str:
        """Returns when each query that timed out began and ended, in Unix milliseconds."""
        return " ".join(self.timed_out)

    async def fees(self) -> str:
        balance = await self.client.get_workflow_handle("python-payer").query(Account.balance)
        return " ".join([str(balance), *await self.client.get_workflow_handle("python-ledger").query(Ledger.fees)])

    async def replay(self, workflow_id: str, run_id: str) -> None:
        history = await self.client.get_workflow_handle(workflow_id, run_id=run_id).fetch_history()
        await self.replayer.replay_workflow(history)

    async def stop(self) -> None:
        self.is_stopped = True
        await asyncio.gather(self.transfers, self.queries)
        for account in self.accounts:
            await account.signal(Account.credit, 0)
        balances, expected = await self.waiters, [0] * ACCOUNTS
        for amount in range(1, self.started + 1):
            expected[amount % ACCOUNTS] -= amount
            expected[(amount + 1) % ACCOUNTS] += amount
        assert balances == expected, f"the balances are {balances}, not {expected}"

    def _record_attempt(self, info: activity.Info) -> None:
        if (info.workflow_id, info.attempt) in self.attempts and not (self.is_leaving and info.attempt == 1):
            fail(f"attempt {info.attempt} of {info.workflow_id} ran twice")
        self.attempts.add((info.workflow_id, info.attempt))

    async def _complete(self, token: bytes) -> None:
        await asyncio.sleep(0.2)
        try:
            await self.client.get_async_activity_handle(task_token=token).complete()
        except RPCError as error:
            # On any server, this is the answer to the SDK's retry of a completion whose response a crash has lost.
            if error.status != RPCStatusCode.NOT_FOUND:
                raise

    async def _run_transfers(self, client: int) -> None:
        while not self.is_stopped:
            self.started += 1
            name = f"python-transfer-{self.started}"
            transfer = await self.client.start_workflow(Transfer.run, self.started, id=name, **START)
            await transfer.signal(Transfer.note)
            assert await transfer.execute_update(Transfer.approve) == 1, name
            assert await transfer.result() == 2, name
            self.completed[client] += 1

    async def _run_queries(self) -> None:
        ledger, seen = self.client.get_workflow_handle("python-ledger"), 0
        while not self.is_stopped:
            began = time.time()
            try:
                count = len(await ledger.query(Ledger.fees, rpc_timeout=QUERY_TIMEOUT))
                assert count >= seen, f"the ledger shrank from {seen} fees to {count}"
                seen = count
            except RPCError as error:
                # The SDK reports its own timeout as a cancellation.
                if error.status not in (RPCStatusCode.DEADLINE_EXCEEDED, RPCStatusCode.CANCELLED):
                    raise
                self.timed_out.append(f"{began * 1000:.0f}-{time.time() * 1000:.0f}")
            await asyncio.sleep(0.1)


async def send(workflow_id: str, signal: str, argument: object) -> None:
    await workflow.get_external_workflow_handle(workflow_id).signal(signal, argument)


def account_id(number: int) -> str:
    return f"python-account-{number % ACCOUNTS}"


async def main(address: str, namespace: str) -> None:
    bank = Bank(await Client.connect(address, namespace=namespace))
    async with Worker(bank.client, task_queue=QUEUE, activities=[bank.confirm, bank.collect], **WORKFLOWS):
        while words := (await asyncio.to_thread(sys.stdin.readline)).split():
            print("reply:", await or_fail(getattr(bank, words[0])(*words[1:])) or "", flush=True)
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(or_fail(main(*sys.argv[1:])))

"""Application for the soak test: soak.py ADDRESS TRANSFERS. Equivalent to the Go program of the same name."""

import asyncio
import os
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.envconfig import ClientConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from accounts import Account, fail, or_fail

QUEUE = "soak-python"
ACCOUNTS = 4
CLIENTS = 3
CREDITS_PER_RUN = 25

attempts: set[tuple[str, int]] = set()


@workflow.defn
class Transfer:
    def __init__(self) -> None:
        self.notes = self.approvals = 0

    @workflow.run
    async def run(self, amount: int) -> int:
        await workflow.wait_condition(lambda: self.approvals > 0)
        await workflow.execute_activity(withdraw, start_to_close_timeout=timedelta(seconds=10))
        await asyncio.sleep(0.5)
        await workflow.execute_child_workflow(Deposit.run, amount)
        return self.approvals + self.notes

    @workflow.signal
    def note(self) -> None:
        self.notes += 1

    @workflow.update
    def approve(self) -> int:
        self.approvals += 1
        return self.approvals


@activity.defn
async def withdraw() -> None:
    attempt = activity.info().workflow_id, activity.info().attempt
    if attempt in attempts:
        fail(f"{attempt} ran twice")
    attempts.add(attempt)


@workflow.defn
class Deposit:
    @workflow.run
    async def run(self, amount: int) -> None:
        await workflow.get_external_workflow_handle(account_id(amount)).signal(Account.credit, amount)


class Bank:
    """The client. Each public method is a command."""

    def __init__(self, client: Client, earlier: int) -> None:
        self.client, self.started, self.completed = client, earlier, 0
        self.accounts = [client.get_workflow_handle(account_id(number)) for number in range(ACCOUNTS)]
        self.waiters = asyncio.gather(*(or_fail(account.result()) for account in self.accounts))

    async def run(self) -> None:
        self.is_paused = False
        self.transfers = asyncio.gather(*(or_fail(self._run_transfers()) for _ in range(CLIENTS)))

    async def wait(self) -> None:
        goal = self.completed + CLIENTS
        while self.completed < goal:
            await asyncio.sleep(0.05)

    async def pause(self) -> None:
        self.is_paused = True
        await self.transfers
        self._check([await account.query(Account.balance) for account in self.accounts])

    async def close(self) -> None:
        for account in self.accounts:
            await account.signal(Account.credit, 0)
        self._check(await self.waiters)

    async def _run_transfers(self) -> None:
        while not self.is_paused:
            self.started += 1
            name = f"python-transfer-{self.started}"
            transfer = await self.client.start_workflow(Transfer.run, self.started, id=name, task_queue=QUEUE)
            await transfer.signal(Transfer.note)
            assert await transfer.execute_update(Transfer.approve) == 1, name
            assert await transfer.result() == 2, name
            self.completed += 1

    def _check(self, balances: list[int]) -> None:
        expected = [sum(range(number, self.started + 1, ACCOUNTS)) for number in range(ACCOUNTS)]
        assert balances == expected, f"the balances are {balances}, not {expected}"


def account_id(number: int) -> str:
    return f"python-account-{number % ACCOUNTS}"


async def main(address: str, earlier: int) -> None:
    options = ClientConfig.load_client_connect_config(disable_file=True) | {"target_host": address}
    client = await Client.connect(**options)
    workflows, runner = [Account, Transfer, Deposit], UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue=QUEUE, workflows=workflows, activities=[withdraw], workflow_runner=runner):
        for number in range(0 if earlier else ACCOUNTS):
            await client.start_workflow(Account.run, args=[0, CREDITS_PER_RUN], id=account_id(number), task_queue=QUEUE)
        bank = Bank(client, earlier)
        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            await or_fail(getattr(bank, command)())
            print("reply:", bank.started, flush=True)
        os._exit(0)


if __name__ == "__main__":
    asyncio.run(or_fail(main(sys.argv[1], int(sys.argv[2]))))

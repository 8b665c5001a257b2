"""The workload of the disaster recovery drill: accounts that move money by updates, children and signals.

`bank.py ADDRESS` runs the worker. `bank.py ADDRESS ACCOUNT...` runs the clients: each line on standard input is a
command, which is answered with `ok`. No workflow ignores duplicates, so a lost or repeated message changes the total.
The accounts whose ids begin with `go-` are run by sdk/go/accounts.
"""

import asyncio
import itertools
import os
import random
import sys
import time
from dataclasses import dataclass
from datetime import timedelta

from temporalio import workflow
from temporalio.client import Client, WorkflowHandle, WorkflowUpdateRPCTimeoutOrCancelledError, WorkflowUpdateStage
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "bank"
OPENING_BALANCE = 1_000
# A task that was running at the restore point is dispatched again after this time.
TASK_TIMEOUT = timedelta(seconds=4)
SENDERS = 3
PAUSE_SECONDS = 0.1
# The pause of each sender after a payment. With it, several transfers are in flight at any time.
PAYMENT_PAUSE_SECONDS = 0.5


@dataclass
class Payment:
    id: str
    to: str
    amount: int


@dataclass
class Statement:
    balance: int
    debits: list[str]
    credits: list[str]


async def deposit(payment: Payment) -> None:
    await workflow.get_external_workflow_handle(payment.to).signal("deposit", payment)


@workflow.defn
class Transfer:
    @workflow.run
    async def run(self, payment: Payment) -> None:
        # Keeps money in flight at every moment.
        await workflow.sleep(1)
        await deposit(payment)


@workflow.defn
class Account:
    def __init__(self) -> None:
        self.statement = Statement(OPENING_BALANCE, [], [])
        self.in_flight = 0
        self.is_frozen = self.is_closed = False

    @workflow.run
    async def run(self) -> Statement:
        await workflow.wait_condition(lambda: self.is_closed and workflow.all_handlers_finished())
        return self.statement

    @workflow.update
    async def transfer(self, payment: Payment) -> None:
        if self.debit(payment):
            await workflow.execute_child_workflow(Transfer.run, payment, id=payment.id, task_timeout=TASK_TIMEOUT)
            self.in_flight -= 1

    @workflow.signal
    async def pay(self, payment: Payment) -> None:
        if self.debit(payment):
            await deposit(payment)
            self.in_flight -= 1

    @workflow.signal
    def deposit(self, payment: Payment) -> None:
        self.statement.balance += payment.amount
        self.statement.credits.append(payment.id)

    @workflow.update
    async def freeze(self) -> None:
        self.is_frozen = True
        await workflow.wait_condition(lambda: self.in_flight == 0)

    @workflow.signal
    def close(self) -> None:
        self.is_closed = True

    def debit(self, payment: Payment) -> bool:
        if not self.is_frozen:
            self.statement.balance -= payment.amount
            self.statement.debits.append(payment.id)
            self.in_flight += 1
        return not self.is_frozen


async def retry(call):
    """Repeats an idempotent call until the cluster serves it."""
    while True:
        try:
            return await call()
        except (RPCError, WorkflowUpdateRPCTimeoutOrCancelledError) as error:
            print(f"retrying after: {error}", file=sys.stderr)
            await asyncio.sleep(PAUSE_SECONDS)


async def close(account: WorkflowHandle) -> None:
    try:
        await account.signal(Account.close)
    except RPCError as error:
        # A retry finds the account closed.
        if error.status != RPCStatusCode.NOT_FOUND:
            raise


class Bank:
    def __init__(self, client: Client, accounts: list[str]) -> None:
        self.client, self.accounts = client, accounts
        self.numbers = itertools.count()
        # When each acknowledged payment began and was acknowledged, in Unix nanoseconds.
        self.acknowledged: dict[str, tuple[int, int]] = {}
        self.senders: list[asyncio.Task] = []

    async def open(self) -> None:
        """Opens the accounts, and starts sending payments."""
        policy = WorkflowIDConflictPolicy.USE_EXISTING
        options = {"task_timeout": TASK_TIMEOUT, "id_conflict_policy": policy}
        for account in self.accounts:
            options["task_queue"] = "bank-go" if account.startswith("go-") else QUEUE
            await retry(lambda a=account: self.client.start_workflow(Account.run, id=a, **options))
        choices = random.Random(os.environ.get("BRISTLECONE_SEED", "1"))
        self.senders = [asyncio.create_task(self.send(choices)) for _ in range(SENDERS)]

    async def send(self, choices: random.Random) -> None:
        # The SDK reports a cancelled update as an ordinary error, so cancellation alone would not end this loop.
        while asyncio.current_task() in self.senders:
            number = next(self.numbers)
            source, to = choices.sample(self.accounts, 2)
            account, began = self.client.get_workflow_handle(source), time.time_ns()
            payment = Payment(f"payment-{number}", to, choices.randint(1, 100))
            try:
                if number % 2:
                    await account.signal(Account.pay, payment)
                else:
                    await account.start_update(Account.transfer, payment, wait_for_stage=WorkflowUpdateStage.ACCEPTED)
                self.acknowledged[payment.id] = (began, time.time_ns())
            except Exception as error:
                print(f"the outcome of {payment.id} is unknown: {error}", file=sys.stderr)
            await asyncio.sleep(PAYMENT_PAUSE_SECONDS)

    async def wait(self, count: int) -> None:
        """Waits for `count` more acknowledgements."""
        wanted = len(self.acknowledged) + count
        while len(self.acknowledged) < wanted:
            await asyncio.sleep(PAUSE_SECONDS)

    async def stop(self) -> None:
        while self.senders:
            self.senders.pop().cancel()

    async def audit(self, point_time: int, point_seen: int) -> None:
        """Closes the accounts, and checks them against a restore point that was complete at `point_seen`."""
        accounts = [self.client.get_workflow_handle(account) for account in self.accounts]
        await asyncio.gather(*(retry(lambda a=a: a.execute_update(Account.freeze, id="freeze")) for a in accounts))
        await asyncio.gather(*(retry(lambda a=a: close(a)) for a in accounts))
        statements = [Statement(**await retry(account.result)) for account in accounts]

        debits = sorted(id for statement in statements for id in statement.debits)
        credits = sorted(id for statement in statements for id in statement.credits)
        before = {id for id, (_, acknowledged) in self.acknowledged.items() if acknowledged < point_time}
        after = {id for id, (began, _) in self.acknowledged.items() if began > point_seen}
        assert before and after, "the point was not taken under load"
        assert before <= set(debits), f"acknowledged before the point, but lost: {before - set(debits)}"
        assert not after & set(debits), f"begun after the point, but present: {after & set(debits)}"
        assert debits == credits == sorted(set(debits)), f"debits {debits} differ from credits {credits}"
        assert sum(statement.balance for statement in statements) == OPENING_BALANCE * len(accounts)
        print(f"{len(debits)} payments restored, {len(after)} rolled back", file=sys.stderr)


async def main(address: str, *accounts: str) -> None:
    client = await Client.connect(address)
    if not accounts:
        runner = UnsandboxedWorkflowRunner()
        return await Worker(client, task_queue=QUEUE, workflows=[Account, Transfer], workflow_runner=runner).run()
    bank = Bank(client, list(accounts))
    commands = {"open": bank.open, "wait": bank.wait, "stop": bank.stop, "audit": bank.audit}
    while words := (await asyncio.to_thread(sys.stdin.readline)).split():
        await commands[words[0]](*(int(word) if word.isdigit() else word for word in words[1:]))
        print("reply: ok", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

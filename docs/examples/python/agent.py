"""An agent reads a large document, and streams its answer to many subscribers. The server needs raised limits."""

import asyncio
import uuid
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.contrib.workflow_streams import WorkflowStream, WorkflowStreamClient
from temporalio.envconfig import ClientConfig
from temporalio.worker import Worker

SUBSCRIBERS = 25


async def model(document: str):
    """Stands in for a model's streaming API."""
    for word in f"The document has {len(document)} characters.".split():
        await asyncio.sleep(0.1)
        yield word


@activity.defn
async def answer(document: str) -> None:
    async with WorkflowStreamClient.from_within_activity(batch_interval=timedelta(milliseconds=200)) as stream:
        output = stream.topic("output", type=dict)
        async for word in model(document):
            output.publish({"attempt": activity.info().attempt, "word": word})


@workflow.defn
class Agent:
    def __init__(self) -> None:
        self.stream = WorkflowStream()
        self.document: str | None = None

    @workflow.signal
    def ask(self, document: str) -> None:
        self.document = document

    @workflow.run
    async def run(self) -> None:
        await workflow.wait_condition(lambda: self.document is not None)
        await workflow.execute_activity(answer, self.document, start_to_close_timeout=timedelta(minutes=5))
        # Release the waiting subscribers before the run closes.
        self.stream.detach_pollers()
        await workflow.wait_condition(workflow.all_handlers_finished)


async def subscribe(client: Client, workflow_id: str) -> str:
    # A retried activity publishes its answer again, so only the last attempt counts.
    attempts: dict[int, list[str]] = {}
    async for item in WorkflowStreamClient.create(client, workflow_id).topic("output", type=dict).subscribe():
        attempts.setdefault(item.data["attempt"], []).append(item.data["word"])
    return " ".join(attempts[max(attempts)]) if attempts else ""


async def main() -> None:
    options = ClientConfig.load_client_connect_config()
    options.setdefault("target_host", "127.0.0.1:7233")
    client = await Client.connect(**options)
    async with Worker(client, task_queue="agents", workflows=[Agent], activities=[answer]):
        agent = await client.start_workflow(Agent.run, id=str(uuid.uuid4()), task_queue="agents")
        subscribers = asyncio.gather(*(subscribe(client, agent.id) for _ in range(SUBSCRIBERS)))
        await agent.signal(Agent.ask, "x" * 3_000_000)
        for text in await subscribers:
            print(text, flush=True)


if __name__ == "__main__":
    asyncio.run(main())

"""The workflow of test_protocol.py."""

import contextlib
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError


@workflow.defn
class SilentActivity:
    """Cancels an activity that never sends a heartbeat when it is signaled, and waits until the activity has ended."""

    def __init__(self):
        self.is_stopped = False

    @workflow.run
    async def run(self) -> None:
        activity = workflow.start_activity(
            "hang",
            False,
            start_to_close_timeout=timedelta(hours=1),
            cancellation_type=workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED,
        )
        await workflow.wait_condition(lambda: self.is_stopped)
        activity.cancel()
        with contextlib.suppress(ActivityError):
            await activity

    @workflow.signal
    def stop(self) -> None:
        self.is_stopped = True

    @workflow.update
    def touch(self) -> None:
        pass

    @workflow.query
    def ping(self) -> str:
        return "pong"

"""Waits for a condition, with a time limit."""

import asyncio
import functools
import inspect
import time

from temporalio.service import RPCError

from harness.errors import RpcError

# The bound of every wait, in seconds. Only a failure takes this long, also on a slow and busy machine.
TIMEOUT = 180


def eventually(check, description, *, seconds=TIMEOUT, interval=0.1, retry_on=(AssertionError, RpcError)):
    """Returns the first truthy result of `check`, which may raise one of `retry_on` until then.

    Fails an assertion, with the last outcome, after `seconds`.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            if outcome := check():
                return outcome
        except retry_on as error:
            outcome = error
        if time.monotonic() >= deadline:
            raise AssertionError(f"timed out ({description}): {outcome}")
        time.sleep(interval)


async def until(check, description=None, *, seconds=TIMEOUT, interval=0.1, retry_on=(AssertionError, RPCError)):
    """Like `eventually`, for an asynchronous test. The time limit also cancels a call that is in progress.

    A `check` that is not a coroutine function runs on a thread, so it may block. It may also return an awaitable.
    """
    outcome = "no result yet"
    try:
        async with asyncio.timeout(seconds) as limit:
            while True:
                try:
                    result = check() if inspect.iscoroutinefunction(check) else await asyncio.to_thread(check)
                    if outcome := (await result if inspect.isawaitable(result) else result):
                        return outcome
                except retry_on as error:
                    outcome = error
                await asyncio.sleep(interval)
    except TimeoutError:
        if not limit.expired():
            raise
    raise AssertionError(f"timed out ({description or getattr(check, '__name__', check)}): {outcome}")


def with_timeout(test, seconds_left):
    """Returns an asynchronous test that is cancelled after `seconds_left()`, which is called when the test begins."""
    assert inspect.iscoroutinefunction(test), f"the tests of this suite must be async: {test.__name__}"

    @functools.wraps(test)
    async def bounded(*arguments, **fixtures):
        async with asyncio.timeout(seconds_left()):
            await test(*arguments, **fixtures)

    return bounded

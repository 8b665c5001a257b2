"""A table of cases for the function that says what a run is waiting for. It is JavaScript, so the browser runs it."""

import json
from datetime import UTC, datetime

NOW = 1_800_000_000
# Returns each case's reasons as "kind: sentence", with names in brackets and times in seconds from now.
EXPLAIN = """async (cases) => {
    const { explain } = await import('/assets/pages/run/waiting.js');
    const words = (part, now) => part.name === undefined
        ? (part.time === undefined ? part : `@${(part.time - now) / 1000}`) : `[${part.name}]`;
    return JSON.parse(cases).map((facts) =>
        explain(facts).map(({ kind, text }) => `${kind}: ${text.map((part) => words(part, facts.now)).join('')}`));
}"""


def at(seconds):
    return datetime.fromtimestamp(NOW + seconds, UTC).isoformat()


def run(status="RUNNING", info=None, facts=None, **description):
    info = {"status": f"WORKFLOW_EXECUTION_STATUS_{status}", "taskQueue": "q", "executionTime": at(-900)} | (info or {})
    description["workflowExecutionInfo"] = info
    return {"now": NOW * 1000, "open": [], "description": description} | (facts or {})


def activity(state="SCHEDULED", **fields):
    common = {"activityType": {"name": "pay"}, "attempt": 1, "scheduledTime": at(-30)}
    return common | {"state": f"PENDING_ACTIVITY_STATE_{state}"} | fields


def queued(queue, limit=None, info=None, listed=None, **fields):
    """Returns a run with one activity that is ready, on a queue with this description and concurrency limit."""
    key = "activity:" + fields.get("activityOptions", {}).get("taskQueue", {}).get("name", "q")
    facts = {"queues": {key: queue}, "listed": {key: listed}, "limits": {key: {"queue": limit}}}
    return run(info=info, facts=facts, pendingActivities=[activity(**fields)])


def task(queue, attempt=1, ended=None):
    facts = {"queues": {"workflow:q": queue}, "taskFailure": ended}
    return run(facts=facts, pendingWorkflowTask={"scheduledTime": at(-1), "attempt": attempt})


def version(build):
    return {"deploymentName": "shop", "buildId": build}


def poller(seconds=-1, build=None):
    options = build and version(build) | {"workerVersioningMode": "WORKER_VERSIONING_MODE_VERSIONED"}
    return {"lastAccessTime": at(seconds), "deploymentOptions": options}


def timer(name, seconds, **entry):
    return {"entry": {"name": name, "type": "TIMER_STARTED"} | entry, "due": (NOW + seconds) * 1000}


def nexus(state, **fields):
    operation = {"endpoint": "e", "service": "s", "operation": "o", "state": f"PENDING_NEXUS_OPERATION_STATE_{state}"}
    return run(pendingNexusOperations=[operation | fields])


def callback(state, **fields):
    return {"state": f"CALLBACK_STATE_{state}", "callback": {"nexus": {"url": "http://h"}}} | fields


POLLED = {"pollers": [poller()]}
FAILURE = {"message": "declined\nsecond line", "applicationFailureInfo": {"type": "CardError"}}
PINNED = {"versioningInfo": {"behavior": "VERSIONING_BEHAVIOR_PINNED", "deploymentVersion": version("1")}}
CURRENT_2 = {"versioningInfo": {"currentDeploymentVersion": version("2")}, "pollers": [poller(build="2")]}
RAMP = {"rampingDeploymentVersion": version("3"), "rampingVersionPercentage": 10}
KEY_FULL = {"status": {"keys": [{"fairnessKey": "acme", "running": "5", "max": 5, "throttle": "THROTTLE_KEY"}]}}
ACME = {"priority": {"fairnessKey": "acme"}}
DISPATCH = "dispatch: Activity [pay] is waiting for a worker of task queue [q] to take it."
LATER = {"executionTime": at(60), "historyLength": "1"}

# Each case has the facts, and then a part of each expected reason, in order.
CASES = {
    "nothing pending": (run(), "message: The workflow is waiting for a signal or an update"),
    "history not read yet": (run(facts={"open": None}), "unknown: "),
    "closed with leftovers": (run("TERMINATED", facts={"open": [timer("t", 5)]}, pendingActivities=[activity()]),),
    "quarantined": ({"quarantine": "corrupt rows"}, "quarantine: The workflow is quarantined"),
    "held": (run(facts={"held": True}), "held: ", "message: "),
    "held but closed": (run("COMPLETED", facts={"held": True}),),
    "paused": (
        run("PAUSED", pendingActivities=[activity()], workflowExtendedInfo={"pauseInfo": {"identity": "ada"}}),
        "paused: The workflow is paused by [ada].",
    ),
    "cancel requested": (run(workflowExtendedInfo={"cancelRequested": True}), "canceling: Cancellation was requested"),
    "start delay": (run(info=LATER), "start-delay: The workflow begins after its start delay, at @60."),
    "start delay ended by a signal": (run(info=LATER | {"historyLength": "5"}), "message: "),
    "start delay skipped": (run(info=LATER, facts={"skipped": 61_000}), "message: "),
    "cron": (run(info=LATER, facts={"start": {"cronSchedule": "@daily"}}), "cron schedule [@daily], at @60."),
    "workflow retry": (
        run(info=LATER, facts={"start": {"initiator": "CONTINUE_AS_NEW_INITIATOR_RETRY", "attempt": 2}}),
        "retry: The workflow starts attempt 2 at @60.",
    ),
    "no workflow worker": (task({}), "no-worker: The workflow task cannot start, because no worker is polling"),
    "new workflow task": (task({"pollers": [poller(-50)]}), "dispatch: "),
    "failing task": (task(POLLED, 4, {"failure": FAILURE}), "failing, and is on attempt 4: [CardError: declined]."),
    "task times out": (task(POLLED, 3, {"timeoutType": "TIMEOUT_TYPE_START_TO_CLOSE"}), "keeps timing out"),
    "failing task without a worker": (task({}, 2, {"failure": FAILURE}), "task-failing: ", "no-worker: "),
    "queue not described": (queued(None), DISPATCH),
    "poller lingers": (queued({"pollers": [poller(-200)]}), "no worker is polling task queue [q]; the last poll"),
    "workers busy": (queued({}, listed={"versions": {"": {"pollers": 1}}}), "task queue [q] have no free slot"),
    "workers silent": (queued({"pollers": [poller(-40)]}), "busy-workers: Activity [pay] cannot start"),
    "backlog": (queued(POLLED | {"stats": {"approximateBacklogCount": "1200"}}), "backlog of about 1,200 tasks"),
    "rate limit": (
        queued(POLLED | {"stats": {"rateLimitingActive": True}, "effectiveRateLimit": {"requestsPerSecond": 2}}),
        "rate-limit: Activity [pay] is throttled by the rate limit of task queue [q]: 2 per second.",
    ),
    "queue limit, with polls that wait": (
        queued({"pollers": [poller(-55)]}, {"limit": {"queueMax": 0}, "status": {"throttle": "THROTTLE_QUEUE"}}),
        "concurrency limit of task queue [q]: 0 of 0 permits",
    ),
    "inherited key at its limit": (queued(POLLED, KEY_FULL, ACME), "key [acme] on task queue [q]: 5 of 5 permits"),
    "other key at its limit": (queued(POLLED, KEY_FULL, ACME, priority={"fairnessKey": "b"}), DISPATCH),
    "limit counting": (queued(POLLED, {"status": {"throttle": "THROTTLE_COUNTING"}}), "counts the running attempts"),
    "pinned version has no worker": (queued(CURRENT_2, info=PINNED), "needs the workflow's version [shop:1]"),
    "pinned, on another queue": (
        queued(CURRENT_2, info=PINNED, activityOptions={"taskQueue": {"name": "other"}}),
        "dispatch: Activity [pay] is waiting for a worker of task queue [other]",
    ),
    "current version has no worker": (queued(CURRENT_2 | POLLED), "needs the queue's target version [shop:2]"),
    "no current version": (queued({"pollers": [poller(build="1")]}), "only versioned workers and no current version"),
    "ramping version has no worker": (
        queued(CURRENT_2 | {"versioningInfo": CURRENT_2["versioningInfo"] | RAMP}),
        "may be routed to version [shop:3]",
    ),
    "activity retry": (
        queued({}, attempt=3, maximumAttempts=5, nextAttemptScheduleTime=at(8), lastFailure=FAILURE),
        "retry: Activity [pay] starts attempt 3 of 5 at @8, after failing with [CardError: declined].",
    ),
    "activity running": (
        queued({}, state="STARTED", lastStartedTime=at(-9), lastHeartbeatTime=at(-2), lastWorkerIdentity="w"),
        "running: Activity [pay] is running on worker [w]; its last heartbeat was at @-2.",
    ),
    "activity paused": (queued({}, state="PAUSED", pauseInfo={"rule": {"ruleId": "r"}}), "paused by the rule [r]."),
    "activity canceling": (queued({}, state="CANCEL_REQUESTED"), "was asked to cancel"),
    "timers, soonest first": (run(facts={"open": [timer("b", 9), timer("a", 3)]}), "[a], which fires at @3", "[b]"),
    "timer with a summary": (run(facts={"open": [timer("1", 3, hasSummary=True, note="trial")]}), "timer [trial]"),
    "child before timer": (
        run(facts={"open": [timer("t", 1)]}, pendingChildren=[{"workflowId": "c", "runId": "r"}]),
        "child: The workflow is waiting for child workflow [c] to finish.",
        "timer: ",
    ),
    "nexus started": (nexus("STARTED"), "nexus: Nexus operation [s/o] on endpoint [e] has started"),
    "nexus retry": (
        nexus("BACKING_OFF", lastAttemptFailure=FAILURE, nextAttemptScheduleTime=at(4)),
        "is retried at @4, after failing with [CardError: declined].",
    ),
    "nexus blocked": (nexus("BLOCKED", blockedReason="breaker open"), "is blocked: [breaker open]."),
    "callback of an open run": (run(callbacks=[callback("STANDBY")]), "message: "),
    "callback of a closed run": (
        run("COMPLETED", callbacks=[callback("SUCCEEDED"), callback("SCHEDULED", lastAttemptFailure=FAILURE)]),
        "retry: The callback to [http://h] is being retried",
    ),
}


def test_reasons(page):
    page.goto("/namespaces")
    results = page.evaluate(EXPLAIN, json.dumps([without_nulls(facts) for facts, *_ in CASES.values()]))
    wrong = {
        name: reasons
        for (name, (_, *expected)), reasons in zip(CASES.items(), results, strict=True)
        if len(reasons) != len(expected)
        or not all(part in reason for part, reason in zip(expected, reasons, strict=True))
    }
    assert wrong == {}


def without_nulls(value):
    """Proto JSON omits the fields that are not set."""
    if isinstance(value, dict):
        return {name: without_nulls(field) for name, field in value.items() if field is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value

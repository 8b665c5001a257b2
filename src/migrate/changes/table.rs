//! The table of changes. `docs/internals/following-temporal.md` says how to extend it for a new release.

#![expect(
    clippy::single_range_in_vec_init,
    reason = "a change has a list of ranges of releases, usually of one"
)]

use std::ops::RangeInclusive;

use super::{Change, ChangedDefault, Keep};

/// Temporal always stores the start of a workflow task before it delivers the task.
pub(crate) const DURABLE_STARTS: ChangedDefault = ChangedDefault {
    key: "bristlecone.durableWorkflowTaskStarts",
    source: "true",
    keep: Keep::WithLocalActivities,
};

pub(super) const CHANGES: &[Change] = &[
    // Defaults that a moved namespace keeps.
    default(
        &[22..=31],
        "system.enableActivityEagerExecution",
        "false",
        Keep::Always,
        "An activity can start eagerly on the worker that scheduled it, which bypasses that worker's own limit on \
         activities per second",
    ),
    Change {
        releases: &[22..=32],
        setting: Some(DURABLE_STARTS),
        effect: "After a node's crash, a workflow task and its local activities can run again without a failed or \
                 timed-out task in the history",
    },
    default(
        &[22..=28],
        "system.enableEagerWorkflowStart",
        "false",
        Keep::Always,
        "A client that asks for an eager start runs the first workflow task on its own worker, instead of any worker \
         of the queue",
    ),
    default(
        &[22..=32],
        "history.timerProcessorMaxTimeShift",
        "1s",
        Keep::Always,
        "A timer of less than a second fires on time instead of after up to a second, so it wins races that it used \
         to lose, and a loop around it runs more often",
    ),
    default(
        &[25..=25],
        "component.nexusoperations.limit.operation.concurrency",
        "1000",
        Keep::Always,
        "A workflow task fails if it would leave more than 30 Nexus operations pending",
    ),
    default(
        &[25..=25],
        "component.nexusoperations.limit.header.size",
        "unlimited",
        Keep::Always,
        "A workflow task fails if a Nexus operation's header exceeds 8 KiB",
    ),
    default(
        &[25..=26],
        "component.nexusoperations.limit.operation.token.length",
        "unlimited",
        Keep::Always,
        "A Nexus operation fails if its handler returns a token above 4 KiB",
    ),
    default(
        &[25..=29],
        "component.nexusoperations.limit.request.timeout.min",
        "0s",
        Keep::Always,
        "A Nexus operation with less than 1.5 s left times out without another attempt",
    ),
    default(
        &[25..=28],
        "component.nexusoperations.recordCancelRequestCompletionEvents",
        "false",
        Keep::Always,
        "Histories get events for the result of canceling a Nexus operation, which the SDKs of that time do not know",
    ),
    default(
        &[30..=30, 32..=32],
        "history.enableVersionReactivationSignals",
        "true",
        Keep::Always,
        "A drained deployment version stays drained when a workflow is pinned to it, so its workers look unneeded",
    ),
    default(
        &[32..=32],
        "history.enableCHASMCallbacks",
        "true",
        Keep::Always,
        "A workflow accepts 32 completion callbacks instead of 2,000",
    ),
    // Defaults that concern other namespaces, or the cluster's safety.
    default(
        &[22..=29],
        "system.enableCrossNamespaceCommands",
        "true",
        Keep::Never,
        "A workflow task fails if it signals, cancels or starts a workflow in another namespace",
    ),
    default(
        &[25..=25, 27..=28],
        "component.nexusoperations.disallowedHeaders",
        "[]",
        Keep::Never,
        "A workflow task fails if a Nexus operation sets a header that the server reserves, such as request-timeout",
    ),
    default(
        &[25..=30],
        "frontend.nexusRequestHeadersBlacklist",
        "[]",
        Keep::Never,
        "Nexus handlers do not receive some headers of proxies and servers, such as x-forwarded-for",
    ),
    default(
        &[25..=30],
        "component.nexusoperations.useSystemCallbackURL",
        "false",
        Keep::Never,
        "Nexus handlers in this cluster report their results internally, and not to the callback URL",
    ),
    default(
        &[22..=26],
        "history.maxInFlightUpdatePayloads",
        "0",
        Keep::Never,
        "An update is rejected with RESOURCE_EXHAUSTED while its run has 20 MiB of updates in flight",
    ),
    default(
        &[27..=29],
        "matching.maxVersionsInTaskQueue",
        "unlimited",
        Keep::Never,
        "The polls of a new deployment version are rejected if their task queue already has 200 versions",
    ),
    // Features that were off or missing.
    default(
        &[22..=24],
        "frontend.enableUpdateWorkflowExecution",
        "false",
        Keep::Never,
        "Updates are accepted",
    ),
    default(
        &[22..=24],
        "frontend.enableUpdateWorkflowExecutionAsyncAccepted",
        "false",
        Keep::Never,
        "A caller can wait only until its update is accepted",
    ),
    default(
        &[22..=26],
        "history.maxTotalUpdates.suggestContinueAsNewThreshold",
        "0",
        Keep::Never,
        "Continue-as-new is also suggested when a run nears its limit on updates",
    ),
    default(
        &[22..=27],
        "system.enableDeploymentVersions",
        "false",
        Keep::Never,
        "Worker deployments can be used",
    ),
    default(
        &[22..=29],
        "frontend.WorkerHeartbeatsEnabled",
        "false",
        Keep::Never,
        "Workers of recent SDKs send heartbeats",
    ),
    default(
        &[22..=29],
        "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute",
        "0",
        Keep::Never,
        "A run whose workflow task keeps failing gets the search attribute TemporalReportedProblems",
    ),
    default(
        &[27..=29],
        "system.enableSendTargetVersionChanged",
        "false",
        Keep::Never,
        "A pinned workflow is told when its task queue routes to another deployment version",
    ),
    default(
        &[22..=31],
        "activity.enableStandalone",
        "false",
        Keep::Never,
        "Standalone activities can be started",
    ),
    default(
        &[22..=32],
        "activity.enableCallbacks",
        "false",
        Keep::Never,
        "Standalone activities can have callbacks",
    ),
    default(
        &[22..=32],
        "nexusoperation.enableStandalone",
        "false",
        Keep::Never,
        "Standalone Nexus operations can be started",
    ),
    default(
        &[22..=32],
        "history.enableSignalWithStartFromWorkflow",
        "false",
        Keep::Never,
        "Workflows can call signal-with-start",
    ),
    // Limits that are higher here. For a rate, 0 means no limit.
    default(
        &[22..=32],
        "frontend.rps",
        "2400",
        Keep::Never,
        "A node's requests are not throttled",
    ),
    default(
        &[22..=32],
        "frontend.namespaceRPS",
        "2400",
        Keep::Never,
        "A namespace's requests are not throttled",
    ),
    default(
        &[22..=32],
        "frontend.namespaceRPS.visibility",
        "10",
        Keep::Never,
        "Lists and counts are not throttled",
    ),
    default(
        &[22..=32],
        "frontend.namespaceRPS.namespaceReplicationInducingAPIs",
        "1",
        Keep::Never,
        "Configuration changes are not throttled on a node",
    ),
    default(
        &[22..=32],
        "frontend.globalNamespaceRPS.namespaceReplicationInducingAPIs",
        "10",
        Keep::Never,
        "Configuration changes are not throttled in the cluster",
    ),
    default(
        &[31..=32],
        "frontend.globalNamespaceWorkerDeploymentReadRPS",
        "50",
        Keep::Never,
        "Descriptions of worker deployments are not throttled",
    ),
    default(
        &[22..=32],
        "frontend.namespaceCount",
        "1200",
        Keep::Never,
        "More long polls can wait at once",
    ),
    default(
        &[22..=32],
        "worker.schedulerNamespaceStartWorkflowRPS",
        "30",
        Keep::Never,
        "Schedules that are due together start their workflows at once, instead of 30 a second",
    ),
    default(
        &[25..=32],
        "history.outboundQueue.hostScheduler.maxTaskRPS",
        "100",
        Keep::Never,
        "The receiver of callbacks or Nexus requests can get more than 100 a second from a node",
    ),
    default(
        &[26..=29],
        "component.nexusoperations.limit.header.size",
        "4096",
        Keep::Never,
        "A Nexus operation can have a larger header",
    ),
    default(
        &[25..=32],
        "limit.userMetadataSummarySize",
        "400",
        Keep::Never,
        "Longer summaries are accepted",
    ),
    default(
        &[25..=32],
        "limit.userMetadataDetailsSize",
        "20000",
        Keep::Never,
        "Longer details are accepted",
    ),
    default(
        &[22..=24],
        "limit.blobSize.warn",
        "262144",
        Keep::Never,
        "Fewer large payloads are logged",
    ),
    // Times.
    default(
        &[22..=32],
        "matching.longPollExpirationInterval",
        "1m",
        Keep::Never,
        "An idle worker's polls return a little sooner",
    ),
    default(
        &[32..=32],
        "activity.longPollTimeout",
        "1m",
        Keep::Never,
        "A wait for a standalone activity is repeated more often",
    ),
    default(
        &[32..=32],
        "nexusoperation.longPollTimeout",
        "1m",
        Keep::Never,
        "A wait for a standalone Nexus operation is repeated more often",
    ),
    default(
        &[22..=32],
        "frontend.keepAliveMaxConnectionAgeGrace",
        "70s",
        Keep::Never,
        "Calls have longer to finish on a connection that is being replaced",
    ),
    default(
        &[22..=32],
        "history.retentionTimerJitterDuration",
        "30m",
        Keep::Never,
        "A closed run is deleted sooner after the end of its retention",
    ),
    default(
        &[22..=32],
        "history.archivalProcessorArchiveDelay",
        "5m",
        Keep::Never,
        "A closed run is archived sooner",
    ),
    // Behaviors without a setting.
    behavior(
        &[22..=23],
        "A backfill includes its start time, so backfills of adjacent ranges run the time between them twice",
    ),
    behavior(
        &[22..=22],
        "A scheduled run with the overlap policy ALLOW_ALL is not listed as running, gets no last completion result, \
         and does not pause its schedule when it fails",
    ),
    behavior(
        &[22..=28],
        "A scheduled time starts no workflow if a closed run already has its workflow id. Backfills and triggers \
         still do",
    ),
    behavior(
        &[22..=24],
        "A workflow whose command has too large a payload is terminated instead of failed, so it is not retried",
    ),
    behavior(
        &[22..=24],
        "Completing an activity by its id succeeds even if no attempt is running, instead of returning NOT_FOUND",
    ),
    behavior(
        &[22..=24],
        "A query of a run that waits for its first workflow task, as in a retry's backoff, waits if it has the time, \
         instead of failing",
    ),
    behavior(
        &[22..=23],
        "A reset reapplies updates as well as signals, unless the request excludes them",
    ),
    behavior(
        &[22..=30],
        "An activity attempt that times out too late for a retry fails with \"Not enough time to schedule next \
         retry\", instead of the message of its own timeout",
    ),
    behavior(&[22..=22], "A timer of zero duration fires, instead of being rejected"),
    behavior(
        &[22..=30],
        "Some errors for invalid requests and missing workflows are worded differently",
    ),
    behavior(&[22..=26], "A workflow with pending children can be reset"),
    behavior(
        &[24..=26],
        "A start with the reuse policy REJECT_DUPLICATE and the conflict policy TERMINATE_EXISTING is rejected",
    ),
    behavior(
        &[22..=26],
        "A request with an id or a name that is not UTF-8 is rejected. Failures, reasons and identities are repaired",
    ),
    behavior(
        &[22..=28],
        "A termination without a reason or an identity is recorded with default ones",
    ),
];

const fn default(
    releases: &'static [RangeInclusive<u32>],
    key: &'static str,
    source: &'static str,
    keep: Keep,
    effect: &'static str,
) -> Change {
    Change {
        releases,
        setting: Some(ChangedDefault { key, source, keep }),
        effect,
    }
}

const fn behavior(releases: &'static [RangeInclusive<u32>], effect: &'static str) -> Change {
    Change {
        releases,
        setting: None,
        effect,
    }
}

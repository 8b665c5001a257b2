"""The servers that most scripts share, and the choice between a recording and a live Temporal.

- By default, a script is compared with its file in `recordings`.
- With BRISTLECONE_LIVE_TEMPORAL=1, it is compared with a live Temporal. BRISTLECONE_REWRITE=1 then records it first.
- A script with the marker `long` or `newer` has no recording, and always needs a live Temporal.

A script must not depend on what another has left, so its ids begin with its session's name.
"""

import pytest

import compare
from comparison import Comparison, is_recorded, recording_path
from harness import IS_FULL
from harness.temporal import IS_NEWER
from servers import start_servers

# The recordings that each collected module needs, whichever of its tests are selected.
NEEDED_RECORDINGS = pytest.StashKey[dict]()

SEARCH_ATTRIBUTES = {"Color": "Keyword", "Count": "Int"}
CALLBACK_ADDRESSES = [{"Pattern": "127.0.0.1:*", "AllowInsecure": True}]

SETTINGS = {
    "activity.enableStandalone": True,
    "component.callbacks.allowedAddresses": CALLBACK_ADDRESSES,
    "frontend.enableCancelWorkerPollsOnShutdown": True,
    "frontend.WorkflowPauseEnabled": True,
    "frontend.workflowRulesAPIsEnabled": True,
    "history.enableChasm": True,
    "system.enableActivityEagerExecution": True,
    # The rest removes delays and rate limits, which would make the responses depend on timing.
    "frontend.namespaceRPS.namespaceReplicationInducingAPIs": 1000,
    "frontend.namespaceRPS.visibility": 1000,
    "frontend.globalNamespaceWorkerDeploymentReadRPS": 1000,
    "history.workflowIdReuseMinimalInterval": "0s",
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
    "matching.wv.VersionDrainageStatusRefreshInterval": "1s",
    "matching.wv.VersionDrainageStatusVisibilityGracePeriod": "1s",
}
if IS_NEWER:
    SETTINGS |= {
        "activity.enableCallbacks": True,
        "callback.allowedAddresses": CALLBACK_ADDRESSES,
        "frontend.enableBatchOperationsForStandaloneActivities": True,
        "frontend.pollerAutoscalingAutoEnroll": True,
        "frontend.WorkerCommandsEnabled": True,
        "frontend.WorkflowTimeSkippingEnabled": True,
        "history.enableCHASMSignalBacklinks": True,
        "history.enableSignalWithStartFromWorkflow": True,
        "history.enableStandaloneActivityOperatorCommands": True,
        "history.enableUpdateCallbacks": True,
        "history.enableWorkflowTaskCompletionPagination": True,
        "nexusoperation.enableStandalone": True,
        "system.enableCancelActivityWorkerCommand": True,
        "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute": 2,
    }


@pytest.fixture(scope="session")
def servers(tmp_path_factory):
    with start_servers(SETTINGS, SEARCH_ATTRIBUTES, tmp_path_factory.mktemp("servers")) as servers:
        yield servers


@pytest.fixture
def comparison(request):
    return Comparison.of(request.node)


@pytest.fixture
def needed_recordings(pytestconfig):
    return pytestconfig.stash[NEEDED_RECORDINGS]


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    if isinstance(collector, pytest.Module) and report.passed:
        paths = {recording_path(test) for test in report.result if is_recorded(test)}
        collector.config.stash.setdefault(NEEDED_RECORDINGS, {})[collector.path] = paths
    return report


def pytest_terminal_summary(terminalreporter, config):
    """After a full run, lists the guide's patterns that explained nothing.

    That is no failure: some differences are rare, and some occur only in scripts that need the newer release.
    """
    if IS_FULL and not config.option.keyword:
        for pattern in sorted(set(compare.explained_patterns()) - compare.needed_patterns):
            terminalreporter.write_line(f"this pattern of the compatibility guide explained no difference: {pattern}")

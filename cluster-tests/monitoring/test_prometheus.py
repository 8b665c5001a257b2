"""A real Prometheus scrapes a loaded cluster. The tests share it, and the last ones kill nodes."""

import contextlib
import json
import re

import pytest

from harness import NODES, eventually
from monitored import DASHBOARD, JOB, PROBLEM_ALERTS, alert_names, dashboard_queries, documented_metrics, promtool

pytestmark = pytest.mark.long

# Temporal's names break these conventions, and ours follow Temporal's.
NAMING_FINDINGS = (
    'counter metrics should have "_total" suffix',
    'non-histogram and non-summary metrics should not have "_count" suffix',
    "label names should be written in 'snake_case' not 'camelCase'",
    "metric name should not include type 'gauge'",
)
DEFAULTS = {"$job": JOB, "$instance": ".*", "$namespace": ".*", "$__rate_interval": "1m"}


def expand(query):
    """Replaces the dashboard's variables with their defaults."""
    return re.sub(r"\$\w+", lambda variable: DEFAULTS[variable[0]], query)


def test_every_query_of_the_dashboard_returns_data(prometheus, load):
    prometheus.wait_for(*(expand(query) for _, query in dashboard_queries()))
    for variable in json.loads(DASHBOARD.read_text())["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
            assert prometheus.get(f"label/{label}/values", **{"match[]": expand(selector)}), variable


def test_every_documented_metric_exists_with_help(prometheus, load):
    documented = documented_metrics()
    suffixes = {name: "_count" if "| histogram" in row else "" for name, row in documented.items()}
    prometheus.wait_for(*(name + suffixes[name] for name, row in documented.items() if "on first use" not in row))
    # Even a metric without series has its type and help text.
    described = prometheus.get("metadata")
    assert described.keys() == documented.keys()
    for name, [metadata] in described.items():
        assert metadata["help"] and metadata["help"] in documented[name], name
        assert f"| {metadata['type']}" in documented[name], name


def test_promtool_objects_only_to_temporals_naming(cluster, load):
    for n in NODES:
        status, text = cluster.get(n, "metrics", "/metrics")
        assert status == 200
        _, findings = promtool("check", "metrics", input=text)
        assert not [line for line in findings.splitlines() if not line.endswith(NAMING_FINDINGS)]


def test_values_are_plausible(prometheus, load):
    prometheus.wait_for(
        "sum(node_ready) == 3 and sum(peer_reachable) == 6 and sum(restarts) == 3",
        "sum(numshards_gauge) == count(count by (group) (raft_has_leader)) - 1",
        "count(raft_replica_lag_entries) == 2 * count(count by (group) (raft_has_leader))",
        "max(abs(clock_offset_seconds)) < 0.25",
        "min(storage_capacity_bytes - storage_free_bytes) > 0",
        "min(time() - process_start_time_seconds) > 0 < 3600",
        "min(rate(process_cpu_seconds_total[1m])) > 0 < 64",
        "min(rate(wal_fsync_latency_count[1m])) > 0 and min(rate(wal_written_bytes[1m])) > 0",
        "sum(rate(peer_sent_bytes[1m])) / sum(rate(peer_received_bytes[1m])) > 0.5 < 2",
        "sum(task_latency_queue_sum) / sum(task_latency_queue_count) < 60",
        "max(backup_point_age_seconds) > 0 and sum(archival_runs) > 0",
    )


def wait_for_alert(prometheus, severity, kind):
    """Waits until exactly one alert fires for a kind of problem, however many nodes report it."""

    def fires():
        alerts = [alert for alert in prometheus.get("alerts")["alerts"] if alert["labels"].get("kind") == kind]
        found = [(alert["state"], alert["labels"]["severity"], alert["annotations"]["runbook_url"]) for alert in alerts]
        assert found == [("firing", severity, f"docs/operate/runbook.md#{kind}")]
        return True

    eventually(fires, f"the alert for {kind}")


def test_a_drained_node_is_a_warning_and_a_killed_node_an_error(cluster, prometheus, load):
    def evaluated():
        [group] = prometheus.get("rules")["groups"]
        assert [(rule["name"], rule["health"]) for rule in group["rules"]] == [(name, "ok") for name in alert_names()]
        return True

    eventually(evaluated, "the rules to be evaluated")
    # With their short delays, the alerts on problems may fire for a stall of this machine.
    hastened = "|".join(PROBLEM_ALERTS)
    assert not prometheus.query(f'ALERTS{{alertstate="firing", alertname!~"{hastened}"}}')
    prometheus.wait_for('count(cluster_problem{kind="node-unreachable"} == 0) == 3')

    eventually(lambda: cluster.cli("cluster", "drain", "n3") is not None, "the drain")
    wait_for_alert(prometheus, "warning", "node-drained")
    cluster.kill(3)
    wait_for_alert(prometheus, "error", "node-unreachable")
    prometheus.wait_for(
        'sum(cluster_problem{kind="node-unreachable"}) == 2',
        "sum(membership_changed_count) > 0",
        "sum(numshards_gauge) == count(count by (group) (raft_has_leader)) - 1",
        'max(raft_replica_lag_entries and on (peer) peer_reachable{peer_name="n3"}) > 0',
    )
    eventually(evaluated, "the rules to be evaluated")


def test_removing_a_dead_node_ends_its_series_and_its_alert(cluster, prometheus, load):
    cluster.kill(3)
    wait_for_alert(prometheus, "error", "node-unreachable")

    def removed():
        # A retry fails if the first attempt took effect, so judge by the result.
        with contextlib.suppress(AssertionError):
            cluster.cli("cluster", "remove", "n3", "--force")
        return not prometheus.query('peer_reachable{peer_name="n3"}')

    eventually(removed, "the node to be removed")
    prometheus.wait_for(
        'absent(ALERTS{kind="node-unreachable"})',
        'count(count by (peer) ({__name__=~"peer_received_bytes|raft_replica_lag_entries"})) == 2',
    )
    wait_for_alert(prometheus, "error", "too-few-nodes")


def test_a_lost_quorum_is_critical(cluster, prometheus, load):
    load.stop()
    # The alert's delay outlasts this, so the node must keep accepting Prometheus's key without a quorum.
    with (cluster.certs / "auth.toml").open("a") as config:
        config.write("\n[api-keys]\nmax-staleness = '1s'\n")
    cluster.kill(2)
    cluster.kill(3)
    wait_for_alert(prometheus, "critical", "quorum-lost")

"""Unit tests of the alert rules, which promtool runs, and checks of their runbook entries and metrics.

Each scenario is a cluster of its own in the same Prometheus, so a rule that mixes up clusters fails too.
"""

import functools
import json
import re
import subprocess

from harness import NODES, PROGRAM, ROOT, TIMEOUT
from monitored import ALERTS, alert_names, dashboard_queries, documented_metrics, promtool

# Series have one sample per minute. The alerts are checked after this many.
END = 50
DAY = 86_400
GIB = 1 << 30


def between(first, last, value, otherwise=0):
    return lambda minute: value if first <= minute <= last else otherwise


def per_minute(increase):
    return lambda minute: increase * minute


def latencies(name, slow_share):
    """Returns a histogram in which that share of the samples takes 10 to 20 s, and the rest less than 10 ms."""
    fast = per_minute(100 * (1 - slow_share))
    counts = {"0.01": fast, "10": fast, "20": per_minute(100), "+Inf": per_minute(100)}
    return {f'{name}_bucket{{le="{bound}"}}': count for bound, count in counts.items()}


def peer(n):
    return f'peer_reachable{{peer="{n}",peer_name="n{n}"}}'


REQUESTS, ERRORS = 'service_requests{service_name="frontend"}', 'service_errors{service_name="frontend"}'
LEADER, LEADER_CHANGES = 'raft_has_leader{group="2"}', 'raft_leader_changes{group="2"}'
LAG = 'raft_replica_lag_entries{group="2",peer="3"}'
RELAYED = 'peer_relayed{peer="3",peer_name="n3"}'
BACKLOG_AGE = 'approximate_backlog_age_seconds{namespace="orders",taskqueue="q"}'
STUCK = 'workflow_stuck{namespace="orders"}'
AUDIT_LOSSES = 'audit_records_dropped{kind="administrative"}'
PEER_EXPIRY, STARTED = "peer_certificate_expiry_timestamp_seconds", "process_start_time_seconds"

# The series of a healthy, idle node. A value is a number, a function of the minute, or None for no sample.
HEALTHY = {
    **dict.fromkeys(["up", "bristlecone_build_info", "node_ready", "cluster_failures_tolerated", LEADER], 1),
    **dict.fromkeys(["cluster_quorum_lost", "cluster_unreachable_nodes", "cluster_under_replicated_groups"], 0),
    **dict.fromkeys([REQUESTS, ERRORS, LEADER_CHANGES, LAG, "storage_write_stall_seconds_total"], 0),
    **dict.fromkeys(['raft_commit_latency_bucket{le="0.01"}', 'raft_commit_latency_bucket{le="+Inf"}'], 0),
    "backup_scheduled": 1,
    STARTED: -DAY,
    PEER_EXPIRY: DAY,
    "storage_capacity_bytes": 100 * GIB,
    "storage_free_bytes": 90 * GIB,
    "storage_disk_bytes": GIB,
}


def cluster(everywhere=None, first=None, outages=None, up_while_down=0):
    """Returns the series of each node. `first` applies to node 1. `outages` has each node's minutes of downtime."""
    outages = outages or {}

    def is_down(n, minute):
        return minute in outages.get(n, ())

    def missing(minute):
        return sum(is_down(n, minute) for n in NODES)

    def node(n):
        series = HEALTHY | {peer(other): lambda minute, other=other: int(not is_down(other, minute)) for other in NODES}
        del series[peer(n)]
        series |= {
            "cluster_unreachable_nodes": missing,
            "cluster_under_replicated_groups": missing,
            "cluster_failures_tolerated": lambda minute: int(missing(minute) == 0),
            "cluster_quorum_lost": lambda minute: int(missing(minute) > 1),
            STARTED: lambda minute: max((60 * down for down in outages.get(n, ()) if down < minute), default=-DAY),
        }
        series |= (everywhere or {}) | (first or {} if n == 1 else {})

        def sample(name, value, minute):
            if is_down(n, minute):
                return up_while_down if name == "up" else None
            return value(minute) if callable(value) else value

        return {name: [sample(name, value, minute) for minute in range(END + 1)] for name, value in series.items()}

    return {f"n{n}": node(n) for n in NODES}


def standby(everywhere=None, first=None, outages=None):
    """Like `cluster`, for a standby of an idle primary."""
    usual = {"standby_promotable": 1, "standby_backup_age_seconds": lambda minute: 60 * (minute % 5 + 1)}
    nodes = cluster(usual | (everywhere or {}), first, outages)
    kept = ("up", "bristlecone_build_info", "process_", "standby_")
    return {n: {name: it for name, it in series.items() if name.startswith(kept)} for n, series in nodes.items()}


def since(minute):
    return range(minute, END + 1)


# No alert may fire at any time.
QUIET = {
    "idle": cluster(),
    "standby": standby(first={"standby_promotable": between(0, 20, 0, 1)}, outages={2: range(30, 35)}),
    "busy": cluster(
        {REQUESTS: per_minute(60_000), ERRORS: per_minute(600), LAG: 200, BACKLOG_AGE: 30, "clock_offset_seconds": -0.1}
        | latencies("raft_commit_latency", 0.05)
        | latencies("wal_fsync_latency", 0.05)
        | latencies("task_latency_queue", 0.05)
    ),
    "one-error-among-few-calls": cluster(first={REQUESTS: per_minute(2), ERRORS: per_minute(1)}),
    "fresh": cluster(
        {STARTED: 0, "node_ready": between(0, 1, None, 1), LEADER: between(0, 1, 0, 1)},
        outages={1: range(1), 2: range(1), 3: range(2)},
    ),
    # One node after the other, without a pause, and twice over.
    "rolling-restart": cluster(
        {LEADER_CHANGES: lambda minute: min(max(minute - 10, 0), 24), LAG: between(18, 24, 5_000)},
        outages={n: [*range(6 + 4 * n, 10 + 4 * n), *range(18 + 4 * n, 22 + 4 * n)] for n in NODES},
    ),
    "development-server": {
        "n1": {name: [value] * (END + 1) for name, value in HEALTHY.items()}
        | dict.fromkeys(["cluster_failures_tolerated", "storage_capacity_bytes", "storage_free_bytes"], [0] * (END + 1))
        | {"backup_scheduled": [0] * (END + 1)}
    },
    "backups-turned-on-late": cluster({"backup_scheduled": between(0, 20, 0, 1)}),
    "brief-store-outage": cluster(first={'backup_failing{step="prune"}': between(10, 30, 1)}),
    "large-disk": cluster({"storage_capacity_bytes": 10_000 * GIB, "storage_free_bytes": 500 * GIB}),
    "hourly-certificates": cluster({PEER_EXPIRY: lambda minute: 3_600 + minute // 10 * 600}),
    "brief-trouble": cluster(
        first=dict.fromkeys(
            ["shards_unable_to_commit", "cluster_quorum_lost", "backup_overdue", "memory_budget_pressure"],
            between(20, 21, 1),
        )
        | dict.fromkeys(["node_stalled", "cluster_held", "dynamic_config_rejected"], between(20, 28, 1))
        | {RELAYED: between(20, 23, 1), "storage_hung_seconds": between(20, 21, 90)}
        | {"service_starts_shed": between(0, 20, 0, 500), 'audit_records_dropped{kind="denied"}': per_minute(9)}
    ),
}

# The alerts that fire at the end, without their prefix, and the cluster.
FIRING = {
    "all-down": ("Down", cluster(outages=dict.fromkeys(NODES, since(45)))),
    "all-vanished": ("Down", cluster(outages=dict.fromkeys(NODES, since(45)), up_while_down=None)),
    "two-down": ("QuorumLost", cluster(outages={2: since(47), 3: since(47)})),
    "one-down": ("NodeDown", cluster(outages={3: since(44)})),
    "one-vanished": ("NodeDown", cluster(outages={3: since(44)}, up_while_down=None)),
    "one-down-for-long": ("NodeDown NoRedundancy UnderReplicated", cluster({LAG: 9_000}, outages={3: since(5)})),
    "no-leader": ("NoLeader", cluster({LEADER: 0})),
    "cannot-commit": ("ShardCannotCommit", cluster(first={"shards_unable_to_commit": 1})),
    "errors": ("ErrorRateHigh", cluster({REQUESTS: per_minute(600), ERRORS: per_minute(60)})),
    "retention-shortened": ("RetentionShortened", cluster({'retention_grace_seconds{namespace="shop"}': 3600})),
    "held": ("Held", cluster({"cluster_held": 1})),
    "cut-off": ("NodeCutOff", cluster(first={"cluster_quorum_lost": 1, peer(2): 0, peer(3): 0, LEADER: 0})),
    "relayed": ("LinkDown", cluster(first={RELAYED: 1})),
    "not-scraped": ("NodeNotScraped", cluster(first={"up": 0})),
    "not-ready": ("NodeNotReady", cluster(first={"node_ready": 0})),
    "never-joined": ("NodeNotReady", cluster(first={"node_ready": None})),
    "crash-loop": ("NodeRestarting", cluster(outages={1: range(30, END, 4)})),
    "move-stuck": ("MoveStuck", cluster(first={"cluster_moves_stuck": 1})),
    "split-stuck": ("SplitStuck", cluster(first={"cluster_splits_stuck": 1})),
    "job-failing": ("JobFailing", cluster(first={'leader_job_failing_seconds{name="placement"}': 400})),
    "lagging": ("ReplicaLagging", cluster(first={LAG: 5_000})),
    "flapping": ("LeaderChangesFrequent", cluster({LEADER_CHANGES: per_minute(1)})),
    "clock-behind": ("ClockOffset", cluster(first={"clock_offset_seconds": -0.3})),
    "stalled": ("NodeStalled", cluster(first={"node_stalled": 1})),
    "slow-commits": ("CommitsSlow", cluster(latencies("raft_commit_latency", 0.2))),
    "overloaded": ("Overloaded", cluster(first={"service_starts_shed": per_minute(10)})),
    "late-timers": ("TimersLate", cluster(first=latencies("task_latency_queue", 0.2))),
    "no-workers": ("TasksWaiting", cluster(first={BACKLOG_AGE: per_minute(60)})),
    "quarantine": ("WorkflowsQuarantined", cluster(first={"quarantined_workflows": 2})),
    "full-disk": ("DiskAlmostFull", cluster(first={"storage_free_bytes": 5 * GIB})),
    "large-store": ("DiskHalfFull", cluster(first={"storage_free_bytes": 40 * GIB, "storage_disk_bytes": 55 * GIB})),
    "hung-disk": ("DiskHung", cluster(first={"storage_hung_seconds": per_minute(60)})),
    "slow-disk": ("DiskSlow", cluster(first=latencies("wal_fsync_latency", 0.2))),
    "write-stalls": ("WritesStalled", cluster(first={"storage_write_stall_seconds_total": per_minute(20)})),
    "pressure": ("MemoryPressure", cluster(first={"memory_budget_pressure": lambda minute: int(minute % 5 > 0)})),
    "backup-overdue": ("BackupOverdue", cluster({"backup_overdue": 0}, first={"backup_overdue": 1})),
    "backup-gap": ("BackupGap", cluster(first={"backup_gaps": between(0, 20, 0, 1)})),
    "backups-off": ("BackupNotScheduled", cluster({"backup_scheduled": 0})),
    "backup-damaged": ("BackupDamaged", cluster({"backup_damaged": 0}, first={"backup_damaged": 1})),
    "backup-unverified": ("BackupUnverified", cluster(first={"backup_verification_overdue": 1})),
    "pruning-fails": ("BackupFailing", cluster(first={'backup_failing{step="prune"}': 1})),
    "backup-shared": ("BackupShared", cluster(first={"backup_shared": 1})),
    "archival": ("ArchivalBehind", cluster(first={'archival_oldest_age_seconds{namespace="orders"}': per_minute(60)})),
    "migration": ("MigrationBlocked", cluster(first={'migration_blocked{namespace="orders"}': 1})),
    "late-writes": ("WritesAfterCutover", cluster(first={'migration_late_writes{namespace="orders"}': 1})),
    "dispute": ("ReplicasDisputed", cluster(first={"replica_check_disputed_groups": 1})),
    "repaired": ("NodeRepaired", cluster(first={"repairs_recent": 1, "repair_in_progress": 1})),
    "standby-behind": ("StandbyBehind", standby(first={"standby_lag_seconds": 90})),
    "standby-starved": ("StandbyBackupOld", standby({"standby_backup_age_seconds": per_minute(60)})),
    "standby-failing": ("StandbyFailing", standby(first={"standby_failing": 1})),
    "standby-empty": ("StandbyNodeUnusable", standby(first={"standby_promotable": 0})),
    "standby-node-down": ("StandbyNodeUnusable", standby(outages={3: since(5)})),
    "promoting": ("PromotionUnfinished", standby(first={"standby_promoting": 1})),
    "replaced": ("Replaced", cluster(first={"cluster_replaced": 1})),
    "unrecorded": ("TakeoverUnrecorded", cluster({"takeovers_unwritten": 1})),
    "unchecked": ("TakeoverCheckFailing", cluster({"takeover_check_failing": 1})),
    "expiring": ("CertificateExpiring", cluster(first={"certificates_expiring": 1})),
    "expired": ("CertificateExpired", cluster(first={"certificates_expired": 1})),
    "not-renewed": ("PeerCertificateExpiring", cluster(first={PEER_EXPIRY: 7_200})),
    "bad-node-file": ("FileRejected", cluster(first={"restart_blocked": 1})),
    "bad-certificate-file": ("FileRejected", cluster(first={'file_reload_failing{files="tls_certificate"}': 1})),
    "bad-configuration": ("FileRejected", cluster(first={"dynamic_config_rejected": 1})),
    "node-ca": ("CertificateExpiring", cluster(first={"peer_certificate_expiring": 1})),
    "key-expiring": ("ApiKeyExpiring", cluster({"api_keys_expiring": 2, "api_keys_expired": 0})),
    "key-expired": ("ApiKeyExpiring", cluster({"api_keys_expiring": 0, "api_keys_expired": 1})),
    "first-stuck": ("WorkflowsStuck", cluster(first={STUCK: between(0, 40, None, 1)})),
    "more-stuck": ("WorkflowsStuck", cluster(first={STUCK: between(0, 40, 1, 2)})),
    "stuck-long-ago": ("", cluster(first={STUCK: 1})),
    "polls-rejected": ("WorkerPollsRejected", cluster(first={"worker_deployment_polls_rejected": per_minute(6)})),
    "audit-failing": ("AuditLogFailing", cluster(first={'audit_calls_refused{reason="write_failed"}': per_minute(1)})),
    "audit-small": ("AuditLogTooSmall", cluster(first={"audit_files_deleted_early": between(0, 20, 0, 1)})),
    "audit": ("AuditRecordsLost", cluster(first={AUDIT_LOSSES: between(0, 20, 0, 1)})),
}


def input_series(job, nodes):
    for instance, series in nodes.items():
        for name, samples in series.items():
            metric, _, labels = name.rstrip("}").partition("{")
            # Prometheus marks a series as stale when a scrape no longer has it.
            values = " ".join("stale" if sample is None else str(sample) for sample in samples)
            yield {"series": f'{metric}{{job="{job}",instance="{instance}",{labels}}}', "values": values}


def expect(query, alerts):
    """Returns a test that `query` has exactly the given pairs of job and alert."""
    samples = [{"labels": f'{{job="{job}",alertname="Bristlecone{name}"}}', "value": 1} for job, name in alerts]
    return {"expr": f"group by (job, alertname) ({query})", "eval_time": f"{END}m", "exp_samples": samples}


def test_alerts_fire_exactly_when_they_should(tmp_path):
    clusters = {f"bristlecone-quiet-{name}": nodes for name, nodes in QUIET.items()}
    clusters |= {f"bristlecone-{name}": nodes for name, (_, nodes) in FIRING.items()}
    # Temporal's server has metrics with the same names.
    clusters["temporal"] = FIRING["errors"][1]
    firing = [(f"bristlecone-{name}", alert) for name, (alerts, _) in FIRING.items() for alert in alerts.split()]
    assert {f"Bristlecone{alert}" for _, alert in firing} == set(alert_names())
    together = {
        "interval": "1m",
        "input_series": [series for job, nodes in clusters.items() for series in input_series(job, nodes)],
        "promql_expr_test": [
            expect('ALERTS{alertstate="firing"}', firing),
            expect('last_over_time(ALERTS{alertstate="firing", job=~".*quiet.*"}[1h])', []),
        ],
    }
    down = {"summary": "No node can be scraped.", "runbook_url": "docs/operate/runbook.md#bristleconedown"}
    no_matching_job = {
        "interval": "1m",
        "alert_rule_test": [
            {
                "eval_time": "3m",
                "alertname": "BristleconeDown",
                "exp_alerts": [{"exp_labels": {"severity": "critical"}, "exp_annotations": down}],
            }
        ],
    }
    tests = {"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": [together, no_matching_job]}
    (tmp_path / "tests.yaml").write_text(json.dumps(tests))
    code, output = promtool("test", "rules", tmp_path / "tests.yaml")
    assert code == 0, output.replace("1E+00, ", "\n")


def runbook_entries():
    runbook = (ROOT / "docs" / "operate" / "runbook.md").read_text()
    return dict(re.findall(r"^### (\w+)\n(.*?)(?=^#|\Z)", runbook, re.MULTILINE | re.DOTALL))


def test_every_alert_links_to_a_complete_runbook_entry():
    entries = runbook_entries()
    assert list(entries) == alert_names()
    for rule in ALERTS.read_text().split("- alert: ")[1:]:
        name, severity = rule.split()[0], re.search(r"severity: (\w+)", rule)[1]
        assert f"runbook_url: docs/operate/runbook.md#{name.lower()}\n" in rule
        for part in (severity.capitalize(), "Impact", "Diagnosis", "Remedy"):
            assert f"**{part}.**" in entries[name], (name, part)


@functools.cache
def help_text(*words):
    return subprocess.run([PROGRAM, *words, "--help"], capture_output=True, text=True, timeout=TIMEOUT).stdout


def test_the_runbooks_commands_and_flags_exist():
    runbook = (ROOT / "docs" / "operate" / "runbook.md").read_text()
    for command in set(re.findall(r"`bristlecone ([^`]+)`", runbook)):
        words = re.match(r"[a-z][a-z-]*(?: [a-z][a-z-]*(?= |$))*", command)[0].split()
        text = help_text(*words)
        assert f"Usage: bristlecone {' '.join(words)}" in text, command
        assert all(flag in text for flag in re.findall(r"--[a-z-]+", command)), command


def test_rules_and_dashboard_use_only_documented_metrics():
    documented = documented_metrics()
    rules = [line for line in ALERTS.read_text().splitlines() if not line.lstrip().startswith("#")]
    for query in [*rules, *(query for _, query in dashboard_queries())]:
        for name, matchers in re.findall(r"(\w+)\{([^}]*)\}", query):
            assert matchers.startswith("job="), f"{name} must be limited to Bristlecone's jobs"
            if name != "up":
                row = documented[name.removesuffix("_bucket")]
                labels = set(re.findall(r"(\w+)[=!]", matchers)) - {"job", "instance"}
                assert all(f"`{label}`" in row for label in labels), (name, labels)

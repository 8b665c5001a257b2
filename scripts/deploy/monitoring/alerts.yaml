# Prometheus alert rules for Bristlecone. See docs/operate/monitoring.md.
# See docs/operate/runbook.md for the response to each alert.
#
# Scrape each cluster as its own job, with "bristlecone" in its name. For other names, replace the `job` matcher
# throughout. The Helm chart does that, and also replaces the start of each `runbook_url`.
groups:
  - name: bristlecone
    rules:
      # --- Availability

      # The range covers a cluster whose targets have left service discovery.
      - alert: BristleconeDown
        expr: |
          group by (job) (last_over_time(up{job=~".*bristlecone.*"}[1h]))
            unless group by (job) (up{job=~".*bristlecone.*"} == 1)
          or absent(up{job=~".*bristlecone.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No node can be scraped.
          runbook_url: docs/operate/runbook.md#bristleconedown

      - alert: BristleconeQuorumLost
        expr: min by (job) (cluster_quorum_lost{job=~".*bristlecone.*"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node sees a quorum for every group.
          runbook_url: docs/operate/runbook.md#bristleconequorumlost

      - alert: BristleconeNoLeader
        expr: |
          max by (job, group) (raft_has_leader{job=~".*bristlecone.*"}) == 0
          unless on (job) min by (job) (cluster_quorum_lost{job=~".*bristlecone.*"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has a quorum, but no leader."
          runbook_url: docs/operate/runbook.md#bristleconenoleader

      - alert: BristleconeShardCannotCommit
        expr: max by (job) (shards_unable_to_commit{job=~".*bristlecone.*"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A shard has a leader, but cannot commit.
          runbook_url: docs/operate/runbook.md#bristleconeshardcannotcommit

      # The first condition keeps a single failure on a quiet cluster from paging.
      - alert: BristleconeErrorRateHigh
        expr: |
          sum by (job) (rate(service_errors{job=~".*bristlecone.*", service_name="frontend"}[5m])) > 0.1
          and sum by (job) (rate(service_errors{job=~".*bristlecone.*", service_name="frontend"}[5m]))
            > 0.05 * sum by (job) (rate(service_requests{job=~".*bristlecone.*", service_name="frontend"}[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of the calls fail because of the server.
          runbook_url: docs/operate/runbook.md#bristleconeerrorratehigh

      - alert: BristleconeHeld
        expr: max by (job) (cluster_held{job=~".*bristlecone.*"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A held cluster runs no workflows until it is resumed.
          runbook_url: docs/operate/runbook.md#bristleconeheld

      - alert: BristleconeRetentionShortened
        expr: max by (job, namespace) (retention_grace_seconds{job=~".*bristlecone.*"}) > 0
        for: 10m
        labels: {severity: warning, temporal_namespace: "{{ $labels.namespace }}"}
        annotations:
          summary: The retention of namespace {{ $labels.namespace }} was shortened, and will delete closed runs.
          runbook_url: docs/operate/runbook.md#bristleconeretentionshortened

      # --- Nodes and replication

      # The other nodes report this, so it also fires for a node that has left service discovery.
      - alert: BristleconeNodeDown
        expr: max by (job, peer, peer_name) (peer_reachable{job=~".*bristlecone.*"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} ({{ $labels.peer_name }}) is down."
          runbook_url: docs/operate/runbook.md#bristleconenodedown

      # Each node has its own timer, so the restarts of a rolling restart do not add up.
      - alert: BristleconeNoRedundancy
        expr: |
          max by (job, peer, peer_name) (peer_reachable{job=~".*bristlecone.*"}) == 0
          and on (job) max by (job) (cluster_failures_tolerated{job=~".*bristlecone.*"}) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.peer }} ({{ $labels.peer_name }}) is down, and the next failure is an outage."
          runbook_url: docs/operate/runbook.md#bristleconenoredundancy

      - alert: BristleconeUnderReplicated
        expr: max by (job) (cluster_under_replicated_groups{job=~".*bristlecone.*"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A group has fewer live replicas than the replication factor.
          runbook_url: docs/operate/runbook.md#bristleconeunderreplicated

      - alert: BristleconeNodeCutOff
        expr: |
          cluster_quorum_lost{job=~".*bristlecone.*"} == 1
          and on (job) min by (job) (cluster_quorum_lost{job=~".*bristlecone.*"}) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum, but other nodes can."
          runbook_url: docs/operate/runbook.md#bristleconenodecutoff

      - alert: BristleconeLinkDown
        expr: peer_relayed{job=~".*bristlecone.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches node {{ $labels.peer }} only through another node."
          runbook_url: docs/operate/runbook.md#bristleconelinkdown

      - alert: BristleconeNodeNotScraped
        expr: |
          up{job=~".*bristlecone.*"} == 0
          and on (job) max by (job) (cluster_unreachable_nodes{job=~".*bristlecone.*"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped, although all members are up."
          runbook_url: docs/operate/runbook.md#bristleconenodenotscraped

      - alert: BristleconeNodeNotReady
        expr: |
          bristlecone_build_info{job=~".*bristlecone.*"}
          unless on (job, instance) node_ready{job=~".*bristlecone.*"} == 1
          unless on (job, instance) standby_promotable{job=~".*bristlecone.*"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready."
          runbook_url: docs/operate/runbook.md#bristleconenodenotready

      - alert: BristleconeNodeRestarting
        expr: changes(process_start_time_seconds{job=~".*bristlecone.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes."
          runbook_url: docs/operate/runbook.md#bristleconenoderestarting

      - alert: BristleconeReplicaLagging
        expr: |
          max by (job, peer) (raft_replica_lag_entries{job=~".*bristlecone.*"}) > 1000
          and on (job, peer) max by (job, peer) (peer_reachable{job=~".*bristlecone.*"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is up, but {{ $value }} log entries behind."
          runbook_url: docs/operate/runbook.md#bristleconereplicalagging

      - alert: BristleconeMoveStuck
        expr: max by (job) (cluster_moves_stuck{job=~".*bristlecone.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} moves of replicas are making no progress."
          runbook_url: docs/operate/runbook.md#bristleconemovestuck

      - alert: BristleconeSplitStuck
        expr: max by (job) (cluster_splits_stuck{job=~".*bristlecone.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} splits of shards do not finish."
          runbook_url: docs/operate/runbook.md#bristleconesplitstuck

      # Backups, migrations and exports have alerts of their own.
      - alert: BristleconeJobFailing
        expr: |
          max by (job, name) (
            leader_job_failing_seconds{job=~".*bristlecone.*", name!~"backup|migrations|exports"}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The background job {{ $labels.name }} keeps failing."
          runbook_url: docs/operate/runbook.md#bristleconejobfailing

      # A rolling restart moves leaders more often the larger the cluster is, so no threshold can exclude it.
      - alert: BristleconeLeaderChangesFrequent
        expr: |
          max by (job) (increase(raft_leader_changes{job=~".*bristlecone.*"}[15m])) > 5
          unless time() - max by (job) (process_start_time_seconds{job=~".*bristlecone.*"}) < 20 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Leadership keeps moving, although no node has restarted.
          runbook_url: docs/operate/runbook.md#bristleconeleaderchangesfrequent

      - alert: BristleconeClockOffset
        expr: abs(clock_offset_seconds{job=~".*bristlecone.*"}) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconeclockoffset

      - alert: BristleconeNodeStalled
        expr: node_stalled{job=~".*bristlecone.*"} == 1
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} declines leadership, because it lacks CPU or disk time."
          runbook_url: docs/operate/runbook.md#bristleconenodestalled

      # --- Latency and load

      - alert: BristleconeCommitsSlow
        expr: |
          histogram_quantile(0.9,
            sum by (job, le) (rate(raft_commit_latency_bucket{job=~".*bristlecone.*"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the commits take longer than {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconecommitsslow

      - alert: BristleconeOverloaded
        expr: sum by (job) (rate(service_starts_shed{job=~".*bristlecone.*"}[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cluster keeps rejecting new workflows.
          runbook_url: docs/operate/runbook.md#bristleconeoverloaded

      - alert: BristleconeTimersLate
        expr: |
          histogram_quantile(0.9,
            sum by (job, le) (rate(task_latency_queue_bucket{job=~".*bristlecone.*"}[5m]))) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the timers fire more than {{ $value | humanizeDuration }} late."
          runbook_url: docs/operate/runbook.md#bristleconetimerslate

      - alert: BristleconeTasksWaiting
        expr: max by (job, namespace, taskqueue) (approximate_backlog_age_seconds{job=~".*bristlecone.*"}) > 600
        for: 15m
        labels: {severity: warning, temporal_namespace: "{{ $labels.namespace }}"}
        annotations:
          summary: "Tasks have waited on {{ $labels.taskqueue }} for {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconetaskswaiting

      - alert: BristleconeWorkflowsQuarantined
        expr: sum by (job) (quarantined_workflows{job=~".*bristlecone.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workflows are quarantined, and make no progress."
          runbook_url: docs/operate/runbook.md#bristleconeworkflowsquarantined

      # The series begins with the first stuck run, which increase() alone would miss.
      - alert: BristleconeWorkflowsStuck
        expr: |
          sum by (job, namespace) (
            increase(workflow_stuck{job=~".*bristlecone.*"}[30m]) > 0
            or (workflow_stuck{job=~".*bristlecone.*"} > 0
              unless last_over_time(workflow_stuck{job=~".*bristlecone.*"}[1h] offset 30m)))
        labels: {severity: warning}
        annotations:
          summary: "Workflows of {{ $labels.namespace }} have become stuck."
          runbook_url: docs/operate/runbook.md#bristleconeworkflowsstuck

      - alert: BristleconeWorkerPollsRejected
        expr: |
          sum by (job, reason) (
            rate(worker_deployment_polls_rejected{job=~".*bristlecone.*"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Workers get no tasks, because their deployment version cannot be registered."
          runbook_url: docs/operate/runbook.md#bristleconeworkerpollsrejected

      # --- Disk and memory

      - alert: BristleconeDiskAlmostFull
        expr: |
          storage_free_bytes{job=~".*bristlecone.*"} / storage_capacity_bytes{job=~".*bristlecone.*"} < 0.1
          and storage_free_bytes{job=~".*bristlecone.*"} < 50 * 2^30
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left."
          runbook_url: docs/operate/runbook.md#bristleconediskalmostfull

      # An in-memory server has no capacity.
      - alert: BristleconeDiskHalfFull
        expr: |
          storage_free_bytes{job=~".*bristlecone.*"} < storage_disk_bytes{job=~".*bristlecone.*"}
          and storage_capacity_bytes{job=~".*bristlecone.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for a second copy of its store."
          runbook_url: docs/operate/runbook.md#bristleconediskhalffull

      - alert: BristleconeDiskHung
        expr: storage_hung_seconds{job=~".*bristlecone.*"} > 120
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has completed no write for {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconediskhung

      - alert: BristleconeDiskSlow
        expr: |
          histogram_quantile(0.9,
            sum by (job, instance, le) (rate(wal_fsync_latency_bucket{job=~".*bristlecone.*"}[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A tenth of the syncs on {{ $labels.instance }} take over {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconediskslow

      - alert: BristleconeWritesStalled
        expr: rate(storage_write_stall_seconds_total{job=~".*bristlecone.*"}[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "RocksDB on {{ $labels.instance }} delays writes until compactions catch up."
          runbook_url: docs/operate/runbook.md#bristleconewritesstalled

      # Shedding relieves the pressure for a moment, which must not reset the timer.
      - alert: BristleconeMemoryPressure
        expr: avg_over_time(memory_budget_pressure{job=~".*bristlecone.*"}[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is close to its memory limit."
          runbook_url: docs/operate/runbook.md#bristleconememorypressure

      # --- Backups, archival and repair

      - alert: BristleconeBackupOverdue
        expr: max by (job) (backup_overdue{job=~".*bristlecone.*"}) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Backups are behind their schedule.
          runbook_url: docs/operate/runbook.md#bristleconebackupoverdue

      - alert: BristleconeBackupGap
        expr: sum by (job) (increase(backup_gaps{job=~".*bristlecone.*"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Continuous backup was interrupted, so some time has no restore points.
          runbook_url: docs/operate/runbook.md#bristleconebackupgap

      # A development server that keeps its data in memory reports no capacity.
      - alert: BristleconeBackupNotScheduled
        expr: |
          max by (job) (backup_scheduled{job=~".*bristlecone.*"}) == 0
          and max by (job) (storage_capacity_bytes{job=~".*bristlecone.*"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The cluster has no backup schedule.
          runbook_url: docs/operate/runbook.md#bristleconebackupnotscheduled

      - alert: BristleconeBackupDamaged
        expr: max by (job) (max_over_time(backup_damaged{job=~".*bristlecone.*"}[5m])) == 1
        labels: {severity: warning}
        annotations:
          summary: Some stored restore points cannot be restored.
          runbook_url: docs/operate/runbook.md#bristleconebackupdamaged

      - alert: BristleconeBackupUnverified
        expr: max by (job) (backup_verification_overdue{job=~".*bristlecone.*"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The verification of backups is behind its schedule.
          runbook_url: docs/operate/runbook.md#bristleconebackupunverified

      - alert: BristleconeBackupFailing
        expr: max by (job, step) (backup_failing{job=~".*bristlecone.*"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The backup step {{ $labels.step }} keeps failing."
          runbook_url: docs/operate/runbook.md#bristleconebackupfailing

      - alert: BristleconeBackupShared
        expr: max by (job) (max_over_time(backup_shared{job=~".*bristlecone.*"}[5m])) == 1
        labels: {severity: warning}
        annotations:
          summary: A copy of the cluster has written to the same backups.
          runbook_url: docs/operate/runbook.md#bristleconebackupshared

      - alert: BristleconeArchivalBehind
        expr: max by (job, namespace) (archival_oldest_age_seconds{job=~".*bristlecone.*"}) > 900
        for: 15m
        labels: {severity: warning, temporal_namespace: "{{ $labels.namespace }}"}
        annotations:
          summary: "Archival of {{ $labels.namespace }} is {{ $value | humanizeDuration }} behind."
          runbook_url: docs/operate/runbook.md#bristleconearchivalbehind

      - alert: BristleconeMigrationBlocked
        expr: max by (job, namespace) (migration_blocked{job=~".*bristlecone.*"}) > 0
        for: 15m
        labels: {severity: warning, temporal_namespace: "{{ $labels.namespace }}"}
        annotations:
          summary: "The migration of {{ $labels.namespace }} cannot finish."
          runbook_url: docs/operate/runbook.md#bristleconemigrationblocked

      - alert: BristleconeWritesAfterCutover
        expr: max by (job, namespace) (migration_late_writes{job=~".*bristlecone.*"}) > 0
        for: 1m
        labels: {severity: critical, temporal_namespace: "{{ $labels.namespace }}"}
        annotations:
          summary: "A client of {{ $labels.namespace }} wrote to Temporal after the cutover."
          runbook_url: docs/operate/runbook.md#bristleconewritesaftercutover

      - alert: BristleconeReplicasDisputed
        expr: max by (job) (replica_check_disputed_groups{job=~".*bristlecone.*"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Replicas differ, and no majority agrees, so none of them can be repaired.
          runbook_url: docs/operate/runbook.md#bristleconereplicasdisputed

      - alert: BristleconeNodeRepaired
        expr: repairs_recent{job=~".*bristlecone.*"} > 0 or repair_in_progress{job=~".*bristlecone.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had to repair its store."
          runbook_url: docs/operate/runbook.md#bristleconenoderepaired

      # --- Standby and takeover

      - alert: BristleconeStandbyBehind
        expr: standby_lag_seconds{job=~".*bristlecone.*"} > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Standby node {{ $labels.instance }} is more than a minute behind the backup."
          runbook_url: docs/operate/runbook.md#bristleconestandbybehind

      - alert: BristleconeStandbyBackupOld
        expr: min by (job) (standby_backup_age_seconds{job=~".*bristlecone.*"} > 0) > 420
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The standby has seen no new restore point for over seven minutes.
          runbook_url: docs/operate/runbook.md#bristleconestandbybackupold

      - alert: BristleconeStandbyFailing
        expr: standby_failing{job=~".*bristlecone.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Standby node {{ $labels.instance }} cannot use the backups, or its primary may be replaced."
          runbook_url: docs/operate/runbook.md#bristleconestandbyfailing

      - alert: BristleconeStandbyNodeUnusable
        expr: |
          standby_promotable{job=~".*bristlecone.*"} == 0
          or (up{job=~".*bristlecone.*"} == 0 and on (job) standby_promotable{job=~".*bristlecone.*"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Standby node {{ $labels.instance }} is down, or has no restore point."
          runbook_url: docs/operate/runbook.md#bristleconestandbynodeunusable

      - alert: BristleconePromotionUnfinished
        expr: max by (job) (standby_promoting{job=~".*bristlecone.*"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A promotion of the standby has begun, but has not finished.
          runbook_url: docs/operate/runbook.md#bristleconepromotionunfinished

      - alert: BristleconeReplaced
        expr: max by (job) (cluster_replaced{job=~".*bristlecone.*"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Another cluster has taken over, so this one runs no workflows.
          runbook_url: docs/operate/runbook.md#bristleconereplaced

      - alert: BristleconeTakeoverUnrecorded
        expr: max by (job) (takeovers_unwritten{job=~".*bristlecone.*"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A takeover is unfinished, so another cluster may run the same workflows.
          runbook_url: docs/operate/runbook.md#bristleconetakeoverunrecorded

      - alert: BristleconeTakeoverCheckFailing
        expr: min by (job) (takeover_check_failing{job=~".*bristlecone.*"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: No node can look for a takeover record.
          runbook_url: docs/operate/runbook.md#bristleconetakeovercheckfailing

      # --- Certificates, configuration and audit

      - alert: BristleconeCertificateExpiring
        expr: |
          certificates_expiring{job=~".*bristlecone.*"} > 0
          or peer_certificate_expiring{job=~".*bristlecone.*"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} should have been renewed."
          runbook_url: docs/operate/runbook.md#bristleconecertificateexpiring

      - alert: BristleconeCertificateExpired
        expr: certificates_expired{job=~".*bristlecone.*"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.instance }} has expired."
          runbook_url: docs/operate/runbook.md#bristleconecertificateexpired

      # A short-lived certificate is always close to its end, which is fine as long as it is being renewed.
      - alert: BristleconePeerCertificateExpiring
        expr: |
          peer_certificate_expiry_timestamp_seconds{job=~".*bristlecone.*"} - time() < 6 * 3600
          and changes(peer_certificate_expiry_timestamp_seconds{job=~".*bristlecone.*"}[6h]) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The node certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/operate/runbook.md#bristleconepeercertificateexpiring

      - alert: BristleconeApiKeyExpiring
        expr: |
          max by (job) (
            api_keys_expiring{job=~".*bristlecone.*"} + api_keys_expired{job=~".*bristlecone.*"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} API keys that are in use expire within 14 days, or have just expired."
          runbook_url: docs/operate/runbook.md#bristleconeapikeyexpiring

      - alert: BristleconeFileRejected
        expr: |
          file_reload_failing{job=~".*bristlecone.*"} == 1
          or on (job, instance) restart_blocked{job=~".*bristlecone.*"} == 1
          or dynamic_config_rejected{job=~".*bristlecone.*"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected a changed file, and may not start with it."
          runbook_url: docs/operate/runbook.md#bristleconefilerejected

      - alert: BristleconeAuditLogFailing
        expr: |
          sum by (job, instance) (
            increase(audit_calls_refused{job=~".*bristlecone.*", reason="write_failed"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses audited work, because it cannot write its audit log."
          runbook_url: docs/operate/runbook.md#bristleconeauditlogfailing

      - alert: BristleconeAuditLogTooSmall
        expr: increase(audit_files_deleted_early{job=~".*bristlecone.*"}[6h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} holds less than a day."
          runbook_url: docs/operate/runbook.md#bristleconeauditlogtoosmall

      - alert: BristleconeAuditRecordsLost
        expr: |
          sum by (job, instance) (
            increase(audit_records_dropped{job=~".*bristlecone.*", kind="administrative"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost audit records of administrative calls."
          runbook_url: docs/operate/runbook.md#bristleconeauditrecordslost

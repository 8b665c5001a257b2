# The alerts of docs/operations.md. The chart replaces {} with a selector for the release's pods.
BristleconeQuorumLost:
  expr: min(cluster_quorum_lost{}) == 1
  for: 30s
  severity: critical
  summary: No node sees a quorum for every group.
BristleconeDown:
  expr: absent(cluster_quorum_lost{})
  for: 2m
  severity: critical
  summary: No node can be scraped.
BristleconeShardCannotCommit:
  expr: max(shards_unable_to_commit{}) > 0
  for: 2m
  severity: critical
  summary: A shard has a leader, but cannot commit.
BristleconeNoRedundancy:
  expr: max(cluster_failures_tolerated{}) == 0
  for: 15m
  severity: critical
  summary: The next failure is an outage.
BristleconeBackupOverdue:
  expr: max(backup_overdue{}) == 1
  for: 10m
  severity: critical
  summary: Backups are behind their schedule. Run `bristlecone backup status`.
BristleconeNodeCutOff:
  expr: cluster_quorum_lost{} == 1
  for: 2m
  severity: warning
  summary: This node cannot reach a quorum.
BristleconeUnderReplicated:
  expr: max(cluster_under_replicated_groups{}) > 0
  for: 30m
  severity: warning
  summary: A group lacks a replica. Bring a node back, or replace it.
BristleconeDiskHalfFull:
  expr: storage_free_bytes{} < storage_disk_bytes{}
  for: 15m
  severity: warning
  summary: The disk is more than half full.
BristleconeArchivalBehind:
  expr: max(archival_oldest_age_seconds{}) > 900
  for: 15m
  severity: warning
  summary: Archival is failing or behind, so closed runs pile up on disk. Run `bristlecone archive status`.
BristleconeBackupGap:
  expr: sum(increase(backup_gaps{}[1h])) > 0
  for: 0s
  severity: warning
  summary: Continuous backup was interrupted, so some time has no restore points.
BristleconeHeld:
  expr: max(cluster_held{}) == 1
  for: 30m
  severity: warning
  summary: A restored cluster runs no workflows until `bristlecone cluster resume`.
BristleconeReplicasDisputed:
  expr: max(replica_check_disputed_groups{}) > 0
  for: 5m
  severity: critical
  summary: Replicas differ, and no majority agrees, so none of them can be repaired.
BristleconeNodeRepaired:
  expr: repairs_recent{} > 0 or repair_in_progress{} == 1
  for: 5m
  severity: warning
  summary: The node had to repair itself. Check its disk and memory.

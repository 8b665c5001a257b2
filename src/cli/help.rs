//! The examples and exit codes that follow the options in `--help`.

pub(super) const MAIN: &str = "\
These commands run and operate the server. To start, list and signal workflows, or to manage namespaces and schedules,
use the `temporal` CLI, which works unmodified. To install it, see https://docs.temporal.io/cli#install

Examples:
  # Run a development server on 127.0.0.1:7233
  bristlecone start-dev

  # Create a cluster and show its status
  bristlecone start --data-dir n1 --bootstrap
  bristlecone cluster status

Exit codes:
  0  Success
  1  The command failed, or its arguments are invalid
  2  The command found problems, or completed only in part
  3  A running node stopped because of a fatal error
  4  The cluster has lost a quorum

Commands whose help begins with \"Unstable\" or \"Preview\" may change in any release.
See docs/reference/stability.md.";

pub(super) const START: &str = "\
Examples:
  # Create a cluster
  bristlecone start --data-dir n1 --bootstrap

  # Add a second node on the same machine
  bristlecone start --data-dir n2 --listen 127.0.0.1:7333 --join 127.0.0.1:7234

  # Or run the same command on three machines, which then create one cluster
  bristlecone start --config node.toml --bootstrap-expect 3 --join a:7234,b:7234,c:7234

  # Read the settings from a file
  bristlecone start --config node.toml

Exit codes:
  0    The node shut down gracefully
  1    The node failed to start
  3    The node stopped because of a fatal error
  130  Ctrl-C interrupted the shutdown";

pub(super) const START_DEV: &str = "\
Examples:
  # Run in memory on 127.0.0.1:7233
  bristlecone start-dev

  # Persist data, and create a namespace and a search attribute
  bristlecone start-dev -f dev-data -n orders --search-attribute CustomerId=Keyword

  # Run in memory on port 7300, as an SDK's time-skipping test environment does
  bristlecone 7300";

pub(super) const MIGRATE: &str = "\
Examples:
  # See what would be migrated, and start copying
  bristlecone migrate plan --namespace orders --temporal-address temporal:7233
  bristlecone migrate start --namespace orders --temporal-address temporal:7233 --wait

  # Once all clients and workers use this cluster's address, cut over
  bristlecone migrate verify --namespace orders
  bristlecone migrate cutover --namespace orders

  # Once you are sure that you will not go back, lock the namespace in Temporal
  bristlecone migrate lock --namespace orders --temporal-address temporal:7233

Exit codes:
  0  Success
  1  The command failed
  2  There are blockers, a copy differs, the cutover was aborted, or the lock is incomplete";

pub(super) const BACKUP: &str = "\
Examples:
  # Show the backups in a bucket, and the times that can be restored
  bristlecone backup list --from s3://backups/prod

  # Read and replay the newest restore point
  bristlecone backup verify --from s3://backups/prod --key-file backup.key

  # Show what keeping one week would delete
  bristlecone backup prune --from s3://backups/prod --keep 7d --dry-run

Exit codes:
  0  Success
  1  The command failed
  2  A backup is corrupt or incomplete (list, verify), or was pruned only in part (prune)";

pub(super) const CLUSTER: &str = "\
Examples:
  # Show the status of a remote cluster
  bristlecone cluster status --address 10.0.0.1:7233

  # Move leadership off a node for maintenance, then allow it back
  bristlecone cluster drain n2
  bristlecone cluster undrain n2

Exit codes:
  0  Success
  1  The command failed
  2  The cluster is unhealthy (status, health), or the change is still in progress (drain, leave, rebalance)
  4  The cluster has lost a quorum (status, health)";

pub(super) const CLUSTER_INVITE: &str = "\
Examples:
  # Save the settings for Compose's env_file, or for /etc/bristlecone/environment on the new machine
  bristlecone cluster invite > join.env";

pub(super) const CLUSTER_TOKEN: &str = "\
Examples:
  # Create the token for a new cluster, and give it to every node
  bristlecone cluster token generate > join-token
  bristlecone start --data-dir n1 --bootstrap --join-token-file join-token

  # Let nodes join a running cluster during the next hour
  bristlecone cluster token create --ttl 1h";

pub(super) const CLUSTER_CA: &str = "\
Examples:
  # Lock out a compromised node
  bristlecone cluster remove n3 --force
  bristlecone cluster ca rotate

Exit codes:
  0  Success
  1  The command failed
  2  A rotation is still in progress";

pub(super) const CLUSTER_STATUS: &str = "\
Columns:
  LEADS   Number of Raft groups that the node leads
  FREE    Free space on the node's data disk
  SEEN    When the node at --address last received data from the node
  LIVE    Number of the group's voters that respond and can vote
  SPARE   Number of voters that may still fail before the group loses its quorum
  BEHIND  Number of log entries by which the group's slowest replica lags its leader
  A dash means that there is no value, or that it is unknown.
  With more than 16 shards, only those that need attention are listed. `shard list` shows all of them.

Examples:
  bristlecone cluster status --watch
  bristlecone cluster status --watch --interval 10s -o json >> status.jsonl
  bristlecone cluster status --address 10.0.0.1:7233,10.0.0.2:7233 -o json

Exit codes:
  0  The cluster is healthy
  1  The status could not be fetched
  2  The cluster is unhealthy, but every group has a quorum
  4  A group has lost its quorum";

pub(super) const ARCHIVE_STATUS: &str = "\
Examples:
  bristlecone archive status
  bristlecone archive status --namespace orders -o json

Exit codes:
  0  Archival works
  1  The status could not be fetched
  2  Archival is failing, or a shard did not report its backlog";

pub(super) const CLUSTER_HEALTH: &str = "\
Examples:
  # Wait until the cluster is healthy
  until bristlecone cluster health 2>/dev/null; do sleep 1; done

Exit codes:
  0  The cluster is healthy
  1  The status could not be fetched
  2  The cluster is unhealthy, which includes a restart in progress, but every group has a quorum
  4  A group has lost its quorum";

pub(super) const CLUSTER_VERIFY: &str = "\
Examples:
  # Compare all replicas after a node had a hardware fault
  bristlecone cluster verify

Exit codes:
  0  All replicas are equal
  1  The check could not be completed
  2  Replicas differ, or some were down or lagging";

pub(super) const CLUSTER_ERASE_DELETED: &str = "\
Examples:
  # Erase what has been deleted so far
  bristlecone cluster erase-deleted

Exit codes:
  0  Every member has finished
  1  Some members have not finished in time, or the command failed";

pub(super) const CLUSTER_REPAIR_CLOCK: &str = "\
Examples:
  # See how far the cluster's time is ahead, and which runs that affects
  bristlecone cluster repair-clock --dry-run

Exit codes:
  0  The time is repaired or needs no repair, or the dry run succeeded
  1  The repair was refused or failed
  2  The repair did not finish in time";

pub(super) const CLUSTER_JOIN: &str = "\
Examples:
  # Add the node at 10.0.0.4 to the cluster that 10.0.0.1 belongs to
  bristlecone cluster join --address 10.0.0.4:7233 10.0.0.1:7234";

pub(super) const CLUSTER_DRAIN: &str = "\
Examples:
  bristlecone cluster drain n2

Exit codes:
  0  The node leads no groups
  1  The command failed
  2  The node still led some groups at the timeout";

pub(super) const CLUSTER_LEAVE: &str = "\
Examples:
  bristlecone cluster leave n3 --timeout 30m

Exit codes:
  0  The node has left the cluster
  1  The command failed
  2  The node still had replicas at the timeout";

pub(super) const CLUSTER_REMOVE: &str = "\
Examples:
  # Replace a machine that is permanently lost
  bristlecone start --data-dir n4 --listen 127.0.0.1:7533 --join 127.0.0.1:7234
  bristlecone cluster remove n3";

pub(super) const CLUSTER_REBALANCE: &str = "\
Examples:
  # See what is left to do after adding nodes, and wait for it
  bristlecone cluster rebalance --dry-run
  bristlecone cluster rebalance

  # Keep shards where they are during a busy hour
  bristlecone cluster rebalance --freeze
  bristlecone cluster rebalance --unfreeze

Exit codes:
  0  The cluster is balanced, or --dry-run, --freeze or --unfreeze succeeded
  1  The command failed
  2  The cluster was not balanced at the timeout, or balancing is frozen and has steps left";

pub(super) const CLUSTER_CONFIGURE: &str = "\
Examples:
  # Show the settings
  bristlecone cluster configure

  # Survive the loss of any two nodes
  bristlecone cluster configure --replication-factor 5

  # Run leaders and brokers near the workers, and wait longer for an unreachable node
  bristlecone cluster configure --preferred-region west --rebuild-after 30m";

pub(super) const SHARD_LIST: &str = "\
Columns:
  LIVE    Number of the shard's voters that respond and can vote
  DATA    Estimated size of the shard's rows on its leader
  LOAD    Share of recent time in which the shard was busy
  CHANGE  The split or move in progress

Examples:
  bristlecone shard list
  bristlecone shard describe 2";

pub(super) const SHARD_SPLIT: &str = "\
Examples:
  # Prepare for a load that will start suddenly
  bristlecone shard split 2";

pub(super) const SHARD_MOVE: &str = "\
Examples:
  bristlecone shard move 2 --from n1 --to n4

Exit codes:
  0  The replica has moved
  1  The move was rejected or aborted, or the command failed
  2  The replica was still moving at the timeout";

pub(super) const STANDBY: &str = "\
Examples:
  # Run a standby of one node
  bristlecone start --data-dir standby --bootstrap --standby-of s3://bucket/backups

  # Fail over to it. See docs/operate/standby.md
  bristlecone standby status
  bristlecone cluster take-over";

pub(super) const CLUSTER_RECOVER: &str = "\
Examples:
  # Report what can be recovered from one of three disks
  bristlecone cluster recover --data-dir n1

  # The same for two of five disks, using the backups for the shards that are on neither disk
  bristlecone cluster recover --data-dir n1 --data-dir n2 --from s3://bucket/backups

  # Start a new cluster from one disk
  bristlecone cluster recover --data-dir n1 --to recovered --confirm
  bristlecone backup restore --from file://$PWD/recovered --data-dir n1-new
  bristlecone start --data-dir n1-new --bootstrap
  bristlecone cluster take-over";

pub(super) const CLUSTER_UPGRADE_STATUS: &str = "\
Columns:
  MIN, MAX  The feature levels that the node supports, or last reported if it does not respond
  LOCKED    The feature level that a version must support to start on the node's data directory

Exit codes:
  0  The upgrade can be finalized, or there is nothing to finalize
  1  The status could not be fetched
  2  The upgrade cannot be finalized, because a member is not ready";

pub(super) const ARCHIVE_VERIFY: &str = "\
Examples:
  bristlecone archive verify --from s3://bucket/archive
  bristlecone archive verify --from file:///srv/archive --namespace orders -o json

Exit codes:
  0  The archive is intact
  1  The archive could not be read
  2  An object is corrupt or missing";

pub(super) const ARCHIVE_DELETE: &str = "\
Examples:
  bristlecone archive delete --from s3://bucket/archive -n orders -w order-17 --all-runs --dry-run
  bristlecone archive delete --from s3://bucket/archive -n orders -w order-17 --all-runs

Exit codes:
  0  Success
  1  The archive has no such run, or the command failed and can be repeated";

pub(super) const ARCHIVE_RELOCATE: &str = "\
Examples:
  # Use the replica of a bucket
  bristlecone archive relocate --from s3://east/archive --to s3://west/archive

  # Start an empty archive after the directory was lost
  bristlecone archive relocate --from file:///srv/archive --to file:///srv/archive --allow-empty";

pub(super) const ARCHIVE_EXPORT: &str = "\
Examples:
  # Print the history of a workflow's last run
  bristlecone archive export --from s3://bucket/archive -n orders -w order-17 > history.json

  # Write the histories of failed workflows to a directory
  bristlecone archive export --from s3://bucket/archive -n orders --dir failed -q 'ExecutionStatus = \"Failed\"'

Exit codes:
  0  Success
  1  The command failed
  2  Some histories are corrupt or missing, and the others were exported";

pub(super) const VISIBILITY: &str = "\
Examples:
  bristlecone visibility verify
  bristlecone visibility rebuild --namespace orders

Exit codes:
  0  The index is consistent
  1  The command failed
  2  The index has inconsistencies (verify), or some could not be repaired (rebuild)";

pub(super) const NAMESPACE: &str = "\
To create, list, update or delete namespaces, use `temporal operator namespace`.

Examples:
  bristlecone namespace usage
  bristlecone namespace list-defaults -n shop
  bristlecone namespace soft-delete -n shop
  bristlecone namespace undelete -n shop";

pub(super) const TASK_QUEUE: &str = "\
To see a queue's pollers or to set its rate limits, use `temporal task-queue`.";

pub(super) const TASK_QUEUE_LIMIT: &str = "\
Examples:
  # At most 50 running activities, 5 for each fairness key, but 20 for the key acme
  bristlecone task-queue limit set -n shop -t exports --max 50 --per-key 5 --key acme=20

  # See what is running, and why tasks wait
  bristlecone task-queue limit describe -n shop -t exports

  bristlecone task-queue limit unset -n shop -t exports --key acme
  bristlecone task-queue limit unset -n shop -t exports --all

Exit codes:
  0  Success
  1  The command failed
  2  A queue's broker did not respond, or is waiting for a shard (describe and list)";

pub(super) const WORKFLOW: &str = "\
To start, list, signal or terminate workflows, use `temporal workflow`.";

pub(super) const WORKFLOW_RESTORE: &str = "\
Examples:
  # Restore a workflow as it was before it was deleted
  bristlecone workflow restore --from-backup s3://bucket/backups --at 2026-03-14T09:26:00Z -w order-7

  # Restore a deleted namespace
  bristlecone workflow restore --from-backup s3://bucket/backups --at 2026-03-14T09:26:00Z -n orders --all

  # Restore a run whose retention has ended
  bristlecone workflow restore --from-archive s3://bucket/archive -w order-7

  # Restore a workflow and its child from their histories
  bristlecone workflow restore --from-history order-7.json order-7-payment.json

Exit codes:
  0  Everything was restored, or already existed
  1  The command failed. Run it again to continue
  2  Some runs or schedules cannot be restored";

pub(super) const WORKFLOW_LIMIT: &str = "\
Examples:
  # At most 10 exports at a time, and at most 50 workflows of any type for each fairness key
  bristlecone workflow limit set -n shop --type Export --max 10
  bristlecone workflow limit set -n shop --all-types --per-key 50

  # See how many workflows are running, and how many are in the start queue
  bristlecone workflow limit list -n shop
  bristlecone workflow limit describe -n shop --type Export

  bristlecone workflow limit unset -n shop --type Export --all

Exit codes:
  0  Success
  1  The command failed
  2  The broker did not respond, or is counting the running workflows (describe and list)";

pub(super) const RETENTION: &str = "\
Examples:
  # A week for closed runs, but a day for completed ones and 90 days for failed ones
  bristlecone retention set -n shop --default 7d completed=1d failed=90d

  bristlecone retention describe -n shop
  bristlecone retention unset -n shop completed

  # Undo a shorter retention that was set with Temporal's tools, before it deletes any runs
  bristlecone retention undo -n shop";

pub(super) const DOCTOR: &str = "\
Examples:
  # Check every node, and write a file to attach to a bug report
  bristlecone doctor --address n1.example.com:7233 --bundle support.tar.gz

  # Find out why a node does not start
  bristlecone doctor --data-dir /var/lib/bristlecone -- --config node.toml

Exit codes:
  0  No check failed; there may be warnings
  1  No node could be queried, or the bundle could not be written
  2  A check failed
  4  The cluster has lost a quorum";

pub(super) const AUTH: &str = "\
Examples:
  # Check which roles a key or a JWT has
  TEMPORAL_API_KEY=$(cat admin-key) bristlecone auth whoami

  bristlecone auth key list
  bristlecone auth key revoke 3f2a9c0d1e4b5a67";

pub(super) const AUTH_KEY_CREATE: &str = "\
Examples:
  # A key for the workers and clients of one namespace
  bristlecone auth key create orders-worker --namespace orders --role write > worker.key

  # A key with which Prometheus can read the metrics
  bristlecone auth key create prometheus --cluster --role read --ttl 365d";

pub(super) const CERT: &str = "\
Examples:
  # Create everything for a cluster of three nodes
  bristlecone cert init --dir certs --host n1.example.com,n2.example.com,n3.example.com

  # Issue a certificate for a worker
  bristlecone cert issue-client orders-worker --dir certs

  # Renew the server certificate
  bristlecone cert issue-server --dir certs --force";

pub(super) const CERT_DESCRIBE: &str = "\
Exit codes:
  0  All certificates are within their validity period
  1  A file could not be read
  2  A certificate has expired, expires soon, or is not valid yet";

pub(super) const CONFIG_VALIDATE: &str = "\
Examples:
  bristlecone config validate node.toml dynamic.yaml
  bristlecone config validate --set limit.blobSize.error=1048576

Exit codes:
  0  No errors or warnings
  1  Errors: a node would not start
  2  Warnings: a node would start, but probably not as intended";

pub(super) const BENCH: &str = "\
Examples:
  # Measure the throughput of workflows with one activity
  bristlecone bench activity --count 10000

  # Measure latency at a fixed rate
  bristlecone bench noop --rate 200 --address 10.0.0.1:7233,10.0.0.2:7233

Exit codes:
  0  All results were correct
  1  The benchmark could not run
  2  Some results were incorrect";

pub(super) const COMPLETION: &str = "\
Examples:
  source <(bristlecone completion bash)";

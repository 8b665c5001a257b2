//! How a node becomes a member of a cluster, and the checks that it may still run as that member.
//!
//! Startup calls these modules, and so does a standby when it is promoted. The nodes that create a cluster together are
//! its *first members*. A *seed* is an address in `--join`. Which members hold replicas of a Raft group is a separate
//! matter, handled by the reconciler.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `bootstrap` | Reads the node's identity, or obtains a new one. Read this first |
//! | `discovery` | Asks the seeds for their cluster, or agrees with them to create one |
//! | `joins` | The other side of discovery: responds to join requests |
//! | `founding` | Builds the initial metadata and Raft groups of a new cluster |
//! | `namespaces` | Creates the initial namespaces, and those in `--namespaces` |
//! | `restored_start` | The additional steps for a data directory that was restored from a backup |
//! | `second_cluster` | Stops a member that has lost its disk from creating another cluster |
//! | `earlier_backups` | Stops empty nodes from creating a cluster while `--backup-to` has backups |
//! | `copy_check` | Stops a process that runs on a copy of a member's disk |
//! | `feature_level` | Stops a version that is too old for the cluster from using the data directory |

pub(crate) mod bootstrap;
pub(crate) mod copy_check;
pub(crate) mod discovery;
pub(crate) mod earlier_backups;
pub(crate) mod feature_level;
pub(crate) mod founding;
pub(crate) mod joins;
pub(crate) mod namespaces;
pub(crate) mod restored_start;
pub(crate) mod second_cluster;

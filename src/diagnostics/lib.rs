//! Reports on the state of nodes and of the cluster, for the admin service, the CLI and a node's background loops.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`node`] | Builds this node's status report, fetches those of others, compares replicas, and erases data |
//! | [`cluster_status`] | Derives the cluster's state and problems from those reports, without any I/O |
//! | [`doctor`] | Measures disks, links and settings for `bristlecone doctor` |

pub mod cluster_status;
pub mod doctor;
pub mod node;

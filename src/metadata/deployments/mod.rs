//! Worker deployments: their rows, the routing that follows from them, and the rules for changing them.
//!
//! # Contract
//! A deployment and each of its versions is one row. A change to several of them is one entry, so a version's status
//! always agrees with its deployment's routing. The rules and messages are those of Temporal 1.31
//! (`service/worker/workerdeployment`).

mod index;
mod routing;

pub(super) use index::Deployments;
pub use index::{DeploymentEntry, NamespaceDeployments, VersionEntry};
pub use routing::{QueueRouting, is_in_ramp};

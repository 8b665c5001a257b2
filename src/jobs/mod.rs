//! Background jobs that run on top of the frontend and the router.

pub mod archival;
pub mod backup;
pub mod batch;
pub mod deployments;
pub mod namespace_deletion;
pub mod outbound;

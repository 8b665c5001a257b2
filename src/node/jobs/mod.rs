//! Background jobs that run on top of the router.

pub mod indexing;
pub mod namespace_deletion;
pub mod outbound;
pub mod workflow_limits;

//! The operator's side of a node: its status and measurements, operations on its groups, and the service that other
//! nodes call for all of these and for the engine.

pub mod cluster_status;
pub mod doctor;
pub mod node;
pub mod peer_service;

//! Moves a namespace from Temporal and back, and restores single workflows into a live cluster.
//!
//! # Contract
//! All traffic to Temporal goes through [`temporal::Temporal`], which the simulation replaces. [`plan`] only reads.

pub mod export;
pub mod job;
pub mod plan;
mod rename;
pub mod restore;
pub mod source;
pub mod temporal;
mod throttled;

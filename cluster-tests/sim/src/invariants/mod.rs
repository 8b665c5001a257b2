//! The promises that a run is held to, one file each.
//!
//! ```text
//! b1_durable.rs    what was acknowledged is there at the end      b2_histories.rs  contiguous, append-only
//! b2_replicas.rs   equal states at equal indexes                  b3_wakes.rs      everything ends, once it can
//! b2_listings.rs   rows behind listings follow from the runs      b3_rows.rs       one row for whatever waits
//! b4_once.rs       completions, starts, open runs                 b5_reads.rs      reads never go back
//! b4_schedules.rs  each time of a schedule once
//! b5_linear.rs     one order of all calls                         b6_timers.rs     never early, hardly late
//! b9_isolation.rs  namespaces are isolated                        b10_limits.rs    no input poisons a shard
//! replay.rs        the past decides the same again                b11_copies.rs    a copied disk does no harm
//! b12_stops.rs     an orderly stop strands no activity
//! ```

pub(crate) mod b10_limits;
pub(crate) mod b11_copies;
pub(crate) mod b12_stops;
pub mod b1_durable;
pub mod b2_histories;
pub mod b2_listings;
pub mod b2_replicas;
pub mod b3_rows;
pub mod b3_wakes;
pub mod b4_once;
pub mod b4_schedules;
pub mod b5_linear;
pub mod b5_reads;
pub mod b6_timers;
pub(crate) mod b9_isolation;
pub mod replay;

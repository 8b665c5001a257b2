//! Computes the next times that match a spec, so that a user can preview them before saving a schedule.

use alloc::vec::Vec;

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleSpec};
use bristlecone_proto::time::UnixNanos;

use super::{Spec, canonical_spec};

const TIMES_MAX: usize = 5;
/// The search budget, in the units of work that `spec.rs` calls probes.
const PROBES: usize = 10_000;

/// Returns the first five times after `now`, without jitter, and whether the search ran out of its budget.
///
/// # Errors
/// `INVALID_ARGUMENT`, as in `CreateSchedule`, if the spec is invalid.
pub fn preview(spec: Option<ScheduleSpec>, now: UnixNanos) -> Result<(Vec<UnixNanos>, bool), Rejection> {
    let canonical = canonical_spec(&Schedule {
        spec,
        ..Schedule::default()
    })?;
    let spec = Spec::new(&ScheduleSpec {
        jitter: None,
        ..canonical
    })
    .map_err(reply::invalid_argument)?;
    // The preview has no jitter, so the seed is empty.
    let mut search = spec.after("", now, PROBES);
    let times = search.by_ref().take(TIMES_MAX).map(|next| next.nominal).collect();
    Ok((times, search.is_exhausted()))
}

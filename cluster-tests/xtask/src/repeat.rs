//! Repeats tests under CPU load, to show whether they depend on the speed of the machine.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::{hint, thread};

use anyhow::Result;

use crate::records::{Outcome, Records};

/// Calls `round` `count` times while every core is busy, or once and without load if there is no count.
///
/// Stops after a round in which a test has failed, because the next one would overwrite its log.
pub fn rounds(count: Option<NonZeroU32>, records: &Records, mut round: impl FnMut() -> Result<()>) -> Result<()> {
    let Some(count) = count else {
        return round();
    };

    let _load = keep_cores_busy()?;
    for number in 1..=count.get() {
        if records
            .outcomes()?
            .iter()
            .any(|record| record.outcome == Outcome::Failed)
        {
            break;
        }
        eprintln!("\n== round {number} of {count}, under load");
        round()?;
    }
    Ok(())
}

/// The load ends when the returned value is dropped.
fn keep_cores_busy() -> Result<Arc<()>> {
    let load = Arc::new(());
    for _ in 0..thread::available_parallelism()?.get() {
        let load = Arc::downgrade(&load);
        thread::spawn(move || {
            while load.strong_count() > 0 {
                hint::spin_loop();
            }
        });
    }
    Ok(load)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::records_in;

    fn rounds_run(count: u32, failing_round: u32) -> u32 {
        let directory = tempfile::tempdir().unwrap();
        let records = records_in(directory.path());
        let mut number = 0;
        rounds(NonZeroU32::new(count), &records, || {
            number += 1;
            let outcome = if number == failing_round {
                Outcome::Failed
            } else {
                Outcome::Passed
            };
            records.add(outcome, "unit", "a", "")
        })
        .unwrap();
        number
    }

    #[test]
    fn the_rounds_end_at_their_count_or_at_the_first_failure() {
        assert_eq!(rounds_run(0, 9), 1);
        assert_eq!(rounds_run(5, 9), 5);
        assert_eq!(rounds_run(5, 2), 2);
    }
}

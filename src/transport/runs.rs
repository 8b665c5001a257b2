//! Compares lists of runs, to distinguish a restart of a node from a copy of its data directory. `history.rs` calls it
//! during the handshake.
//!
//! # Contract
//! A *run* is one process of a node. It is not a workflow run. It has an incarnation, which counts the starts from the
//! data directory, a random boot id, and *ticks*: a persisted counter of the seconds that it has been running. A list
//! holds a node's latest runs, oldest first, with no gaps. The tick count of the last run is a lower bound, because
//! that run may have continued. The counts of earlier runs are final, because the next start read them from disk.
//!
//! All lists that come from one data directory agree. Lists from two copies disagree once both copies have run.

use bristlecone_proto::record::NodeRun;

/// How a process's runs conflict with the known runs of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Conflict {
    /// One of the process's runs has fewer ticks on its disk than the run is known to have reached. This proves that
    /// the disk is a copy.
    OlderCopy,
    /// The node has had a run that is missing from this process's list. This does not prove that this process is the
    /// copy: either data directory may be the original.
    Superseded,
}

/// Checks that `presented`, the list sent by a process, continues `known`. Runs older than the start of either list
/// cannot be checked and are accepted.
pub(super) fn continues(known: &[NodeRun], presented: &[NodeRun]) -> Result<(), Conflict> {
    let newest = |runs: &[NodeRun]| runs.last().map_or(0, |run| run.incarnation);
    if outran(known, presented) {
        Err(Conflict::OlderCopy)
    } else if newest(known) > newest(presented) || !agree(known, presented) {
        Err(Conflict::Superseded)
    } else {
        Ok(())
    }
}

/// Returns whether two lists can describe the same data directory, possibly at different times.
pub(super) fn agree(one: &[NodeRun], other: &[NodeRun]) -> bool {
    !outran(one, other) && !outran(other, one) && !missing(one, other) && !missing(other, one)
}

/// Returns whether two records describe the same run, regardless of their tick counts.
pub(super) fn is_same(one: &NodeRun, other: &NodeRun) -> bool {
    (one.incarnation, one.boot) == (other.incarnation, other.boot)
}

/// Returns whether a run has more ticks in `one` than its final count in `other`.
pub(super) fn outran(one: &[NodeRun], other: &[NodeRun]) -> bool {
    let Some((_, ended)) = other.split_last() else {
        return false;
    };
    one.iter()
        .any(|run| ended.iter().any(|ended| is_same(run, ended) && run.ticks > ended.ticks))
}

/// Returns whether `other` is missing a run of `one` within the range of incarnations that `other` covers.
fn missing(one: &[NodeRun], other: &[NodeRun]) -> bool {
    let (Some(first), Some(last)) = (other.first(), other.last()) else {
        return false;
    };
    let mut covered = one
        .iter()
        .filter(|run| (first.incarnation..=last.incarnation).contains(&run.incarnation));
    covered.any(|run| !other.iter().any(|listed| is_same(run, listed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(runs: &[(u64, u64, u64)]) -> Vec<NodeRun> {
        runs.iter()
            .map(|&(incarnation, boot, ticks)| NodeRun {
                incarnation,
                boot,
                ticks,
            })
            .collect()
    }

    #[test]
    fn restarts_continue_and_copies_do_not() {
        let known = runs(&[(3, 30, 9), (5, 50, 7)]);
        for (presented, verdict) in [
            (&[(3, 30, 9), (5, 50, 8)][..], Ok(())),
            (&[(3, 30, 9), (5, 50, 7), (9, 90, 0)], Ok(())),
            (&[(1, 10, 1), (3, 30, 9), (5, 50, 99), (6, 60, 2), (7, 70, 0)], Ok(())),
            // The list no longer reaches back to what is known.
            (&[(80, 1, 1), (81, 2, 0)], Ok(())),
            // Copied from a running node.
            (&[(3, 30, 9), (5, 50, 6), (6, 61, 0)], Err(Conflict::OlderCopy)),
            (&[(3, 30, 2), (99, 1, 0)], Err(Conflict::OlderCopy)),
            // Copied from a stopped node, and started less often, as often, or more often than the original.
            (&[(3, 30, 9), (4, 41, 0)], Err(Conflict::Superseded)),
            (&[(3, 30, 9), (5, 51, 0)], Err(Conflict::Superseded)),
            (&[(3, 30, 9), (999, 1, 0)], Err(Conflict::Superseded)),
            // Copied before the oldest known run.
            (&[(1, 10, 1), (2, 21, 0)], Err(Conflict::Superseded)),
        ] {
            assert_eq!(continues(&known, &runs(presented)), verdict, "{presented:?}");
        }
        assert_eq!(continues(&[], &known), Ok(()));
    }

    #[test]
    fn an_original_is_never_called_an_older_copy() {
        let original = runs(&[(5, 50, 70)]);
        let copy = runs(&[(5, 50, 7), (6, 61, 100)]);
        assert_eq!(continues(&copy, &original), Err(Conflict::Superseded));
        assert!(!agree(&copy, &original) && !agree(&original, &copy));
        assert!(
            agree(&runs(&[(5, 50, 7)]), &copy),
            "a node that has seen neither since the copy was made"
        );
    }
}

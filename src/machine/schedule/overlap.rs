//! Applies overlap policies to decide which buffered actions may start. An *action* is one start of a schedule's
//! workflow, and is *buffered* from when it is due until it starts. `advance.rs` carries out the resulting [`Plan`].

use alloc::vec::Vec;

use bristlecone_proto::record::ScheduleBuffered;
use bristlecone_proto::temporal::api::enums::v1::ScheduleOverlapPolicy as Policy;
use bristlecone_proto::temporal::api::schedule::v1::{ScheduleInfo, ScheduleState};

/// The decisions for all buffered actions.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Plan {
    /// Actions to start regardless of running workflows.
    pub overlapping: Vec<ScheduleBuffered>,
    /// The action to start because no workflow is running.
    pub exclusive: Option<ScheduleBuffered>,
    /// Actions that stay buffered until the running workflows close.
    pub kept: Vec<ScheduleBuffered>,
    /// The number of actions dropped.
    pub skipped: i64,
    /// Whether to cancel the running workflows.
    pub cancel: bool,
    /// Whether to terminate the running workflows.
    pub terminate: bool,
}

/// Returns the most workflows that a schedule may start for automatic actions (those from its spec) that are all due
/// together, as in a backfill. `info` gives its running workflows and buffered actions.
///
/// The result is 0 while the schedule is paused, and `usize::MAX` if it has no limit on its actions. Otherwise it is
/// the lower of the remaining actions and the number that the overlap policy starts.
pub fn automatic_starts_max(policy: Policy, state: &ScheduleState, info: &ScheduleInfo) -> usize {
    let if_idle = usize::from(info.running_workflows.is_empty());
    let by_policy = match policy {
        Policy::AllowAll | Policy::BufferAll => usize::MAX,
        Policy::Unspecified | Policy::Skip => if_idle,
        Policy::BufferOne | Policy::CancelOther | Policy::TerminateOther if info.buffer_size > 0 => 0,
        Policy::BufferOne => if_idle + 1,
        // Each action replaces the one before it, so only the last one starts.
        Policy::CancelOther | Policy::TerminateOther => 1,
    };
    match state {
        ScheduleState { paused: true, .. } => 0,
        ScheduleState {
            limited_actions: false, ..
        } => usize::MAX,
        ScheduleState { remaining_actions, .. } => by_policy.min(usize::try_from(*remaining_actions).unwrap_or(0)),
    }
}

/// Returns the action's own overlap policy or, if it has none, the schedule's current one.
pub(super) fn policy(start: &ScheduleBuffered, default: Policy) -> Policy {
    match start.overlap_policy() {
        Policy::Unspecified if default == Policy::Unspecified => Policy::Skip,
        Policy::Unspecified => default,
        policy => policy,
    }
}

/// Decides what to do with each buffered action, given whether a workflow is running.
pub(super) fn plan(buffered: &[ScheduleBuffered], is_running: bool, default: Policy) -> Plan {
    let mut plan = Plan::default();
    for start in buffered {
        let policy = policy(start, default);
        if policy == Policy::AllowAll {
            plan.overlapping.push(*start);
            continue;
        }
        if !is_running && plan.exclusive.is_none() {
            plan.exclusive = Some(*start);
            continue;
        }
        match policy {
            Policy::BufferAll => plan.kept.push(*start),
            Policy::BufferOne if plan.kept.is_empty() => plan.kept.push(*start),
            Policy::CancelOther | Policy::TerminateOther if !is_running => {
                // This action would cancel or terminate an earlier action that has not started yet, so start it instead
                // of the earlier one.
                plan.exclusive = Some(*start);
            }
            Policy::CancelOther => {
                plan.cancel = true;
                plan.kept.push(*start);
            }
            Policy::TerminateOther => {
                plan.terminate = true;
                plan.kept.push(*start);
            }
            Policy::Skip | Policy::BufferOne | Policy::Unspecified | Policy::AllowAll => plan.skipped += 1,
        }
    }
    if plan.cancel || plan.terminate {
        // Drop the overlapping actions, which would be canceled or terminated along with the running workflows.
        plan.overlapping.clear();
    }
    plan
}

/// Plans while the status of the running workflows is unknown. Only `AllowAll` actions start, and only if no buffered
/// action might cancel or terminate them.
pub(super) fn plan_while_unknown(buffered: &[ScheduleBuffered], default: Policy) -> Plan {
    let ends_others =
        |start: &ScheduleBuffered| matches!(policy(start, default), Policy::CancelOther | Policy::TerminateOther);
    if buffered.iter().any(ends_others) {
        return Plan {
            kept: buffered.to_vec(),
            ..Plan::default()
        };
    }
    let (overlapping, kept) = buffered
        .iter()
        .partition(|start| policy(start, default) == Policy::AllowAll);
    Plan {
        overlapping,
        kept,
        ..Plan::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bristlecone_proto::time::timestamp;

    fn buffered(policies: &[Policy]) -> Vec<ScheduleBuffered> {
        let start = |(at, policy): (usize, &Policy)| ScheduleBuffered {
            nominal_time: Some(timestamp(at as i64)),
            overlap_policy: (*policy).into(),
            ..ScheduleBuffered::default()
        };
        policies.iter().enumerate().map(start).collect()
    }

    /// Returns the buffer indexes of the overlapping, exclusive and kept actions, and the number skipped.
    fn outcome(policies: &[Policy], is_running: bool) -> (Vec<i32>, Option<i32>, Vec<i32>, i64) {
        let plan = plan(&buffered(policies), is_running, Policy::Skip);
        let place = |start: &ScheduleBuffered| start.nominal_time.expect("it is set").nanos;
        (
            plan.overlapping.iter().map(place).collect(),
            plan.exclusive.as_ref().map(place),
            plan.kept.iter().map(place).collect(),
            plan.skipped,
        )
    }

    #[test]
    fn plans_each_policy_with_and_without_running_workflow() {
        use Policy::*;
        let of = |overlapping: &[i32], exclusive, kept: &[i32], skipped| {
            (overlapping.to_vec(), exclusive, kept.to_vec(), skipped)
        };
        assert_eq!(outcome(&[Unspecified, Skip], false), of(&[], Some(0), &[], 1));
        assert_eq!(outcome(&[Skip, Skip], true), of(&[], None, &[], 2));
        assert_eq!(outcome(&[BufferOne; 3], false), of(&[], Some(0), &[1], 1));
        assert_eq!(outcome(&[BufferOne; 3], true), of(&[], None, &[0], 2));
        assert_eq!(outcome(&[BufferAll; 3], false), of(&[], Some(0), &[1, 2], 0));
        assert_eq!(outcome(&[CancelOther; 3], false), of(&[], Some(2), &[], 0));
        assert_eq!(outcome(&[CancelOther; 2], true), of(&[], None, &[0, 1], 0));
        assert_eq!(outcome(&[AllowAll, Skip, AllowAll], true), of(&[0, 2], None, &[], 1));
    }

    /// Returns how many of five actions that are due together start, if each workflow closes before the next plan.
    fn starts(policy: Policy, mut is_running: bool) -> usize {
        let mut waiting = buffered(&[policy; 5]);
        let mut starts = 0;
        while !waiting.is_empty() {
            let plan = plan(&waiting, is_running, policy);
            starts += plan.overlapping.len() + usize::from(plan.exclusive.is_some());
            waiting = plan.kept;
            is_running = false;
        }
        starts
    }

    #[test]
    fn the_most_automatic_starts_are_those_of_the_plan() {
        use Policy::*;
        let state = ScheduleState {
            limited_actions: true,
            remaining_actions: 5,
            ..ScheduleState::default()
        };
        for policy in [
            Unspecified,
            Skip,
            BufferOne,
            BufferAll,
            CancelOther,
            TerminateOther,
            AllowAll,
        ] {
            for is_running in [false, true] {
                let running_workflows = Vec::from_iter(is_running.then(Default::default));
                let info = ScheduleInfo {
                    running_workflows,
                    ..ScheduleInfo::default()
                };
                let most = automatic_starts_max(policy, &state, &info);
                assert_eq!(most, starts(policy, is_running), "{policy:?}, running: {is_running}");
            }
        }
    }

    #[test]
    fn a_pause_the_action_limit_and_a_full_buffer_bound_automatic_starts() {
        let most = |policy, state: &ScheduleState, buffer_size| {
            automatic_starts_max(
                policy,
                state,
                &ScheduleInfo {
                    buffer_size,
                    ..ScheduleInfo::default()
                },
            )
        };
        let limited = ScheduleState {
            limited_actions: true,
            remaining_actions: 1,
            ..ScheduleState::default()
        };
        assert_eq!(most(Policy::BufferOne, &limited, 0), 1);
        assert_eq!(most(Policy::BufferOne, &limited, 1), 0);
        assert_eq!(
            most(
                Policy::AllowAll,
                &ScheduleState {
                    remaining_actions: -1,
                    ..limited.clone()
                },
                0
            ),
            0
        );
        assert_eq!(
            most(
                Policy::AllowAll,
                &ScheduleState {
                    paused: true,
                    ..limited
                },
                0
            ),
            0
        );
        assert_eq!(most(Policy::Skip, &ScheduleState::default(), 0), usize::MAX);
    }

    #[test]
    fn only_allow_all_starts_while_status_is_unknown() {
        use Policy::*;
        let known = buffered(&[Skip, AllowAll, BufferOne]);
        let plan = plan_while_unknown(&known, Skip);
        assert_eq!(
            (plan.overlapping, plan.kept),
            (known[1..2].to_vec(), [known[0], known[2]].to_vec())
        );
        let known = buffered(&[CancelOther, AllowAll]);
        assert_eq!(
            plan_while_unknown(&known, Skip),
            Plan {
                kept: known.clone(),
                ..Plan::default()
            }
        );
    }

    #[test]
    fn cancel_and_terminate_suppress_overlapping_starts() {
        use Policy::*;
        let cancel = plan(&buffered(&[CancelOther, AllowAll]), true, Skip);
        assert!(cancel.cancel && !cancel.terminate && cancel.overlapping.is_empty());
        let both = plan(&buffered(&[CancelOther, TerminateOther]), true, Skip);
        assert!(both.cancel && both.terminate);
        assert!(!plan(&buffered(&[TerminateOther]), false, Skip).terminate);
        assert!(plan(&buffered(&[Unspecified]), true, TerminateOther).terminate);
    }
}

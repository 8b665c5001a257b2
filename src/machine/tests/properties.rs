//! Property tests that apply random operations to a few entities. Nothing may panic, the invariants must hold after
//! each operation, and every workflow must eventually finish. `PROPTEST_CASES` sets the number of sequences.

mod shell;
mod world;

use std::collections::BTreeSet;

use bristlecone_proto::temporal::api::enums::v1::EventType;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, TestRunner};

use world::World;
use world::ops::{Cmd, Op, StartOptions, ops, ops_with_nexus};

proptest! {
    #![proptest_config(Config { max_shrink_iters: 4_000, failure_persistence: None, ..Config::default() })]

    #[test]
    fn random_operations_keep_invariants_and_terminate(ops in ops(80)) {
        let mut world = World::default();
        for op in &ops {
            world.apply(op);
        }
        world.quiesce();
    }

    #[test]
    fn staged_resets_and_cold_rows_keep_invariants(ops in ops_with_nexus(60)) {
        let mut world = World::with_large_runs();
        for op in &ops {
            world.apply(op);
        }
        world.quiesce();
    }

    #[test]
    fn nexus_operations_keep_invariants_and_terminate(ops in ops_with_nexus(60)) {
        let mut world = World::default();
        for op in &ops {
            world.apply(op);
        }
        world.quiesce();
    }
}

proptest! {
    // Each case imports every run many times.
    #![proptest_config(Config { cases: Config::default().cases / 4, failure_persistence: None, ..Config::default() })]

    #[test]
    fn copies_equal_their_source_and_terminate_after_a_cutover(
        ops in ops_with_nexus(60),
        period in 1..6_usize,
        has_large_runs in any::<bool>(),
    ) {
        let mut world = if has_large_runs { World::with_large_runs() } else { World::default() };
        let mut copy = world.destination();
        for (round, ops) in ops.chunks(period).enumerate() {
            for op in ops {
                world.apply(op);
            }
            world.copy_to(&mut copy, round % 2 == 1);
        }
        world.cut_over(copy);
        world.quiesce();
    }
}

/// Regression test: a child is paused before its first workflow task, and its parent closes in the meantime.
#[test]
fn paused_child_starts_after_its_parent_closes() {
    let options = StartOptions::default();
    let child = Cmd::Child {
        workflow: 2,
        policy: 3,
        reuse: 4,
        run_timeout_s: 0,
        retries: false,
    };
    let mut world = World::default();
    for op in [
        Op::Start {
            workflow: 2,
            request: 0,
            conflict: 0,
            reuse: 0,
            options,
        },
        Op::Work {
            which: 0,
            commands: vec![child],
            force: false,
            sticky: false,
        },
        Op::Exchange,
        Op::Operate { workflow: 2, what: 6 },
    ] {
        world.apply(&op);
    }
    world.quiesce();
}

/// Checks the generator's coverage: together, the operations must produce every supported event type.
#[test]
fn the_operations_reach_every_kind_of_event() {
    use EventType as E;
    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeSet::new();
    for _ in 0..150 {
        let ops = ops(120)
            .new_tree(&mut runner)
            .expect("the strategy has no filters")
            .current();
        let mut world = World::default();
        for op in &ops {
            world.apply(op);
        }
        world.quiesce();
        seen.extend(world.event_types());
    }
    let unseen = |first: i32, last: i32| {
        (first..=last)
            .filter_map(|number| E::try_from(number).ok())
            .filter(|kind| !seen.contains(kind))
    };
    // Expect every type up to `ExternalWorkflowExecutionSignaled`, plus the later types listed here.
    let expected = [
        E::WorkflowPropertiesModified,
        E::WorkflowExecutionOptionsUpdated,
        E::WorkflowExecutionUpdateAdmitted,
        E::WorkflowExecutionUpdateAccepted,
        E::WorkflowExecutionUpdateCompleted,
        E::WorkflowExecutionPaused,
        E::WorkflowExecutionUnpaused,
    ];
    let last = E::ExternalWorkflowExecutionSignaled as i32;
    let missing: Vec<E> = unseen(1, last)
        .chain(expected.into_iter().filter(|kind| !seen.contains(kind)))
        .collect();
    assert!(missing.is_empty(), "never seen: {missing:?}");
}

//! The random operations and their strategies. They use small values, so that failures shrink well.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

/// The number of workflow ids. It is small, so that operations often hit the same workflow.
pub const WORKFLOWS: u8 = 4;

#[derive(Debug, Clone)]
pub enum Op {
    Start {
        workflow: u8,
        request: u8,
        conflict: i32,
        reuse: i32,
        options: StartOptions,
    },
    SignalWithStart {
        workflow: u8,
        request: u8,
    },
    Signal {
        workflow: u8,
        request: u8,
    },
    RequestCancel {
        workflow: u8,
    },
    Terminate {
        workflow: u8,
    },
    ResetSticky {
        workflow: u8,
    },
    Update {
        workflow: u8,
        update: u8,
    },
    UpdateWithStart {
        workflow: u8,
        update: u8,
        request: u8,
        conflict: i32,
    },
    /// Resets the current run, or a `former` one, to its `point`-th valid reset point.
    Reset {
        workflow: u8,
        point: u8,
        request: u8,
        former: bool,
    },
    /// Pauses, unpauses or resets all activities, or pauses, unpauses or changes the options of the workflow.
    Operate {
        workflow: u8,
        what: u8,
    },
    /// Sets or removes the namespace's workflow rule.
    Rule {
        what: u8,
    },
    /// Starts the `which`-th waiting workflow task. With `again`, reuses the previous poll's request id.
    PollWorkflow {
        which: u8,
        again: bool,
    },
    CompleteWorkflow {
        which: u8,
        commands: Vec<Cmd>,
        force: bool,
        return_next: bool,
        sticky: bool,
    },
    /// Starts a workflow task and completes it immediately.
    Work {
        which: u8,
        commands: Vec<Cmd>,
        force: bool,
        sticky: bool,
    },
    FailWorkflow {
        which: u8,
    },
    UndoWorkflow {
        workflow: u8,
    },
    StickyUnavailable {
        workflow: u8,
    },
    PersistTaskStart {
        workflow: u8,
    },
    PollActivity {
        which: u8,
        again: bool,
    },
    UndoActivity {
        which: u8,
    },
    EndActivity {
        which: u8,
        how: End,
        by_id: bool,
    },
    /// Starts an activity task and responds to it immediately.
    WorkActivity {
        which: u8,
        how: End,
    },
    /// Reports on the `which`-th Nexus operation that was ever pending. For a completion, `is_cancel` means canceled.
    ReportNexus {
        which: u8,
        report: Report,
        is_cancel: bool,
        attempt: i32,
    },
    /// Advances time and wakes the entities that are due.
    AdvanceTime {
        ms: u32,
    },
    /// Advances time to the earliest deadline and wakes the entities that are due.
    NextDeadline,
    Wake {
        workflow: u8,
    },
    /// Delivers an outbox message. Its reply stays in flight until [`Op::DeliverReply`].
    Deliver {
        which: u8,
    },
    DeliverReply {
        which: u8,
    },
    /// Refuses every deliverable message because of a quota.
    Refuse,
    /// Drops a reply that is in flight.
    LoseReply {
        which: u8,
    },
    DuplicateReply {
        which: u8,
    },
    /// Delivers every deliverable message and its reply.
    Exchange,
    FailOver,
    PurgeRun {
        workflow: u8,
    },
    InvalidInput {
        workflow: u8,
        kind: u8,
        about_current: bool,
    },
}

/// The options of a workflow start.
#[derive(Debug, Clone, Default)]
pub struct StartOptions {
    pub run_timeout_s: i64,
    pub execution_timeout_s: i64,
    pub retries: bool,
    pub cron: bool,
    pub delay_s: i64,
    pub eager: bool,
    /// Attach the request id to the open run, if there is one.
    pub attach: bool,
}

#[derive(Debug, Clone)]
pub enum Cmd {
    Activity {
        id: u8,
        timeouts: [i64; 4],
        attempts: i32,
        eager: bool,
    },
    CancelActivity {
        which: u8,
    },
    Timer {
        id: u8,
        seconds: i64,
    },
    CancelTimer {
        id: u8,
    },
    Child {
        workflow: u8,
        policy: i32,
        reuse: i32,
        run_timeout_s: i64,
        retries: bool,
    },
    Signal {
        workflow: u8,
        child_only: bool,
    },
    Cancel {
        workflow: u8,
        child_only: bool,
    },
    Nexus {
        timeouts: [i64; 3],
    },
    CancelNexus {
        which: u8,
    },
    Marker,
    UpsertMemo {
        key: u8,
    },
    Complete,
    Fail,
    CancelSelf,
    ContinueAsNew,
}

#[derive(Debug, Clone, Copy)]
pub enum End {
    Complete,
    Fail { retryable: bool, delay_s: i64 },
    Cancel,
    Heartbeat,
}

/// The result of a Nexus call, or a handler's completion.
#[derive(Debug, Clone, Copy)]
pub enum Report {
    Started,
    Retry,
    OutOfTime,
    Outcome { fails: bool },
    Completion { fails: bool },
}

/// Generates one or two starts, followed by fewer than `most` operations.
pub fn ops(most: usize) -> impl Strategy<Value = Vec<Op>> {
    (vec(start(), 1..3), vec(op(), 1..most)).prop_map(|(starts, ops)| starts.into_iter().chain(ops).collect())
}

/// Like [`ops`], but about half of the operations are about Nexus.
pub fn ops_with_nexus(most: usize) -> impl Strategy<Value = Vec<Op>> {
    let timeout = || select(vec![0_i64, 0, 0, 2, 30]);
    let command = prop_oneof![
        3 => [timeout(), timeout(), timeout()].prop_map(|timeouts| Cmd::Nexus { timeouts }),
        2 => any::<u8>().prop_map(|which| Cmd::CancelNexus { which }),
    ];
    let report = prop_oneof![
        5 => Just(Report::Started),
        1 => Just(Report::Retry),
        1 => Just(Report::OutOfTime),
        3 => any::<bool>().prop_map(|fails| Report::Outcome { fails }),
        2 => any::<bool>().prop_map(|fails| Report::Completion { fails }),
    ];
    let mixed = prop_oneof![
        10 => op(),
        1 => (id(), any::<u8>(), 0..20_u8)
            .prop_map(|(workflow, point, request)| Op::Reset { workflow, point, request, former: false }),
        5 => (any::<u8>(), vec(command, 1..3), any::<bool>())
            .prop_map(|(which, commands, force)| Op::Work { which, commands, force, sticky: false }),
        7 => (any::<u8>(), report, prop::bool::weighted(0.4), select(vec![0, 0, 0, 1]))
            .prop_map(|(which, report, is_cancel, attempt)| Op::ReportNexus { which, report, is_cancel, attempt }),
    ];
    (start(), vec(mixed, 1..most)).prop_map(|(start, ops)| [start].into_iter().chain(ops).collect())
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => start(),
        1 => (id(), 0..4_u8).prop_map(|(workflow, request)| Op::SignalWithStart { workflow, request }),
        8 => (id(), 0..12_u8).prop_map(|(workflow, request)| Op::Signal { workflow, request }),
        1 => id().prop_map(|workflow| Op::RequestCancel { workflow }),
        1 => id().prop_map(|workflow| Op::Terminate { workflow }),
        1 => id().prop_map(|workflow| Op::ResetSticky { workflow }),
        10 => (id(), 0..12_u8).prop_map(|(workflow, update)| Op::Update { workflow, update }),
        2 => (id(), 0..12_u8, 0..6_u8, 0..=3_i32).prop_map(|(workflow, update, request, conflict)| {
            Op::UpdateWithStart { workflow, update, request, conflict }
        }),
        2 => (id(), any::<u8>(), 0..20_u8, prop::bool::weighted(0.3)).prop_map(|(workflow, point, request, former)| {
            Op::Reset { workflow, point, request, former }
        }),
        5 => (id(), 0..17_u8).prop_map(|(workflow, what)| Op::Operate { workflow, what }),
        2 => (0..6_u8).prop_map(|what| Op::Rule { what }),
        8 => (any::<u8>(), prop::bool::weighted(0.1)).prop_map(|(which, again)| Op::PollWorkflow { which, again }),
        10 => complete(),
        30 => work(),
        10 => (any::<u8>(), end()).prop_map(|(which, how)| Op::WorkActivity { which, how }),
        1 => any::<u8>().prop_map(|which| Op::FailWorkflow { which }),
        1 => id().prop_map(|workflow| Op::UndoWorkflow { workflow }),
        1 => id().prop_map(|workflow| Op::StickyUnavailable { workflow }),
        1 => id().prop_map(|workflow| Op::PersistTaskStart { workflow }),
        8 => (any::<u8>(), prop::bool::weighted(0.1)).prop_map(|(which, again)| Op::PollActivity { which, again }),
        1 => any::<u8>().prop_map(|which| Op::UndoActivity { which }),
        9 => (any::<u8>(), end(), prop::bool::weighted(0.2))
            .prop_map(|(which, how, by_id)| Op::EndActivity { which, how, by_id }),
        3 => select(vec![1, 300, 600, 2_000, 15_000]).prop_map(|ms| Op::AdvanceTime { ms }),
        4 => Just(Op::NextDeadline),
        1 => id().prop_map(|workflow| Op::Wake { workflow }),
        10 => any::<u8>().prop_map(|which| Op::Deliver { which }),
        10 => any::<u8>().prop_map(|which| Op::DeliverReply { which }),
        5 => Just(Op::Refuse),
        2 => any::<u8>().prop_map(|which| Op::LoseReply { which }),
        1 => any::<u8>().prop_map(|which| Op::DuplicateReply { which }),
        6 => Just(Op::Exchange),
        2 => Just(Op::FailOver),
        1 => id().prop_map(|workflow| Op::PurgeRun { workflow }),
        2 => (id(), 0..50_u8, any::<bool>())
            .prop_map(|(workflow, kind, about_current)| Op::InvalidInput { workflow, kind, about_current }),
    ]
}

fn id() -> impl Strategy<Value = u8> {
    0..WORKFLOWS
}

fn start() -> impl Strategy<Value = Op> {
    let options = (
        select(vec![0_i64, 0, 0, 0, 0, 7, 60]),
        select(vec![0_i64, 0, 0, 0, 0, 20, 90]),
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.1),
        select(vec![0_i64, 0, 0, 0, 3]),
        prop::bool::weighted(0.2),
        any::<bool>(),
    );
    let options = options.prop_map(
        |(run_timeout_s, execution_timeout_s, retries, cron, delay_s, eager, attach)| StartOptions {
            run_timeout_s,
            execution_timeout_s,
            retries,
            cron,
            delay_s: if cron { 0 } else { delay_s },
            eager,
            attach,
        },
    );
    (id(), 0..6_u8, 0..=3_i32, 0..=4_i32, options).prop_map(|(workflow, request, conflict, reuse, options)| Op::Start {
        workflow,
        request,
        conflict,
        reuse,
        options,
    })
}

fn complete() -> impl Strategy<Value = Op> {
    let flags = (any::<bool>(), prop::bool::weighted(0.3), any::<bool>());
    (any::<u8>(), vec(command(), 0..4), flags).prop_map(|(which, commands, (force, return_next, sticky))| {
        Op::CompleteWorkflow {
            which,
            commands,
            force,
            return_next,
            sticky,
        }
    })
}

fn work() -> impl Strategy<Value = Op> {
    (
        any::<u8>(),
        vec(command(), 1..4),
        prop::bool::weighted(0.3),
        any::<bool>(),
    )
        .prop_map(|(which, commands, force, sticky)| Op::Work {
            which,
            commands,
            force,
            sticky,
        })
}

fn command() -> impl Strategy<Value = Cmd> {
    let timeout = || select(vec![0_i64, 0, 0, 2, 5, 30]);
    let timeouts = (timeout(), timeout(), timeout(), timeout());
    prop_oneof![
        10 => (0..6_u8, timeouts, select(vec![0, 0, 1, 2]), prop::bool::weighted(0.2)).prop_map(
            |(id, (close, start, work, heartbeat), attempts, eager)| Cmd::Activity {
                id,
                timeouts: [close, start, work, heartbeat],
                attempts,
                eager,
            }
        ),
        3 => any::<u8>().prop_map(|which| Cmd::CancelActivity { which }),
        4 => (0..2_u8, select(vec![0_i64, 1, 60])).prop_map(|(id, seconds)| Cmd::Timer { id, seconds }),
        2 => (0..2_u8).prop_map(|id| Cmd::CancelTimer { id }),
        6 => (id(), 0..=3_i32, 0..=4_i32, select(vec![0_i64, 4]), prop::bool::weighted(0.2)).prop_map(
            |(workflow, policy, reuse, run_timeout_s, retries)| Cmd::Child {
                workflow,
                policy,
                reuse,
                run_timeout_s,
                retries,
            }
        ),
        3 => (id(), any::<bool>()).prop_map(|(workflow, child_only)| Cmd::Signal { workflow, child_only }),
        2 => (id(), any::<bool>()).prop_map(|(workflow, child_only)| Cmd::Cancel { workflow, child_only }),
        1 => Just(Cmd::Marker),
        1 => (0..2_u8).prop_map(|key| Cmd::UpsertMemo { key }),
        1 => Just(Cmd::Complete),
        1 => Just(Cmd::Fail),
        1 => Just(Cmd::CancelSelf),
        1 => Just(Cmd::ContinueAsNew),
    ]
}

fn end() -> impl Strategy<Value = End> {
    prop_oneof![
        3 => Just(End::Complete),
        3 => (prop::bool::weighted(0.8), select(vec![0_i64, 0, 4]))
            .prop_map(|(retryable, delay_s)| End::Fail { retryable, delay_s }),
        2 => Just(End::Cancel),
        2 => Just(End::Heartbeat),
    ]
}

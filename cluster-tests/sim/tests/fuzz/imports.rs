//! Fuzzes imported runs. An import is either rejected with a reason and writes nothing, or yields a run that continues.

use bristlecone_base::proto_json;
use bristlecone_machine::{Entity, Step, check, deadline};
use bristlecone_proto::entity::{EntityId, Import, ImportRun, RunState, import, input, reply};
use bristlecone_proto::temporal::api::common::v1::WorkflowExecution;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, SignalWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_proto::{Message, record};
use prost_types::Timestamp;
use serde_json::{Value, json};

use crate::schedules::step_at;
use crate::target::{Target, Verdict};

/// 2026-01-01T00:00:00Z, in seconds.
const NOW: i64 = 1_767_225_600;
const SECOND: i64 = 1_000_000_000;
const TIME: Option<Timestamp> = Some(Timestamp { seconds: NOW, nanos: 0 });

/// Returns events that leave work of every kind pending, as pairs of their type and attributes.
fn events() -> Vec<(&'static str, Value)> {
    let queue = json!({"name": "orders"});
    let activity = |id: &str| {
        json!({"activityId": id, "activityType": {"name": "Charge"}, "taskQueue": queue, "startToCloseTimeout": "5s",
               "heartbeatTimeout": "2s", "retryPolicy": {"initialInterval": "1s", "backoffCoefficient": 2}})
    };
    let child = json!({"workflowId": "child", "runId": "r"});
    let task = json!({"taskQueue": queue, "attempt": 1});
    let started = json!({"workflowType": {"name": "Order"}, "taskQueue": queue, "workflowTaskTimeout": "10s",
                         "workflowRunTimeout": "3600s", "attempt": 1, "retryPolicy": {"initialInterval": "1s"}});
    vec![
        ("WorkflowExecutionStarted", started),
        ("WorkflowTaskScheduled", task.clone()),
        ("WorkflowTaskStarted", json!({"scheduledEventId": 2})),
        (
            "WorkflowTaskCompleted",
            json!({"scheduledEventId": 2, "startedEventId": 3}),
        ),
        ("ActivityTaskScheduled", activity("a")),
        ("ActivityTaskScheduled", activity("b")),
        ("TimerStarted", json!({"timerId": "t", "startToFireTimeout": "30s"})),
        ("TimerStarted", json!({"timerId": "u", "startToFireTimeout": "1s"})),
        (
            "StartChildWorkflowExecutionInitiated",
            json!({"workflowId": "child", "taskQueue": queue}),
        ),
        (
            "SignalExternalWorkflowExecutionInitiated",
            json!({"workflowExecution": child, "signalName": "s"}),
        ),
        (
            "NexusOperationScheduled",
            json!({"endpoint": "e", "scheduleToCloseTimeout": "60s"}),
        ),
        ("WorkflowExecutionUpdateAccepted", json!({"protocolInstanceId": "u"})),
        (
            "ChildWorkflowExecutionStarted",
            json!({"initiatedEventId": 9, "workflowExecution": child}),
        ),
        ("ActivityTaskStarted", json!({"scheduledEventId": 6, "attempt": 1})),
        (
            "ActivityTaskCompleted",
            json!({"scheduledEventId": 6, "startedEventId": 14}),
        ),
        ("WorkflowTaskScheduled", task),
        ("WorkflowTaskStarted", json!({"scheduledEventId": 16})),
        (
            "WorkflowTaskFailed",
            json!({"scheduledEventId": 16, "startedEventId": 17}),
        ),
        ("TimerFired", json!({"timerId": "u", "startedEventId": 8})),
        ("WorkflowExecutionSignaled", json!({"signalName": "s"})),
        ("WorkflowExecutionTerminated", json!({})),
    ]
}

fn event(event_id: i64, (kind, attributes): &(&str, Value)) -> HistoryEvent {
    let words = kind
        .chars()
        .flat_map(|c| [c.is_uppercase().then_some('_'), Some(c.to_ascii_uppercase())]);
    let event_type = format!("EVENT_TYPE{}", words.flatten().collect::<String>());
    let field = format!("{}{}EventAttributes", kind[..1].to_lowercase(), &kind[1..]);
    let json = json!({"eventId": event_id, "eventType": event_type, field: attributes});
    HistoryEvent {
        event_time: TIME,
        ..proto_json::from_slice(json.to_string().as_bytes()).expect("a valid event")
    }
}

/// Returns the run as it was before the event `end`.
fn run_until(end: i64) -> ImportRun {
    let all: Vec<HistoryEvent> = (1..)
        .zip(&events())
        .map(|(id, attributes)| event(id, attributes))
        .collect();
    let mut state = RunState {
        next_event_id: end,
        transitions: end,
        is_current: true,
        ..RunState::default()
    };
    if end > 5 {
        let activity = record::Activity {
            scheduled_event_id: 5,
            attempt: 3,
            started_time: TIME,
            ..Default::default()
        };
        state.activities.push(activity);
    }
    if end == 19 {
        let scheduled_time = TIME;
        let started_time = TIME;
        let task = record::WorkflowTask {
            scheduled_time,
            started_time,
            attempt: 2,
            ..Default::default()
        };
        state.workflow_task = Some(record::WorkflowTask {
            scheduled_event_id: 19,
            started_event_id: 20,
            ..task
        });
        state.buffered_events = all[18..20].to_vec();
    }
    ImportRun {
        run_id: "01a2ce8b-f245-7d1c-a1a2-96b94cd5b853".into(),
        batches: vec![History {
            events: all.into_iter().filter(|event| event.event_id < end).collect(),
        }],
        state: Some(state),
        ..ImportRun::default()
    }
}

/// Applies an input at a time in Unix nanoseconds.
fn apply(entity: &mut Entity, kind: input::Kind, now: i64) -> Result<(), String> {
    let Step { next, rows, reply, .. } = step_at(entity, kind, now);
    if let Some(reply::Kind::Rejected(rejection)) = reply.kind {
        assert!(
            rows.is_empty() && next.is_none() && !rejection.message.is_empty(),
            "{rejection:?}"
        );
        return Err(rejection.message);
    }
    if let Some(next) = next {
        *entity = next;
        entity.settle();
    }
    check(entity).expect("the invariants hold");
    Ok(())
}

fn import(entity: &mut Entity, run: &ImportRun, is_copy: bool) -> Result<(), String> {
    let import = Import {
        id: 1,
        is_copy,
        marker_counter: 0,
        kind: Some(import::Kind::Run(run.clone().into())),
    };
    apply(entity, input::Kind::Import(import.into()), NOW * SECOND)
}

/// Lets the run's timers fire, and sends it requests, which may be rejected.
fn continue_run(mut entity: Entity) {
    let execution = || {
        Some(WorkflowExecution {
            workflow_id: "order-1".into(),
            run_id: String::new(),
        })
    };
    let mut now = NOW * SECOND;
    for _ in 0..6 {
        now = deadline(&entity)
            .durable
            .unwrap_or(now)
            .min((NOW + 86_400) * SECOND)
            .max(now)
            + 1;
        drop(apply(&mut entity, input::Kind::Wake(Default::default()), now));
    }
    let describe = DescribeWorkflowExecutionRequest {
        execution: execution(),
        ..Default::default()
    };
    let signal = SignalWorkflowExecutionRequest {
        workflow_execution: execution(),
        ..Default::default()
    };
    let terminate = TerminateWorkflowExecutionRequest {
        workflow_execution: execution(),
        ..Default::default()
    };
    for kind in [
        input::Kind::Describe(describe),
        input::Kind::Signal(SignalWorkflowExecutionRequest {
            signal_name: "s".into(),
            ..signal
        }),
        input::Kind::Terminate(terminate),
    ] {
        drop(apply(&mut entity, kind, now));
    }
}

#[test]
fn imported_runs() {
    let empty = Entity::new(EntityId {
        namespace_id: "n".into(),
        encoded_id: "order-1".into(),
        ..Default::default()
    });
    let mut copied = empty.clone();
    import(&mut copied, &run_until(14), true).expect("a valid run");
    let corpus = [2, 4, 16, 18, 19, 22].map(|end| run_until(end).encode_to_vec()).into();
    let target = Target {
        name: "imports",
        corpus,
        dictionary: &[],
        inputs: 40_000,
        bytes: 8 << 20,
    };
    target.run(|input| {
        let Ok(run) = ImportRun::decode(input) else {
            return Verdict::Rejected("no import".into());
        };
        let mut restored = empty.clone();
        let outcome = import(&mut restored, &run, false);
        continue_run(restored);
        for mut copy in [empty.clone(), copied.clone()] {
            if import(&mut copy, &run, true).is_ok() && copy.current().is_none_or(|run| !run.head.is_unsettled) {
                continue_run(copy);
            }
        }
        outcome.map_or_else(Verdict::Rejected, |()| {
            Verdict::Accepted(run.state.is_some().to_string())
        })
    });
}

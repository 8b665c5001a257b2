//! The largest valid inputs. If a step's work is quadratic in its input, these tests take minutes instead of seconds.
//! With `--nocapture`, they print the CPU time of their steps.

use std::sync::Arc;

use bristlecone_machine::Run;
use bristlecone_machine::budget::{MASK_PATHS_MAX, RESET_OPERATIONS_MAX};
use bristlecone_proto::entity::{Reset, RunHistory};
use bristlecone_proto::temporal::api::command::v1::{
    CancelTimerCommandAttributes, ProtocolMessageCommandAttributes, RecordMarkerCommandAttributes,
    RequestCancelActivityTaskCommandAttributes, RequestCancelExternalWorkflowExecutionCommandAttributes,
    SignalExternalWorkflowExecutionCommandAttributes, StartChildWorkflowExecutionCommandAttributes,
};
use bristlecone_proto::temporal::api::common::v1::{Callback, Link, Priority, WorkerVersionStamp, callback, link};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::WorkflowIdConflictPolicy;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes as Event;
use bristlecone_proto::temporal::api::history::v1::{
    History, HistoryEvent, WorkflowExecutionOptionsUpdatedEventAttributes, WorkflowTaskCompletedEventAttributes,
};
use bristlecone_proto::temporal::api::workflow::v1::{
    OnConflictOptions, PostResetOperation, VersioningOverride, versioning_override,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    ResetWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_proto::temporal::api::{protocol, update};

use super::*;

/// The number of commands that fills a history, leaving space for the surrounding events.
const COMMANDS: usize = COMMANDS_MAX - 10;
/// The default limit on pending activities, children, signals and cancellations.
const PENDING: usize = 2_000;
/// The number of events that fills a history after `PENDING` activities.
const EVENTS: usize = 49_000;

#[test]
fn completions_with_the_most_commands() {
    let cancel_timer = |number: usize| {
        let attributes = CancelTimerCommandAttributes {
            timer_id: number.to_string(),
        };
        command(
            CommandType::CancelTimer,
            Attributes::CancelTimerCommandAttributes(attributes),
        )
    };
    let cancel_activity = |number: usize| {
        let attributes = RequestCancelActivityTaskCommandAttributes {
            scheduled_event_id: 5 + 2 * number as i64,
        };
        command(
            CommandType::RequestCancelActivityTask,
            Attributes::RequestCancelActivityTaskCommandAttributes(attributes),
        )
    };
    let marker = |_| {
        let attributes = RecordMarkerCommandAttributes {
            marker_name: "m".into(),
            ..Default::default()
        };
        command(
            CommandType::RecordMarker,
            Attributes::RecordMarkerCommandAttributes(attributes),
        )
    };
    let pairs = || 0..COMMANDS / 2;
    let cases: [(&str, &dyn Fn() -> Vec<Command>); 7] = [
        ("timers", &|| (0..COMMANDS).map(timer).collect()),
        ("timers, canceled", &|| {
            pairs().map(timer).chain(pairs().map(cancel_timer)).collect()
        }),
        ("activities, canceled", &|| {
            pairs().flat_map(|at| [activity(at), cancel_activity(at)]).collect()
        }),
        ("markers", &|| (0..COMMANDS).map(marker).collect()),
        ("memo upserts", &|| {
            (0..COMMANDS).map(|at| memo([(at.to_string(), payload("1"))])).collect()
        }),
        ("attribute upserts", &|| {
            (0..COMMANDS).map(|at| upsert("A", &format!("\"{at}\""))).collect()
        }),
        ("2,000 of each pending kind", &|| {
            (0..PENDING).flat_map(pending).collect()
        }),
    ];
    for (what, commands) in cases {
        let mut fixture = Fixture::workflow();
        // Lift two limits that several cases exceed. Otherwise their events would be discarded, hiding the rows' cost.
        fixture.limits.transaction_bytes_max = i64::MAX;
        fixture.limits.history_events_max = i64::MAX;
        assert_eq!(rejection(&fixture.commands(commands())), None, "{what}");
        fixture.report(what);
        let terminate = TerminateWorkflowExecutionRequest {
            workflow_execution: execution(),
            ..Default::default()
        };
        assert_eq!(rejection(&fixture.send(Kind::Terminate(terminate))), None);
        fixture.report("    then terminated");
    }
}

#[test]
fn a_completion_with_the_most_messages() {
    let id = |number: usize| format!("{number:0>400}");
    let message = |number: usize| {
        let rejection = update::v1::Rejection {
            rejected_request: Some(Default::default()),
            ..Default::default()
        };
        let body = prost_types::Any::from_msg(&rejection).ok();
        protocol::v1::Message {
            id: id(number),
            protocol_instance_id: number.to_string(),
            body,
            ..Default::default()
        }
    };
    let name = |number: usize| {
        let attributes = ProtocolMessageCommandAttributes { message_id: id(number) };
        command(
            CommandType::ProtocolMessage,
            Attributes::ProtocolMessageCommandAttributes(attributes),
        )
    };
    let mut fixture = Fixture::workflow();
    let step = fixture.complete(RespondWorkflowTaskCompletedRequest {
        commands: (20..MESSAGES_MAX).rev().map(name).collect(),
        messages: (0..MESSAGES_MAX).map(message).collect(),
        ..Default::default()
    });
    fixture.report("update messages");
    let order: Vec<usize> = step
        .update_changes
        .iter()
        .map(|change| change.update_id.parse().expect("a number"))
        .collect();
    assert_eq!(order, (20..MESSAGES_MAX).rev().chain(0..20).collect::<Vec<_>>());
}

#[test]
fn a_reset_touches_each_activity_once_however_often_the_run_was_paused() {
    let mut base = Base::new();
    let toggle = [
        Event::WorkflowExecutionPausedEventAttributes(Default::default()),
        Event::WorkflowExecutionUnpausedEventAttributes(Default::default()),
    ];
    base.append(toggle.into_iter().cycle().take(EVENTS + 1));
    let point = base.append(task(Default::default()));
    let run = base.reset("reset over pauses", point);
    assert_eq!(
        run.activities
            .iter()
            .filter(|(_, activity)| activity.stamp == 1)
            .count(),
        PENDING
    );
    assert!(run.is_paused() && attribute(&run, "TemporalPauseInfo").contains("Workflow:wf"));
}

#[test]
fn a_reset_touches_each_activity_once_however_often_the_options_changed() {
    for is_reapplied in [false, true] {
        let mut base = Base::new();
        let early = base.append((0..200).flat_map(|number| task(by_build(number))));
        base.append((0..EVENTS - 600).map(options));
        let late = base.append(task(Default::default()));
        let run = base.reset("reset over option changes", if is_reapplied { early } else { late });
        assert_eq!(
            run.activities
                .iter()
                .filter(|(_, activity)| activity.stamp == 1)
                .count(),
            PENDING
        );
        assert!(attribute(&run, "BuildIds").starts_with(&format!("[\"pinned:d:{}\",", EVENTS - 601)));
    }
}

#[test]
fn a_reset_over_many_builds_keeps_the_latest() {
    const TASKS: usize = EVENTS / 3;
    let mut base = Base::new();
    let point = base.append((0..=TASKS).flat_map(|number| task(by_build(number))));
    let run = base.reset("reset over builds", point);
    let build_ids = attribute(&run, "BuildIds");
    let last = TASKS - 1;
    assert!(build_ids.starts_with("[\"unversioned\",") && build_ids.ends_with(&format!("\"unversioned:{last}\"]")));
    assert!((2_048 - 20..=2_048).contains(&build_ids.len()), "{}", build_ids.len());
    assert!(attribute(&run, "TemporalUsedWorkerDeploymentVersions").ends_with(&format!("\"d:{last}\"]")));
    assert!(attribute(&run, "BinaryChecksums").ends_with(&format!("\"{last}\"]")));
}

#[test]
fn a_reset_limits_its_operations_and_what_it_reapplies() {
    let mut base = Base::new();
    let point = base.append(task(Default::default()));
    base.append((0..101).map(options));
    base.fixture.limits.history_events_max = 100;
    assert_rejected(
        &base.try_reset(point, Vec::new()),
        code::INVALID_ARGUMENT,
        "reapply more than 100 events",
    );
    let operations = vec![PostResetOperation::default(); RESET_OPERATIONS_MAX + 1];
    assert_rejected(
        &base.try_reset(point, operations),
        code::INVALID_ARGUMENT,
        "101 post-reset operations",
    );
}

#[test]
fn links_are_counted_before_they_are_compared() {
    let links = |prefix: &str| -> Vec<Link> {
        let job = |number| {
            link::Variant::BatchJob(link::BatchJob {
                job_id: format!("{prefix}{number:06}"),
            })
        };
        (0..100_000)
            .map(|number| Link {
                variant: Some(job(number)),
            })
            .collect()
    };
    let nexus = callback::Nexus {
        url: "temporal://system".into(),
        ..Default::default()
    };
    let callback = Callback {
        variant: Some(callback::Variant::Nexus(nexus)),
        links: links("a"),
    };
    let request = StartWorkflowExecutionRequest {
        links: links("b"),
        completion_callbacks: vec![callback],
        ..start()
    };
    let mut fixture = Fixture::new("wf");
    assert_rejected(
        &fixture.send(Kind::Start(request.into())),
        code::INVALID_ARGUMENT,
        "more than 10 links",
    );
    fixture.report("200,000 links");
}

#[test]
fn an_update_mask_is_limited() {
    let mut fixture = Fixture::workflow();
    fixture.commands((0..PENDING).map(activity));
    let mut update = |paths: usize| {
        fixture.send(Kind::UpdateActivityOptions(UpdateActivityOptionsRequest {
            execution: execution(),
            activity_options: Some(Default::default()),
            update_mask: Some(prost_types::FieldMask {
                paths: (0..paths).map(|path| path.to_string()).collect(),
            }),
            activity: Some(update_activity_options_request::Activity::MatchAll(true)),
            ..Default::default()
        }))
    };
    assert_eq!(rejection(&update(MASK_PATHS_MAX)), None);
    assert_rejected(&update(MASK_PATHS_MAX + 1), code::INVALID_ARGUMENT, "101 paths");
}

#[test]
fn limits_state_that_every_step_copies() {
    let long = "x".repeat(4_001);
    let request = RespondWorkflowTaskCompletedRequest {
        binary_checksum: long.clone(),
        ..Default::default()
    };
    assert_rejected(
        &Fixture::workflow().complete(request),
        code::INVALID_ARGUMENT,
        "BinaryChecksum length",
    );
    let request = StartWorkflowExecutionRequest {
        versioning_override: pinned(long),
        ..start()
    };
    assert_rejected(
        &Fixture::new("wf").send(Kind::Start(request.into())),
        code::INVALID_ARGUMENT,
        "VersioningOverride",
    );

    let mut fixture = Fixture::workflow();
    fixture.limits.state_bytes_max = 3_000;
    let mut attach = |id: &str| {
        let request = StartWorkflowExecutionRequest {
            request_id: id.repeat(1_000),
            workflow_id_conflict_policy: WorkflowIdConflictPolicy::UseExisting.into(),
            on_conflict_options: Some(OnConflictOptions {
                attach_request_id: true,
                ..Default::default()
            }),
            ..start()
        };
        fixture.send(Kind::Start(request.into()))
    };
    assert!(["a", "b"].into_iter().all(|id| rejection(&attach(id)).is_none()));
    assert_rejected(&attach("c"), code::FAILED_PRECONDITION, "mutable state size limit");
    assert_eq!(rejection(&attach("a")), None, "a retry is still recognized");
}

/// A run with the maximum of pending activities. Its history is extended directly, as real steps would take minutes.
struct Base {
    fixture: Fixture,
    batches: Vec<Vec<HistoryEvent>>,
}

impl Base {
    fn new() -> Self {
        let mut fixture = Fixture::new("wf");
        let steps = [
            fixture.send(Kind::Start(start().into())),
            fixture.commands((0..PENDING).map(activity)),
        ];
        let batches = steps
            .into_iter()
            .flat_map(|step| step.rows)
            .filter_map(|row| match row {
                Row::History { events, .. } => Some(events),
                _ => None,
            });
        Self {
            batches: batches.collect(),
            fixture,
        }
    }

    /// Appends each event as its own batch and returns the id of the last one.
    fn append(&mut self, events: impl IntoIterator<Item = Event>) -> i64 {
        let run = Arc::make_mut(self.fixture.entity.runs.values_mut().next().expect("a run"));
        for attributes in events {
            let event_id = run.head.next_event_id;
            let event_time = Some(timestamp(START));
            run.head.next_event_id += 1;
            self.batches.push(vec![HistoryEvent {
                event_id,
                event_time,
                attributes: Some(attributes),
                ..Default::default()
            }]);
        }
        run.head.next_event_id - 1
    }

    fn try_reset(&mut self, point: i64, post_reset_operations: Vec<PostResetOperation>) -> Step {
        let run_id = self.fixture.entity.current().expect("a run").id.clone();
        let encode = |events: &Vec<HistoryEvent>| History { events: events.clone() }.encode_to_vec().into();
        let request = ResetWorkflowExecutionRequest {
            workflow_execution: execution(),
            workflow_task_finish_event_id: point,
            request_id: "reset".into(),
            post_reset_operations,
            ..Default::default()
        };
        let runs = vec![RunHistory {
            run_id,
            batches: self.batches.iter().map(encode).collect(),
        }];
        self.fixture.send(Kind::Reset(Reset {
            request: Some(request),
            runs,
            ..Default::default()
        }))
    }

    /// Resets the run and returns the new run.
    fn reset(mut self, what: &str, point: i64) -> Run {
        assert_eq!(rejection(&self.try_reset(point, Vec::new())), None);
        self.fixture.report(what);
        self.fixture.entity.current().expect("a run").clone()
    }
}

fn task(completed: WorkflowTaskCompletedEventAttributes) -> [Event; 3] {
    use bristlecone_proto::temporal::api::history::v1::WorkflowTaskScheduledEventAttributes as Scheduled;
    [
        Event::WorkflowTaskScheduledEventAttributes(Scheduled {
            task_queue: queue(),
            attempt: 1,
            ..Default::default()
        }),
        Event::WorkflowTaskStartedEventAttributes(Default::default()),
        Event::WorkflowTaskCompletedEventAttributes(completed),
    ]
}

fn by_build(number: usize) -> WorkflowTaskCompletedEventAttributes {
    WorkflowTaskCompletedEventAttributes {
        binary_checksum: number.to_string(),
        worker_version: Some(WorkerVersionStamp {
            build_id: number.to_string(),
            use_versioning: false,
        }),
        deployment_version: Some(WorkerDeploymentVersion {
            deployment_name: "d".into(),
            build_id: number.to_string(),
        }),
        ..Default::default()
    }
}

/// Changes both the priority and the versioning override.
fn options(number: usize) -> Event {
    Event::WorkflowExecutionOptionsUpdatedEventAttributes(WorkflowExecutionOptionsUpdatedEventAttributes {
        priority: Some(Priority {
            fairness_key: number.to_string(),
            ..Default::default()
        }),
        versioning_override: pinned(number.to_string()),
        ..Default::default()
    })
}

fn pinned(build_id: String) -> Option<VersioningOverride> {
    let pinned = versioning_override::PinnedOverride {
        behavior: versioning_override::PinnedOverrideBehavior::Pinned.into(),
        version: Some(WorkerDeploymentVersion {
            deployment_name: "d".into(),
            build_id,
        }),
    };
    Some(VersioningOverride {
        r#override: Some(versioning_override::Override::Pinned(pinned)),
        ..Default::default()
    })
}

/// Returns commands that leave an activity, a child, a signal and a cancellation pending.
fn pending(number: usize) -> [Command; 4] {
    let child = StartChildWorkflowExecutionCommandAttributes {
        workflow_id: format!("child-{number}"),
        workflow_type: start().workflow_type,
        cron_schedule: "CRON_TZ=America/New_York 59 23 29 2 *".into(),
        ..Default::default()
    };
    let signal = SignalExternalWorkflowExecutionCommandAttributes {
        execution: execution(),
        signal_name: "s".into(),
        ..Default::default()
    };
    let cancel = RequestCancelExternalWorkflowExecutionCommandAttributes {
        workflow_id: "other".into(),
        ..Default::default()
    };
    [
        activity(number),
        command(
            CommandType::StartChildWorkflowExecution,
            Attributes::StartChildWorkflowExecutionCommandAttributes(child),
        ),
        command(
            CommandType::SignalExternalWorkflowExecution,
            Attributes::SignalExternalWorkflowExecutionCommandAttributes(signal),
        ),
        command(
            CommandType::RequestCancelExternalWorkflowExecution,
            Attributes::RequestCancelExternalWorkflowExecutionCommandAttributes(cancel),
        ),
    ]
}

fn attribute(run: &Run, name: &str) -> String {
    let payload = run
        .fields
        .search_attributes
        .as_ref()
        .and_then(|attributes| attributes.indexed_fields.get(name));
    String::from_utf8_lossy(&payload.expect("the attribute is set").data).into_owned()
}

fn execution() -> Option<WorkflowExecution> {
    Some(WorkflowExecution {
        workflow_id: "wf".into(),
        run_id: String::new(),
    })
}

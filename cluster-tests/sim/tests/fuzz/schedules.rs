//! Fuzzes schedule specs and cron strings through the state machine.

#![allow(deprecated, reason = "clients still send deprecated fields")]

use bristlecone_machine::context::NamespaceLookup;
use bristlecone_machine::{Entity, Limits, Namespace, Step, StepContext, deadline, step};
use bristlecone_proto::entity::{EntityId, Input, Rejection, input, reply};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::schedule::v1::{
    CalendarSpec, IntervalSpec, Range, Schedule, ScheduleAction, ScheduleSpec, StructuredCalendarSpec, schedule_action,
};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CreateScheduleRequest, ListScheduleMatchingTimesRequest, StartWorkflowExecutionRequest,
};
use bristlecone_proto::{EntityKind, Message};
use prost_types::{Duration, Timestamp};

use crate::target::{Target, Verdict};

/// 2026-01-01T00:00:00Z, in seconds.
const NOW: i64 = 1_767_225_600;

#[derive(Debug)]
struct NoNamespaces;

impl NamespaceLookup for NoNamespaces {
    fn id_of(&self, _name: &str) -> Option<String> {
        None
    }
}

/// Takes a step at a time in Unix nanoseconds, with the default settings.
pub fn step_at(entity: &Entity, kind: input::Kind, now: i64) -> Step {
    let limits = Limits::default();
    let namespace = Namespace {
        name: "default".into(),
        ..Namespace::default()
    };
    let at = StepContext {
        now: bristlecone_proto::time::RealTime(now),
        seed: now.unsigned_abs().into(),
        limits: &limits,
        namespace: &namespace,
        namespaces: &NoNamespaces,
        caller_timeout_ms: 0,
        schedule_starts_max: usize::MAX,
        feature_level: bristlecone_proto::FEATURE_LEVEL_MAX,
        request_id_version: 0,
    };
    step(
        entity,
        &Input {
            kind: Some(kind),
            origin: None,
        },
        &at,
    )
}

/// Applies an input, and returns the new entity and the reply, or the rejection.
fn apply(entity: &Entity, kind: input::Kind) -> Result<(Entity, reply::Kind), Rejection> {
    let step = step_at(entity, kind, NOW * 1_000_000_000);
    match step.reply.kind.expect("every step has a reply") {
        reply::Kind::Rejected(rejection) => Err(rejection),
        reply => Ok((step.next.unwrap_or_else(|| entity.clone()), reply)),
    }
}

fn entity(workflow_id: String) -> Entity {
    Entity::new(EntityId {
        namespace_id: "n".into(),
        encoded_id: workflow_id,
        namespace: "default".into(),
    })
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue {
        name: "queue".into(),
        ..TaskQueue::default()
    })
}

fn workflow_type() -> Option<WorkflowType> {
    Some(WorkflowType { name: "Order".into() })
}

fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

fn spec_corpus() -> Vec<Vec<u8>> {
    let range = |start, end, step| vec![Range { start, end, step }];
    let specs = [
        ScheduleSpec {
            cron_string: vec!["TZ=Europe/Berlin 0 8 * * MON-FRI # mornings".into()],
            ..Default::default()
        },
        ScheduleSpec {
            cron_string: vec!["@every 36h/12h".into()],
            interval: vec![IntervalSpec {
                interval: seconds(3_600),
                phase: seconds(600),
            }],
            jitter: seconds(30),
            ..ScheduleSpec::default()
        },
        ScheduleSpec {
            calendar: vec![CalendarSpec {
                hour: "9-17/2".into(),
                month: "jan,dec".into(),
                ..Default::default()
            }],
            exclude_calendar: vec![CalendarSpec {
                day_of_month: "1-7".into(),
                hour: "*".into(),
                ..Default::default()
            }],
            timezone_name: "America/New_York".into(),
            start_time: Some(Timestamp { seconds: NOW, nanos: 0 }),
            end_time: Some(Timestamp {
                seconds: NOW + 40_000_000,
                nanos: 0,
            }),
            ..ScheduleSpec::default()
        },
        ScheduleSpec {
            structured_calendar: vec![StructuredCalendarSpec {
                second: range(0, 59, 15),
                minute: range(0, 59, 0),
                hour: range(3, 0, 0),
                day_of_month: range(1, 31, 5),
                month: range(1, 12, 0),
                day_of_week: range(0, 6, 0),
                year: range(2026, 2030, 2),
                comment: "odd".into(),
            }],
            ..ScheduleSpec::default()
        },
    ];
    specs.iter().map(Message::encode_to_vec).collect()
}

/// Creates a schedule with this spec, and lists its times.
fn times(spec: ScheduleSpec) -> Verdict {
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: "report".into(),
        workflow_type: workflow_type(),
        task_queue: queue(),
        ..NewWorkflowExecutionInfo::default()
    };
    let action = Some(schedule_action::Action::StartWorkflow(workflow));
    let create = CreateScheduleRequest {
        schedule_id: "nightly".into(),
        schedule: Some(Schedule {
            spec: Some(spec),
            action: Some(ScheduleAction { action }),
            ..Schedule::default()
        }),
        ..CreateScheduleRequest::default()
    };
    let created = apply(
        &entity(EntityKind::Schedule.encode("nightly")),
        input::Kind::CreateSchedule(create.into()),
    );
    let created = match created {
        Ok((created, _)) => created,
        Err(rejection) => return Verdict::Rejected(rejection.message),
    };
    deadline(&created);
    let times = ListScheduleMatchingTimesRequest {
        start_time: Some(Timestamp { seconds: NOW, nanos: 0 }),
        end_time: Some(Timestamp {
            seconds: NOW + 100_000_000,
            nanos: 0,
        }),
        ..ListScheduleMatchingTimesRequest::default()
    };
    match apply(&created, input::Kind::ScheduleMatchingTimes(times)) {
        Ok((_, reply::Kind::ScheduleMatchingTimes(times))) => {
            let times = times.start_time;
            let rise = |pair: &[Timestamp]| (pair[0].seconds, pair[0].nanos) < (pair[1].seconds, pair[1].nanos);
            assert!(times.windows(2).all(rise), "{times:?}");
            Verdict::Accepted(["no time", "one", "some"][times.len().min(2)].to_string())
        }
        Ok((_, other)) => panic!("{other:?}"),
        Err(rejection) => Verdict::Rejected(rejection.message),
    }
}

#[test]
fn specs() {
    let target = Target {
        name: "specs",
        corpus: spec_corpus(),
        dictionary: &[],
        inputs: 60_000,
        bytes: 1 << 20,
    };
    target.run(|input| match ScheduleSpec::decode(input) {
        Ok(spec) => times(spec),
        Err(error) => Verdict::Rejected(error.to_string()),
    });
}

const DICTIONARY: &[&str] = &[
    "*",
    "?",
    "*/7",
    "1-5",
    "30,31",
    "2",
    "7",
    "0/2147483647",
    "feb",
    "SUN",
    "th",
    "-",
    "/",
    ",",
    "#",
    "@every",
    "1h",
    "99999h",
    "36h/12h",
    "2100",
    "CRON_TZ=Asia/Kolkata",
    "TZ=",
    "@yearly",
];

/// The first line of the input is a cron string. Any further lines are the fields of a calendar spec.
#[test]
fn calendars() {
    let corpus = [
        "TZ=Europe/Berlin 0 8 * * MON-FRI # mornings",
        "@every 36h/12h",
        "*/20 30 9 * * * 2027\n0\n*/15\n9-17/2\n1-7,15\njan-mar,DECEMBER\nmo,Thurs\n2026-2030/2",
    ];
    let corpus = corpus.map(|text| text.as_bytes().to_vec()).into();
    let target = Target {
        name: "calendars",
        corpus,
        dictionary: DICTIONARY,
        inputs: 60_000,
        bytes: 1 << 20,
    };
    target.run(|input| {
        let text = String::from_utf8_lossy(input);
        let mut lines = text.split('\n').map(str::to_string);
        let cron_string = vec![lines.next().unwrap_or_default()];
        let rest: Vec<String> = lines.collect();
        let [second, minute, hour, day_of_month, month, day_of_week, year] =
            [0, 1, 2, 3, 4, 5, 6].map(|line| rest.get(line).cloned().unwrap_or_default());
        let calendar = CalendarSpec {
            second,
            minute,
            hour,
            day_of_month,
            month,
            day_of_week,
            year,
            ..CalendarSpec::default()
        };
        let calendar = if rest.is_empty() { Vec::new() } else { vec![calendar] };
        times(ScheduleSpec {
            cron_string,
            calendar,
            ..ScheduleSpec::default()
        })
    });
}

#[test]
fn crons() {
    let corpus = [
        "*/15 9-17 * * mon-fri",
        "CRON_TZ=America/New_York 30 2 29 2 *",
        "@every 1m30s",
        "@daily",
        "",
    ];
    let corpus = corpus.map(|text| text.as_bytes().to_vec()).into();
    let target = Target {
        name: "crons",
        corpus,
        dictionary: DICTIONARY,
        inputs: 30_000,
        bytes: 256 << 10,
    };
    target.run(|input| {
        let start = StartWorkflowExecutionRequest {
            workflow_id: "order".into(),
            workflow_type: workflow_type(),
            task_queue: queue(),
            cron_schedule: String::from_utf8_lossy(input).into_owned(),
            request_id: "r".into(),
            ..StartWorkflowExecutionRequest::default()
        };
        match apply(&entity("order".into()), input::Kind::Start(start.into())) {
            Ok((started, _)) => Verdict::Accepted(format!("{}", deadline(&started).soft.is_some())),
            Err(rejection) => Verdict::Rejected(rejection.message),
        }
    });
}

//! Oversized steps and corrupt rows affect only their own workflow, which an operator can always delete.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{Api, NAMESPACE, execution};
use bristlecone_cluster_tests::wait::{TIMEOUT, until, until_costly};
use bristlecone_proto::entity::{ChildClosed, Input, Send, input};
use bristlecone_proto::temporal::api::command::v1::{
    Command, SignalExternalWorkflowExecutionCommandAttributes, command,
};
use bristlecone_proto::temporal::api::common::v1::WorkflowType;
use bristlecone_proto::temporal::api::enums::v1::{CommandType, IndexedValueType, ScheduleOverlapPolicy};
use bristlecone_proto::temporal::api::failure::v1::Failure;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{HistoryEvent, WorkflowExecutionFailedEventAttributes};
use bristlecone_proto::temporal::api::operatorservice::v1::{AddSearchAttributesRequest, DeleteNamespaceRequest};
use bristlecone_proto::temporal::api::schedule::v1::{
    BackfillRequest, IntervalSpec, Schedule, ScheduleAction, SchedulePatch, ScheduleSpec, ScheduleState,
    schedule_action,
};
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::temporal::api::{protocol, update};
use bristlecone_proto::{Message, record};
use bristlecone_storage::state::batch::KEY_BYTES_MAX;
use bristlecone_storage::state::keys::{EntityRow, Key, RunRow, slot_of};
use bristlecone_tier::tier;
use prost_types::{Any, Timestamp};
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::isolation::{
    ACTIVITY_PREFIX, call, complete, fails, operator, patient, poll_activity, poll_workflow, queue, register,
    rewrite_rows, schedule_activity, start, start_activity, update_request,
};
use super::{assert_error, assert_success, json};

/// A length that exceeds the store's limit on keys.
const TOO_LONG: usize = 17_000;
/// The length of a task queue name that fits into the key of an index row, but not into that of a task row.
const TOO_LONG_FOR_TASK: usize = KEY_BYTES_MAX - 56;
/// Bytes that are not a valid protobuf message.
const GARBAGE: [u8; 3] = [0xFF; 3];

#[tier(ci, idle)]
async fn a_step_over_a_storage_limit_affects_only_its_own_workflow() {
    let mut cluster = start_with_long_ids("oversized").await;
    let api = patient(&Api::new(&cluster.addresses()));
    let long = "x".repeat(TOO_LONG);

    let attributes = [(long.clone(), IndexedValueType::Keyword.into())].into();
    let request = AddSearchAttributesRequest {
        namespace: NAMESPACE.into(),
        search_attributes: attributes,
    };
    let error = operator(&cluster.address(1))
        .add_search_attributes(request)
        .await
        .expect_err("the name is too long");
    assert_eq!(error.code(), Code::InvalidArgument, "{error}");
    fails!(
        Code::InvalidArgument,
        api,
        register_namespace,
        RegisterNamespaceRequest {
            namespace: long.clone(),
            workflow_execution_retention_period: seconds(3 * 86_400)
        }
    );

    // An oversized step caused by a client is rejected.
    let error = api
        .start("typed", &long, "queue", &(), "once")
        .await
        .expect_err("its index key is too long");
    assert!(
        error.code() == Code::InvalidArgument && error.message().contains("storage limit"),
        "{error}"
    );

    // If an outbox message causes an oversized step, the message's sender records the rejection.
    create_schedule(&api, "poison", &long, true).await;
    until("the backfill to finish", || async {
        let described = call!(
            api,
            describe_schedule,
            DescribeScheduleRequest {
                namespace: NAMESPACE.into(),
                schedule_id: "poison".into()
            }
        );
        let info = described?.info.unwrap_or_default();
        ensure!(info.buffer_size == 0 && info.action_count == 0, "{info:?}");
        Ok(())
    })
    .await;
    call!(
        api,
        delete_schedule,
        DeleteScheduleRequest {
            namespace: NAMESPACE.into(),
            schedule_id: "poison".into()
        }
    )
    .expect("deleted");

    // If a timer causes an oversized step, the workflow is quarantined. If it is released, it is quarantined again.
    start_quarantined(&api, "delayed").await;
    expect_quarantined(&cluster, &["delayed"]).await;
    let health = assert_success(&cluster.cli(1, &["health"]));
    assert!(
        health.starts_with("healthy\n") && health.contains("quarantined workflows: 1"),
        "{health}"
    );
    assert_success(&cluster.command(1, "quarantine", &["release", "-w", "delayed"]));
    wait_for_quarantine(&api, "delayed").await;
    delete(&api, "delayed", "").await;
    expect_quarantined(&cluster, &[]).await;
    start(&api, NAMESPACE, "delayed", "queue")
        .await
        .expect("the id is free again");

    a_deep_failure_in_an_update_stays_readable(&api).await;
    let log = cluster.node(1).log();
    assert!(!log.contains("batch exceeds a storage limit"), "{log}");
}

#[tier(long)]
async fn corrupt_entities_are_quarantined_and_can_be_deleted() {
    const WORKFLOWS: [&str; 5] = [
        "bad-record",
        "bad-head",
        "bad-first-event",
        "bad-listing-and-head",
        "bad-outbox",
    ];
    let mut cluster = start_with_long_ids("corrupt").await;
    let api = patient(&Api::new(&cluster.addresses()));
    let mut runs = Vec::new();
    for workflow_id in WORKFLOWS {
        runs.push(start(&api, NAMESPACE, workflow_id, workflow_id).await.expect("started"));
    }
    // The signal stays in the sender's outbox, because the receiver is quarantined.
    start_quarantined(&api, "receiver").await;
    complete(
        &api,
        NAMESPACE,
        poll_workflow(&api, NAMESPACE, "bad-outbox").await.task_token,
        vec![signal("receiver")],
    )
    .await;
    let old_run = start(&api, NAMESPACE, "bad-old-run", "queue").await.expect("started");
    call!(
        api,
        terminate_workflow_execution,
        TerminateWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution("bad-old-run", ""))
        }
    )
    .expect("terminated");
    start(&api, NAMESPACE, "bad-old-run", "queue").await.expect("started");
    let later_run = start(&api, NAMESPACE, "bad-later-event", "later")
        .await
        .expect("started");
    api.signal("bad-later-event", "s", &1, "once").await.expect("signaled");
    let activity_run = start_activity(&api, NAMESPACE, "bad-activity").await;
    create_schedule(&api, "bad-schedule", "W", false).await;
    let doomed_id = register(&api, "doomed").await;
    let doomed_run = start(&api, "doomed", "bad-record", "queue").await.expect("started");
    let bystander = fill_offer_window(&api).await;

    assert!(cluster.node(1).stop().await.success());
    let bad_heads = [&runs[1], &runs[3], &old_run, &activity_run, &doomed_run];
    let corrupted = rewrite_rows(&mut cluster, |key, value| match key {
        Key::Entity {
            workflow,
            row: EntityRow::Record,
            ..
        } if workflow == "bad-record" => Some(GARBAGE.into()),
        Key::Entity {
            workflow,
            row: EntityRow::Record,
            ..
        } if workflow == "hoarder" => {
            let record = record::Entity::decode(value).expect("a record");
            Some(
                record::Entity {
                    quarantined: "a step failed".into(),
                    ..record
                }
                .encode_to_vec(),
            )
        }
        Key::Entity {
            row: EntityRow::ScheduleHead,
            ..
        } => Some(GARBAGE.into()),
        Key::Run { run, row: RunRow::Head } if bad_heads.contains(&&run.to_string()) => Some(GARBAGE.into()),
        Key::History { run, first_event: 1 } if run.to_string() == runs[2] => Some(GARBAGE.into()),
        // A batch of one event, which cannot be decoded.
        Key::History { run, first_event: 3 } if run.to_string() == later_run => Some(vec![0x0A, 1, 0xFF]),
        Key::Visibility { run, .. } if [&runs[3], &doomed_run].contains(&&run.to_string()) => Some(GARBAGE.into()),
        Key::Outbox { .. } => Some(nested_too_deeply(Send::decode(value).expect("a message"))),
        _ => None,
    });
    assert_eq!(corrupted, 14);
    cluster.start_all();
    cluster.wait_healthy().await;
    let api = patient(&Api::new(&cluster.addresses()));
    // The shard reads the outbox on startup, so it quarantines the sender without any call.
    expect_quarantined(&cluster, &["bad-outbox", "receiver"]).await;

    let task = poll_activity(&api, NAMESPACE, "shared").await;
    assert_eq!(task.workflow_execution.unwrap_or_default().workflow_id, bystander);
    assert_success(&cluster.command(1, "quarantine", &["release", "-w", "hoarder"]));
    let task = poll_activity(&api, NAMESPACE, "shared").await;
    assert_eq!(
        task.workflow_execution.unwrap_or_default().workflow_id,
        "hoarder",
        "a release restores its tasks"
    );

    for (number, (workflow_id, run_id)) in WORKFLOWS.iter().zip(&runs).enumerate() {
        wait_for_quarantine(&api, workflow_id).await;
        assert_error(
            &cluster.command(1, "quarantine", &["release", "-w", workflow_id]),
            "only deleted",
        );
        delete(&api, workflow_id, if number % 2 == 0 { run_id } else { "" }).await;
        start(&api, NAMESPACE, workflow_id, "queue")
            .await
            .expect("the id is free again");
    }

    let error = api.history("bad-old-run", &old_run).await.expect_err("it is corrupt");
    assert_eq!(error.code(), Code::FailedPrecondition);
    delete(&api, "bad-old-run", &old_run).await;
    api.signal("bad-old-run", "s", &1, "once")
        .await
        .expect("the current run is not affected");

    // An empty poll lasts until its deadline, so use short ones.
    let worker = api.clone().with_timeouts(Duration::from_secs(4), TIMEOUT);
    until("a poll to find the corrupt event", || async {
        let task = call!(
            worker,
            poll_workflow_task_queue,
            PollWorkflowTaskQueueRequest {
                namespace: NAMESPACE.into(),
                task_queue: queue("later")
            }
        );
        assert!(task.expect("the worker sees no error").task_token.is_empty());
        ensure!(api.describe("bad-later-event").await.is_err(), "it is not quarantined");
        Ok(())
    })
    .await;
    wait_for_quarantine(&api, "bad-later-event").await;
    delete(&api, "bad-later-event", "").await;

    fails!(
        Code::FailedPrecondition,
        api,
        describe_schedule,
        DescribeScheduleRequest {
            namespace: NAMESPACE.into(),
            schedule_id: "bad-schedule".into()
        }
    );
    fails!(
        Code::FailedPrecondition,
        api,
        describe_activity_execution,
        DescribeActivityExecutionRequest {
            namespace: NAMESPACE.into(),
            activity_id: "bad-activity".into()
        }
    );
    let activity = format!("{ACTIVITY_PREFIX}bad-activity");
    expect_quarantined(
        &cluster,
        &["receiver", &activity, "temporal-sys-scheduler:bad-schedule"],
    )
    .await;
    call!(
        api,
        delete_schedule,
        DeleteScheduleRequest {
            namespace: NAMESPACE.into(),
            schedule_id: "bad-schedule".into()
        }
    )
    .expect("deleted");
    call!(
        api,
        delete_activity_execution,
        DeleteActivityExecutionRequest {
            namespace: NAMESPACE.into(),
            activity_id: "bad-activity".into()
        }
    )
    .expect("deleted");
    delete(&api, "receiver", "").await;

    let request = DeleteNamespaceRequest {
        namespace: "doomed".into(),
        ..Default::default()
    };
    operator(&cluster.address(1))
        .delete_namespace(request)
        .await
        .expect("deleted");
    until("the removal of the namespace", || async {
        let described = call!(
            api,
            describe_namespace,
            DescribeNamespaceRequest { id: doomed_id.clone() }
        );
        ensure!(
            described.is_err_and(|error| error.code() == Code::NotFound),
            "the namespace still exists"
        );
        Ok(())
    })
    .await;
    expect_quarantined(&cluster, &[]).await;
    // The only remaining mismatch is the counter for the run whose visibility record was corrupt.
    let found = json(&cluster.command(1, "visibility", &["verify", "-o", "json"]), 2)["found"].take();
    for fault in [
        "missing",
        "different",
        "superfluous",
        "unindexed",
        "misindexed",
        "unreadable",
    ] {
        assert_eq!(found[fault], 0, "{found}");
    }

    assert!(cluster.node(1).stop().await.success());
    runs.extend([old_run, later_run, activity_run, doomed_run]);
    rewrite_rows(&mut cluster, |key, _| {
        match &key {
            Key::Run { run, .. } | Key::History { run, .. } | Key::Task { run, .. } | Key::Index { run, .. } => {
                assert!(!runs.contains(&run.to_string()), "{key:?} is left");
            }
            Key::Outbox { .. } | Key::Quarantine { .. } => panic!("{key:?} is left"),
            _ => {}
        }
        None
    });
}

#[tier(ci, idle)]
async fn node_exits_when_history_read_finds_corrupt_file() {
    let mut cluster = Cluster::start("corrupt-read", 1).await;
    let api = patient(&Api::new(&cluster.addresses()));
    start(&api, NAMESPACE, "large", "queue").await.expect("started");
    for number in 0..3_u64 {
        // Use incompressible input, so that the signals go to a blob file. Only a history read needs that file.
        let input: Vec<u64> = (0..20_000_u64)
            .map(|at| xxh3_64_with_seed(&at.to_le_bytes(), number))
            .collect();
        api.signal("large", "s", &input, &number.to_string())
            .await
            .expect("signaled");
    }
    assert!(cluster.node(1).stop().await.success());
    cluster.start_all();
    cluster.wait_healthy().await;

    let files = fs::read_dir(cluster.node(1).data_dir().join("state"))
        .expect("the path exists")
        .flatten();
    let blobs = files
        .map(|file| file.path())
        .filter(|path| path.extension().is_some_and(|found| found == "blob"));
    let size = |path: &PathBuf| fs::metadata(path).expect("the path exists").len();
    let blob = blobs.max_by_key(size).expect("the stop flushed a blob file");
    let file = OpenOptions::new().write(true).open(&blob).expect("writable");
    file.write_all_at(&[0; 64], size(&blob) / 2).expect("written");

    Api::once(&cluster.address(1))
        .history("large", "")
        .await
        .expect_err("a blob is corrupt");
    assert_eq!(cluster.node(1).wait_for_exit().await.code(), Some(3));
    assert!(cluster.node(1).log().contains("is corrupt"));
}

/// Checks that a history stays readable when an update fails with deeply nested causes. This case is special because a
/// worker packs an update's outcome in an `Any`, which only the state machine decodes.
async fn a_deep_failure_in_an_update_stays_readable(api: &Api) {
    start(api, NAMESPACE, "updated", "updates").await.expect("started");
    let task = poll_workflow(api, NAMESPACE, "updates").await;
    let message = |id: &str, body: Any| protocol::v1::Message {
        id: id.into(),
        protocol_instance_id: "u".into(),
        body: Some(body),
        ..Default::default()
    };
    let acceptance = update::v1::Acceptance {
        accepted_request_message_id: "u/request".into(),
        accepted_request_sequencing_event_id: 2,
        accepted_request: Some(update_request()),
    };
    let outcome = update::v1::Outcome {
        value: Some(update::v1::outcome::Value::Failure(failure(98))),
    };
    let response = update::v1::Response {
        meta: update_request().meta,
        outcome: Some(outcome),
    };
    let bodies = [Any::from_msg(&acceptance), Any::from_msg(&response)].map(|body| body.expect("encoded"));
    let messages = ["accepted", "failed"]
        .into_iter()
        .zip(bodies)
        .map(|(id, body)| message(id, body))
        .collect();
    call!(
        api,
        respond_workflow_task_completed,
        RespondWorkflowTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token: task.task_token,
            messages: messages
        }
    )
    .expect("completed");
    let last = api
        .history("updated", "")
        .await
        .expect("it can be decoded")
        .pop()
        .and_then(|event| event.attributes);
    assert!(
        matches!(
            last,
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(_))
        ),
        "{last:?}"
    );
}

/// Schedules more activities for the workflow "hoarder" than a shard offers at one time. Then queues one activity
/// behind them, for another workflow in the same slot. Returns the id of that other workflow.
async fn fill_offer_window(api: &Api) -> String {
    let namespace_id = api.namespace_id().await.expect("look up the namespace id");
    let shares_slot = |id: &String| slot_of(&namespace_id, id) == slot_of(&namespace_id, "hoarder");
    let bystander = (0_u32..)
        .map(|number| format!("bystander-{number}"))
        .find(shares_slot)
        .expect("a matching id exists");
    for (workflow_id, activities) in [("hoarder", 600), (bystander.as_str(), 1)] {
        start(api, NAMESPACE, workflow_id, "shared").await.expect("started");
        let commands = (0..activities)
            .map(|number: u32| schedule_activity(&number.to_string(), "shared"))
            .collect();
        complete(
            api,
            NAMESPACE,
            poll_workflow(api, NAMESPACE, "shared").await.task_token,
            commands,
        )
        .await;
    }
    bystander
}

/// Starts a node with a raised id length limit. With the default, no request can reach the store's key size limit.
async fn start_with_long_ids(name: &str) -> Cluster {
    let mut cluster = Cluster::unstarted(name, 1);
    cluster.node(1).flags = vec!["--set".into(), "limit.maxIDLength=20000".into()];
    cluster.start_all();
    cluster.wait_healthy().await;
    cluster
}

/// Starts a workflow that gets quarantined, because a timer schedules its first task with an oversized key.
async fn start_quarantined(api: &Api, workflow_id: &str) {
    call!(
        api,
        start_workflow_execution,
        StartWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_id: workflow_id.into(),
            workflow_type: Some(WorkflowType { name: "W".into() }),
            task_queue: queue(&"q".repeat(TOO_LONG_FOR_TASK)),
            workflow_start_delay: seconds(1),
        }
    )
    .expect("the start itself fits");
    wait_for_quarantine(api, workflow_id).await;
}

async fn wait_for_quarantine(api: &Api, workflow_id: &str) {
    until("the quarantine", || async {
        let error = api.describe(workflow_id).await.err();
        let is_quarantined =
            |error: &tonic::Status| error.code() == Code::FailedPrecondition && error.message().contains("quarantined");
        ensure!(error.as_ref().is_some_and(is_quarantined), "{workflow_id}: {error:?}");
        Ok(())
    })
    .await;
}

/// Waits until `quarantine list` lists exactly the `expected` ids.
pub(super) async fn expect_quarantined(cluster: &Cluster, expected: &[&str]) {
    until_costly("the list of quarantined workflows", || async {
        let listed = json(&cluster.command(1, "quarantine", &["list", "-o", "json"]), 0);
        let workflows = listed["workflows"].as_array().into_iter().flatten();
        let ids: BTreeSet<&str> = workflows
            .filter_map(|workflow| workflow["workflow_id"].as_str())
            .collect();
        ensure!(
            ids == expected.iter().copied().collect() && listed["count"] == expected.len(),
            "{listed}"
        );
        Ok(())
    })
    .await;
}

async fn delete(api: &Api, workflow_id: &str, run_id: &str) {
    let run = || Some(execution(workflow_id, run_id));
    let deleted = call!(
        api,
        delete_workflow_execution,
        DeleteWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: run()
        }
    );
    assert!(deleted.is_ok(), "{workflow_id}: {deleted:?}");
    fails!(
        Code::NotFound,
        api,
        describe_workflow_execution,
        DescribeWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            execution: run()
        }
    );
}

/// Creates a paused schedule with a one-minute interval, optionally with a one-hour backfill.
async fn create_schedule(api: &Api, schedule_id: &str, workflow_type: &str, backfills: bool) {
    let action = NewWorkflowExecutionInfo {
        workflow_id: "scheduled".into(),
        workflow_type: Some(WorkflowType {
            name: workflow_type.into(),
        }),
        task_queue: queue("queue"),
        ..Default::default()
    };
    let schedule = Schedule {
        spec: Some(ScheduleSpec {
            interval: vec![IntervalSpec {
                interval: seconds(60),
                phase: None,
            }],
            ..Default::default()
        }),
        action: Some(ScheduleAction {
            action: Some(schedule_action::Action::StartWorkflow(action)),
        }),
        state: Some(ScheduleState {
            paused: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
    let backfill = BackfillRequest {
        start_time: at(1_700_000_000),
        end_time: at(1_700_003_600),
        overlap_policy: ScheduleOverlapPolicy::AllowAll.into(),
    };
    call!(
        api,
        create_schedule,
        CreateScheduleRequest {
            namespace: NAMESPACE.into(),
            schedule_id: schedule_id.into(),
            schedule: Some(schedule),
            initial_patch: backfills.then(|| SchedulePatch {
                backfill_request: vec![backfill],
                ..Default::default()
            }),
            request_id: "once".into(),
        }
    )
    .expect("created");
}

fn signal(workflow_id: &str) -> Command {
    let attributes = SignalExternalWorkflowExecutionCommandAttributes {
        execution: Some(execution(workflow_id, "")),
        signal_name: "s".into(),
        ..Default::default()
    };
    Command {
        command_type: CommandType::SignalExternalWorkflowExecution.into(),
        attributes: Some(command::Attributes::SignalExternalWorkflowExecutionCommandAttributes(
            attributes,
        )),
        ..Default::default()
    }
}

/// Returns an outbox row that cannot be decoded, for a child that failed with 98 nested causes.
fn nested_too_deeply(send: Send) -> Vec<u8> {
    let failed = WorkflowExecutionFailedEventAttributes {
        failure: Some(failure(99)),
        ..Default::default()
    };
    let attributes = Some(Attributes::WorkflowExecutionFailedEventAttributes(failed));
    let closed = ChildClosed {
        close_event: Some(
            HistoryEvent {
                attributes,
                ..Default::default()
            }
            .into(),
        ),
        ..Default::default()
    };
    Send {
        input: Some(Input {
            kind: Some(input::Kind::ChildClosed(closed)),
            origin: None,
        }),
        ..send
    }
    .encode_to_vec()
}

fn failure(levels: usize) -> Failure {
    (1..levels).fold(Failure::default(), |cause, _| Failure {
        cause: Some(cause.into()),
        ..Default::default()
    })
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

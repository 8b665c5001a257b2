//! Attacks on a node's memory. Each is large enough to exceed the limit if the node did not bound it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bristlecone_cluster_tests::api::{NAMESPACE, execution};
use bristlecone_cluster_tests::mode::is_full;
use bristlecone_cluster_tests::wait::{sleep_for, until, within};
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleActivityTaskCommandAttributes, command};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Memo, Payload, Payloads, WorkflowType};
use bristlecone_proto::temporal::api::enums::v1::{CommandType, HistoryEventFilterType, ScheduleOverlapPolicy};
use bristlecone_proto::temporal::api::namespace::v1::UpdateNamespaceInfo;
use bristlecone_proto::temporal::api::schedule::v1::{
    BackfillRequest, IntervalSpec, Schedule, ScheduleAction, SchedulePatch, ScheduleSpec, ScheduleState,
    schedule_action,
};
use bristlecone_proto::temporal::api::update::v1 as update;
use bristlecone_proto::temporal::api::worker::v1::WorkerHeartbeat;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::{Message, Name};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use http_body_util::{BodyStream, Full, StreamBody};
use prost::encoding::bytes::encode as encode_field;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code::{self, Cancelled, DeadlineExceeded, InvalidArgument, ResourceExhausted};
use tonic::body::Body;
use tower::ServiceExt;

use super::hostile::{
    HOSTILE, Hostile, TIMEOUT, call_many, endpoint, for_each_concurrent, path, poll_request, queue, start_request,
};

/// Sizes just below the server's limits for a payload and for a request.
const BLOB_BYTES: usize = 2_000_000;
const REQUEST_BYTES: usize = 4_000_000;
/// How long an attack holds memory, so that it overlaps with the honest client's requests.
const HOLD: Duration = Duration::from_secs(1);

fn size(short: usize, full: usize) -> usize {
    if is_full() { full } else { short }
}

fn blob() -> Payload {
    Payload {
        data: vec![7; BLOB_BYTES].into(),
        ..Default::default()
    }
}

fn blobs() -> Option<Payloads> {
    Some(Payloads { payloads: vec![blob()] })
}

pub fn schedule_activity(id: &str, queue_name: &str) -> Command {
    let schedule = ScheduleActivityTaskCommandAttributes {
        activity_id: id.to_owned(),
        activity_type: Some(ActivityType { name: "A".to_owned() }),
        task_queue: queue(queue_name),
        start_to_close_timeout: Some(prost_types::Duration {
            seconds: 3_600,
            nanos: 0,
        }),
        ..Default::default()
    };
    Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(command::Attributes::ScheduleActivityTaskCommandAttributes(schedule)),
        ..Default::default()
    }
}

/// Sends gzip requests of a few kilobytes that expand to lists of empty commands. The first requests contain far too
/// many commands, and the later ones contain as many as the node accepts.
pub async fn many_commands(hostile: &Hostile) {
    for (commands, count) in [(2_000_000, 3), (15_000, size(96, 300))] {
        let request = Bytes::from([2 << 3 | 2, 0].repeat(commands));
        let send = |n| hostile.send::<RespondWorkflowTaskCompletedRequest>(n, request.clone(), TIMEOUT, true);
        call_many(count, count, &[InvalidArgument, ResourceExhausted], send).await;
    }
}

/// Sends visibility queries that grow many times larger when parsed and planned. When they are sent concurrently, some
/// are rejected. The same query must succeed when it is sent alone.
pub async fn large_queries(hostile: &Hostile) {
    let ids: Vec<String> = (0..60_000).map(|number| format!("'{number}'")).collect();
    let query = format!("WorkflowId IN ({})", ids.join(","));
    let count = CountWorkflowExecutionsRequest {
        namespace: HOSTILE.to_owned(),
        query,
    };
    let calls = size(12, 300);
    let call = |_| hostile.call(0, &count, TIMEOUT);
    let codes = call_many(calls, calls, &[Code::Ok, ResourceExhausted], call).await;
    assert!(codes.contains_key(&ResourceExhausted), "{codes:?}");
    hostile.call_until_ok::<_, ()>(0, &count).await;
}

pub async fn many_sort_keys(hostile: &Hostile) {
    let ids = &hostile.ids("sorted", size(600, 1_500));
    for_each_concurrent(ids.len(), 64, |n| async move {
        hostile
            .call_until_ok::<_, ()>(n, &start_request(&ids[n], "sorted"))
            .await;
    })
    .await;
    let query = format!("ORDER BY {}", ["RunId"; 40_000].join(","));
    let list = ListWorkflowExecutionsRequest {
        namespace: HOSTILE.to_owned(),
        query,
        ..Default::default()
    };
    call_many(3, 3, &[Code::Ok, InvalidArgument, ResourceExhausted], |n| {
        hostile.call(n, &list, TIMEOUT)
    })
    .await;
}

/// Sends oversized worker heartbeats. Then sends heartbeats of an acceptable size, but more of them than fit into the
/// namespace's memory budget.
pub async fn worker_heartbeats(hostile: &Hostile) {
    for bytes in [REQUEST_BYTES, 100_000] {
        let record = |n: usize| async move {
            let worker_instance_key = n.to_string();
            let worker_identity = "x".repeat(bytes);
            let request = RecordWorkerHeartbeatRequest {
                namespace: HOSTILE.to_owned(),
                worker_heartbeat: vec![WorkerHeartbeat {
                    worker_instance_key,
                    worker_identity,
                    ..Default::default()
                }],
                ..Default::default()
            };
            hostile.call(0, &request, TIMEOUT).await
        };
        let codes = call_many(size(130, 200), 2, &[Code::Ok, ResourceExhausted], record).await;
        assert!(codes.contains_key(&ResourceExhausted));
    }
    let list = ListWorkersRequest {
        namespace: HOSTILE.to_owned(),
        ..Default::default()
    };
    let page: ListWorkersResponse = hostile.call_until_ok(1, &list).await;
    assert!(
        !page.workers.is_empty() && !page.next_page_token.is_empty(),
        "the workers span several pages"
    );
    let foreign = ListWorkersRequest {
        namespace: NAMESPACE.to_owned(),
        next_page_token: page.next_page_token,
        ..list
    };
    call_many(1, 1, &[InvalidArgument], |n| hostile.call(n, &foreign, TIMEOUT)).await;
}

/// Sends nine updates to each run. No worker handles them, and their callers time out.
pub async fn abandoned_updates(hostile: &Hostile) {
    let ids = &hostile.ids("updated", size(30, 80));
    for_each_concurrent(ids.len(), 16, |n| async move {
        let request = start_request(&ids[n], "updated");
        hostile.call_until_ok::<_, ()>(n, &request).await;
    })
    .await;
    let send = |n: usize| async move {
        let request = UpdateWorkflowExecutionRequest {
            namespace: HOSTILE.to_owned(),
            workflow_execution: Some(execution(&ids[n / 9], "")),
            request: Some(update::Request {
                meta: Some(update::Meta {
                    update_id: n.to_string(),
                    ..Default::default()
                }),
                input: Some(update::Input {
                    name: "u".to_owned(),
                    args: blobs(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        hostile.call(n, &request, Duration::from_secs(1)).await
    };
    let codes = call_many(
        ids.len() * 9,
        6,
        &[Code::Ok, ResourceExhausted, DeadlineExceeded, Cancelled],
        send,
    )
    .await;
    assert!(codes.contains_key(&ResourceExhausted));
}

/// Records a large heartbeat in many workflows, then describes all of them concurrently and long-polls each one.
pub async fn activity_heartbeats(hostile: &Hostile) {
    let ids = &hostile.ids("beating", size(200, 600));
    let namespace = || HOSTILE.to_owned();
    for_each_concurrent(ids.len(), 4, |n| async move {
        let task_token = start_activities(hostile, n, &ids[n], "beating", 1).await.remove(0);
        let details = blobs();
        let heartbeat = RecordActivityTaskHeartbeatRequest {
            namespace: namespace(),
            task_token,
            details,
            ..Default::default()
        };
        hostile.call_until_ok::<_, ()>(n, &heartbeat).await;
    })
    .await;

    let describe = |n: usize| DescribeWorkflowExecutionRequest {
        namespace: namespace(),
        execution: Some(execution(&ids[n], "")),
    };
    let describe_once = |n| async move { hostile.call(n, &describe(n), TIMEOUT).await };
    call_many(ids.len(), ids.len(), &[Code::Ok, ResourceExhausted], describe_once).await;
    let described: DescribeWorkflowExecutionResponse = hostile.call_until_ok(0, &describe(0)).await;
    assert_eq!(
        described.pending_activities[0].heartbeat_details,
        blobs(),
        "evicted state is reloaded"
    );

    let wait = |n: usize| async move {
        let execution = Some(execution(&ids[n], ""));
        let close = GetWorkflowExecutionHistoryRequest {
            namespace: namespace(),
            execution,
            history_event_filter_type: HistoryEventFilterType::CloseEvent.into(),
            wait_new_event: true,
            ..Default::default()
        };
        let response: GetWorkflowExecutionHistoryResponse = hostile.call_until_ok(n, &close).await;
        usize::from(response.history.is_some_and(|history| !history.events.is_empty()))
    };
    let terminate = async {
        sleep_for(HOLD).await;
        for_each_concurrent(ids.len(), 16, |n| async move {
            let workflow_execution = Some(execution(&ids[n], ""));
            let request = TerminateWorkflowExecutionRequest {
                namespace: namespace(),
                workflow_execution,
                ..Default::default()
            };
            drop(hostile.call(n, &request, TIMEOUT).await);
        })
        .await;
    };
    let (woken, ()) = tokio::join!(join_all((0..ids.len()).map(wait)), terminate);
    assert!(
        woken.iter().sum::<usize>() > 0,
        "readers are woken although their workflows were evicted"
    );
}

pub async fn burst_of_starts(hostile: &Hostile) {
    let ids = &hostile.ids("burst", 300);
    let start = |n: usize| async move {
        hostile
            .call(
                n,
                &StartWorkflowExecutionRequest {
                    input: blobs(),
                    ..start_request(&ids[n], "burst")
                },
                TIMEOUT,
            )
            .await
    };
    let codes = call_many(ids.len(), ids.len(), &[Code::Ok, ResourceExhausted], start).await;
    assert!(codes.contains_key(&Code::Ok) && codes.contains_key(&ResourceExhausted));
}

/// Lists runs with large memos. Every page must fit a client's default size limit, and each run must appear once.
pub async fn large_memo_pages(hostile: &Hostile) {
    let large = size(8, 400);
    let medium = 60;
    for_each_concurrent(large + medium, 2, |n| async move {
        let memo = Payload {
            data: blob().data.slice(..if n < large { BLOB_BYTES } else { 100_000 }),
            ..Default::default()
        };
        let memo = Some(Memo {
            fields: [("m".to_owned(), memo)].into(),
        });
        hostile
            .call_until_ok::<_, ()>(
                n,
                &StartWorkflowExecutionRequest {
                    memo,
                    ..start_request(&format!("memo-{n}"), "memo")
                },
            )
            .await;
    })
    .await;
    let query = "WorkflowType = 'memo'".to_owned();
    let mut list = ListWorkflowExecutionsRequest {
        namespace: HOSTILE.to_owned(),
        query,
        ..Default::default()
    };
    call_many(48, 48, &[Code::Ok, ResourceExhausted], |n| {
        hostile.call(n, &list, TIMEOUT)
    })
    .await;
    let mut listed = BTreeSet::new();
    loop {
        let page: ListWorkflowExecutionsResponse = hostile.call_until_ok(listed.len(), &list).await;
        for run in page.executions {
            assert!(listed.insert(run.execution.expect("named").workflow_id), "listed twice");
        }
        if page.next_page_token.is_empty() {
            break;
        }
        list.next_page_token = page.next_page_token;
    }
    assert_eq!(listed.len(), large + medium);
}

/// Requests large histories from a client that keeps its flow-control window closed.
pub async fn unread_responses(hostile: &Hostile) {
    hostile
        .call_until_ok::<_, ()>(
            0,
            &StartWorkflowExecutionRequest {
                input: blobs(),
                ..start_request("unread", "unread")
            },
        )
        .await;
    let read = GetWorkflowExecutionHistoryRequest {
        namespace: HOSTILE.to_owned(),
        execution: Some(execution("unread", "")),
        ..Default::default()
    };
    let message = Bytes::from([prefix(read.encoded_len()), read.encode_to_vec()].concat());
    let channel = endpoint(&hostile.addresses[0])
        .initial_stream_window_size(16)
        .connect_lazy();
    let request = || raw_request::<GetWorkflowExecutionHistoryRequest>(Body::new(Full::new(message.clone())));
    let calls = join_all((0..size(300, 1_000)).map(|_| channel.clone().oneshot(request())));
    let responses = within("the headers of all responses", calls).await;
    let code = |response: &http::Response<Body>| {
        tonic::Status::from_header_map(response.headers()).map(|status| status.code())
    };
    let codes: Vec<_> = responses
        .iter()
        .map(|response| code(response.as_ref().expect("a response arrives")))
        .collect();
    assert!(
        codes.contains(&None) && codes.contains(&Some(ResourceExhausted)),
        "{codes:?}"
    );
    sleep_for(HOLD).await;
}

/// Sends request bodies without their last byte, on many connections to each node.
pub async fn unfinished_requests(hostile: &Hostile) {
    let body = Bytes::from([prefix(REQUEST_BYTES), vec![0; REQUEST_BYTES - 1]].concat());
    let counts = [size(140, 600), 20, 20];
    let settled = Arc::new(AtomicUsize::new(0));
    let mut calls = JoinSet::new();
    for address in hostile
        .addresses
        .iter()
        .zip(counts)
        .flat_map(|(address, count)| vec![address; count])
    {
        let (sent, was_sent) = tokio::sync::oneshot::channel::<()>();
        // The transport polls for the second part only when it can send more.
        let parts = [body.slice(..body.len() - 1), body.slice(body.len() - 1..)];
        let hang = stream::once(async move {
            drop(sent);
            std::future::pending().await
        });
        let body = StreamBody::new(
            stream::iter(parts)
                .flat_map(|part| BodyStream::new(Full::new(part)))
                .chain(hang),
        );
        let call = endpoint(address)
            .connect_lazy()
            .oneshot(raw_request::<StartWorkflowExecutionRequest>(Body::new(body)));
        let settled = Arc::clone(&settled);
        calls.spawn(async move {
            drop(tokio::join!(call, async {
                drop(was_sent.await);
                settled.fetch_add(1, Ordering::Relaxed);
            }));
        });
    }
    until("all bodies sent or rejected", || async {
        let settled = settled.load(Ordering::Relaxed);
        if settled == counts.iter().sum::<usize>() {
            Ok(())
        } else {
            Err(settled)
        }
    })
    .await;
    // A new large request must succeed. It only has to wait until the node is allowed to evict the stalled requests.
    hostile
        .call_until_ok::<_, ()>(
            0,
            &StartWorkflowExecutionRequest {
                input: blobs(),
                ..start_request("late", "late")
            },
        )
        .await;
}

/// Sends tiny inputs in requests padded with a huge unknown field. The input must not keep the request buffer alive.
pub async fn padded_requests(hostile: &Hostile) {
    let ids = &hostile.ids("padded", size(140, 600));
    let padding = &vec![0; REQUEST_BYTES];
    for_each_concurrent(ids.len(), 3, |n| async move {
        let input = Some(Payloads {
            payloads: vec![Payload {
                data: "1".into(),
                ..Default::default()
            }],
        });
        let mut request = StartWorkflowExecutionRequest {
            input,
            ..start_request(&ids[n], "padded")
        }
        .encode_to_vec();
        encode_field(9_999, padding, &mut request);
        hostile
            .send_until_ok::<StartWorkflowExecutionRequest>(hostile.leader, request.into())
            .await;
    })
    .await;
}

/// Sends inputs that take a hundred times more space in memory than on the wire.
pub async fn many_small_payloads(hostile: &Hostile) {
    let ids = &hostile.ids("small", size(130, 600));
    let payload = Payload {
        metadata: [("k".to_owned(), Bytes::new())].into(),
        ..Default::default()
    };
    let input = Some(Payloads {
        payloads: vec![payload; 5_000],
    });
    let input = &StartWorkflowExecutionRequest {
        input,
        ..Default::default()
    }
    .encode_to_vec();
    for_each_concurrent(ids.len(), 3, |n| async move {
        let request = [&start_request(&ids[n], "small").encode_to_vec()[..], input].concat();
        hostile
            .send_until_ok::<StartWorkflowExecutionRequest>(n, request.into())
            .await;
    })
    .await;
}

/// Grows a run whose state is small when encoded, but would far exceed the limit in memory.
pub async fn one_heavy_workflow(hostile: &Hostile) {
    let id = &hostile.ids("heavy", 1)[0];
    let mut rejections = Vec::new();
    for task_token in start_activities(hostile, hostile.leader, id, "heavy", size(6, 60)).await {
        let namespace = HOSTILE.to_owned();
        let details = empty_payloads(60_000);
        let heartbeat = RecordActivityTaskHeartbeatRequest {
            namespace,
            task_token,
            details,
            ..Default::default()
        };
        rejections.extend(hostile.call(hostile.leader, &heartbeat, TIMEOUT).await.err());
    }
    let is_explained =
        |status: &tonic::Status| status.code() == ResourceExhausted && status.message().contains("pending state");
    assert!(rejections.iter().any(is_explained), "{rejections:?}");
    let describe = DescribeWorkflowExecutionRequest {
        namespace: HOSTILE.to_owned(),
        execution: Some(execution(id, "")),
    };
    for node in 0..3 {
        let described: DescribeWorkflowExecutionResponse = hostile.call_until_ok(node, &describe).await;
        assert!(
            described.pending_activities[0].heartbeat_details.is_some(),
            "accepted heartbeats are readable"
        );
    }
}

/// Creates backfills that are large enough to flood the outbox with workflow starts. The starts must be delayed, but
/// none may be lost.
pub async fn scheduled_starts(hostile: &Hostile) {
    const MINUTES: i64 = 12;
    const EPOCH: i64 = 1_700_000_000;
    let ids = &hostile.ids("scheduled", size(4, 40));
    let time = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    for_each_concurrent(ids.len(), 4, |n| async move {
        let workflow = NewWorkflowExecutionInfo {
            workflow_id: ids[n].clone(),
            workflow_type: Some(WorkflowType {
                name: "Scheduled".to_owned(),
            }),
            task_queue: queue("scheduled"),
            input: empty_payloads(30_000),
            ..Default::default()
        };
        let interval = IntervalSpec {
            interval: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
            phase: None,
        };
        let schedule = Schedule {
            spec: Some(ScheduleSpec {
                interval: vec![interval],
                ..Default::default()
            }),
            action: Some(ScheduleAction {
                action: Some(schedule_action::Action::StartWorkflow(workflow)),
            }),
            state: Some(ScheduleState {
                paused: true,
                ..Default::default()
            }),
            policies: None,
        };
        let backfill = BackfillRequest {
            start_time: time(EPOCH),
            end_time: time(EPOCH + 60 * MINUTES),
            overlap_policy: ScheduleOverlapPolicy::AllowAll.into(),
        };
        let create = CreateScheduleRequest {
            namespace: HOSTILE.to_owned(),
            schedule_id: ids[n].clone(),
            request_id: ids[n].clone(),
            schedule: Some(schedule),
            initial_patch: Some(SchedulePatch {
                backfill_request: vec![backfill],
                ..Default::default()
            }),
            ..Default::default()
        };
        hostile.call_until_ok::<_, ()>(n, &create).await;
    })
    .await;
    let query = "WorkflowType = 'Scheduled'".to_owned();
    let count = &CountWorkflowExecutionsRequest {
        namespace: HOSTILE.to_owned(),
        query,
    };
    until("every scheduled start", || async {
        let CountWorkflowExecutionsResponse { count, .. } = hostile.call_until_ok(0, count).await;
        if count == MINUTES * ids.len() as i64 {
            Ok(())
        } else {
            Err(count)
        }
    })
    .await;
}

/// Returns empty payloads, which take two bytes each on the wire.
fn empty_payloads(count: usize) -> Option<Payloads> {
    Some(Payloads {
        payloads: vec![Payload::default(); count],
    })
}

/// Starts a workflow with `count` running activities, and returns their task tokens.
async fn start_activities(hostile: &Hostile, node: usize, id: &str, kind: &str, count: usize) -> Vec<Bytes> {
    let command = |number: usize| schedule_activity(&number.to_string(), kind);
    let namespace = || HOSTILE.to_owned();
    hostile.call_until_ok::<_, ()>(node, &start_request(id, kind)).await;
    let task: PollWorkflowTaskQueueResponse = hostile.call_until_ok(node, &poll_request(HOSTILE, kind)).await;
    let task_token = task.task_token;
    let commands = (0..count).map(command).collect();
    let done = RespondWorkflowTaskCompletedRequest {
        namespace: namespace(),
        task_token,
        commands,
        ..Default::default()
    };
    hostile.call_until_ok::<_, ()>(node, &done).await;
    let poll = PollActivityTaskQueueRequest {
        namespace: namespace(),
        task_queue: queue(kind),
        ..Default::default()
    };
    let mut tokens = Vec::new();
    for _ in 0..count {
        tokens.push(
            hostile
                .call_until_ok::<_, PollActivityTaskQueueResponse>(node, &poll)
                .await
                .task_token,
        );
    }
    tokens
}

/// Opens more connections than the node keeps. An operator must still be able to connect.
pub async fn idle_connections(hostile: &Hostile) {
    let mut connections = Vec::new();
    for _ in 0..700 {
        let mut stream = TcpStream::connect(&hostile.addresses[0])
            .await
            .expect("connect to the port");
        drop(stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await);
        connections.push(stream);
    }
    bristlecone_cluster_tests::cluster::fetch_status(&hostile.addresses[0])
        .await
        .expect("a new connection is served");
    sleep_for(HOLD).await;
}

/// Sends large values that a node would retain after the call has ended.
pub async fn large_names_and_metadata(hostile: &Hostile) {
    let huge = || "x".repeat(REQUEST_BYTES);
    let namespace = || HOSTILE.to_owned();
    let poll = PollWorkflowTaskQueueRequest {
        worker_instance_key: huge(),
        ..poll_request(HOSTILE, "q")
    };
    call_many(1, 1, &[InvalidArgument], |n| hostile.call(n, &poll, TIMEOUT)).await;
    let shutdown = ShutdownWorkerRequest {
        namespace: namespace(),
        sticky_task_queue: huge(),
        ..Default::default()
    };
    call_many(1, 1, &[InvalidArgument], |n| hostile.call(n, &shutdown, TIMEOUT)).await;
    let grow = |n: usize| async move {
        let data = [(n.to_string(), "x".repeat(300_000))].into();
        let update_info = Some(UpdateNamespaceInfo {
            data,
            ..Default::default()
        });
        hostile
            .call(
                0,
                &UpdateNamespaceRequest {
                    namespace: namespace(),
                    update_info,
                    ..Default::default()
                },
                TIMEOUT,
            )
            .await
    };
    let codes = call_many(8, 1, &[Code::Ok, InvalidArgument], grow).await;
    assert!(codes.get(&Code::Ok) <= Some(&3) && codes.contains_key(&InvalidArgument));
}

/// Returns the header of an uncompressed gRPC message of this length.
fn prefix(length: usize) -> Vec<u8> {
    [&[0], &u32::try_from(length).expect("small").to_be_bytes()[..]].concat()
}

fn raw_request<Q: Name>(body: Body) -> http::Request<Body> {
    let request = http::Request::post(path::<Q>()).version(http::Version::HTTP_2);
    request
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(body)
        .expect("valid")
}

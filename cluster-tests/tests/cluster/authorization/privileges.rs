//! Credentials can do no more than they must, and only while they are valid.

use bristlecone_cluster_tests::api::payloads;
use bristlecone_cluster_tests::jwt::{ISSUER, claims};
use bristlecone_cluster_tests::node::free_port;
use bristlecone_cluster_tests::scrape;
use bristlecone_cluster_tests::wait::{until, until_costly};
use bristlecone_proto::admin::{CreateApiKeyRequest, SetConcurrencyLimitRequest, WhoAmIRequest, WhoAmIResponse};
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::*;
use bristlecone_proto::temporal::api::common::v1::callback::Variant;
use bristlecone_proto::temporal::api::common::v1::{ActivityType, Callback, callback};
use bristlecone_proto::temporal::api::enums::v1::{CommandType, EventType, NamespaceState, TaskQueueType};
use bristlecone_proto::temporal::api::namespace::v1::UpdateNamespaceInfo;
use bristlecone_proto::temporal::api::nexus::v1 as nexus;
use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::Worker;
use bristlecone_proto::temporal::api::nexus::v1::start_operation_response::Async;
use bristlecone_proto::temporal::api::operatorservice::v1::CreateNexusEndpointRequest;
use bristlecone_proto::temporal::api::taskqueue::v1::ConcurrencyLimit;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;

use super::namespaces::{complete, events, history, workflow_task};
use super::*;
use crate::{assert_success, json};

const TEN_MINUTES: prost_types::Duration = prost_types::Duration { seconds: 600, nanos: 0 };

async fn started(name: &str, count: usize, flags: &[&str]) -> Secured {
    let mut secured = Secured::unstarted(name, count, flags);
    secured.start().await;
    secured
}

#[tier(ci, idle)]
async fn a_call_that_began_before_its_key_was_revoked_has_no_effect() {
    let secured = started("revoked-in-flight", 1, &[]).await;
    let key = assert_success(&secured.cli("auth key create old --cluster --role admin"))
        .trim()
        .to_owned();
    let holder = Client {
        token: Some(key.clone()),
        ..secured.anonymous(1)
    };
    holder.send(&start(SHOP, "victim")).await.expect("the key is valid");
    let waiting = GetWorkflowExecutionHistoryRequest {
        wait_new_event: true,
        history_event_filter_type: 2,
        ..history(SHOP, "victim")
    };
    let new_key = message!(CreateApiKeyRequest {
        id: "0123456789abcdef",
        digest: vec![7; 32],
        name: "new",
        role: "admin",
        cluster_wide: true,
    });
    let terminate = message!(TerminateWorkflowExecutionRequest {
        namespace: SHOP,
        workflow_execution: waiting.execution.clone()
    });
    let (revoked, is_revoked) = tokio::sync::watch::channel(false);
    let late = |path: String, message: Vec<u8>| {
        let holder = &holder;
        let mut is_revoked = is_revoked.clone();
        let body = futures::stream::once(async move {
            drop(is_revoked.wait_for(|is_revoked| *is_revoked).await);
            Bytes::from(message)
        });
        async move {
            let request = holder.request(body);
            let path = path.parse().expect("a valid path");
            holder.grpc().await?.client_streaming(request, path, RawCodec).await
        }
    };
    let revoke = async {
        // This call shares the connection, so the headers of the others have arrived when it ends.
        holder.send(&describe(SHOP)).await.expect("the key is valid");
        assert_success(&secured.cli(&format!("auth key revoke {key}")));
        // A check of the credentials counts for a second.
        bristlecone_cluster_tests::wait::sleep_for(Duration::from_secs(1)).await;
        revoked.send_replace(true);
    };
    let (created, terminated, polled, ()) = tokio::join!(
        late(path::<CreateApiKeyRequest>(), new_key.encode_to_vec()),
        late(path::<TerminateWorkflowExecutionRequest>(), terminate.encode_to_vec()),
        holder.send(&waiting),
        revoke,
    );
    assert!(
        [denial(&created), denial(&terminated), denial(&polled)]
            .iter()
            .all(Option::is_some),
        "{created:?} {terminated:?} {polled:?}"
    );
    let keys = until_costly("the key's last use", || async {
        let keys = json(&secured.cli("auth key list -o json"), 0);
        if keys[0]["last_used"].is_string() {
            Ok(keys)
        } else {
            Err(keys)
        }
    });
    assert_eq!(keys.await.as_array().map(Vec::len), Some(1));
    assert!(
        !events(&secured.root(), SHOP, "victim")
            .await
            .contains(&EventType::WorkflowExecutionTerminated)
    );
}

#[tier(long, idle)]
async fn a_key_in_use_is_reported_before_it_expires() {
    let port = free_port();
    let secured = started(
        "key-expiry",
        1,
        &[&format!("--metrics-port={port}"), "--metrics-insecure"],
    )
    .await;
    let [lasting, ending, _] = ["lasting --ttl 15d", "ending --ttl 13d", "unused --ttl 1d"]
        .map(|key| assert_success(&secured.cli(&format!("auth key create {key} --cluster --role read"))));
    for key in [&lasting, &ending] {
        let holder = Client {
            token: Some(key.trim().to_owned()),
            ..secured.anonymous(1)
        };
        holder.send(&describe(SHOP)).await.expect("the key is valid");
    }
    scrape::wait_for_problem(port, "api-key-expiring", true).await;
    let health = || json(&secured.cli("cluster health -o json"), 0).to_string();
    let report = health();
    assert!(
        report.contains("(ending) expires at") && !report.contains("(lasting)") && !report.contains("(unused)"),
        "{report}"
    );
    assert_success(&secured.cli(&format!("auth key revoke {}", ending.trim())));
    assert!(!health().contains("API key"));
}

#[tier(ci, idle)]
async fn an_issuer_grants_no_more_than_its_cap() {
    let mut secured = Secured::unstarted("issuer-cap", 1, &[]);
    let limits = "max-permissions = ['*:read', 'shop:write']\nmax-token-lifetime = '2h'\n";
    std::fs::write(secured.issuer.config_path(), secured.issuer.config() + limits).expect("written");
    secured.cluster.start_all();
    let greedy = secured.client(1, "greedy", &["temporal-system:admin", "shop:admin", "bank:admin"]);
    let identity: WhoAmIResponse = greedy.call(&WhoAmIRequest {}).await.expect("accepted");
    let is_strong = |permission: &&String| {
        permission.ends_with(":admin") || permission.ends_with(":write") || permission.starts_with("temporal-system")
    };
    assert_eq!(
        identity.permissions.iter().filter(is_strong).collect::<Vec<_>>(),
        ["shop:write"]
    );
    assert!(identity.permissions.contains(&"bank:read".to_owned()), "{identity:?}");

    let mut lasting = claims(ISSUER, "lasting", &["shop:read"]);
    lasting["exp"] = (jsonwebtoken::get_current_timestamp() + 86_400).into();
    let lasting = Client {
        token: Some(secured.issuer.key.sign(&lasting)),
        ..greedy
    };
    assert!(lasting.denied(&WhoAmIRequest {}).await.contains("max-token-lifetime"));
}

#[tier(long, idle)]
async fn a_running_activity_outlives_a_rotation_of_the_token_key() {
    let mut secured = started("token-key", 3, &[]).await;
    let workers = [1, 2, 3].map(|node| secured.client(node, "worker", &["shop:tasks"]));
    secured.root().send(&start(SHOP, "long")).await.expect("started");
    let activity = message!(ScheduleActivityTaskCommandAttributes {
        activity_id: "a",
        activity_type: message!(ActivityType { name: "A" }),
        task_queue: queue("long"),
        start_to_close_timeout: TEN_MINUTES,
    });
    let schedule = (
        CommandType::ScheduleActivityTask,
        Attributes::ScheduleActivityTaskCommandAttributes(activity),
    );
    complete(
        &workers[0],
        workflow_task(&workers[0], SHOP, "long").await,
        "long",
        SHOP,
        schedule,
    )
    .await;
    let poll = message!(PollActivityTaskQueueRequest {
        namespace: SHOP,
        task_queue: queue("long")
    });
    let task: PollActivityTaskQueueResponse = workers[0].call(&poll).await.expect("a task");
    let heartbeat = message!(RecordActivityTaskHeartbeatRequest {
        namespace: SHOP,
        task_token: task.task_token
    });

    for _ in 0..2 {
        assert_success(&secured.cli("auth rotate-token-key"));
    }
    secured.cluster.node(3).kill();
    secured.cluster.node(3).start().expect("started");
    for worker in &workers {
        assert_eq!(worker.code(&heartbeat).await, Code::Ok);
    }
    until("a rotation", || async {
        let output = secured.cli("auth rotate-token-key --keep 0s");
        if output.status.success() { Ok(()) } else { Err(output) }
    })
    .await;
    for worker in &workers {
        until("the old token to be rejected", || async {
            let code = worker.code(&heartbeat).await;
            if code == Code::InvalidArgument {
                Ok(())
            } else {
                Err(code)
            }
        })
        .await;
    }
}

#[tier(ci, idle)]
async fn only_listed_namespaces_call_an_endpoint_and_only_its_handler_completes() {
    let secured = started("endpoint-callers", 1, &[]).await;
    let root = &secured.root();
    root.send(&register("other")).await.expect("registered");
    let worker = message!(Worker {
        namespace: BANK,
        task_queue: "handler"
    });
    let target = nexus::EndpointTarget {
        variant: Some(nexus::endpoint_target::Variant::Worker(worker)),
    };
    let spec = nexus::EndpointSpec {
        name: "pay".into(),
        target: Some(target),
        description: None,
    };
    root.send(&message!(CreateNexusEndpointRequest { spec: spec }))
        .await
        .expect("created");
    assert_success(&secured.cli("auth endpoint set pay --caller shop"));
    assert_eq!(
        json(&secured.cli("auth endpoint list -o json"), 0)[0]["callers"],
        serde_json::json!([SHOP])
    );
    for namespace in ["other", SHOP] {
        root.send(&start(namespace, "caller")).await.expect("started");
        let call = message!(ScheduleNexusOperationCommandAttributes {
            endpoint: "pay",
            service: "s",
            operation: "o"
        });
        let call = (
            CommandType::ScheduleNexusOperation,
            Attributes::ScheduleNexusOperationCommandAttributes(call),
        );
        complete(
            root,
            workflow_task(root, namespace, "caller").await,
            "caller",
            namespace,
            call,
        )
        .await;
    }
    wait_for_event(root, "other", "caller", EventType::NexusOperationFailed).await;

    let poll = message!(PollNexusTaskQueueRequest {
        namespace: BANK,
        task_queue: queue("handler")
    });
    let task: PollNexusTaskQueueResponse = root.call(&poll).await.expect("a task");
    let Some(nexus::request::Variant::StartOperation(request)) = task.request.and_then(|request| request.variant)
    else {
        panic!("the task starts no operation");
    };
    let started = message!(Async { operation_token: "t" });
    let started = nexus::StartOperationResponse {
        variant: Some(nexus::start_operation_response::Variant::AsyncSuccess(started)),
    };
    let response = nexus::Response {
        variant: Some(nexus::response::Variant::StartOperation(started)),
    };
    let respond = message!(RespondNexusTaskCompletedRequest {
        task_token: task.task_token,
        response: response
    });
    root.send(&respond).await.expect("accepted");

    // Any reader of the handler's history can copy its callback.
    let copied = callback::Nexus {
        url: request.callback,
        header: request.callback_header,
    };
    let callback = message!(Callback {
        variant: Variant::Nexus(copied)
    });
    for namespace in ["other", BANK] {
        let completion_callbacks = vec![callback.clone()];
        root.send(&StartWorkflowExecutionRequest {
            completion_callbacks,
            ..start(namespace, "result")
        })
        .await
        .expect("started");
        let done = message!(CompleteWorkflowExecutionCommandAttributes {
            result: payloads(&namespace)
        });
        let done = (
            CommandType::CompleteWorkflowExecution,
            Attributes::CompleteWorkflowExecutionCommandAttributes(done),
        );
        complete(
            root,
            workflow_task(root, namespace, "result").await,
            "result",
            namespace,
            done,
        )
        .await;
        let describe = message!(DescribeWorkflowExecutionRequest {
            namespace: namespace,
            execution: history(namespace, "result").execution
        });
        until("an attempt of the callback", || async {
            let described: DescribeWorkflowExecutionResponse = root.call(&describe).await?;
            ensure!(
                described
                    .callbacks
                    .iter()
                    .any(|callback| callback.last_attempt_complete_time.is_some()),
                "{described:?}"
            );
            Ok(())
        })
        .await;
        let is_completed = events(root, SHOP, "caller")
            .await
            .contains(&EventType::NexusOperationCompleted);
        assert_eq!(is_completed, namespace == BANK);
    }
}

#[tier(ci, idle)]
async fn a_protected_namespace_cannot_be_deleted_by_an_update() {
    let secured = started("protected", 1, &["--set", r#"worker.protectedNamespaces=["shop"]"#]).await;
    let deleted = UpdateNamespaceInfo {
        state: NamespaceState::Deleted.into(),
        ..Default::default()
    };
    let update = message!(UpdateNamespaceRequest {
        namespace: SHOP,
        update_info: deleted
    });
    assert_eq!(
        secured.client(1, "owner", &["shop:admin"]).code(&update).await,
        Code::FailedPrecondition
    );
}

#[tier(ci, idle)]
async fn a_writer_changes_its_own_concurrency_limit_but_not_an_admins() {
    let secured = started("limit", 1, &[]).await;
    let [writer, admin] = ["shop:write", "shop:admin"].map(|role| secured.client(1, "caller", &[role]));
    let change = |max: Option<i32>| UpdateTaskQueueConfigRequest {
        namespace: SHOP.into(),
        task_queue: "exports".into(),
        task_queue_type: TaskQueueType::Activity.into(),
        update_queue_concurrency_limit: Some(update_task_queue_config_request::ConcurrencyLimitUpdate {
            concurrency_limit: max.map(|concurrent_tasks| ConcurrencyLimit { concurrent_tasks }),
            reason: String::new(),
        }),
        ..Default::default()
    };
    assert_success(&secured.cli("task-queue limit set --namespace shop --task-queue exports --per-key 2"));
    for max in [Some(5), Some(50)] {
        assert_eq!(writer.code(&change(max)).await, Code::Ok);
    }
    let limit = message!(SetConcurrencyLimitRequest {
        namespace: SHOP,
        task_queue: "exports",
        queue_max: 5_u32
    });
    admin.send(&limit).await.expect("set");
    for max in [Some(50), None] {
        assert!(writer.denied(&change(max)).await.contains("an admin set this"));
    }
    assert_eq!(admin.code(&change(None)).await, Code::Ok);
    assert_eq!(writer.code(&change(Some(50))).await, Code::Ok);
}

async fn wait_for_event(client: &Client, namespace: &str, workflow_id: &str, wanted: EventType) {
    until(wanted.as_str_name(), || async {
        let events = events(client, namespace, workflow_id).await;
        if events.contains(&wanted) { Ok(()) } else { Err(events) }
    })
    .await;
}

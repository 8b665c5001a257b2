//! A tenant cannot undo, shorten or escape what the cluster's admin has decided.

use bristlecone_cluster_tests::api::{execution, payloads};
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::admin::{SetConcurrencyLimitRequest, UndeleteNamespaceRequest, UnsetConcurrencyLimitRequest};
use bristlecone_proto::temporal::api::enums::v1::{
    BatchOperationState, NamespaceState, PendingActivityState, TaskQueueType,
};
use bristlecone_proto::temporal::api::namespace::v1::{BadBinaries, NamespaceConfig, UpdateNamespaceInfo};
use bristlecone_proto::temporal::api::operatorservice::v1::*;
use bristlecone_proto::temporal::api::rules::v1::WorkflowRuleSpec;
use bristlecone_proto::temporal::api::taskqueue::v1::RateLimit;
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::*;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::time::nanos;
use bristlecone_tier::tier;
use futures::future::join_all;

use super::shares::rejected;
use super::*;
use crate::assert_success;

#[tier(long, idle)]
async fn a_tenant_cannot_override_an_operator() {
    let flags = [
        "--set=frontend.deleteNamespaceNamespaceDeleteDelay=1h",
        "--set=frontend.workflowRulesAPIsEnabled=true",
    ];
    let mut secured = Secured::unstarted("operator-first", 2, &flags);
    secured.start().await;
    let key = assert_success(&secured.cli("auth key create owner --namespace shop --role admin"));
    // One of the two nodes forwards its changes to the metadata's leader.
    for node in [1, 2] {
        let root = secured.client(node, "root", &["temporal-system:admin"]);
        let tenant = Client {
            token: Some(key.trim().to_owned()),
            ..secured.anonymous(node)
        };
        deletions(&root, &tenant, &secured.client(node, "shop", &["shop:admin"])).await;
        limits(&root, &tenant).await;
        settings(&root, &tenant).await;
    }
    let root = secured.root();
    let tenant = secured.client(2, "shop", &["shop:admin"]);
    for client in [&tenant, &root] {
        client
            .send(&message!(DeprecateNamespaceRequest { namespace: SHOP }))
            .await
            .expect("deprecated");
    }
    overruled(&tenant, &delete(SHOP, 1)).await;
}

async fn deletions(root: &Client, tenant: &Client, by_name: &Client) {
    let restore = |name: &str| message!(RestoreNamespaceRequest { namespace: name });
    let deleted: DeleteNamespaceResponse = root.call(&delete(SHOP, 24)).await.expect("deleted");
    let name = &deleted.deleted_namespace;
    overruled(tenant, &restore(name)).await;
    for hours in [0, 2, 48] {
        overruled(tenant, &delete(name, hours)).await;
    }
    overruled(by_name, &register(SHOP)).await;
    root.send(&message!(UndeleteNamespaceRequest { namespace: SHOP }))
        .await
        .expect("restored");

    for (hours, bound) in [(0, "delay below 1h"), (31 * 24, "delay above 30d")] {
        overruled(tenant, &delete(SHOP, hours)).await;
        let refusal = tenant.send(&delete(SHOP, hours)).await.expect_err("refused");
        assert!(refusal.message().contains(bound), "{refusal}");
    }
    tenant.send(&delete(SHOP, 2)).await.expect("deleted");
    tenant
        .send(&restore(name))
        .await
        .expect("a tenant undoes its own deletion");

    // The operator's decision also counts if the tenant has made the same one before.
    tenant.send(&delete(SHOP, 2)).await.expect("deleted");
    root.send(&message!(DeleteNamespaceRequest { namespace: name }))
        .await
        .expect("confirmed");
    overruled(tenant, &restore(name)).await;
    root.send(&restore(name)).await.expect("restored");
    for client in [tenant, root] {
        client
            .send(&message!(SoftDeleteNamespaceRequest { namespace: SHOP }))
            .await
            .expect("suspended");
    }
    overruled(tenant, &restore(SHOP)).await;
    overruled(tenant, &delete(SHOP, 1)).await;
    root.send(&restore(SHOP)).await.expect("restored");
}

async fn limits(root: &Client, tenant: &Client) {
    let config = message!(UpdateTaskQueueConfigRequest {
        namespace: SHOP,
        task_queue: "q",
        task_queue_type: TaskQueueType::Activity
    });
    for (queue, kind) in [("q", None), ("", Some("W".to_owned())), ("", Some(String::new()))] {
        let set = message!(SetConcurrencyLimitRequest {
            namespace: SHOP,
            task_queue: queue,
            workflow_type: kind.clone()
        });
        let unset = message!(UnsetConcurrencyLimitRequest {
            namespace: SHOP,
            task_queue: queue,
            workflow_type: kind,
            all: true
        });
        let total = |max| SetConcurrencyLimitRequest {
            queue_max: Some(max),
            ..set.clone()
        };
        root.send(&SetConcurrencyLimitRequest {
            key_default_max: Some(1),
            ..set.clone()
        })
        .await
        .expect("set");
        overruled(
            tenant,
            &SetConcurrencyLimitRequest {
                key_max: [("k".to_owned(), 9)].into(),
                ..set.clone()
            },
        )
        .await;
        for client in [tenant, root] {
            client.send(&total(5)).await.expect("set");
        }
        overruled(tenant, &total(50)).await;
        overruled(tenant, &unset).await;
        overruled(tenant, &delete(SHOP, 1)).await;
        if !queue.is_empty() {
            let update_queue_concurrency_limit = Some(ConcurrencyLimitUpdate::default());
            overruled(
                tenant,
                &UpdateTaskQueueConfigRequest {
                    update_queue_concurrency_limit,
                    ..config.clone()
                },
            )
            .await;
        }
        root.send(&unset).await.expect("removed");
        tenant.send(&total(50)).await.expect("the limit is the tenant's again");
    }
    let rate = |rate: Option<f32>| {
        let limit = rate.map(|requests_per_second| RateLimit { requests_per_second });
        let update_queue_rate_limit = Some(message!(RateLimitUpdate { rate_limit: limit }));
        UpdateTaskQueueConfigRequest {
            update_queue_rate_limit,
            ..config.clone()
        }
    };
    root.send(&rate(Some(1.0))).await.expect("set");
    overruled(tenant, &rate(None)).await;
    root.send(&rate(None)).await.expect("removed");
}

async fn settings(root: &Client, tenant: &Client) {
    let update = |config: NamespaceConfig| {
        message!(UpdateNamespaceRequest {
            namespace: SHOP,
            config: config
        })
    };
    let retention = |count| {
        update(message!(NamespaceConfig {
            workflow_execution_retention_ttl: hours(count)
        }))
    };
    tenant
        .send(&retention(48))
        .await
        .expect("a registration reserves nothing");
    root.send(&retention(72)).await.expect("set");
    let binaries = BadBinaries {
        binaries: [("b".to_owned(), Default::default())].into(),
    };
    root.send(&update(message!(NamespaceConfig { bad_binaries: binaries })))
        .await
        .expect("set");
    let rule = message!(WorkflowRuleSpec { id: "r" });
    root.send(&message!(CreateWorkflowRuleRequest {
        namespace: SHOP,
        spec: rule
    }))
    .await
    .expect("created");

    let delete_rule = message!(DeleteWorkflowRuleRequest {
        namespace: SHOP,
        rule_id: "r"
    });
    let deleted = message!(UpdateNamespaceInfo {
        state: NamespaceState::Deleted
    });
    overruled(tenant, &delete_rule).await;
    for request in [
        retention(24),
        data("bristlecone.retention.failed", "2h"),
        data("bristlecone.release", "all"),
        message!(UpdateNamespaceRequest {
            namespace: SHOP,
            delete_bad_binary: "b"
        }),
        message!(UpdateNamespaceRequest {
            namespace: SHOP,
            update_info: deleted
        }),
    ] {
        overruled(tenant, &request).await;
    }
    tenant
        .send(&retention(72))
        .await
        .expect("tools repeat the current value");
    assert_eq!(
        root.code(&data("bristlecone.release", "retension")).await,
        Code::InvalidArgument
    );
    root.send(&data("bristlecone.release", "retention"))
        .await
        .expect("released");
    tenant
        .send(&retention(96))
        .await
        .expect("the retention is the tenant's again");
    overruled(tenant, &delete_rule).await;
    root.send(&data("bristlecone.release", "all")).await.expect("released");
    tenant.send(&delete_rule).await.expect("deleted");
}

#[tier(ci, idle)]
async fn deleting_and_registering_a_namespace_renews_no_quota() {
    let flags = [
        "--set=bristlecone.maxStoredBytes=1000000",
        "--set=bristlecone.maxOpenWorkflows=2",
    ];
    let mut secured = Secured::unstarted("quota-by-name", 1, &flags);
    secured.start().await;
    let tenant = secured.client(1, "shop", &["shop:admin"]);
    let large = StartWorkflowExecutionRequest {
        input: Some(payloads(&"x".repeat(600_000))),
        ..start(SHOP, "large")
    };
    tenant.send(&large).await.expect("within the quota");
    let first: DeleteNamespaceResponse = tenant.call(&delete(SHOP, 24)).await.expect("deleted");
    tenant.send(&register(SHOP)).await.expect("registered");
    rejected(&tenant, &large, "maxStoredBytes").await;
    tenant.send(&start(SHOP, "second")).await.expect("within the quota");
    rejected(&tenant, &start(SHOP, "third"), "maxOpenWorkflows").await;
    for _ in 2..8 {
        tenant.send(&delete(SHOP, 24)).await.expect("deleted");
        tenant.send(&register(SHOP)).await.expect("registered");
    }
    tenant.send(&delete(SHOP, 24)).await.expect("deleted");
    rejected(&tenant, &register(SHOP), "8 deleted namespaces").await;

    secured
        .root()
        .send(&delete(&first.deleted_namespace, 0))
        .await
        .expect("removed");
    tenant.send(&register(SHOP)).await.expect("registered");
    tenant.send(&large).await.expect("there is room again");
}

#[tier(long, idle)]
async fn a_tenants_batch_jobs_escape_no_limit() {
    let flags = ["--set=frontend.namespaceRPS=20", "--set=worker.batcherRPS=1000"];
    let mut secured = Secured::unstarted("job-limits", 1, &flags);
    secured.start().await;
    let tenant = &secured.client(1, "shop", &["shop:write"]);

    // The burst has 40 operations, and the other 30 need one and a half seconds.
    tenant.send(&job("fast", 70, 0.0)).await.expect("started");
    let describe = message!(DescribeBatchOperationRequest {
        namespace: SHOP,
        job_id: "fast"
    });
    let took = until("the end of the job", || async {
        let job: DescribeBatchOperationResponse = tenant.call(&describe).await?;
        ensure!(job.state() == BatchOperationState::Completed && job.failure_operation_count == 0);
        Ok(nanos(&job.close_time.expect("closed")) - nanos(&job.start_time.expect("started")))
    })
    .await;
    assert!(took > 1_400_000_000, "the job took only {took} ns");
    let reset = message!(ResetWorkflowExecutionRequest {
        namespace: SHOP,
        workflow_execution: execution("fast", ""),
        workflow_task_finish_event_id: 4,
        request_id: "again",
    });
    assert_eq!(tenant.code(&reset).await, Code::InvalidArgument);

    // Concurrent starts can all find that no job is running. At first, the rate limit may refuse all of them.
    let ids = until("the start of a job", || async {
        let starts = ["a", "b", "c", "d"].map(|id| async move {
            let request = job(id, 2, 0.001).encode_to_vec().into();
            let outcome = tenant.send_once(&path::<StartBatchOperationRequest>(), request).await;
            outcome.is_ok().then_some(id)
        });
        let ids: Vec<&str> = join_all(starts).await.into_iter().flatten().collect();
        ensure!(!ids.is_empty());
        Ok(ids)
    })
    .await;
    let running = until("the activities of all jobs", || async {
        let mut running = Vec::new();
        for id in &ids {
            let describe = message!(DescribeWorkflowExecutionRequest {
                namespace: SHOP,
                execution: execution(id, "")
            });
            let job: DescribeWorkflowExecutionResponse = tenant.call(&describe).await?;
            ensure!(job.pending_activities.len() == 1);
            if job.pending_activities[0].state() == PendingActivityState::Started {
                running.push(*id);
            }
        }
        ensure!(!running.is_empty());
        Ok(running)
    })
    .await;
    assert_eq!(running.len(), 1, "{running:?}");

    let heartbeat = message!(RecordActivityTaskHeartbeatByIdRequest {
        namespace: SHOP,
        workflow_id: running[0],
        activity_id: "1"
    });
    assert_eq!(tenant.code(&heartbeat).await, Code::InvalidArgument);
    let reset = message!(ResetActivityRequest {
        namespace: SHOP,
        execution: execution(running[0], ""),
        activity: reset_activity_request::Activity::Id("1".into()),
        reset_heartbeat: true,
    });
    assert_eq!(tenant.code(&reset).await, Code::InvalidArgument);
}

/// Returns a job that terminates `count` workflows, none of which exists.
fn job(id: &str, count: usize, per_second: f32) -> StartBatchOperationRequest {
    let executions: Vec<_> = (0..count).map(|number| execution(&number.to_string(), "")).collect();
    message!(StartBatchOperationRequest {
        namespace: SHOP,
        job_id: id,
        reason: "a test",
        executions: executions,
        max_operations_per_second: per_second,
        operation: start_batch_operation_request::Operation::TerminationOperation(Default::default()),
    })
}

/// Asserts that a request is denied because it needs a cluster admin.
async fn overruled<Q: Name + Debug>(tenant: &Client, request: &Q) {
    let outcome = tenant.send(request).await;
    let is_overruled =
        |status: &Status| status.code() == Code::PermissionDenied && status.message().contains("cluster admin");
    assert!(outcome.as_ref().is_err_and(is_overruled), "{request:?}: {outcome:?}");
}

fn delete(name: &str, delay_hours: i64) -> DeleteNamespaceRequest {
    message!(DeleteNamespaceRequest {
        namespace: name,
        namespace_delete_delay: hours(delay_hours)
    })
}

fn data(key: &str, value: &str) -> UpdateNamespaceRequest {
    let info = message!(UpdateNamespaceInfo {
        data: [(key.to_owned(), value.to_owned())]
    });
    message!(UpdateNamespaceRequest {
        namespace: SHOP,
        update_info: info
    })
}

fn hours(count: i64) -> prost_types::Duration {
    prost_types::Duration {
        seconds: count * 3_600,
        nanos: 0,
    }
}

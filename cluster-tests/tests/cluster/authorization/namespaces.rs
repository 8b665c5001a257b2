//! A call is authorized in the namespace that it acts on, however the request refers to it and whichever node gets it.

use bristlecone_cluster_tests::api::execution;
use bristlecone_cluster_tests::wait::until;
use bristlecone_proto::temporal::api::batch::v1::BatchOperationTermination;
use bristlecone_proto::temporal::api::command::v1::command::Attributes;
use bristlecone_proto::temporal::api::command::v1::*;
use bristlecone_proto::temporal::api::common::v1::ActivityType;
use bristlecone_proto::temporal::api::enums::v1::{BatchOperationState, CommandType, EventType, QueryResultType};
use bristlecone_proto::temporal::api::operatorservice::v1::{DeleteNamespaceRequest, DeleteNamespaceResponse};
use bristlecone_proto::temporal::api::query::v1::WorkflowQuery;
use bristlecone_proto::temporal::api::workflowservice::v1::execute_multi_operation_request::{Operation, operation};
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_tier::tier;

use super::*;

const UNKNOWN_ID: &str = "00000000-0000-4000-8000-000000000000";

/// The administrators of the two namespaces. They call different nodes.
struct Tenants {
    shop: Client,
    bank: Client,
}

#[tier(ci, current_thread)]
async fn no_request_reaches_a_foreign_namespace() {
    let mut secured = Secured::unstarted(
        "foreign-namespace",
        3,
        &["--set", "system.enableCrossNamespaceCommands=true"],
    );
    secured.start().await;
    let tenants = Tenants {
        shop: secured.client(2, "shop", &["shop:admin"]),
        bank: secured.client(3, "bank", &["bank:admin"]),
    };
    forwarded_calls(&secured).await;
    task_tokens(&tenants).await;
    commands(&secured, &tenants).await;
    page_tokens_and_nested_requests(&tenants).await;
    batch_jobs(&tenants).await;
    namespace_ids(&secured, &tenants).await;
}

/// Each node gets a call for the same workflow, so at least two of them would have to forward it.
async fn forwarded_calls(secured: &Secured) {
    secured.root().send(&start(BANK, "signaled")).await.expect("started");
    let signal = |id: String| {
        message!(SignalWorkflowExecutionRequest {
            namespace: BANK,
            workflow_execution: execution("signaled", ""),
            signal_name: "s",
            request_id: id,
        })
    };
    for node in 1..=3 {
        secured
            .anonymous(node)
            .denied(&signal(format!("anonymous-{node}")))
            .await;
        for role in ["bank:read", "shop:admin"] {
            secured
                .client(node, role, &[role])
                .denied(&signal(format!("{role}-{node}")))
                .await;
        }
        secured
            .client(node, "writer", &["bank:write"])
            .send(&signal(format!("writer-{node}")))
            .await
            .expect("allowed");
    }
    assert_eq!(
        count(&secured.root(), "signaled", EventType::WorkflowExecutionSignaled).await,
        3
    );
    let status: ClusterStatusResponse = secured
        .root()
        .call(&ClusterStatusRequest::default())
        .await
        .expect("allowed");
    assert!(status.cluster.expect("a cluster").token_key.is_empty());
}

/// Asserts that `shop` cannot use a token of `bank`, whatever namespace it names, nor edit the token into its own.
macro_rules! assert_useless_to_shop {
    ($tenants:expr, $token:expr, $($request:ident),*) => {$(
        let with = |name: &str, token: &Bytes| message!($request { namespace: name, task_token: token.clone() });
        for namespace in ["", SHOP] {
            let reason = $tenants.shop.denied(&with(namespace, $token)).await;
            assert!(reason.contains("task token") && !reason.contains(BANK), "{reason}");
        }
        $tenants.shop.denied(&with(BANK, $token)).await;
        // Nor can the token's owner use the namespace field to find out which namespaces exist.
        let reason = $tenants.bank.denied(&with(SHOP, $token)).await;
        assert_eq!(reason.replace(SHOP, VOID), $tenants.bank.denied(&with(VOID, $token)).await);
        let forged = forge($tenants, $token).await;
        assert_eq!($tenants.shop.code(&with(SHOP, &forged)).await, Code::InvalidArgument);
    )*};
}

async fn task_tokens(tenants: &Tenants) {
    let Tenants { bank, .. } = tenants;
    bank.send(&start(BANK, "tokens")).await.expect("started");
    let token = workflow_task(bank, BANK, "tokens").await;
    assert_useless_to_shop!(
        tenants,
        &token,
        RespondWorkflowTaskCompletedRequest,
        RespondWorkflowTaskFailedRequest
    );
    let activity = message!(ScheduleActivityTaskCommandAttributes {
        activity_id: "a",
        activity_type: message!(ActivityType { name: "A" }),
        task_queue: queue("tokens"),
        start_to_close_timeout: prost_types::Duration { seconds: 600, nanos: 0 },
    });
    let schedule = (
        CommandType::ScheduleActivityTask,
        Attributes::ScheduleActivityTaskCommandAttributes(activity),
    );
    complete(bank, token, "tokens", BANK, schedule).await;

    let token = until("an activity task", || async {
        let poll = message!(PollActivityTaskQueueRequest {
            namespace: BANK,
            task_queue: queue("tokens")
        });
        let task: PollActivityTaskQueueResponse = bank.call(&poll).await?;
        ensure!(!task.task_token.is_empty());
        Ok(task.task_token)
    })
    .await;
    assert_useless_to_shop!(
        tenants,
        &token,
        RecordActivityTaskHeartbeatRequest,
        RespondActivityTaskCompletedRequest,
        RespondActivityTaskFailedRequest,
        RespondActivityTaskCanceledRequest
    );
    // The activity is unaffected, and its owner needs no namespace field.
    bank.send(&message!(RecordActivityTaskHeartbeatRequest { task_token: token }))
        .await
        .expect("still running");

    let query = message!(WorkflowQuery { query_type: "q" });
    let query = message!(QueryWorkflowRequest {
        namespace: BANK,
        execution: execution("tokens", ""),
        query: query
    });
    let token = tokio::select! {
        outcome = bank.send(&query) => panic!("no worker has answered: {outcome:?}"),
        token = workflow_task(bank, BANK, "tokens") => token,
    };
    assert_useless_to_shop!(tenants, &token, RespondQueryTaskCompletedRequest);
    let answer = message!(RespondQueryTaskCompletedRequest {
        task_token: token,
        completed_type: QueryResultType::Answered
    });
    assert_eq!(denial(&bank.send(&answer).await), None);
}

/// Replaces the namespace id in one of `bank`'s tokens with that of `shop`.
async fn forge(Tenants { shop, bank }: &Tenants, token: &[u8]) -> Bytes {
    let old = bank.namespace_id(BANK).await;
    let new = shop.namespace_id(SHOP).await;
    let at = token
        .windows(old.len())
        .position(|window| window == old.as_bytes())
        .expect("the token has the id");
    [&token[..at], new.as_bytes(), &token[at + old.len()..]].concat().into()
}

/// Returns the three commands that can name a namespace.
fn commands_for(namespace: &str) -> [(CommandType, Attributes); 3] {
    let child = message!(StartChildWorkflowExecutionCommandAttributes {
        namespace: namespace,
        workflow_id: "child",
        workflow_type: message!(WorkflowType { name: "W" }),
    });
    let cancel = message!(RequestCancelExternalWorkflowExecutionCommandAttributes {
        namespace: namespace,
        workflow_id: "signaled"
    });
    let signal = message!(SignalExternalWorkflowExecutionCommandAttributes {
        namespace: namespace,
        execution: execution("signaled", ""),
        signal_name: "s",
    });
    [
        (
            CommandType::StartChildWorkflowExecution,
            Attributes::StartChildWorkflowExecutionCommandAttributes(child),
        ),
        (
            CommandType::RequestCancelExternalWorkflowExecution,
            Attributes::RequestCancelExternalWorkflowExecutionCommandAttributes(cancel),
        ),
        (
            CommandType::SignalExternalWorkflowExecution,
            Attributes::SignalExternalWorkflowExecutionCommandAttributes(signal),
        ),
    ]
}

async fn commands(secured: &Secured, Tenants { shop, bank }: &Tenants) {
    shop.send(&start(SHOP, "commands")).await.expect("started");
    let token = workflow_task(shop, SHOP, "commands").await;
    let reader = secured.client(1, "reader", &["shop:write", "bank:read"]);
    for (existing, missing) in commands_for(BANK).into_iter().zip(commands_for(VOID)) {
        let reason = reader.denied(&completion(&token, existing.clone())).await;
        assert_eq!(
            reason.replace(BANK, VOID),
            reader.denied(&completion(&token, missing)).await
        );
        // The command's type does not have to match its attributes.
        shop.denied(&completion(&token, (CommandType::StartTimer, existing.1)))
            .await;
    }
    for system in commands_for("temporal-system") {
        shop.denied(&completion(&token, system)).await;
    }
    let [.., signal] = commands_for(BANK);
    complete(
        &secured.client(1, "both", &["shop:write", "bank:write"]),
        token,
        "commands",
        SHOP,
        signal,
    )
    .await;
    until("the allowed signal", || async {
        let signals = count(bank, "signaled", EventType::WorkflowExecutionSignaled).await;
        if signals == 4 { Ok(()) } else { Err(signals) }
    })
    .await;
    assert_eq!(
        count(bank, "signaled", EventType::WorkflowExecutionCancelRequested).await,
        0
    );
}

async fn page_tokens_and_nested_requests(Tenants { shop, bank }: &Tenants) {
    let first = GetWorkflowExecutionHistoryRequest {
        maximum_page_size: 1,
        ..history(BANK, "signaled")
    };
    let page: GetWorkflowExecutionHistoryResponse = bank.call(&first).await.expect("allowed");
    assert!(!page.next_page_token.is_empty());
    shop.send(&start(SHOP, "signaled")).await.expect("started");
    let next = GetWorkflowExecutionHistoryRequest {
        next_page_token: page.next_page_token,
        ..history(SHOP, "signaled")
    };
    assert_eq!(shop.code(&next).await, Code::InvalidArgument);

    let list = |namespace: &str, token: Bytes| {
        message!(ListWorkflowExecutionsRequest {
            namespace: namespace,
            page_size: 1,
            next_page_token: token
        })
    };
    let page: ListWorkflowExecutionsResponse = bank.call(&list(BANK, Bytes::new())).await.expect("allowed");
    assert_eq!(
        shop.code(&list(SHOP, page.next_page_token)).await,
        Code::InvalidArgument
    );

    let update = message!(UpdateWorkflowExecutionRequest {
        namespace: BANK,
        workflow_execution: execution("nested", "")
    });
    let operations = [
        operation::Operation::StartWorkflow(start(BANK, "nested")),
        operation::Operation::UpdateWorkflow(update),
    ];
    let operations = operations.map(|operation| Operation {
        operation: Some(operation),
    });
    let nested = message!(ExecuteMultiOperationRequest {
        namespace: SHOP,
        operations: operations
    });
    assert_eq!(shop.code(&nested).await, Code::InvalidArgument);
    assert_eq!(bank.code(&history(BANK, "nested")).await, Code::NotFound);
}

/// Batch jobs run without credentials, but only in their namespace, and no client can take their tasks.
async fn batch_jobs(Tenants { shop, bank }: &Tenants) {
    let internal = queue("temporal-sys-per-ns-tq");
    let poll = message!(PollWorkflowTaskQueueRequest {
        namespace: SHOP,
        task_queue: internal.clone()
    });
    assert_eq!(shop.code(&poll).await, Code::InvalidArgument);
    let poll = message!(PollActivityTaskQueueRequest {
        namespace: SHOP,
        task_queue: internal
    });
    assert_eq!(shop.code(&poll).await, Code::InvalidArgument);

    let terminate =
        start_batch_operation_request::Operation::TerminationOperation(BatchOperationTermination::default());
    let job = message!(StartBatchOperationRequest {
        namespace: SHOP,
        job_id: "job",
        reason: "test",
        visibility_query: "WorkflowId = 'signaled'",
        operation: terminate,
    });
    // A retry after an election fails because the job exists.
    assert_eq!(denial(&shop.send(&job).await), None);
    until("the job to finish", || async {
        let job: DescribeBatchOperationResponse = shop
            .call(&message!(DescribeBatchOperationRequest {
                namespace: SHOP,
                job_id: "job"
            }))
            .await?;
        ensure!(
            job.state() == BatchOperationState::Completed && job.complete_operation_count == 1,
            "{job:?}"
        );
        Ok(())
    })
    .await;
    assert_eq!(count(bank, "signaled", EventType::WorkflowExecutionTerminated).await, 0);
}

async fn namespace_ids(secured: &Secured, Tenants { shop, bank }: &Tenants) {
    let id = bank.namespace_id(BANK).await;
    let by_id = |namespace: &str, id: &str| {
        message!(DescribeNamespaceRequest {
            namespace: namespace,
            id: id
        })
    };
    let delete = |namespace: &str, id: &str| {
        let delay = prost_types::Duration {
            seconds: 3_600,
            nanos: 0,
        };
        message!(DeleteNamespaceRequest {
            namespace: namespace,
            namespace_id: id,
            namespace_delete_delay: delay
        })
    };
    for name in ["", SHOP] {
        assert_eq!(
            shop.denied(&by_id(name, &id)).await,
            shop.denied(&by_id(name, UNKNOWN_ID)).await
        );
        assert_eq!(
            shop.denied(&delete(name, &id)).await,
            shop.denied(&delete(name, UNKNOWN_ID)).await
        );
    }
    // A role for a name that looks like an id does not apply to that id.
    secured
        .client(1, "mallory", &[&format!("{id}:admin")])
        .denied(&by_id("", &id))
        .await;
    shop.denied(&describe("temporal-system")).await;
    assert_eq!(secured.root().code(&by_id("", UNKNOWN_ID)).await, Code::NotFound);
    bank.send(&by_id("", &id)).await.expect("the owner may use the id");

    // Deletion renames the namespace. Roles for the old name, which anyone may get next, do not reach its data.
    let deleted: DeleteNamespaceResponse = secured.root().call(&delete("", &id)).await.expect("deleted");
    bank.denied(&describe(&deleted.deleted_namespace)).await;
    until("the node to see the new name", || async {
        denial(&bank.send(&by_id("", &id)).await).ok_or("allowed")
    })
    .await;
}

pub(super) async fn workflow_task(client: &Client, namespace: &str, name: &str) -> Bytes {
    until("a workflow task", || async {
        let poll = message!(PollWorkflowTaskQueueRequest {
            namespace: namespace,
            task_queue: queue(name)
        });
        let task: PollWorkflowTaskQueueResponse = client.call(&poll).await?;
        ensure!(!task.task_token.is_empty());
        Ok(task.task_token)
    })
    .await
}

fn completion(token: &Bytes, (kind, attributes): (CommandType, Attributes)) -> RespondWorkflowTaskCompletedRequest {
    let command = message!(Command {
        command_type: kind,
        attributes: attributes
    });
    message!(RespondWorkflowTaskCompletedRequest {
        task_token: token.clone(),
        commands: [command]
    })
}

/// Completes the first task of a workflow. After an election, the task may be dispatched again with a new token.
pub(super) async fn complete(
    client: &Client,
    mut token: Bytes,
    name: &str,
    namespace: &str,
    command: (CommandType, Attributes),
) {
    while let Err(status) = client.send(&completion(&token, command.clone())).await {
        assert_eq!(status.code(), Code::NotFound, "{status:?}");
        if events(client, namespace, name)
            .await
            .contains(&EventType::WorkflowTaskCompleted)
        {
            return;
        }
        token = workflow_task(client, namespace, name).await;
    }
}

pub(super) fn history(namespace: &str, workflow_id: &str) -> GetWorkflowExecutionHistoryRequest {
    message!(GetWorkflowExecutionHistoryRequest {
        namespace: namespace,
        execution: execution(workflow_id, "")
    })
}

pub(super) async fn events(client: &Client, namespace: &str, workflow_id: &str) -> Vec<EventType> {
    let page: GetWorkflowExecutionHistoryResponse = client.call(&history(namespace, workflow_id)).await.expect("found");
    page.history
        .unwrap_or_default()
        .events
        .into_iter()
        .map(|event| event.event_type())
        .collect()
}

/// Counts the events of one type in a workflow of [`BANK`].
async fn count(client: &Client, workflow_id: &str, kind: EventType) -> usize {
    events(client, BANK, workflow_id)
        .await
        .into_iter()
        .filter(|event| *event == kind)
        .count()
}

//! A run cannot be read or changed through another namespace, even if its workflow id maps to the same slot in
//! both namespaces. No node reports a namespace as missing once its registration has been acknowledged.

use std::sync::Arc;

use bristlecone_proto::temporal::api::enums::v1::EventType;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DeleteWorkflowExecutionRequest, DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest,
    SignalWorkflowExecutionRequest, TerminateWorkflowExecutionRequest,
};
use bristlecone_storage::state::keys::slot_of;
use futures::future::join_all;
use tonic::{Code, Status};

use crate::tenants::{Client, Tenant, call, execution, timed};
use crate::world::World;

/// Sends one request to every node, including partitioned and lagging ones. None may report the namespace as missing.
pub async fn check_namespace_on_all_nodes(world: &World, namespace: &str) {
    let probes = world.nodes().into_iter().map(|node| async move {
        let request = DescribeWorkflowExecutionRequest {
            namespace: namespace.into(),
            execution: execution("none", ""),
        };
        let number = node.number;
        let outcome = world.service_of(node).describe_workflow_execution(timed(request)).await;
        if outcome.is_err_and(|status| status.code() == Code::NotFound && status.message().starts_with("Namespace")) {
            world.report_violation(format!(
                "isolation: node {number} reports registered namespace {namespace} as missing"
            ));
        }
    });
    join_all(probes).await;
    world.counters.count("new namespace checked on every node");
}

/// Starts a run in the `owner` namespace, with a workflow id that maps to the same slot in both namespaces. Then tries
/// to reach the run through the `intruder` namespace by its run id.
pub async fn check_foreign_run_id(client: &mut Client, owner: &Tenant, intruder: &Tenant) -> Option<()> {
    let mut ids = (0_u64..).map(|number| format!("{}-{number}", intruder.name));
    let workflow_id = ids.find(|id| slot_of(&owner.id, id) == slot_of(&intruder.id, id))?;
    let started = call!(client, "liveness", start_workflow_execution, owner.start(&workflow_id));
    let run = execution(&workflow_id, &client.succeeded("isolation", "a start", started)?.run_id);
    if client.rng.per_mille(500) {
        let started = call!(
            client,
            "liveness",
            start_workflow_execution,
            intruder.start(&workflow_id)
        );
        client.succeeded("isolation", "a start under an id that another namespace uses", started)?;
    }

    let history = |tenant: &Tenant| GetWorkflowExecutionHistoryRequest {
        namespace: tenant.name.clone(),
        execution: run.clone(),
        ..Default::default()
    };
    let namespace = || intruder.name.clone();
    let workflow_execution = || run.clone();
    let describe = DescribeWorkflowExecutionRequest {
        namespace: namespace(),
        execution: run.clone(),
    };
    let signal = SignalWorkflowExecutionRequest {
        namespace: namespace(),
        workflow_execution: workflow_execution(),
        signal_name: "intrusion".into(),
        ..Default::default()
    };
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: namespace(),
        workflow_execution: workflow_execution(),
        ..Default::default()
    };
    let delete = DeleteWorkflowExecutionRequest {
        namespace: namespace(),
        workflow_execution: workflow_execution(),
    };
    let world = Arc::clone(&client.world);
    let check = |what: &str, error: Option<Status>| {
        if error.as_ref().is_none_or(|status| status.code() != Code::NotFound) {
            world.report_violation(format!(
                "isolation: {workflow_id} was {what} through another namespace: {error:?}"
            ));
        }
    };
    // The read is not first, because it has a second check of the owner. If only that one works, the read is retried
    // until the run ends, and the other calls are never made.
    check(
        "described",
        call!(client, "liveness", describe_workflow_execution, describe)?.err(),
    );
    check(
        "read",
        call!(client, "liveness", get_workflow_execution_history, history(intruder))?.err(),
    );
    check(
        "signaled",
        call!(client, "liveness", signal_workflow_execution, signal)?.err(),
    );
    check(
        "terminated",
        call!(client, "liveness", terminate_workflow_execution, terminate)?.err(),
    );
    check(
        "deleted",
        call!(client, "liveness", delete_workflow_execution, delete)?.err(),
    );

    let read = call!(client, "liveness", get_workflow_execution_history, history(owner));
    let events = client
        .succeeded("isolation", "the owner's read", read)?
        .history
        .unwrap_or_default()
        .events;
    let types: Vec<EventType> = events.iter().map(HistoryEvent::event_type).collect();
    if types != [EventType::WorkflowExecutionStarted, EventType::WorkflowTaskScheduled] {
        client
            .world
            .report_violation(format!("isolation: another namespace changed {workflow_id}: {types:?}"));
    }
    client.world.counters.count("run id tried in another namespace");
    Some(())
}

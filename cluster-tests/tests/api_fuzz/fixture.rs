//! Creates the entities that generated requests refer to, and reads them back through every node.

use anyhow::{Context, ensure};
use bristlecone_proto::temporal::api::command::v1::{Command, ScheduleActivityTaskCommandAttributes, command};
use bristlecone_proto::temporal::api::common::v1::{ActivityType, WorkflowExecution, WorkflowType};
use bristlecone_proto::temporal::api::deployment::v1::WorkerDeploymentVersion;
use bristlecone_proto::temporal::api::enums::v1::{CommandType, IndexedValueType};
use bristlecone_proto::temporal::api::namespace::v1::NamespaceFilter;
use bristlecone_proto::temporal::api::nexus::v1::{EndpointSpec, EndpointTarget, endpoint_target};
use bristlecone_proto::temporal::api::operatorservice::v1::{
    AddSearchAttributesRequest, CreateNexusEndpointRequest, DeleteNamespaceRequest, RestoreNamespaceRequest,
};
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleAction, ScheduleSpec, schedule_action};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflow::v1::NewWorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::*;
use bristlecone_proto::{Message, Name};
use bytes::Bytes;
use prost_reflect::MethodDescriptor;
use tonic::{Code, Status};

use super::client::Client;
use super::value::Names;

const TENANT_PREFIX: &str = "fuzz-";
/// The name of all types, and of the deployment and its version. It is the generator's default for a string.
const TYPE: &str = "fuzzed";
/// The Nexus endpoint that generated operations call. No worker serves it.
pub const ENDPOINT: &str = "fuzz-target";
const DAY: prost_types::Duration = prost_types::Duration {
    seconds: 86_400,
    nanos: 0,
};
/// The maximum number of workflows per namespace that are read back at the end.
const LISTED_MAX: i32 = 20;

/// The namespace that one RPC is fuzzed in.
#[derive(Debug)]
pub struct Tenant {
    name: String,
}

impl Tenant {
    pub async fn register(client: &Client, method: &MethodDescriptor) -> anyhow::Result<Self> {
        // These namespaces may outlive the test: a generated deletion may have a delay, and the target of a Nexus
        // endpoint cannot be deleted.
        let is_kept = method.name().ends_with("DeleteNamespace") || method.name().contains("NexusEndpoint");
        let prefix = if is_kept { "kept-" } else { TENANT_PREFIX };
        let name = format!("{prefix}{}", unique());
        let namespace = || name.clone();
        let register = RegisterNamespaceRequest {
            namespace: namespace(),
            workflow_execution_retention_period: Some(DAY),
            ..Default::default()
        };
        client.call::<_, ()>(0, &register).await?;
        let attributes = [("Note", IndexedValueType::Text), ("Tag", IndexedValueType::Keyword)];
        let attributes = attributes.into_iter().chain([("Tags", IndexedValueType::KeywordList)]);
        let search_attributes = attributes.map(|(name, kind)| (name.to_owned(), kind.into())).collect();
        client
            .call::<_, ()>(
                0,
                &AddSearchAttributesRequest {
                    search_attributes,
                    namespace: namespace(),
                },
            )
            .await?;
        Ok(Self { name })
    }

    /// Ends a soft deletion of the namespace, if there is one.
    pub async fn restore(&self, client: &Client) -> Result<(), Status> {
        client
            .call(
                0,
                &RestoreNamespaceRequest {
                    namespace: self.name.clone(),
                    ..Default::default()
                },
            )
            .await
    }

    /// Lists the namespace's entities and reads some of its workflows through every node, then deletes the namespace.
    pub async fn verify_and_delete(&self, client: &Client) -> anyhow::Result<()> {
        let namespace = || self.name.clone();
        let schedules = ListSchedulesRequest {
            namespace: namespace(),
            ..Default::default()
        };
        read_list::<_, ListSchedulesResponse>(client, &schedules).await?;
        let activities = ListActivityExecutionsRequest {
            namespace: namespace(),
            ..Default::default()
        };
        read_list::<_, ListActivityExecutionsResponse>(client, &activities).await?;
        let operations = ListNexusOperationExecutionsRequest {
            namespace: namespace(),
            ..Default::default()
        };
        read_list::<_, ListNexusOperationExecutionsResponse>(client, &operations).await?;
        let deployments = ListWorkerDeploymentsRequest {
            namespace: namespace(),
            ..Default::default()
        };
        read_list::<_, ListWorkerDeploymentsResponse>(client, &deployments).await?;

        for node in client.nodes() {
            let describe = DescribeNamespaceRequest {
                namespace: namespace(),
                ..Default::default()
            };
            readable::<DescribeNamespaceResponse>(client.call(node, &describe).await)?;
            let list = ListWorkflowExecutionsRequest {
                namespace: namespace(),
                page_size: LISTED_MAX,
                ..Default::default()
            };
            let listed = readable::<ListWorkflowExecutionsResponse>(client.call(node, &list).await)?;
            for execution in listed
                .unwrap_or_default()
                .executions
                .into_iter()
                .filter_map(|info| info.execution)
            {
                read_workflow(client, node, &self.name, execution).await?;
            }
        }
        if self.name.starts_with(TENANT_PREFIX) {
            let delete = DeleteNamespaceRequest {
                namespace: namespace(),
                ..Default::default()
            };
            readable::<()>(client.call(0, &delete).await)?;
        }
        Ok(())
    }
}

/// Creates [`ENDPOINT`]. Its target is outside the fuzzed namespaces, which could not be deleted otherwise.
pub async fn create_endpoint(client: &Client) -> Result<(), Status> {
    let worker = endpoint_target::Worker {
        namespace: "default".to_owned(),
        task_queue: ENDPOINT.to_owned(),
    };
    let target = Some(EndpointTarget {
        variant: Some(endpoint_target::Variant::Worker(worker)),
    });
    let spec = Some(EndpointSpec {
        name: ENDPOINT.to_owned(),
        target,
        ..Default::default()
    });
    exists(client.call(0, &CreateNexusEndpointRequest { spec }).await)
}

/// Returns the names of the fuzzed namespaces that still exist, including those marked as deleted.
pub async fn tenants_left(client: &Client) -> anyhow::Result<Vec<String>> {
    let namespace_filter = Some(NamespaceFilter { include_deleted: true });
    let mut request = ListNamespacesRequest {
        namespace_filter,
        ..Default::default()
    };
    let mut names = Vec::new();
    loop {
        let page: ListNamespacesResponse = client.call(0, &request).await?;
        names.extend(
            page.namespaces
                .into_iter()
                .filter_map(|namespace| Some(namespace.namespace_info?.name)),
        );
        if page.next_page_token.is_empty() {
            names.retain(|name| name.starts_with(TENANT_PREFIX));
            return Ok(names);
        }
        request.next_page_token = page.next_page_token;
    }
}

/// The entities that generated requests refer to. There is always a workflow that has completed its first task and has
/// a started activity. Depending on the RPC, there is also a schedule, a standalone activity or Nexus operation, or
/// a started workflow task. All of these entities share the same id. RPCs of deployments also get a deployment version.
#[derive(Debug)]
pub struct Fixture {
    namespace: String,
    id: String,
    /// An unused id.
    new_id: String,
    has_schedule: bool,
    has_standalone: bool,
    has_operation: bool,
    pub names: Names,
}

impl Fixture {
    pub async fn create(client: &Client, tenant: &Tenant, method: &MethodDescriptor) -> anyhow::Result<Self> {
        Self::create_in(client, &tenant.name, method)
            .await
            .context("cannot create a fixture")
    }

    /// Creates the fixture for the next request. Switches to a new namespace if the RPC may have deprecated the current
    /// namespace or paused its activities.
    pub async fn renew(client: &Client, tenant: &mut Tenant, method: &MethodDescriptor) -> anyhow::Result<Self> {
        let changes_namespace = ["Namespace", "Rule", "Batch"]
            .iter()
            .any(|noun| method.name().contains(noun));
        if changes_namespace {
            std::mem::replace(tenant, Tenant::register(client, method).await?)
                .verify_and_delete(client)
                .await?;
        }
        Self::create(client, tenant, method).await
    }

    async fn create_in(client: &Client, namespace: &str, method: &MethodDescriptor) -> anyhow::Result<Self> {
        let rpc = method.name();
        let id = unique();
        let new_id = unique();
        let names = [
            ("namespace", namespace),
            ("id", &id),
            ("task queue", &id),
            ("new id", &new_id),
        ];
        let mut fixture = Self {
            names: names
                .into_iter()
                .map(|(key, name)| (key, Bytes::from(name.to_owned())))
                .collect(),
            namespace: namespace.to_owned(),
            id,
            new_id,
            has_schedule: rpc.contains("Schedule"),
            has_standalone: rpc.contains("ActivityExecution"),
            has_operation: rpc.contains("NexusOperation"),
        };
        let activity_token = fixture.start_workflow(client).await?;
        if method.input().get_field_by_name("task_token").is_some() {
            let token = if rpc.contains("Activity") {
                activity_token
            } else {
                fixture.next_task(client).await?
            };
            fixture.names.insert("task token", token);
        }
        if fixture.has_schedule {
            fixture.create_schedule(client).await?;
        }
        if fixture.has_standalone {
            fixture.start_standalone(client).await?;
        }
        if fixture.has_operation {
            fixture.start_operation(client).await?;
        }
        if rpc.contains("WorkerDeployment") && rpc != "CreateWorkerDeployment" {
            fixture
                .create_deployment(client, rpc != "CreateWorkerDeploymentVersion")
                .await?;
        }
        Ok(fixture)
    }

    pub fn has_token(&self) -> bool {
        self.names.contains_key("task token")
    }

    /// Checks that every entity that the last request could have changed is readable through every node.
    pub async fn verify(&self, client: &Client) -> anyhow::Result<()> {
        let namespace = || self.namespace.clone();
        for node in client.nodes() {
            for id in [&self.id, &self.new_id] {
                let execution = WorkflowExecution {
                    workflow_id: id.clone(),
                    run_id: String::new(),
                };
                read_workflow(client, node, &self.namespace, execution).await?;
                if self.has_schedule {
                    let describe = DescribeScheduleRequest {
                        namespace: namespace(),
                        schedule_id: id.clone(),
                    };
                    readable::<DescribeScheduleResponse>(client.call(node, &describe).await)?;
                }
                if self.has_operation {
                    let describe = DescribeNexusOperationExecutionRequest {
                        namespace: namespace(),
                        operation_id: id.clone(),
                        include_input: true,
                        include_outcome: true,
                        ..Default::default()
                    };
                    readable::<DescribeNexusOperationExecutionResponse>(client.call(node, &describe).await)?;
                }
                if self.has_standalone {
                    let describe = DescribeActivityExecutionRequest {
                        namespace: namespace(),
                        activity_id: id.clone(),
                        include_input: true,
                        include_outcome: true,
                        ..Default::default()
                    };
                    readable::<DescribeActivityExecutionResponse>(client.call(node, &describe).await)?;
                }
            }
        }
        Ok(())
    }

    /// Starts the workflow and its activity, and returns the activity's task token.
    async fn start_workflow(&self, client: &Client) -> anyhow::Result<Bytes> {
        let start = StartWorkflowExecutionRequest {
            namespace: self.namespace.clone(),
            workflow_id: self.id.clone(),
            workflow_type: Some(WorkflowType { name: TYPE.to_owned() }),
            workflow_task_timeout: Some(prost_types::Duration { seconds: 60, nanos: 0 }),
            task_queue: self.queue(),
            request_id: unique(),
            ..Default::default()
        };
        client.call::<_, ()>(0, &start).await?;
        let activity = ScheduleActivityTaskCommandAttributes {
            activity_id: self.id.clone(),
            activity_type: Some(ActivityType { name: TYPE.to_owned() }),
            task_queue: self.queue(),
            start_to_close_timeout: Some(DAY),
            ..Default::default()
        };
        let command = Command {
            command_type: CommandType::ScheduleActivityTask.into(),
            attributes: Some(command::Attributes::ScheduleActivityTaskCommandAttributes(activity)),
            ..Default::default()
        };
        let complete = RespondWorkflowTaskCompletedRequest {
            namespace: self.namespace.clone(),
            task_token: self.poll_workflow_task(client).await?,
            commands: vec![command],
            ..Default::default()
        };
        client.call::<_, ()>(1, &complete).await?;
        let poll = PollActivityTaskQueueRequest {
            namespace: self.namespace.clone(),
            task_queue: self.queue(),
            ..Default::default()
        };
        let task: PollActivityTaskQueueResponse = client.call(2, &poll).await?;
        ensure!(!task.task_token.is_empty(), "the activity was not delivered");
        Ok(task.task_token)
    }

    /// Signals the workflow and returns the token of the resulting workflow task.
    async fn next_task(&self, client: &Client) -> anyhow::Result<Bytes> {
        let signal = SignalWorkflowExecutionRequest {
            namespace: self.namespace.clone(),
            workflow_execution: Some(WorkflowExecution {
                workflow_id: self.id.clone(),
                run_id: String::new(),
            }),
            signal_name: TYPE.to_owned(),
            request_id: unique(),
            ..Default::default()
        };
        client.call::<_, ()>(0, &signal).await?;
        self.poll_workflow_task(client).await
    }

    async fn poll_workflow_task(&self, client: &Client) -> anyhow::Result<Bytes> {
        let poll = PollWorkflowTaskQueueRequest {
            namespace: self.namespace.clone(),
            task_queue: self.queue(),
            ..Default::default()
        };
        let task: PollWorkflowTaskQueueResponse = client.call(1, &poll).await?;
        ensure!(!task.task_token.is_empty(), "the workflow task was not delivered");
        Ok(task.task_token)
    }

    async fn create_schedule(&self, client: &Client) -> Result<(), Status> {
        let workflow = NewWorkflowExecutionInfo {
            workflow_id: self.id.clone(),
            workflow_type: Some(WorkflowType { name: TYPE.to_owned() }),
            task_queue: self.queue(),
            ..Default::default()
        };
        let schedule = Schedule {
            spec: Some(ScheduleSpec {
                cron_string: vec!["0 * * * *".to_owned()],
                ..Default::default()
            }),
            action: Some(ScheduleAction {
                action: Some(schedule_action::Action::StartWorkflow(workflow)),
            }),
            ..Default::default()
        };
        let create = CreateScheduleRequest {
            namespace: self.namespace.clone(),
            schedule_id: self.id.clone(),
            schedule: Some(schedule),
            request_id: unique(),
            ..Default::default()
        };
        client.call(0, &create).await
    }

    async fn start_standalone(&self, client: &Client) -> Result<(), Status> {
        let start = StartActivityExecutionRequest {
            namespace: self.namespace.clone(),
            activity_id: self.id.clone(),
            activity_type: Some(ActivityType { name: TYPE.to_owned() }),
            task_queue: self.queue(),
            start_to_close_timeout: Some(DAY),
            request_id: unique(),
            ..Default::default()
        };
        client.call(0, &start).await
    }

    async fn start_operation(&self, client: &Client) -> Result<(), Status> {
        let start = StartNexusOperationExecutionRequest {
            namespace: self.namespace.clone(),
            operation_id: self.id.clone(),
            endpoint: ENDPOINT.to_owned(),
            service: TYPE.to_owned(),
            operation: TYPE.to_owned(),
            request_id: unique(),
            ..Default::default()
        };
        client.call(0, &start).await
    }

    /// Creates the namespace's deployment, unless an earlier fixture's still exists.
    async fn create_deployment(&self, client: &Client, has_version: bool) -> Result<(), Status> {
        let namespace = self.namespace.clone();
        let deployment_name = TYPE.to_owned();
        let deployment_version = Some(WorkerDeploymentVersion {
            deployment_name: deployment_name.clone(),
            build_id: TYPE.to_owned(),
        });
        let version = CreateWorkerDeploymentVersionRequest {
            namespace: namespace.clone(),
            deployment_version,
            ..Default::default()
        };
        exists(
            client
                .call(
                    0,
                    &CreateWorkerDeploymentRequest {
                        namespace,
                        deployment_name,
                        ..Default::default()
                    },
                )
                .await,
        )?;
        if has_version {
            exists(client.call(0, &version).await)
        } else {
            Ok(())
        }
    }

    fn queue(&self) -> Option<TaskQueue> {
        Some(TaskQueue {
            name: self.id.clone(),
            ..Default::default()
        })
    }
}

/// Reads a list through every node, unless it is empty. All nodes ask the same shards, so they would only repeat the
/// search.
async fn read_list<Q: Name, A: Message + Default + PartialEq>(client: &Client, request: &Q) -> anyhow::Result<()> {
    for node in client.nodes() {
        let response = readable::<A>(client.call(node, request).await)?;
        if response == Some(A::default()) {
            break;
        }
    }
    Ok(())
}

/// Describes a workflow and reads all of its history.
async fn read_workflow(
    client: &Client,
    node: usize,
    namespace: &str,
    execution: WorkflowExecution,
) -> anyhow::Result<()> {
    let namespace = namespace.to_owned();
    let execution = Some(execution);
    let describe = DescribeWorkflowExecutionRequest {
        namespace: namespace.clone(),
        execution: execution.clone(),
    };
    if readable::<DescribeWorkflowExecutionResponse>(client.call(node, &describe).await)?.is_none() {
        return Ok(());
    }
    let mut request = GetWorkflowExecutionHistoryRequest {
        namespace,
        execution,
        ..Default::default()
    };
    while let Some(page) = readable::<GetWorkflowExecutionHistoryResponse>(client.call(node, &request).await)?
        && !page.next_page_token.is_empty()
    {
        request.next_page_token = page.next_page_token;
    }
    Ok(())
}

/// Maps NOT_FOUND to `None`. Any other read error fails the test.
fn readable<A>(outcome: Result<A, Status>) -> anyhow::Result<Option<A>> {
    match outcome {
        Ok(response) => Ok(Some(response)),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status).context("unreadable"),
    }
}

/// Treats ALREADY_EXISTS as the success of a creation.
fn exists(outcome: Result<(), Status>) -> Result<(), Status> {
    outcome.or_else(|status| {
        if status.code() == Code::AlreadyExists {
            Ok(())
        } else {
            Err(status)
        }
    })
}

fn unique() -> String {
    uuid::Uuid::from_u128(rand::random()).to_string()
}

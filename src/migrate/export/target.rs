//! The *target* of an export: the namespace in Temporal that receives the copy. The admin service checks and creates
//! the target before the export starts, and the export job makes all of its calls to Temporal through [`Target`].

use std::collections::BTreeMap;

use bristlecone_proto::Message;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::grpc::is_transient;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::enums::v1::{NamespaceState, TaskQueueType};
use bristlecone_proto::temporal::api::namespace::v1::{NamespaceInfo, UpdateNamespaceInfo};
use bristlecone_proto::temporal::api::operatorservice::v1::DeleteNamespaceRequest;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1 as api;
use bristlecone_proto::time::nanos;
use tonic::{Code, Status};

use super::schedules::PROBE_ID;
use super::{Error, Result, settings};
use crate::source;
use crate::temporal::errors::{is_namespace_mismatch, is_namespace_unusable};
use crate::temporal::{self, Client, OPERATOR_SERVICE, WORKFLOW_SERVICE};

/// The key in the namespace's data that holds its [`Stage`].
pub(super) const STAGE_KEY: &str = "bristlecone.export";

/// What the copy in Temporal contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The copy has only closed runs, which never change, so a later export can use them.
    Closed,
    /// The copy may have open runs and schedules, which are outdated as soon as this cluster resumes.
    Open,
    /// The copy has everything, and Temporal may already own the namespace.
    Complete,
}

/// Makes the calls of one export.
pub(super) struct Target {
    client: Client,
    /// The id that the exported namespace has in this cluster.
    origin: String,
}

/// Checks that Temporal accepts imports, and creates the namespace of `client` if it does not exist. An existing
/// namespace must be empty, except for the closed runs of an earlier export. Returns the namespace's id in Temporal.
///
/// # Errors
/// `FAILED_PRECONDITION` with the remedy, or `UNAVAILABLE` if Temporal does not respond.
pub async fn prepare(client: Client, namespace: &Namespace) -> std::result::Result<String, Rejection> {
    let target = Target::new(client, &namespace.id);
    target.prepare(namespace).await.map_err(rejection)
}

/// Checks that Temporal accepts the client's credentials for its namespace.
///
/// # Errors
/// `FAILED_PRECONDITION` if it does not, or `UNAVAILABLE` if it cannot be reached.
pub async fn check_access(client: Client) -> std::result::Result<(), Rejection> {
    Target::new(client, "").describe().await.map(drop).map_err(rejection)
}

pub(super) fn rejection(error: Error) -> Rejection {
    match error {
        Error::Transient(reason) => reply::plain(code::UNAVAILABLE, reason),
        Error::Permanent(reason) => reply::failed_precondition(reason),
    }
}

impl Stage {
    pub(super) const ALL: [Self; 3] = [Self::Closed, Self::Open, Self::Complete];

    fn text(self, origin: &str) -> String {
        match self {
            Self::Closed => format!("closed runs of {origin}"),
            Self::Open => format!("partial copy of {origin}"),
            Self::Complete => format!("copy of {origin}"),
        }
    }
}

impl Target {
    pub(super) fn new(client: Client, origin: &str) -> Self {
        Self {
            client,
            origin: origin.to_owned(),
        }
    }

    /// Returns the namespace's name in Temporal.
    pub(super) fn name(&self) -> String {
        self.client.namespace().to_owned()
    }

    /// Calls a method of the workflow service.
    pub(super) async fn workflow<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> std::result::Result<R, Status> {
        self.call(WORKFLOW_SERVICE, method, request).await
    }

    /// Calls a method of the workflow service, and ignores the response.
    pub(super) async fn send(&self, method: &str, request: &impl Message) -> Result<()> {
        Ok(self.workflow::<()>(method, request).await?)
    }

    /// Calls a method. Temporal's services cache namespaces, so an error that says that the namespace is missing or
    /// unusable may be stale, and is returned as `UNAVAILABLE`. Only [`Self::stage`] can tell that the namespace is
    /// really gone.
    pub(super) async fn call<R: Message + Default>(
        &self,
        service: &str,
        method: &str,
        request: &impl Message,
    ) -> std::result::Result<R, Status> {
        match self.client.raw(service, method, request).await {
            Err(status) if is_namespace_unusable(&status) && method != "DescribeNamespace" => {
                Err(Status::unavailable(status.message()))
            }
            response => temporal::decode(method, response?),
        }
    }

    /// Returns the stage of the namespace in Temporal. Returns `None` if that namespace is missing, does not have the
    /// id `id`, or is not a copy of the exported namespace.
    pub(super) async fn stage(&self, id: &str) -> Result<Option<Stage>> {
        Ok(self
            .describe()
            .await?
            .filter(|info| info.id == id)
            .and_then(|info| self.stage_of(&info)))
    }

    /// Checks that Temporal's frontend resolves the namespace's name to `id`. Its cache may still hold a deleted
    /// namespace of that name, and imports would go there. A request with a task token makes the frontend load the
    /// token's namespace by id, and compare it with the namespace that the request names.
    pub(super) async fn refresh_namespace_cache(&self, id: &str) -> Result<()> {
        // The namespace id is the first field of a task token. This token names no task, so the call has no effect.
        let task_token = prost::Message::encode_to_vec(&id.to_owned()).into();
        let probe = api::RecordActivityTaskHeartbeatRequest {
            namespace: self.name(),
            task_token,
            ..Default::default()
        };
        match self.workflow::<()>("RecordActivityTaskHeartbeat", &probe).await {
            Err(status) if is_transient(&status) => Err(status.into()),
            Err(status) if is_namespace_mismatch(&status) => {
                Err(Error::Transient("Temporal's namespace cache is stale".into()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the identity of a worker that has polled a task queue since this Unix time, in nanoseconds.
    pub(super) async fn poller(&self, queue: &str, since: i64) -> Result<Option<String>> {
        for kind in [TaskQueueType::Workflow, TaskQueueType::Activity] {
            let request = api::DescribeTaskQueueRequest {
                namespace: self.name(),
                task_queue: Some(TaskQueue {
                    name: queue.into(),
                    ..TaskQueue::default()
                }),
                task_queue_type: kind.into(),
                ..api::DescribeTaskQueueRequest::default()
            };
            let described: api::DescribeTaskQueueResponse = self.workflow("DescribeTaskQueue", &request).await?;
            let mut pollers = described.pollers.into_iter();
            if let Some(poller) =
                pollers.find(|poller| poller.last_access_time.is_some_and(|time| nanos(&time) >= since))
            {
                return Ok(Some(poller.identity));
            }
        }
        Ok(None)
    }

    pub(super) async fn set_stage(&self, stage: Stage) -> Result<()> {
        let update_info = Some(UpdateNamespaceInfo {
            data: self.data_of(stage),
            ..UpdateNamespaceInfo::default()
        });
        let update = api::UpdateNamespaceRequest {
            namespace: self.name(),
            update_info,
            ..Default::default()
        };
        self.send("UpdateNamespace", &update).await
    }

    /// Deletes the namespace with the id `id` if it is in the stage [`Stage::Open`]. Returns the stage of the copy that
    /// remains, or `None` if no copy remains.
    pub(super) async fn delete_if_unfinished(&self, id: &str) -> Result<Option<Stage>> {
        let stage = self.stage(id).await?;
        if stage != Some(Stage::Open) {
            return Ok(stage);
        }
        let request = DeleteNamespaceRequest {
            namespace_id: id.to_owned(),
            ..DeleteNamespaceRequest::default()
        };
        self.call::<()>(OPERATOR_SERVICE, "DeleteNamespace", &request).await?;
        Ok(None)
    }

    async fn prepare(&self, namespace: &Namespace) -> Result<String> {
        let Some(info) = self.check().await? else {
            let request = api::RegisterNamespaceRequest {
                namespace: self.name(),
                workflow_execution_retention_period: Some(settings::retention(namespace)),
                data: self.data_of(Stage::Closed),
                ..api::RegisterNamespaceRequest::default()
            };
            self.send("RegisterNamespace", &request).await?;
            let missing = || Error::Transient("Temporal does not show the new namespace yet".into());
            let id = self.describe().await?.ok_or_else(missing)?.id;
            // Without this refresh, Temporal's system worker may keep polling a deleted namespace of the same name for
            // a minute. Errors are ignored, because they only cause that delay.
            drop(self.refresh_namespace_cache(&id).await);
            return Ok(id);
        };
        self.set_stage(Stage::Closed).await?;
        Ok(info.id)
    }

    /// Checks, without writing, that Temporal could import the namespace. Returns Temporal's existing namespace of that
    /// name, if there is one.
    pub(super) async fn check(&self) -> Result<Option<NamespaceInfo>> {
        let blocker = source::export_blocker(&self.client).await.map_err(|error| match error {
            source::Error::Call(status) => Error::from(status),
            source::Error::Stale | source::Error::Refused(_) => Error::Permanent(error.to_string()),
        });
        if let Some(reason) = blocker? {
            return Err(Error::Permanent(format!("Temporal cannot import workflows: {reason}")));
        }
        let name = self.name();
        let Some(info) = self.describe().await? else {
            return Ok(None);
        };
        self.refresh_namespace_cache(&info.id).await?;
        let is_earlier_copy = self.stage_of(&info) == Some(Stage::Closed);
        let query = if is_earlier_copy {
            "ExecutionStatus = 'Running'"
        } else {
            ""
        };
        let count = api::CountWorkflowExecutionsRequest {
            namespace: name.clone(),
            query: query.into(),
        };
        let runs: api::CountWorkflowExecutionsResponse = self.workflow("CountWorkflowExecutions", &count).await?;
        let list = api::ListSchedulesRequest {
            namespace: name.clone(),
            ..Default::default()
        };
        let schedules: api::ListSchedulesResponse = self.workflow("ListSchedules", &list).await?;
        if runs.count > 0
            || info.state() == NamespaceState::Deprecated
            || schedules.schedules.iter().any(|entry| entry.schedule_id != PROBE_ID)
        {
            return Err(Error::Permanent(format!(
                "namespace {name} in Temporal has workflows or schedules, or is deprecated, so it cannot receive the \
                 export. Pass another --temporal-namespace, or delete the namespace in Temporal (not in this cluster): \
                 `temporal operator namespace delete --namespace {name} --address TEMPORAL_HOST:PORT`"
            )));
        }
        Ok(Some(info))
    }

    async fn describe(&self) -> Result<Option<NamespaceInfo>> {
        let request = api::DescribeNamespaceRequest {
            namespace: self.name(),
            ..Default::default()
        };
        let described = if_found(
            self.workflow::<api::DescribeNamespaceResponse>("DescribeNamespace", &request)
                .await,
        )?;
        if described
            .as_ref()
            .is_some_and(|described| described.is_global_namespace)
        {
            let name = self.name();
            return Err(Error::Permanent(format!(
                "namespace {name} in Temporal is global; use --temporal-namespace to choose a local or new namespace"
            )));
        }
        Ok(described.and_then(|described| described.namespace_info))
    }

    fn stage_of(&self, info: &NamespaceInfo) -> Option<Stage> {
        Stage::ALL
            .into_iter()
            .find(|stage| info.data.get(STAGE_KEY) == Some(&stage.text(&self.origin)))
    }

    fn data_of(&self, stage: Stage) -> BTreeMap<String, String> {
        BTreeMap::from([(STAGE_KEY.to_owned(), stage.text(&self.origin))])
    }
}

/// Turns `NOT_FOUND` into `None`.
pub(super) fn if_found<T>(response: std::result::Result<T, Status>) -> Result<Option<T>> {
    match response {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        response => Ok(Some(response?)),
    }
}

//! Reads a namespace at Temporal, in the form that the importer takes.
//!
//! # Contract
//! Only [`Source::complete_schedule`] writes to the source, and no failed call is retried. Unknown content is refused,
//! with an error that names it.
//!
//! A run is read in two steps: its state, and then its history up to the event at which that state ends. The two
//! therefore agree, however the run changes meanwhile. The state comes from Temporal's admin service. The public API
//! shows less: no request ids of signals, and no buffered events, so there a run is *unsettled* while it has a started
//! workflow task.

mod check;
mod described;
mod events;
mod history;
mod metadata;
mod namespace;
mod run;
mod schedule;
mod settled;
mod stored;
pub mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use bristlecone_machine::time::nanos;
use bristlecone_proto::record::{self, SourceFinding};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountWorkflowExecutionsRequest, CountWorkflowExecutionsResponse, GetClusterInfoResponse, GetSystemInfoRequest,
    GetSystemInfoResponse, ListWorkflowExecutionsRequest, ListWorkflowExecutionsResponse,
};
use bytes::Bytes;
use parking_lot::Mutex;
use prost_types::Timestamp;
use tonic::{Code, Status};

pub(crate) use self::events::decode_whole;
pub use self::events::{Relative, client_identity, linked_run_id, relatives};
pub use self::history::History;
pub use self::metadata::{Deployment, Metadata};
pub(crate) use self::metadata::{deployment_changes, queue_change};
pub use self::run::Run;
pub(crate) use self::schedule::as_scheduler;
pub use self::schedule::has_manual_actions;
use crate::temporal::Client;
use crate::temporal::errors::is_namespace_not_found;

/// The releases whose stored state we know.
const VERSIONS: [&str; 2] = ["1.31", "1.32"];
/// The number of items to ask for in a page of a listing.
const PAGE_SIZE: i32 = 500;
/// The most task queues whose configuration is read. Each costs three calls in every sweep.
const TASK_QUEUES_MAX: usize = 10_000;

/// A namespace at Temporal. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Source {
    client: Client,
    version: Arc<str>,
    has_admin: bool,
    settings: Arc<Settings>,
    /// The task queues that runs have named so far. Temporal cannot list them.
    task_queues: Arc<Mutex<BTreeSet<String>>>,
}

/// The API through which runs are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// Temporal's admin service, which shows their whole state.
    Admin,
    /// The public API. The admin service is never called.
    Public,
}

/// The namespace's settings at one time.
#[derive(Debug)]
struct Settings {
    record: record::Namespace,
    /// The names of search attributes, by the names of the fields that store them.
    aliases: BTreeMap<String, String>,
    findings: Vec<SourceFinding>,
}

/// Why something could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A call failed.
    #[error("Temporal: {} ({:?})", .0.message(), .0.code())]
    Call(#[from] Status),
    /// A run has a search attribute that was added after the settings were read. Call [`Source::refresh`].
    #[error("the namespace's search attributes have changed")]
    Stale,
    /// It cannot move as it is.
    #[error("{}: {}; {}", .0.subject, .0.problem, .0.remedy)]
    Refused(SourceFinding),
}

/// The result of reading the source.
pub type Result<T> = std::result::Result<T, Error>;

/// A selection of runs. Temporal's listings lag behind its state, and leave out its own system workflows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    /// Running and paused runs.
    Open,
    /// Closed runs.
    Closed,
    /// Runs that closed at or after this time of Temporal's clock.
    ClosedSince(Timestamp),
    /// Runs that a schedule started at or after this time of Temporal's clock.
    ScheduledSince(Timestamp),
}

/// A page of a listing.
#[derive(Debug, Clone)]
pub struct Page<T> {
    /// The items, of which there may be none even if more pages follow.
    pub items: Vec<T>,
    /// The token of the next page. Empty at the end.
    pub next: Bytes,
}

/// A run in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The workflow id.
    pub workflow_id: String,
    /// The run id.
    pub run_id: String,
    /// When it closed.
    pub close_time: Option<Timestamp>,
    /// The number of events, once the run has closed.
    pub history_length: i64,
    /// The size of the history, once the run has closed.
    pub history_bytes: i64,
}

impl Source {
    /// Checks Temporal's version, and reads the namespace's settings.
    ///
    /// # Errors
    /// A call failed, the version is untested, the namespace is missing, or the admin service is needed but closed.
    pub async fn open(client: Client, api: Api) -> Result<Self> {
        let system: GetSystemInfoResponse = client.workflow("GetSystemInfo", &GetSystemInfoRequest::default()).await?;
        check_version(&system.server_version)?;
        if client.namespace() == "temporal-system" {
            let problem = "it has Temporal's own workflows";
            return Err(refused("system-namespace", "namespace temporal-system", problem, "leave it there"));
        }
        let settings = Arc::new(namespace::read(&client).await?);
        if api == Api::Public {
            check_is_temporal(&client).await?;
        } else if let Err(status) = describe_cluster(&client).await {
            if !is_denied(&status) {
                return Err(status.into());
            }
            check_is_temporal(&client).await?;
            return Err(admin_closed(&status));
        }
        let version = system.server_version.into();
        Ok(Self { client, version, has_admin: api == Api::Admin, settings, task_queues: Arc::default() })
    }

    /// Returns a source with the namespace's current settings.
    ///
    /// # Errors
    /// A call failed, or the namespace has been deleted or replaced.
    pub async fn refresh(&self) -> Result<Self> {
        let settings = Arc::new(namespace::read(&self.client).await?);
        self.check_namespace_id(&settings.record.id)?;
        Ok(Self { settings, ..self.clone() })
    }

    /// Returns the client, for other calls.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the namespace's id.
    pub fn namespace_id(&self) -> &str {
        &self.settings.record.id
    }

    /// Returns the namespace's settings in our form, as of [`Source::open`] or [`Source::refresh`]. Archival is off.
    pub fn namespace(&self) -> &record::Namespace {
        &self.settings.record
    }

    /// Returns Temporal's version, such as `1.31.0`.
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Returns a page of runs. `token` is empty for the first.
    ///
    /// # Errors
    /// The call failed.
    pub async fn list_runs(&self, listing: Listing, token: Bytes) -> Result<Page<Listed>> {
        let page = self.list(listing.query(), token).await?;
        let listed = |info: WorkflowExecutionInfo| {
            self.record_task_queue(&info.task_queue);
            let execution = info.execution.unwrap_or_default();
            Listed {
                workflow_id: execution.workflow_id,
                run_id: execution.run_id,
                close_time: info.close_time,
                history_length: info.history_length,
                history_bytes: info.history_size_bytes,
            }
        };
        Ok(Page { items: page.items.into_iter().map(listed).collect(), next: page.next })
    }

    /// Returns the number of runs in a listing.
    ///
    /// # Errors
    /// The call failed.
    pub async fn count_runs(&self, listing: Listing) -> Result<u64> {
        let request = CountWorkflowExecutionsRequest { namespace: self.name(), query: listing.query() };
        let counted: CountWorkflowExecutionsResponse =
            self.client.workflow("CountWorkflowExecutions", &request).await?;
        Ok(counted.count.unsigned_abs())
    }

    async fn list(&self, query: String, next_page_token: Bytes) -> Result<Page<WorkflowExecutionInfo>> {
        let request =
            ListWorkflowExecutionsRequest { namespace: self.name(), page_size: PAGE_SIZE, next_page_token, query };
        let page: ListWorkflowExecutionsResponse = self.client.workflow("ListWorkflowExecutions", &request).await?;
        Ok(Page { items: page.executions, next: page.next_page_token })
    }

    fn name(&self) -> String {
        self.client.namespace().to_owned()
    }

    /// Refuses a namespace that was deleted and registered again. Most calls use only its name, and would not notice.
    fn check_namespace_id(&self, id: &str) -> Result<()> {
        if id == self.namespace_id() {
            return Ok(());
        }
        Err(refused(
            "namespace-replaced",
            format_args!("namespace {}", self.client.namespace()),
            format_args!("its id has changed from {} to {id}", self.namespace_id()),
            "abort the migration, and start it again",
        ))
    }

    /// Remembers a task queue. The set holds one name more than the limit, so that exceeding it can be detected.
    fn record_task_queue(&self, name: &str) {
        let mut names = self.task_queues.lock();
        if !name.is_empty() && names.len() <= TASK_QUEUES_MAX && !names.contains(name) {
            names.insert(name.to_owned());
        }
    }
}

impl Listing {
    fn query(self) -> String {
        let format = |time: Timestamp| jiff::Timestamp::from_nanosecond(nanos(&time).into()).unwrap_or_default();
        match self {
            Self::Open => "CloseTime IS NULL".to_owned(),
            Self::Closed => "CloseTime IS NOT NULL".to_owned(),
            Self::ClosedSince(time) => format!("CloseTime >= '{}'", format(time)),
            Self::ScheduledSince(time) => {
                format!("StartTime >= '{}' AND TemporalScheduledById IS NOT NULL", format(time))
            }
        }
    }
}

/// Returns why this Temporal cannot import workflows, with the remedy, or `None` if it can.
///
/// # Errors
/// The call failed.
pub async fn export_blocker(client: &Client) -> Result<Option<String>> {
    match describe_cluster(client).await {
        Ok(cluster) if cluster.is_global_namespace_enabled => Ok(None),
        Ok(_) => Ok(Some(
            "Temporal imports workflows only with clusterMetadata.enableGlobalNamespace, which is off; turn it on, \
             which is permanent, or export to another cluster"
                .to_owned(),
        )),
        Err(status) if is_denied(&status) => {
            check_is_temporal(client).await?;
            let reason = "Temporal imports workflows only through its admin service, which is closed; use credentials \
                          with the system admin role, or export to another cluster";
            Ok(Some(reason.to_owned()))
        }
        Err(status) => Err(status.into()),
    }
}

async fn describe_cluster(client: &Client) -> std::result::Result<wire::DescribeClusterResponse, Status> {
    client.admin("DescribeCluster", &()).await
}

/// Refuses a Bristlecone server as the source. A cluster that migrated from itself would forward calls in a loop.
async fn check_is_temporal(client: &Client) -> Result<()> {
    match client.workflow::<GetClusterInfoResponse>("GetClusterInfo", &()).await {
        Ok(cluster) if cluster.persistence_store.starts_with("bristlecone") => {
            let (problem, remedy) = ("that server is Bristlecone", "give the address of Temporal's frontend");
            Err(refused("not-temporal", "--temporal-address", problem, remedy))
        }
        Err(status) if !is_denied(&status) => Err(status.into()),
        _ => Ok(()),
    }
}

fn check_version(version: &str) -> Result<()> {
    if VERSIONS.iter().any(|known| version.strip_prefix(known).is_some_and(|rest| rest.starts_with('.'))) {
        return Ok(());
    }
    Err(refused(
        "untested-version",
        format_args!("Temporal {version}"),
        format_args!("only releases {} can be read", VERSIONS.join(" and ")),
        "upgrade an older Temporal first, or Bristlecone for a newer one",
    ))
}

fn admin_closed(status: &Status) -> Error {
    refused(
        "admin-service-closed",
        "Temporal's admin service",
        format_args!("it refuses the call ({})", status.message()),
        "use credentials with the system admin role, or pass --public-api",
    )
}

/// Returns whether a method does not exist, is turned off, or is not for this caller.
fn is_denied(status: &Status) -> bool {
    matches!(status.code(), Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated)
}

/// Turns the error for a feature that Temporal lacks or has turned off into `None`.
fn unless_unimplemented<T>(outcome: std::result::Result<T, Status>) -> Result<Option<T>> {
    match outcome {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// Turns the error for a missing run, schedule or deployment into `None`. The error for a missing namespace has the
/// same code, but is kept, because everything in it would otherwise look deleted.
fn unless_missing<T>(outcome: std::result::Result<T, Status>) -> Result<Option<T>> {
    match outcome {
        Err(status) if status.code() == Code::NotFound && !is_namespace_not_found(&status) => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// Drops a time that is not set. Temporal sometimes writes the year 1 or 1970 for one.
fn if_set(time: Option<Timestamp>) -> Option<Timestamp> {
    time.filter(|time| time.seconds > 0)
}

fn refused(kind: &str, subject: impl Display, problem: impl Display, remedy: &str) -> Error {
    Error::Refused(blocker(kind, subject, problem, remedy))
}

fn blocker(kind: &str, subject: impl Display, problem: impl Display, remedy: &str) -> SourceFinding {
    SourceFinding { is_blocking: true, ..warning(kind, subject, problem, remedy) }
}

/// Creates a finding that does not prevent a cutover.
pub(crate) fn warning(kind: &str, subject: impl Display, problem: impl Display, remedy: &str) -> SourceFinding {
    SourceFinding {
        kind: kind.to_owned(),
        subject: subject.to_string(),
        problem: problem.to_string(),
        remedy: remedy.to_owned(),
        is_blocking: false,
    }
}

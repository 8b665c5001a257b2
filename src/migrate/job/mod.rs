//! Copies namespaces from Temporal, and cuts them over. `docs/internals/migration.md` explains why that is safe.
//!
//! # Contract
//! The job runs on the metadata leader, and is idle in a held cluster. All of its progress is in the migration's
//! record, the copies and their dirty markers, so any of its futures may be dropped at any time.
//!
//! The larger steps are boxed. Otherwise each level of nesting has them in its stack frame, and the stack overflows.

mod copier;
mod cutover;
mod error;
mod fingerprint;
mod report;
mod schedules;
mod session;
mod start;
mod status;
mod sweep;
mod verify;
mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::retry::RetryPolicy;
use bristlecone_engine::metadata::{Meta, MetaView};
use bristlecone_engine::migration::MigrationScanner;
use bristlecone_engine::routing::{HistoryClient, NamespaceData, Router, VisibilityClient};
use bristlecone_machine::reply;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::migration::{Options, Phase};
use bristlecone_proto::record::{Namespace, TemporalEndpoint};
use bristlecone_storage::runtime::Clock;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::error::{Error, Result};
pub use self::fingerprint::Writer;
pub use self::schedules::undo_cutover_pause;
use self::session::Session;
pub use self::status::{sample, summary, warnings};
use crate::temporal::Dialer;

/// The prefix of the workflow id whose dirty marker stands for a worker deployment. The deployment's name follows.
/// Temporal's listing lags, so it cannot reveal the change.
pub const DEPLOYMENT_MARKER_PREFIX: &str = "bristlecone-deployment:";
/// The same prefix for the configuration of a task queue, which Temporal cannot list at all.
pub const QUEUE_MARKER_PREFIX: &str = "bristlecone-task-queue:";
/// The same prefix for a workflow whose runs Temporal is deleting in the background. Temporal does not show that a
/// deletion is pending.
pub const DELETION_MARKER_PREFIX: &str = "bristlecone-deletion:";

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses do not grow, because applications may be waiting for the step.
pub(crate) const RETRY: RetryPolicy = RetryPolicy::constant("migration", Duration::from_millis(500));
/// How much history all migrations together may read at a time, in KiB. It takes several times that when decoded.
const HISTORY_KIB_MAX: u32 = 16 << 10;

/// What a migration needs of its node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Context {
    /// Has the migration records.
    pub meta: Meta,
    /// Writes copies and dirty markers.
    pub router: Router,
    /// Reads the copies' histories.
    pub history: HistoryClient,
    /// Fences shards, and checks whether a namespace is empty.
    pub data: Arc<NamespaceData>,
    /// Lists dirty markers, and the runs of an export.
    pub scanner: MigrationScanner,
    /// Lists the copies.
    pub visibility: Arc<VisibilityClient>,
    /// Connects to Temporal.
    pub dialer: Arc<dyn Dialer>,
    /// The wall clock. It decides what is reported, and never who owns a namespace.
    pub clock: Arc<dyn Clock>,
}

/// What a [`Session`] is set up for. It is replaced when this changes.
#[derive(Debug, Clone, PartialEq)]
struct Assignment {
    endpoint: TemporalEndpoint,
    options: Options,
    started: prost_types::Timestamp,
    is_importing: bool,
}

impl Context {
    /// Runs the job until the node stops.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let memory = Semaphore::new(HISTORY_KIB_MAX as usize);
            let (mut sessions, mut served) = (FuturesUnordered::new(), BTreeSet::new());
            loop {
                let find_work = |view: Option<&MetaView>| {
                    let mut unserved = view?.namespaces().filter(|entry| !served.contains(&entry.record.id));
                    unserved.find_map(|entry| assignment(&entry.record).map(|it| (entry.record.clone(), it)))
                };
                tokio::select! {
                    biased;
                    Some(id) = sessions.next() => {
                        served.remove(&id);
                    }
                    (namespace, assignment) = self.wait_for(find_work) => {
                        served.insert(namespace.id.clone());
                        sessions.push(self.serve(namespace, assignment, &memory));
                    }
                }
            }
        })
    }

    /// Checks that the job would act on a request.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the cluster is held, or is a clone.
    pub fn check_enabled(&self) -> std::result::Result<(), Rejection> {
        let view = self.meta.view();
        match view.hold() {
            Some(hold) => Err(reply::failed_precondition(hold.rejection().message)),
            None if view.is_clone() => Err(reply::failed_precondition("a clone takes no part in migrations")),
            None => Ok(()),
        }
    }

    /// Works on a namespace for as long as this node has that assignment. Returns the namespace's id.
    async fn serve(&self, namespace: Namespace, assigned: Assignment, memory: &Semaphore) -> String {
        let session = Session::new(self, &namespace, assigned.clone(), memory);
        let has_changed = |view: Option<&MetaView>| {
            let current = view.and_then(|view| assignment(&view.namespace_by_id(&namespace.id)?.record));
            (current.as_ref() != Some(&assigned)).then_some(())
        };
        tokio::select! {
            biased;
            () = self.wait_for(has_changed) => {}
            never = session.keep_reporting() => match never {},
            never = session.drive() => match never {},
        }
        namespace.id.clone()
    }

    /// Waits until `find` returns something. It gets the metadata while this node leads a cluster that is not held,
    /// and `None` otherwise.
    pub(crate) async fn wait_for<T>(&self, find: impl Fn(Option<&MetaView>) -> Option<T>) -> T {
        let (mut views, mut leadership) = (self.meta.watch(), self.meta.group().leadership());
        loop {
            let view = views.borrow_and_update().clone();
            let leads = leadership.borrow_and_update().is_local;
            if let Some(found) = find(Some(&*view).filter(|view| leads && !view.is_held())) {
                return found;
            }
            tokio::select! {
                biased;
                Ok(()) = views.changed() => {}
                Ok(()) = leadership.changed() => {}
                // The node is stopping.
                else => std::future::pending().await,
            }
        }
    }
}

/// Returns the metadata leader's work on a namespace, if it has any.
fn assignment(namespace: &Namespace) -> Option<Assignment> {
    let migration = namespace.migration.as_deref().filter(|_| namespace.deleted.is_none())?;
    let phase = migration.phase();
    let has_work = phase.is_importing() || phase == Phase::Watching || migration.has_paused_schedules;
    has_work.then(|| Assignment {
        endpoint: migration.endpoint.clone().unwrap_or_default(),
        options: migration.options.unwrap_or_default(),
        started: migration.started.unwrap_or_default(),
        is_importing: phase.is_importing(),
    })
}

fn call_deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}

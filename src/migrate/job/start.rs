//! Starts a migration for `bristlecone migrate start`: checks Temporal, and creates the held namespace that will
//! receive the copy. This runs on the node that the operator called. The metadata leader's job does the rest.
//!
//! A *handover* is a record in Temporal's namespace data. It says that a cluster has taken the namespace over, or has
//! begun to.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::migration::{Migration, Options, Phase, StartMigrationRequest};
use bristlecone_proto::node::list_remains;
use bristlecone_proto::node::migration_change::{Begin, Kind};
use bristlecone_proto::node::{DeleteNamespace, meta_call};
use bristlecone_proto::record::{FormerNamespace, Namespace};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::time::{duration, duration_nanos, timestamp};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::status::was_returned;
use super::{Context, summary};
use crate::changes;
use crate::source::{self, Access, Names, Source};
use crate::temporal::{Client, dial};

/// The default of `Options.rate`, in calls per second: a fifth of what one of Temporal's frontends allows by default.
const RATE_DEFAULT: u32 = 500;
/// How long a replaced namespace can be undeleted if this node fails during the replacement: a day.
const UNDELETE_NANOS: i64 = 86_400_000_000_000;

impl Context {
    /// Creates the held namespace, or changes the endpoint and options of its migration. Returns the namespace.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if Temporal cannot be read or has handed the namespace over, or a namespace of that name
    /// has data here. `UNAVAILABLE` if the cluster cannot commit.
    pub fn start(
        &self,
        request: StartMigrationRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Namespace, Rejection>> {
        Box::pin(async move {
            self.meta.catch_up().await?;
            self.check_enabled()?;
            let local = self
                .meta
                .view()
                .namespace(&request.namespace)
                .map(|entry| entry.record.clone());
            if let Some(known) = local.as_ref().and_then(|local| local.migration.as_deref())
                && known.phase().is_suspended()
                && (!request.after_restore || known.phase() != Phase::Suspended || was_returned(known))
            {
                return Err(reply::failed_precondition(summary(known)));
            }

            let is_restored = local
                .as_ref()
                .is_some_and(|local| local.migration_phase() == Phase::Suspended);
            let running = local
                .as_ref()
                .filter(|local| local.migration_phase().is_importing() || is_restored);
            let known = running.and_then(|local| local.migration.as_ref()?.options);
            let options = options(&request, known, self.clock.wall())?;

            let endpoint = request.source.clone().unwrap_or_default();
            let connection = dial(&self.dialer, &self.tasks, &endpoint)
                .await
                .map_err(|status| reply::invalid_argument(status.message()))?;
            let unreadable = |problem: String| {
                let name = &request.namespace;
                let address = &endpoint.address;
                reply::failed_precondition(format!(
                    "cannot copy namespace {name} from Temporal at {address}: {problem}"
                ))
            };
            let access = Access::of(&options);
            let source = timeout_at(
                deadline,
                Source::open(Client::new(connection, &request.namespace), access, Names::default()),
            )
            .await
            .map_err(|_| unreadable("it did not respond in time".into()))?
            .map_err(|error: source::Error| unreadable(error.to_string()))?;
            if source.namespace().name != request.namespace {
                return Err(unreadable(
                    "it describes a namespace with another name; check --temporal-address".into(),
                ));
            }

            let handed_over = source.check_handover(&self.meta.view().cluster.cluster_id);
            // If this cluster already serves the namespace, do not report the handover: the metadata rejects the
            // migration with a better message, and the handover record in Temporal must stay.
            let is_served = local
                .as_ref()
                .is_some_and(|local| local.id == source.namespace_id() && !local.migration_phase().is_held());
            let may_override_handover = request.ignore_handover || is_restored || is_served;
            if !may_override_handover && let Some(finding) = &handed_over {
                return Err(unreadable(source::Error::Refused(finding.clone()).to_string()));
            }

            // The earlier cutover may have left schedules paused in Temporal, so the job must try to resume them.
            let has_paused_schedules = handed_over.is_some();
            let migration = Migration {
                endpoint: Some(endpoint.clone()),
                options: Some(options),
                has_paused_schedules,
                ..Migration::default()
            };
            // The job reports the settings that are left out.
            let (accepted, _) = source.accepted_namespace(&self.dynamic);
            let namespace = Namespace {
                migration: Some(Box::new(migration)),
                created: Some(timestamp(self.clock.wall())),
                inherited_defaults: changes::inherited_from(source.version()),
                ..accepted
            };

            let replaces = match local.filter(|local| local.id != namespace.id) {
                Some(local) => self.delete_if_empty(local, deadline).await?,
                None => String::new(),
            };
            if handed_over.is_some() && !is_served {
                let claimed = source
                    .handover()
                    .claimed_by(self.meta.view().cluster.cluster_id.clone());
                source
                    .record_handover(&claimed)
                    .await
                    .map_err(|error| unreadable(error.to_string()))?;
            }
            let begin = Kind::Begin(Begin {
                namespace: Some(namespace),
                replaces,
            });
            // `Begin` carries the namespace, so it needs no namespace id and no attempt number.
            self.meta.change_migration("", 0, begin, deadline).await
        })
    }

    /// Deletes a namespace if it is empty, and returns its id. Emptiness is checked again after the deletion, and if a
    /// write has arrived in between, the namespace is undeleted and this fails.
    async fn delete_if_empty(&self, mut namespace: Namespace, deadline: Instant) -> Result<String, Rejection> {
        let id = namespace.id.clone();
        let name = namespace.name.clone();
        let in_use = || {
            reply::failed_precondition(format!(
                "namespace {name} exists in this cluster and is not empty; to replace it, delete it in this cluster \
                 (not in Temporal): `temporal operator namespace delete --namespace {name} --address \
                 THIS_CLUSTER:PORT`"
            ))
        };
        if namespace.migration_phase().is_held() {
            let is_exported = namespace.migration_phase() == Phase::Exported;
            let first = if is_exported {
                ""
            } else {
                "`bristlecone migrate abort`, and then "
            };
            return Err(reply::failed_precondition(format!(
                "namespace {name} belongs to another migration or export; point its clients and workers at Temporal, \
                 and end the earlier one with {first}`bristlecone migrate abort --stop-forwarding`"
            )));
        }
        if !self.is_empty(&id, deadline).await? {
            return Err(in_use());
        }
        if namespace.deleted.is_none() {
            namespace.former = Some(FormerNamespace {
                name: name.clone(),
                state: namespace.state,
            });
            namespace.set_state(NamespaceState::Deleted);
            namespace.deleted = Some(timestamp(self.clock.wall()));
            namespace.delete_delay = Some(duration(UNDELETE_NANOS));
            let delete = DeleteNamespace {
                namespace: Some(namespace),
                allow_targets: false,
                ..Default::default()
            };
            self.meta
                .call(meta_call::Kind::DeleteNamespace(delete), deadline)
                .await?;
        }
        let is_empty = match self.data.fence_shards(&id, deadline).await {
            Ok(()) => self.is_empty(&id, deadline).await,
            Err(rejection) => Err(rejection),
        };
        if is_empty == Ok(true) {
            return Ok(id);
        }
        self.meta.call(meta_call::Kind::UndeleteNamespace(id), deadline).await?;
        match is_empty {
            Ok(_) => Err(in_use()),
            Err(rejection) => Err(reply::plain(code::UNAVAILABLE, rejection.message)),
        }
    }

    /// Returns whether a namespace has no run and no schedule.
    async fn is_empty(&self, namespace_id: &str, deadline: Instant) -> Result<bool, Rejection> {
        self.data
            .is_empty(namespace_id, list_remains::Table::Runs, deadline)
            .await
    }
}

/// Returns the options of a request. Those that it leaves out keep their `known` values from the running migration, if
/// there is one, and otherwise get their defaults.
fn options(request: &StartMigrationRequest, known: Option<Options>, now: i64) -> Result<Options, Rejection> {
    let known = known.unwrap_or(Options {
        rate: RATE_DEFAULT,
        ..Options::default()
    });
    let closed_since = match request.closed_within.as_ref().map(|time| duration_nanos(Some(time))) {
        Some(..0) => {
            return Err(reply::invalid_argument("--closed-within must not be negative"));
        }
        Some(within) => now.saturating_sub(within).max(0),
        None => known.closed_since,
    };
    let rate = if request.rate == 0 { known.rate } else { request.rate };
    Ok(Options {
        rate,
        closed_since,
        uses_public_api: request.public_api.unwrap_or(known.uses_public_api),
        allows_untested_release: request.allow_untested_release.unwrap_or(known.allows_untested_release),
        ..known
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_start_keeps_the_options_that_it_leaves_out() {
        let request = StartMigrationRequest {
            rate: 7,
            closed_within: Some(duration(30)),
            public_api: Some(true),
            allow_untested_release: Some(true),
            ..Default::default()
        };
        let first = options(&request, None, 100).unwrap();
        assert_eq!((first.rate, first.closed_since), (7, 70));
        assert!(first.uses_public_api && first.allows_untested_release);
        assert_eq!(options(&StartMigrationRequest::default(), Some(first), 200), Ok(first));
    }
}

//! Prevents a *tenant*, whose roles are limited to its own namespaces, from overriding what a cluster admin has set for
//! a namespace. The metadata leader passes every change through `decide_as`.
//!
//! A cluster admin's changes have `Authority::Operator`. The server's own changes have `Authority::System`, and neither
//! reserve a setting nor are refused.
//!
//! # Contract
//! Every change carries the [`Authority`] of its caller. The check looks at which settings change, not at which RPC
//! requested the change. A setting that a cluster admin changes becomes *reserved*, until a cluster admin removes or
//! releases it. A tenant can neither change a reserved setting, nor get rid of it by deleting the namespace. The
//! initial values of a new namespace are not reserved.
//!
//! While Temporal owns a namespace, its changes take effect there. The migration proxy first *rehearses* each one: it
//! runs our handler, whose change is decided as usual, but only its reservations are written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bristlecone_machine::retention::{self, format_period};
use bristlecone_proto::Required;
use bristlecone_proto::entity::Rejection;
pub use bristlecone_proto::node::meta_call::Authority;
use bristlecone_proto::node::meta_call::Kind;
use bristlecone_proto::node::{ChangeConcurrencyLimit, MetaReply, QueueKey, TaskKind, UpdateQueueConfig};
use bristlecone_proto::record::{ConcurrencyLimit, Namespace};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::errordetails::v1::PermissionDeniedFailure;
use bristlecone_proto::temporal::api::taskqueue::v1::RateLimitConfig;
use bristlecone_proto::time::duration_nanos;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use tokio::sync::Notify;

use super::decide::{decide, known_namespace, put_next_version};
use super::rules;
use super::view::{MetaView, NamespaceEntry};

/// A cluster admin releases a reserved setting by setting this key in the namespace's data. The value is the setting's
/// name, or `all`. The entry itself is not stored.
pub const RELEASE_KEY: &str = "bristlecone.release";
/// The setting that covers deprecation, soft deletion, deletion and its delay.
const STATE: &str = "state";
/// The longest deletion delay that a tenant may choose (30 days), unless the configured one is longer.
const TENANT_DELAY_NANOS_MAX: i64 = 30 * 86_400 * 1_000_000_000;
/// A tenant cannot register a name while this many deleted namespaces of that name are still stored.
const DELETED_NAMESAKES_MAX: usize = 8;
/// Maximum total length of the names of one namespace's reserved settings.
const RESERVED_BYTES_MAX: usize = 512 << 10;

tokio::task_local! {
    static CURRENT: Authority;
    /// Is notified once the change of the enclosing [`rehearse`] has been accepted.
    static REHEARSAL: Arc<Notify>;
}

/// The settings that a change touches, by name, each with whether it has a value afterwards.
type Touched = BTreeMap<String, bool>;

/// Runs `work`, whose metadata changes then carry `authority`.
pub fn scope<F: Future>(authority: Authority, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(authority, work)
}

/// Returns the authority of the enclosing [`scope`], or `System` outside of any scope.
pub(super) fn current() -> Authority {
    CURRENT.try_with(|authority| *authority).unwrap_or(Authority::System)
}

/// Runs `work` up to its first metadata change, which is checked and reserves its settings, but is not applied. `work`
/// is dropped at that point, because its remaining steps would assume that the change has happened.
///
/// # Errors
/// `work` has failed, for example because its change was rejected.
pub async fn rehearse(work: impl Future<Output = Result<(), Rejection>>) -> Result<(), Rejection> {
    let accepted = Arc::new(Notify::new());
    tokio::select! {
        biased;
        outcome = REHEARSAL.scope(Arc::clone(&accepted), work) => outcome,
        () = accepted.notified() => Ok(()),
    }
}

/// Returns the signal that ends the enclosing [`rehearse`], if there is one.
pub(super) fn rehearsal() -> Option<Arc<Notify>> {
    REHEARSAL.try_with(Arc::clone).ok()
}

/// Like [`decide`], for a caller with this authority.
///
/// # Errors
/// As for [`decide`]. A tenant also gets:
/// - `PERMISSION_DENIED`: the change would override a cluster admin's decision.
/// - `RESOURCE_EXHAUSTED`: too many deleted namespaces have the name to register.
pub(super) fn decide_as(
    authority: Authority,
    view: &MetaView,
    call: Kind,
    now: UnixNanos,
) -> Result<(BatchBuilder, MetaReply), Rejection> {
    let Kind::Rehearse(rehearsed) = call else {
        return decide_and_reserve(authority, view, call, now);
    };
    let (_, decided) = decide_and_reserve(authority, view, rehearsed.kind.required("MetaCall.kind")?, now)?;

    let mut rows = BatchBuilder::new();
    let mut reply = MetaReply::default();
    if let Some(after) = decided.namespace {
        let mut namespace = known_namespace(view, &after.id)?;
        if namespace.operator_settings != after.operator_settings {
            namespace.operator_settings = after.operator_settings;
            reply.namespace = Some(put_next_version(&mut rows, namespace));
        }
    }
    Ok((rows, reply))
}

fn decide_and_reserve(
    authority: Authority,
    view: &MetaView,
    mut call: Kind,
    now: UnixNanos,
) -> Result<(BatchBuilder, MetaReply), Rejection> {
    let released = match &mut call {
        Kind::PutNamespace(namespace) => namespace.data.remove(RELEASE_KEY),
        _ => None,
    };
    let (mut rows, mut reply) = decide(view, call.clone(), now)?;

    let known = |id: &str| view.namespace_by_id(id).map(|entry| &entry.record);
    let owner = |queue: Option<&QueueKey>| known(&queue?.namespace_id);
    let (before, touched) = match (&call, &reply.namespace) {
        (Kind::ChangeConcurrencyLimit(change), _) => (owner(change.queue.as_ref()), of_limit(change, &reply)),
        (Kind::UpdateQueueConfig(update), _) => (owner(update.queue.as_ref()), of_queue(update, &reply)),
        (_, Some(after)) => {
            let before = known(&after.id);
            (before, before.map_or_default(|before| of_namespace(before, after)))
        }
        (_, None) => (None, Touched::new()),
    };
    let Some(before) = before else {
        if authority == Authority::Tenant
            && let Some(new) = &reply.namespace
        {
            check_registration(view, &new.name)?;
        }
        return Ok((rows, reply));
    };

    let after = reply.namespace.as_ref().unwrap_or(before);
    let mut reserved = reserved(before, now);
    match authority {
        Authority::Tenant if released.is_some() => {
            return Err(denied(format!("only a cluster admin can set {RELEASE_KEY}")));
        }
        Authority::Tenant => {
            if let Some(name) = touched.keys().find(|name| reserved.contains(*name)) {
                return Err(denied(format!(
                    "a cluster admin has set the {name}, so only a cluster admin can change it"
                )));
            }
            if touched.contains_key(STATE) && after.state() == NamespaceState::Deleted {
                check_deletion(&call, after, &reserved)?;
            } else if before.deleted.is_some() && after.deleted.is_none() {
                check_name(view, &after.name)?;
            }
        }
        Authority::Operator => {
            reserved.extend(touched.keys().cloned());
            // If the admin deprecates or deletes a namespace that is already in that state, reserve the state although
            // nothing changes. Otherwise a tenant that made the same change first could still undo it.
            let is_repeated =
                matches!(&call, Kind::PutNamespace(requested) if requested == before && released.is_none());
            if (is_repeated || matches!(call, Kind::DeleteNamespace(_))) && after.state() != NamespaceState::Registered
            {
                reserved.insert(STATE.to_owned());
            }
        }
        // The copy of Temporal's settings lags, so it may still be without a value that has just been reserved.
        Authority::System if before.is_forwarded() => return Ok((rows, reply)),
        Authority::System => {}
    }

    reserved.retain(|name| touched.get(name) != Some(&false));
    if let Some(name) = released {
        release(&mut reserved, &name)?;
    }

    if !reserved.iter().eq(&after.operator_settings) {
        let reserved_bytes: usize = reserved.iter().filter(|name| *name != STATE).map(String::len).sum();
        if reserved_bytes > RESERVED_BYTES_MAX {
            let text = format!("the namespace has too many reserved settings; release some with {RELEASE_KEY}");
            return Err(reply::plain(code::RESOURCE_EXHAUSTED, text));
        }

        let operator_settings = reserved.into_iter().collect();
        // This replaces any row that the change has written.
        let namespace = Namespace {
            operator_settings,
            version: before.version,
            ..after.clone()
        };
        reply.namespace = Some(put_next_version(&mut rows, namespace));
    }
    Ok((rows, reply))
}

/// Returns the reserved settings of a namespace, without its expired rules.
fn reserved(namespace: &Namespace, now: UnixNanos) -> BTreeSet<String> {
    let mut reserved: BTreeSet<String> = namespace.operator_settings.iter().cloned().collect();
    for (id, rule) in &namespace.workflow_rules {
        if rules::expires(rule).is_some_and(|at| at < now) {
            reserved.remove(&format!("workflow rule {id}"));
        }
    }
    reserved
}

fn release(reserved: &mut BTreeSet<String>, name: &str) -> Result<(), Rejection> {
    if name == "all" {
        reserved.clear();
    } else if !reserved.remove(name) {
        let listed = list(reserved);
        return Err(reply::invalid_argument(format!(
            "{RELEASE_KEY} must be `all` or a reserved setting: [{listed}]"
        )));
    }
    Ok(())
}

/// Rejects the name of a namespace that a cluster admin has deleted. Undoing the deletion requires the name to be free.
fn check_name(view: &MetaView, name: &str) -> Result<(), Rejection> {
    let is_reserved = |entry: &NamespaceEntry| {
        entry.record.former.is_some() && entry.record.operator_settings.iter().any(|setting| setting == STATE)
    };
    if view.deleted_namespaces(name).any(is_reserved) {
        return Err(denied(format!(
            "a cluster admin has deleted the namespace {name}, and may still restore it"
        )));
    }
    Ok(())
}

fn check_registration(view: &MetaView, name: &str) -> Result<(), Rejection> {
    check_name(view, name)?;
    if view.deleted_namespaces(name).count() >= DELETED_NAMESAKES_MAX {
        let text = format!(
            "{DELETED_NAMESAKES_MAX} deleted namespaces named {name} are still stored; retry once one is removed"
        );
        return Err(reply::plain(code::RESOURCE_EXHAUSTED, text));
    }
    Ok(())
}

fn check_deletion(call: &Kind, deleted: &Namespace, reserved: &BTreeSet<String>) -> Result<(), Rejection> {
    if !reserved.is_empty() {
        let listed = list(reserved);
        return Err(denied(format!(
            "only a cluster admin can delete this namespace, because a cluster admin has set: {listed}"
        )));
    }
    if deleted.migration_phase().is_held() || deleted.migration_phase().is_exporting() {
        return Err(denied(
            "only a cluster admin can delete a namespace that is being moved or restored".to_owned(),
        ));
    }

    let Kind::DeleteNamespace(delete) = call else {
        return Ok(());
    };
    let min = delete.configured_delay_nanos;
    let max = delete.configured_delay_nanos.max(TENANT_DELAY_NANOS_MAX);
    let bound = match duration_nanos(deleted.delete_delay.as_ref()).max(0) {
        delay if delay < min => format!(
            "below {} (frontend.deleteNamespaceNamespaceDeleteDelay)",
            format_period(min)
        ),
        delay if delay > max => format!("above {}", format_period(max)),
        _ => return Ok(()),
    };
    Err(denied(format!(
        "only a cluster admin can choose a deletion delay {bound}"
    )))
}

fn of_namespace(before: &Namespace, after: &Namespace) -> Touched {
    let state = |namespace: &Namespace| {
        (
            namespace.state,
            namespace.deleted,
            namespace.delete_delay,
            namespace.former.is_some(),
        )
    };
    // A retention for one outcome, such as failed runs, overrides the default. So all retentions count as one setting.
    let retention = |namespace: &Namespace| (namespace.retention, retention::of_data(&namespace.data));
    let archival = |namespace: &Namespace| {
        let uris = [
            namespace.history_archival_uri.clone(),
            namespace.visibility_archival_uri.clone(),
        ];
        (
            namespace.history_archival_state,
            namespace.visibility_archival_state,
            uris,
        )
    };

    // Ending a grace period early counts as a change of its setting, because it makes the earlier change irreversible.
    let old = before.retention_grace.clone().unwrap_or_default();
    let new = after.retention_grace.clone().unwrap_or_default();
    let confirms_archival =
        (old.archived_history, old.archived_visibility) != (new.archived_history, new.archived_visibility);

    let mut touched = select([
        (
            STATE.to_owned(),
            state(before) != state(after),
            after.state() != NamespaceState::Registered,
        ),
        (
            "retention".to_owned(),
            retention(before) != retention(after) || old.periods != new.periods,
            true,
        ),
        (
            "archival".to_owned(),
            archival(before) != archival(after) || confirms_archival,
            true,
        ),
    ]);
    touched.extend(of_entries("bad binary", &before.bad_binaries, &after.bad_binaries));
    touched.extend(of_entries(
        "workflow rule",
        &before.workflow_rules,
        &after.workflow_rules,
    ));
    touched
}

fn of_entries<V: PartialEq>(what: &str, before: &BTreeMap<String, V>, after: &BTreeMap<String, V>) -> Touched {
    let changed = before
        .keys()
        .chain(after.keys())
        .filter(|key| before.get(*key) != after.get(*key));
    changed
        .map(|key| (format!("{what} {key}"), after.contains_key(key)))
        .collect()
}

fn of_limit(change: &ChangeConcurrencyLimit, reply: &MetaReply) -> Touched {
    let Some(queue) = &change.queue else {
        return Touched::new();
    };
    let after = reply.concurrency_limit.as_ref();
    let of_type = after.and_then(|limit| limit.workflow_types.get(&change.workflow_type));
    let (subject, after) = match (queue.kind(), change.workflow_type.as_str()) {
        (TaskKind::StartQueue, "") => ("all workflows".to_owned(), of_type),
        (TaskKind::StartQueue, name) => (format!("workflow type {name}"), of_type),
        _ => (queue_name(queue), after),
    };

    let has_total = |limit: Option<&ConcurrencyLimit>| limit.is_some_and(|limit| limit.queue_max.is_some());
    // The limit of a named key overrides the default, so they are one setting.
    let has_keys = |limit: Option<&ConcurrencyLimit>| {
        limit.is_some_and(|limit| limit.key_default_max.is_some() || !limit.key_max.is_empty())
    };

    let set = change.set.as_ref();
    let all = change.unset_all;
    let unsets_keys = all || change.unset_key_default_max || !change.unset_keys.is_empty();
    select([
        (
            format!("concurrency limit of {subject}"),
            has_total(set) || all || change.unset_queue_max,
            has_total(after),
        ),
        (
            format!("per-key concurrency limit of {subject}"),
            has_keys(set) || unsets_keys,
            has_keys(after),
        ),
    ])
}

fn of_queue(update: &UpdateQueueConfig, reply: &MetaReply) -> Touched {
    let (Some(queue), Some(request), Some(after)) = (&update.queue, &update.request, &reply.queue_config) else {
        return Touched::new();
    };

    let name = |what: &str| format!("{what} of {}", queue_name(queue));
    let has_rate = |config: Option<&RateLimitConfig>| config.is_some_and(|config| config.rate_limit.is_some());
    // A key's weight scales its rate limit, so they are one setting.
    let changes_fairness = request.update_fairness_key_rate_limit_default.is_some()
        || !request.set_fairness_weight_overrides.is_empty()
        || !request.unset_fairness_weight_overrides.is_empty();
    let has_fairness =
        has_rate(after.fairness_keys_rate_limit_default.as_ref()) || !after.fairness_weight_overrides.is_empty();
    let changes_concurrency = request.update_queue_concurrency_limit.is_some();

    select([
        (
            name("concurrency limit"),
            changes_concurrency,
            after.queue_concurrency_limit.is_some(),
        ),
        (
            name("rate limit"),
            request.update_queue_rate_limit.is_some(),
            has_rate(after.queue_rate_limit.as_ref()),
        ),
        (name("fairness"), changes_fairness, has_fairness),
    ])
}

/// Collects the touched settings. Each tuple is a setting's name, whether it is touched, and whether it has a value
/// afterwards.
fn select<const N: usize>(settings: [(String, bool, bool); N]) -> Touched {
    settings
        .into_iter()
        .filter_map(|(name, is_touched, has_value)| is_touched.then_some((name, has_value)))
        .collect()
}

fn queue_name(queue: &QueueKey) -> String {
    let kind = queue
        .kind()
        .as_str_name()
        .trim_start_matches("TASK_KIND_")
        .to_lowercase();
    format!("{kind} queue {}", queue.name)
}

/// Lists the first few settings for an error message.
fn list(names: &BTreeSet<String>) -> String {
    const LISTED_MAX: usize = 5;
    let more = (names.len() > LISTED_MAX).then(|| format!("and {} more", names.len() - LISTED_MAX));
    names
        .iter()
        .take(LISTED_MAX)
        .cloned()
        .chain(more)
        .collect::<Vec<_>>()
        .join(", ")
}

fn denied(reason: String) -> Rejection {
    reply::with_detail(
        code::PERMISSION_DENIED,
        reason.clone(),
        &PermissionDeniedFailure { reason },
    )
}

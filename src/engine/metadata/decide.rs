//! Turns a metadata change into the rows to write. The meta group's leader calls [`decide`] for one change at a time
//! (`service.rs`). It is pure: it reads only the view that the change will be applied to.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::migration::Phase;
use bristlecone_proto::node::{AllocateNode, MetaReply, RenameNamespace, SetMemberState, UpdateQueueConfig, meta_call};
use bristlecone_proto::record::member::State;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::errordetails::v1::NamespaceAlreadyExistsFailure;
use bristlecone_proto::temporal::api::taskqueue::v1::{ConfigMetadata, RateLimitConfig, TaskQueueConfig};
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use bristlecone_proto::time::timestamp;
use bristlecone_proto::{Required, over_limit, record};
use bristlecone_runtime::UnixNanos;
use bristlecone_runtime::planted;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Id, Key, META_SLOT};

use super::view::MetaView;
use super::{
    api_keys, backup, concurrency, deployments, endpoints, feature_level, hold, migration, peer_credentials, rules,
    size,
};
use crate::put_row::PutRow;

/// Maximum number of members in a cluster, not counting removed ones.
const MEMBERS_MAX: usize = 256;
/// Maximum number of task queues that have a configuration.
const QUEUE_CONFIGS_MAX: usize = 10_000;
/// Maximum number of namespaces in a cluster: 10,000, with room for the built-in and the deleted ones.
const NAMESPACES_MAX: usize = 12_000;

/// Returns the rows that `call` writes, and the reply to send once they are applied. No rows means no change.
///
/// # Errors
/// Returns the rejection for the client if the change is invalid, conflicts with `view`, or exceeds a limit.
pub fn decide(view: &MetaView, call: meta_call::Kind, now: UnixNanos) -> Result<(BatchBuilder, MetaReply), Rejection> {
    hold::check_writable(view, &call)?;
    if let meta_call::Kind::PutShard(shard) = &call {
        super::splits::check_replacement(view, shard)?;
    }
    let queue = match &call {
        meta_call::Kind::UpdateQueueConfig(update) => update.queue.clone(),
        meta_call::Kind::ChangeConcurrencyLimit(change) => change.queue.clone(),
        _ => None,
    };
    let mut rows = BatchBuilder::new();
    let mut reply = MetaReply {
        cluster: Some(view.cluster.clone()),
        ..MetaReply::default()
    };
    match call {
        meta_call::Kind::PutNamespace(namespace) => reply.namespace = Some(put_namespace(view, &mut rows, namespace)?),
        meta_call::Kind::RenameNamespace(rename) => reply.namespace = Some(rename_namespace(view, &mut rows, rename)?),
        meta_call::Kind::UndeleteNamespace(id) => {
            reply.namespace = Some(undelete_namespace(view, &mut rows, &id, now)?);
        }
        meta_call::Kind::RemoveNamespace(id) => remove_namespace(view, &mut rows, &id, now)?,
        meta_call::Kind::Migration(change) => reply.namespace = Some(migration::change(view, &mut rows, *change, now)?),
        // `authority.rs` unwraps a rehearsal before it gets here.
        meta_call::Kind::Rehearse(_) => return Err(reply::not_understood("rehearsal")),
        // `service.rs` handles these, because they need the group's time and the leader's clock.
        meta_call::Kind::SetBackTime(_) | meta_call::Kind::MarkTime(_) => {
            return Err(reply::not_understood("change of the time"));
        }
        meta_call::Kind::ReadBarrier(_) => {}
        meta_call::Kind::BeginSplit(shard) => super::splits::begin(view, &mut rows, &shard)?,
        meta_call::Kind::FinishSplit(shard) => super::splits::finish(view, &mut rows, &shard)?,
        meta_call::Kind::RaiseFeatureLevel(raise) => {
            reply.cluster = Some(feature_level::raise(view, &mut rows, &raise)?);
        }
        meta_call::Kind::Resume(_) => reply.cluster = Some(hold::resume(view, &mut rows, now)),
        meta_call::Kind::Hold(_) => reply.cluster = Some(hold::begin(view, &mut rows, now)),
        meta_call::Kind::SetOwnership(new) => reply.cluster = Some(super::ownership::set(view, &mut rows, *new, now)?),
        meta_call::Kind::AllowOutbound(_) => reply.cluster = Some(hold::allow_outbound(view, &mut rows)),
        meta_call::Kind::Initialize(_) if view.is_initialized() => {}
        meta_call::Kind::Initialize(founding) => reply.cluster = Some(initialize(&mut rows, founding)?),
        meta_call::Kind::AllocateNode(request) => reply.member = Some(allocate_node(view, &mut rows, request, now)?),
        meta_call::Kind::SetMemberState(request) => reply.member = Some(set_member_state(view, &mut rows, request)?),
        meta_call::Kind::UpdateMember(member) => reply.member = Some(update_member(view, &mut rows, member)?),
        meta_call::Kind::UpdateQueueConfig(update) => {
            reply.queue_config = Some(update_queue_config(view, &mut rows, update, now)?);
        }
        meta_call::Kind::ChangeConcurrencyLimit(change) => {
            reply.concurrency_limit = concurrency::change(view, &mut rows, change, now)?;
        }
        meta_call::Kind::PeerCredentials(change) => peer_credentials::change(view, &mut rows, change, now)?,
        meta_call::Kind::Backup(change) => {
            super::ownership::check_backup_change(view, &change)?;
            reply.backup_run = backup::change(view, &mut rows, *change, now)?;
        }
        meta_call::Kind::Deployment(change) => {
            reply.deployment = Some(Box::new(deployments::change(view, &mut rows, &change, now)?));
        }
        meta_call::Kind::CreateRule(create) => {
            reply.namespace = Some(rules::create(view, &mut rows, create, now)?);
        }
        meta_call::Kind::DeleteRule(delete) => reply.namespace = Some(rules::delete(view, &mut rows, &delete)?),
        meta_call::Kind::CreateEndpoint(requested) => {
            reply.endpoint = Some(endpoints::create(view, &mut rows, requested, now)?);
        }
        meta_call::Kind::UpdateEndpoint(requested) => {
            reply.endpoint = Some(endpoints::update(view, &mut rows, requested, now)?);
        }
        meta_call::Kind::CreateApiKey(create) => reply.api_key = Some(api_keys::create(view, &mut rows, create, now)?),
        meta_call::Kind::RevokeApiKey(id) => reply.api_key = Some(api_keys::revoke(view, &mut rows, &id, now)?),
        meta_call::Kind::UsedApiKeys(used) => api_keys::note_use(view, &mut rows, &used.ids, now),
        meta_call::Kind::ChangeTokenKey(change) => super::token_keys::change(view, &mut rows, change, now)?,
        meta_call::Kind::SetEndpointCallers(set) => endpoints::set_callers(view, &mut rows, &set)?,
        meta_call::Kind::DeleteEndpoint(id) => endpoints::delete(view, &mut rows, &id)?,
        meta_call::Kind::DeleteNamespace(delete) => {
            let namespace = delete.namespace.required("DeleteNamespace.namespace")?;
            if !delete.allow_targets {
                endpoints::check_no_target(view, &namespace.id)?;
            }
            reply.namespace = Some(put_namespace(view, &mut rows, namespace)?);
        }
        meta_call::Kind::PutShard(shard) => super::placement::put(view, &mut rows, shard)?,
        meta_call::Kind::ConfigurePlacement(change) => {
            reply.cluster = Some(super::placement::configure(view, &mut rows, change)?);
        }
        meta_call::Kind::EncryptArchives(_) => encrypt_archives(view, &mut rows),
        meta_call::Kind::SaveSilences(save) => super::placement::save_silences(view, &mut rows, save),
        meta_call::Kind::SizedForNodes(nodes) => super::placement::record_size(view, &mut rows, nodes),
        meta_call::Kind::IndexProgress(progress) => super::indexes::record_progress(view, &mut rows, progress, now),
    }
    size::check(view, &reply, queue.as_ref().map(|queue| queue.namespace_id.as_str()))?;
    Ok((rows, reply))
}

fn encrypt_archives(view: &MetaView, rows: &mut BatchBuilder) {
    if !view.cluster.encrypts_archives {
        let cluster = record::Cluster {
            encrypts_archives: true,
            ..view.cluster.clone()
        };
        rows.put_row(META_SLOT, &Key::Cluster, &cluster);
    }
}

/// Updates a queue's configuration and returns the result. An empty configuration is deleted. The concurrency limit is
/// stored in a separate row, together with the limits of fairness keys.
fn update_queue_config(
    view: &MetaView,
    rows: &mut BatchBuilder,
    update: UpdateQueueConfig,
    now: UnixNanos,
) -> Result<TaskQueueConfig, Rejection> {
    let queue = update.queue.required("UpdateQueueConfig.queue")?;
    let mut request = update.request.required("UpdateQueueConfig.request")?;
    let concurrency_limit = match request.update_queue_concurrency_limit.take() {
        Some(update) => concurrency::update_queue_max(view, rows, &queue, update, &request.identity, now)?,
        None => view
            .concurrency_limits()
            .of_queue(&queue)
            .and_then(|limit| concurrency::for_api(limit)),
    };
    let known = view.queue_config(&queue);
    if known.is_none() {
        let owners: Vec<&str> = view.namesakes(&queue.namespace_id).collect();
        let own = view
            .queue_configs()
            .keys()
            .filter(|(namespace, ..)| owners.contains(&namespace.as_str()))
            .count();
        size::check_share(
            own + 1,
            view.queue_configs().len() + 1,
            QUEUE_CONFIGS_MAX,
            "task queue configurations",
        )?;
    }
    let mut config = known.map_or_default(|config| (**config).clone());
    let limit = |update: RateLimitUpdate| RateLimitConfig {
        rate_limit: update.rate_limit,
        metadata: Some(ConfigMetadata {
            reason: update.reason,
            update_identity: request.identity.clone(),
            update_time: Some(timestamp(now)),
        }),
    };
    if let Some(update) = request.update_queue_rate_limit {
        config.queue_rate_limit = Some(limit(update));
    }
    if let Some(update) = request.update_fairness_key_rate_limit_default {
        config.fairness_keys_rate_limit_default = Some(limit(update));
    }
    for key in &request.unset_fairness_weight_overrides {
        config.fairness_weight_overrides.remove(key);
    }
    config
        .fairness_weight_overrides
        .extend(request.set_fairness_weight_overrides);
    if update
        .overrides_max
        .is_some_and(|limit| config.fairness_weight_overrides.len() as u64 > limit)
    {
        return Err(reply::invalid_argument(over_limit(
            "matching.maxFairnessKeyWeightOverrides",
            "fairness weight overrides update rejected: exceeding maximum key size",
        )));
    }
    let row = Key::QueueConfig {
        namespace: Id::new(&queue.namespace_id),
        kind: u8::try_from(queue.kind).unwrap_or_default(),
        queue: queue.name.as_str().into(),
    };
    if config == TaskQueueConfig::default() {
        rows.delete(&row.encode(META_SLOT));
    } else {
        rows.put_row(META_SLOT, &row, &config);
    }
    Ok(TaskQueueConfig {
        queue_concurrency_limit: concurrency_limit,
        ..config
    })
}

/// Writes the initial metadata. All of a new cluster's first members request this, and only the first request has an
/// effect.
fn initialize(rows: &mut BatchBuilder, founding: record::Founding) -> Result<record::Cluster, Rejection> {
    let cluster = founding.cluster.required("Founding.cluster")?;
    put_cluster(rows, &cluster, &founding.members, &founding.shards);
    for namespace in founding.namespaces {
        create_namespace(rows, namespace);
    }
    Ok(cluster)
}

fn put_cluster(
    rows: &mut BatchBuilder,
    cluster: &record::Cluster,
    members: &[record::Member],
    shards: &[record::Shard],
) {
    rows.put_row(META_SLOT, &Key::Cluster, cluster);
    for member in members {
        rows.put_row(META_SLOT, &Key::Member { node: member.node_id }, member);
    }
    for shard in shards {
        rows.put_row(META_SLOT, &Key::Shard { group: shard.group_id }, shard);
    }
}

/// Returns the metadata rows of a cluster with one member, for tests.
pub fn bootstrap_rows(cluster: &record::Cluster, first: &record::Member, shards: &[record::Shard]) -> BatchBuilder {
    let mut rows = BatchBuilder::new();
    put_cluster(&mut rows, cluster, std::slice::from_ref(first), shards);
    rows
}

/// Creates a namespace if its version is 0. Otherwise replaces it, provided that the stored version is the same.
pub(super) fn put_namespace(
    view: &MetaView,
    rows: &mut BatchBuilder,
    mut namespace: record::Namespace,
) -> Result<record::Namespace, Rejection> {
    if namespace.version == 0 && view.namespace(&namespace.name).is_some() {
        let detail = NamespaceAlreadyExistsFailure {};
        return Err(reply::with_detail(
            reply::code::ALREADY_EXISTS,
            "Namespace already exists.",
            &detail,
        ));
    }
    let known = view.namespace_by_id(&namespace.id);
    match known {
        // A delayed update must not recreate a removed namespace.
        None if namespace.version != 0 => return Err(reply::namespace_not_found(&namespace.name)),
        None => {
            if view.namespace_count() >= NAMESPACES_MAX {
                return Err(reply::plain(
                    reply::code::RESOURCE_EXHAUSTED,
                    format!("the cluster has reached its limit of {NAMESPACES_MAX} namespaces; delete unused ones"),
                ));
            }
            return Ok(create_namespace(rows, namespace));
        }
        Some(known) if known.record.version != namespace.version => {
            return Err(reply::plain(
                reply::code::UNAVAILABLE,
                "the namespace was changed concurrently; retry",
            ));
        }
        Some(known) if known.record.name != namespace.name => {
            return Err(reply::invalid_argument("an update cannot rename a namespace"));
        }
        Some(known) => migration::keep(&known.record, &mut namespace)?,
    }
    Ok(put_next_version(rows, namespace))
}

/// Writes the rows of a new namespace. The caller has checked that its name and id are free.
pub fn create_namespace(rows: &mut BatchBuilder, namespace: record::Namespace) -> record::Namespace {
    rows.put(
        &Key::NamespaceName {
            name: namespace.name.as_str().into(),
        }
        .encode(META_SLOT),
        namespace.id.as_bytes(),
    );
    put_next_version(rows, namespace)
}

/// Increments a namespace's version, writes its row, and returns it.
pub(super) fn put_next_version(rows: &mut BatchBuilder, mut namespace: record::Namespace) -> record::Namespace {
    namespace.version += 1;
    rows.put_row(
        META_SLOT,
        &Key::Namespace {
            namespace: Id::new(&namespace.id),
        },
        &namespace,
    );
    namespace
}

/// Renames a deleted namespace, which frees its original name.
fn rename_namespace(
    view: &MetaView,
    rows: &mut BatchBuilder,
    rename: RenameNamespace,
) -> Result<record::Namespace, Rejection> {
    let namespace = known_namespace(view, &rename.id)?;
    if namespace.state() != NamespaceState::Deleted {
        return Err(reply::failed_precondition(
            "the namespace was undeleted concurrently by another request, so it is not deleted; repeat the deletion \
             if you still want it",
        ));
    }
    put_named(view, rows, namespace, rename.new_name)
}

/// Restores a deleted namespace under its original name, because histories and pending child workflows refer to that
/// name. Ends a soft deletion too. This is idempotent.
fn undelete_namespace(
    view: &MetaView,
    rows: &mut BatchBuilder,
    id: &str,
    now: UnixNanos,
) -> Result<record::Namespace, Rejection> {
    let mut namespace = known_namespace(view, id)?;
    let mut name = namespace.name.clone();
    if namespace.deleted.take().is_some() {
        let former = namespace.former.take();
        let former =
            former.ok_or_else(|| reply::failed_precondition("too late to undelete: the namespace is being removed"))?;
        name = former.name;
        namespace.state = former.state;
        namespace.delete_delay = None;
    } else if namespace.state() != NamespaceState::SoftDeleted {
        return Ok(namespace);
    }
    if namespace.state() == NamespaceState::SoftDeleted {
        namespace.set_state(NamespaceState::Registered);
    }
    namespace.restored = Some(timestamp(now));
    put_named(view, rows, namespace, name)
}

pub(super) fn known_namespace(view: &MetaView, id: &str) -> Result<record::Namespace, Rejection> {
    view.namespace_by_id(id)
        .map(|known| known.record.clone())
        .ok_or_else(|| reply::not_found("Namespace not found."))
}

/// Writes the next version of a namespace under `name`, unless another namespace has that name.
pub(super) fn put_named(
    view: &MetaView,
    rows: &mut BatchBuilder,
    mut namespace: record::Namespace,
    name: String,
) -> Result<record::Namespace, Rejection> {
    if view
        .namespace(&name)
        .is_some_and(|other| other.record.id != namespace.id)
    {
        return Err(reply::plain(
            reply::code::ALREADY_EXISTS,
            format!("another namespace has the name {name}"),
        ));
    }
    rows.delete(
        &Key::NamespaceName {
            name: namespace.name.as_str().into(),
        }
        .encode(META_SLOT),
    );
    namespace.name = name;
    let id = namespace.id.clone().into_bytes();
    rows.put(
        &Key::NamespaceName {
            name: namespace.name.as_str().into(),
        }
        .encode(META_SLOT),
        &id,
    );
    Ok(put_next_version(rows, namespace))
}

/// Removes the record of a deleted namespace whose data is gone. Idempotent. If the namespace has very many worker
/// deployments, a call removes only some of them, and keeps the record. The call also cleans up after an aborted
/// migration, whose namespace keeps its record so that its calls are still forwarded to Temporal.
fn remove_namespace(view: &MetaView, rows: &mut BatchBuilder, id: &str, now: UnixNanos) -> Result<(), Rejection> {
    let Some(known) = view.namespace_by_id(id) else {
        return Ok(());
    };
    let is_deleted = known.record.state() == NamespaceState::Deleted;
    if !is_deleted && known.record.migration_phase() != Phase::Discarding && !planted!(LiveNamespaceRemoved) {
        return Err(reply::failed_precondition("only a deleted namespace can be removed"));
    }
    if !deployments::remove_some(view, rows, id) {
        return Ok(());
    }
    if is_deleted {
        rows.delete(
            &Key::NamespaceName {
                name: known.record.name.as_str().into(),
            }
            .encode(META_SLOT),
        );
        rows.delete(&Key::Namespace { namespace: Id::new(id) }.encode(META_SLOT));
    } else {
        migration::discarded(rows, known.record.clone(), now);
    }
    concurrency::remove_namespace(view, rows, id);
    // Delete the namespace's queue configurations too. They would be unreachable, but still count toward the limit.
    for (_, kind, queue) in view.queue_configs().keys().filter(|(namespace, ..)| namespace == id) {
        let namespace = Id::new(id);
        let kind = u8::try_from(*kind).unwrap_or_default();
        rows.delete(
            &Key::QueueConfig {
                namespace,
                kind,
                queue: queue.as_str().into(),
            }
            .encode(META_SLOT),
        );
    }
    Ok(())
}

/// Adds a joining node as a member, with the next node id. A retry with the same request key returns the same member.
fn allocate_node(
    view: &MetaView,
    rows: &mut BatchBuilder,
    request: AllocateNode,
    now: UnixNanos,
) -> Result<record::Member, Rejection> {
    let mut member = request
        .member
        .ok_or_else(|| reply::invalid_argument("the join request has no member record"))?;
    // Check before looking for an earlier request, because a retry may come from a different binary.
    feature_level::check_join(view, &member)?;
    peer_credentials::check_join(view, &request.token_id, now)?;
    if let Some(member) = view
        .node_for_request(&request.request_key)
        .and_then(|node| view.member(node))
    {
        return Ok((**member).clone());
    }
    if let Some(taken) = view.present_members().find(|known| {
        known.internal_address == member.internal_address || (!member.name.is_empty() && known.name == member.name)
    }) {
        return Err(reply::plain(
            reply::code::ALREADY_EXISTS,
            format!(
                "node {} already has the name {} and the address {}; if it is permanently lost, remove it first: \
                 bristlecone cluster remove {}",
                taken.node_id, taken.name, taken.internal_address, taken.node_id
            ),
        ));
    }
    if view.present_members().count() >= MEMBERS_MAX {
        return Err(reply::plain(
            reply::code::RESOURCE_EXHAUSTED,
            format!("the cluster has reached its limit of {MEMBERS_MAX} members; remove a node first"),
        ));
    }
    let mut cluster = view.cluster.clone();
    member.node_id = cluster.next_node_id;
    if member.name.is_empty() {
        member.name = format!("n{}", member.node_id);
    }
    member.joined = Some(timestamp(now));
    member.set_state(State::Active);
    cluster.next_node_id += 1;
    rows.put_row(META_SLOT, &Key::Cluster, &cluster);
    rows.put_row(META_SLOT, &Key::Member { node: member.node_id }, &member);
    rows.put(
        &Key::NodeRequest {
            request: request.request_key.as_str().into(),
        }
        .encode(META_SLOT),
        &member.node_id.to_be_bytes(),
    );
    Ok(member)
}

impl MetaView {
    /// Checks that the other members for which `is_up` holds can keep all replicas without `node_id`.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if they are fewer than the replication factor, unless each shard has its only copy on
    /// another node.
    pub fn check_replication_without(&self, node_id: u64, is_up: impl Fn(u64) -> bool) -> Result<(), Rejection> {
        let others = self
            .members()
            .map(|member| member.node_id)
            .filter(|other| *other != node_id);
        let left = others
            .filter(|other| self.keeps_replicas(*other) && is_up(*other))
            .count();
        let factor = self.cluster.replication_factor;
        // A node that joined a single node has no replicas yet, so the cluster loses nothing with it.
        let is_unused = self.shards().next().is_some()
            && self
                .shards()
                .all(|shard| shard.replicas.len() == 1 && !super::placement::is_assigned(shard, node_id));
        if left >= factor as usize || is_unused {
            return Ok(());
        }
        Err(reply::failed_precondition(format!(
            "without node {node_id}, the cluster would have {left} of the {factor} running nodes that its replication \
             factor needs. Join another node first, or pass --force to accept fewer replicas"
        )))
    }
}

fn set_member_state(
    view: &MetaView,
    rows: &mut BatchBuilder,
    request: SetMemberState,
) -> Result<record::Member, Rejection> {
    let known = view
        .member(request.node_id)
        .ok_or_else(|| reply::not_found(format!("node {} is not a member of this cluster", request.node_id)))?;
    let wanted = State::try_from(request.state).map_err(|_| reply::not_understood("member state"))?;
    if known.state() == State::Removed && wanted != State::Removed {
        return Err(reply::failed_precondition(format!(
            "node {} was removed, which is permanent; join it as a new node with an empty data directory",
            request.node_id
        )));
    }
    let mut member = (**known).clone();
    if member.state() != wanted {
        if request.only_if_leaving && member.state() != State::Leaving {
            return Err(reply::plain(
                reply::code::ABORTED,
                format!(
                    "node {} is no longer leaving, so its state was not changed",
                    member.node_id
                ),
            ));
        }
        check_concurrent_changes(view, &member, &request.relies_on)?;
        if request.keeps_replication_factor {
            view.check_replication_without(member.node_id, |_| true)?;
        }
        member.set_state(wanted);
        rows.put_row(META_SLOT, &Key::Member { node: member.node_id }, &member);
    }
    Ok(member)
}

/// Rechecks a member state change. The node that received the operator's request checked it against its own view,
/// which a concurrent request may have made stale. Changes are serialized only here.
fn check_concurrent_changes(view: &MetaView, member: &record::Member, relies_on: &[u64]) -> Result<(), Rejection> {
    let is_removed = |node: &&u64| view.member(**node).is_none_or(|other| other.state() == State::Removed);
    if let Some(removed) = relies_on.iter().find(is_removed)
        && !planted!(ConflictingRemovalsAccepted)
    {
        let message = format!("node {removed} was removed at the same time, so the quorum check is out of date; retry");
        return Err(reply::plain(reply::code::ABORTED, message));
    }
    let active = view.members().filter(|other| other.state() == State::Active).count();
    if member.state() == State::Active && active == 1 {
        let message = format!(
            "node {} is the last active member of the cluster; add another node first",
            member.node_id
        );
        return Err(reply::failed_precondition(message));
    }
    Ok(())
}

/// Stores the addresses, version, feature levels, locality and name that a member reports at startup.
fn update_member(
    view: &MetaView,
    rows: &mut BatchBuilder,
    report: record::Member,
) -> Result<record::Member, Rejection> {
    let known = view
        .member(report.node_id)
        .ok_or_else(|| reply::not_found(format!("node {} is not a member of this cluster", report.node_id)))?;
    let mut member = (**known).clone();
    member.api_address = report.api_address;
    member.internal_address = report.internal_address;
    member.version = report.version;
    member.feature_level_min = report.feature_level_min;
    member.feature_level_max = report.feature_level_max;
    member.locality = report.locality;
    // During a CA rotation, the registered keys decide who receives the new CA, so they must not change.
    if peer_credentials::active_rotation(view).is_none() {
        member.peer_key = report.peer_key;
    }
    if !report.name.is_empty() {
        member.name = report.name;
    }
    if member != **known {
        rows.put_row(META_SLOT, &Key::Member { node: member.node_id }, &member);
    }
    Ok(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_without_a_required_field_is_rejected() {
        for (call, field) in [
            (meta_call::Kind::Initialize(Default::default()), "Founding.cluster"),
            (
                meta_call::Kind::DeleteNamespace(Default::default()),
                "DeleteNamespace.namespace",
            ),
            (meta_call::Kind::CreateApiKey(Default::default()), "CreateApiKey.key"),
            (
                meta_call::Kind::UpdateQueueConfig(Default::default()),
                "UpdateQueueConfig.queue",
            ),
        ] {
            let rejection = decide(&MetaView::default(), call, 0).map(drop).unwrap_err();
            assert_eq!(rejection.code, reply::code::INTERNAL);
            assert!(rejection.message.contains(field), "{}", rejection.message);
        }
    }
}

#[cfg(test)]
mod member_tests {
    use super::*;

    fn active(count: u64) -> MetaView {
        (1..=count).fold(MetaView::default(), |view, node_id| {
            let member = record::Member {
                node_id,
                state: State::Active.into(),
                ..record::Member::default()
            };
            let rows = bootstrap_rows(&record::Cluster::default(), &member, &[])
                .finish()
                .expect("small");
            view.after(node_id, &rows).expect("own rows")
        })
    }

    fn set(view: &MetaView, node_id: u64, state: State, relies_on: &[u64]) -> Result<MetaView, i32> {
        let change = SetMemberState {
            node_id,
            state: state.into(),
            relies_on: relies_on.to_vec(),
            keeps_replication_factor: state == State::Leaving,
            only_if_leaving: false,
        };
        let (rows, _) = decide(view, meta_call::Kind::SetMemberState(change), 0).map_err(|rejection| rejection.code)?;
        Ok(view
            .after(view.index + 1, &rows.finish().expect("small"))
            .expect("own rows"))
    }

    #[test]
    fn rejects_the_second_of_two_conflicting_removals() {
        let view = set(&active(3), 2, State::Removed, &[1, 3]).expect("the first one");
        assert_eq!(set(&view, 3, State::Removed, &[1, 2]).err(), Some(reply::code::ABORTED));
        assert!(set(&view, 2, State::Removed, &[1, 3]).is_ok(), "a retry is idempotent");
    }

    bristlecone_runtime::must_detect!(
        rejects_the_second_of_two_conflicting_removals,
        ConflictingRemovalsAccepted
    );

    #[test]
    fn rejects_the_second_of_two_leaves_that_together_go_below_the_replication_factor() {
        let mut view = active(4);
        view.cluster.replication_factor = 3;
        let view = set(&view, 4, State::Leaving, &[]).expect("three stay");
        assert_eq!(
            set(&view, 3, State::Leaving, &[]).err(),
            Some(reply::code::FAILED_PRECONDITION)
        );
    }

    #[test]
    fn the_last_active_member_stays_active() {
        for state in [State::Draining, State::Leaving, State::Removed] {
            let view = set(&active(2), 1, state, &[]).expect("another one is active");
            assert_eq!(set(&view, 2, state, &[]).err(), Some(reply::code::FAILED_PRECONDITION));
        }
    }
}

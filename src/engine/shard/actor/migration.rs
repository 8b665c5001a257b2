//! Enforces the hold on a namespace that is being migrated or restored, and accepts its imports and dirty markers.
//!
//! # Contract
//! | Input | Is accepted |
//! | --- | --- |
//! | A dirty marker from the migration proxy | while the namespace is being copied, until it is sealed |
//! | A copy, or a dirty marker from the copier | while the namespace is being copied |
//! | A restore | unless the namespace is being exported, or is held for another reason |
//! | The deletion of a run by the cluster itself | also in a held namespace that is being deleted or discarded |
//! | Any other change, or a task's start | unless the namespace is held |
//!
//! A refusal waits for a metadata read barrier, so it is never based on a phase that has ended. A stricter phase is in
//! force once the shard has been fenced. A fence follows the seal, but none follows the commit. So the copier's inputs
//! wait for a barrier too once the namespace is sealed. Otherwise a leader that has not learned of the commit could let
//! a deposed copier overwrite what has happened since.

use bristlecone_machine::input::{Properties, Writer};
use bristlecone_proto::EntityKind;
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::reply::Kind as ReplyKind;
use bristlecone_proto::entity::{EntityId, Input, Reply, import};
use bristlecone_proto::migration::Phase;
use bristlecone_proto::reply::{self, code};
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{Key, RunRow};

use super::Actor;
use crate::metadata::NamespaceEntry;
use crate::shard::cache::RecentEvents;
use crate::shard::mailbox::{Body, ReplyTo, ShardMessage, is_wake, reject};
use crate::shard::{CallError, EntityKey};

impl Actor {
    /// Returns the message, unless its namespace's phase refuses it or it has to wait for current metadata.
    pub(super) fn pass_migration(&mut self, key: &EntityKey, message: ShardMessage) -> Option<ShardMessage> {
        // An export waits until no message is in flight, and busy schedules would keep sending some.
        if is_wake(&message.body)
            && message.entity.kind() == EntityKind::Schedule
            && self
                .ctx
                .meta
                .borrow()
                .namespace_by_id(key.namespace_id())
                .map(|entry| entry.record.migration_phase())
                == Some(Phase::ExportQuiescing)
        {
            self.wakes.finished();
            self.retry_later(key, message, CallError::Busy);
            return None;
        }
        let Body::Input {
            input,
            respond: ReplyTo::Caller(_),
        } = &message.body
        else {
            return Some(message);
        };
        let (refused, is_sealed) = {
            let meta = self.ctx.meta.borrow();
            let namespace = meta.namespace_by_id(key.namespace_id()).map(|entry| &**entry);
            let is_sealed = namespace.is_some_and(|entry| entry.record.migration_phase() == Phase::Sealed);
            (refusal(namespace, &message.entity, input), is_sealed)
        };
        if !self.passed_barrier && (refused.is_some() || (is_sealed && is_from_copier(input))) {
            self.await_barrier(key, message);
            return None;
        }
        let refused = match refused.map_or_else(|| self.reserve_run_id(key, input), |reply| Ok(Some(reply))) {
            Ok(None) => return Some(message),
            Ok(Some(reply)) => reply,
            Err(error) => {
                reject(message, error);
                return None;
            }
        };
        if let Body::Input {
            respond: ReplyTo::Caller(respond),
            ..
        } = message.body
        {
            self.pending.reply(respond, refused);
        }
        None
    }

    /// Returns whether the entity's namespace is held, according to this node's metadata.
    pub(super) fn is_namespace_held(&self, entity: &EntityId) -> bool {
        let (meta, id) = (self.ctx.meta.borrow(), &entity.namespace_id);
        meta.frozen_namespaces().contains(id) && meta.namespace_by_id(id).is_some_and(|entry| entry.is_held())
    }

    /// Stops the timers of the frozen namespaces. When one is no longer frozen, offers its tasks again, whose claims
    /// were refused, and lets the heartbeats that waited for it arrive before any timer fires.
    pub(super) fn follow_frozen_namespaces(&mut self) {
        if self
            .deadlines
            .set_frozen(self.ctx.meta.borrow().frozen_namespaces(), &self.slots)
        {
            self.reoffer.request_all();
            self.wakes.restart_grace_period();
        }
    }

    /// Drops what the cache knew about the entity's runs before an import, which brings its own run id.
    pub(super) fn forget_before_import(&mut self, key: &EntityKey) {
        if let Some(cached) = self.entities.loaded(key) {
            cached
                .unknown_runs
                .retain(|run_id| cached.entity.any_run(run_id).is_none());
            cached.recent = RecentEvents::default();
        }
    }

    /// Returns the refusal of an import whose run id another entity has. The keys of a run's rows name only its slot,
    /// so the import would overwrite them.
    fn reserve_run_id(&mut self, key: &EntityKey, input: &Input) -> Result<Option<Reply>, CallError> {
        let Some(Kind::Import(import)) = &input.kind else {
            return Ok(None);
        };
        let Some(import::Kind::Run(part)) = &import.kind else {
            return Ok(None);
        };
        let cached = self.entities.loaded(key).ok_or(CallError::Busy)?;
        if cached.entity.any_run(&part.run_id).is_some() {
            return Ok(None);
        }
        let is_stored = match self
            .ctx
            .store
            .get(&Key::run(&part.run_id, RunRow::Head).encode(key.slot()))
        {
            Ok(head) => head.is_some(),
            Err(error) => {
                self.ctx.read_failures.report(&error);
                return Err(CallError::Busy);
            }
        };
        // The store lacks the changes of the pending batch, which may add this run or delete it.
        if (is_stored && cached.in_flight) || !self.imported_in_batch.insert((key.slot(), part.run_id.clone())) {
            return Err(CallError::Busy);
        }
        let message = format!("run id {} is in use by another workflow or namespace", part.run_id);
        Ok(is_stored.then(|| reply::rejected(reply::plain(code::ALREADY_EXISTS, message))))
    }
}

/// Returns the reply to an input that the namespace's phase does not accept.
fn refusal(namespace: Option<&NamespaceEntry>, entity: &EntityId, input: &Input) -> Option<Reply> {
    let phase = namespace.map_or(Phase::Unspecified, |entry| entry.record.migration_phase());
    let refused_marker = || reply::of(ReplyKind::IsDirty(false));
    let not_now = |text: &str| reply::rejected(reply::failed_precondition(format!("the namespace {text}")));
    match input.kind.as_ref()? {
        Kind::AddDirtyMarker(marker) if marker.is_from_proxy => {
            (!phase.accepts_dirty_markers() && !planted!(SealIgnored)).then(refused_marker)
        }
        Kind::AddDirtyMarker(_) => (!phase.is_importing()).then(refused_marker),
        Kind::ClearDirtyMarker(_) => None,
        Kind::Import(import) if import.is_copy => (!phase.is_importing()).then(|| not_now("is not being copied")),
        Kind::Import(_) if namespace.is_none() => Some(reply::rejected(reply::namespace_not_found(&entity.namespace))),
        // The export may have passed the time at which the restored run closed.
        Kind::Import(_) if phase.is_exporting() => Some(not_now("is being exported")),
        Kind::Import(_) => (phase.is_held() && phase != Phase::Restoring).then(|| not_now("is held for a migration")),
        _ if !phase.is_held() => None,
        // Only the cluster's own jobs leave out the namespace's name.
        Kind::Delete(_)
            if entity.namespace.is_empty()
                && (phase == Phase::Discarding || namespace.is_some_and(NamespaceEntry::is_deleted)) =>
        {
            None
        }
        kind => {
            let is_change = Properties::of(input).writer != Writer::Internal
                || input.internal_origin().is_some()
                || matches!(kind, Kind::NexusCallResult(_));
            let message = format!(
                "the namespace is held for a migration, in phase {}; retry",
                phase.label()
            );
            is_change.then(|| reply::rejected(reply::plain(code::UNAVAILABLE, message)))
        }
    }
}

fn is_from_copier(input: &Input) -> bool {
    match &input.kind {
        Some(Kind::Import(import)) => import.is_copy,
        Some(Kind::AddDirtyMarker(marker)) => !marker.is_from_proxy,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::entity::Import;
    use bristlecone_proto::migration::Migration;
    use bristlecone_proto::node::meta_call;
    use bristlecone_proto::record::Namespace;

    use super::*;
    use crate::metadata::MetaView;
    use crate::metadata::decide::decide;

    #[test]
    fn only_the_owner_of_a_namespace_changes_its_runs() {
        let import = |is_copy| {
            Kind::Import(Box::new(Import {
                is_copy,
                ..Import::default()
            }))
        };
        for (phase, kind, reason) in [
            (Phase::Watching, import(true), "is not being copied"),
            (Phase::ExportCopying, import(false), "is being exported"),
            (Phase::Copying, import(false), "is held for a migration"),
            (
                Phase::ExportHeld,
                Kind::Signal(Default::default()),
                "is held for a migration",
            ),
        ] {
            let migration = Some(Box::new(Migration {
                phase: phase.into(),
                ..Migration::default()
            }));
            let namespace = Namespace {
                id: "id".into(),
                name: "shop".into(),
                migration,
                ..Namespace::default()
            };
            let (rows, _) = decide(&MetaView::default(), meta_call::Kind::PutNamespace(namespace), 0).unwrap();
            let view = MetaView::default().after(1, &rows.finish().unwrap()).unwrap();
            let input = Input {
                kind: Some(kind),
                origin: None,
            };
            let reply = refusal(Some(view.namespace_by_id("id").unwrap()), &EntityId::default(), &input);
            let Some(ReplyKind::Rejected(rejection)) = reply.and_then(|reply| reply.kind) else {
                panic!("accepted in {phase:?}")
            };
            assert!(rejection.message.contains(reason), "{}", rejection.message);
        }
    }
}

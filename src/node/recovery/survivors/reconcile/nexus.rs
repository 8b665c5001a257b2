//! Makes Nexus operations agree with the callbacks that complete them, after a recovery in which either side may have
//! lost its latest writes. *Listed* means that the caller appears in the recovery's report.
//!
//! # Contract
//! | The caller waits for an operation whose callback | Correction |
//! | --- | --- |
//! | has not been triggered yet, or is due | none is needed |
//! | has been delivered | the completion is rebuilt from the handler's history |
//! | is not found, because its handler is lost or outside of the cluster | listed, if the operation has started |

use std::collections::{BTreeMap, BTreeSet};

use bristlecone_base::token::Tokens;
use bristlecone_engine::metadata::token_keys;
use bristlecone_engine::nexus::{CompletionToken, header, payload, token};
use bristlecone_machine::{Entity, Run, callback};
use bristlecone_proto::entity::input::Kind;
use bristlecone_proto::entity::{CompleteNexusOperation, EntityId, NexusOutcome};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::Callback;
use bristlecone_proto::temporal::api::common::v1::callback::Variant;
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_storage::state::keys::SLOTS;

use super::{Reconciliation, Result};
use crate::recovery::survivors::report::Problem;

/// The operations and callbacks of the runs that have been checked, by the operation's request id.
#[derive(Default)]
pub(super) struct Operations {
    /// The caller and the endpoint of each operation that has started.
    started: BTreeMap<String, (EntityId, String)>,
    /// The request ids of the operations that will get a completion.
    answered: BTreeSet<String>,
}

impl Reconciliation<'_> {
    /// Notes the run's operations and callbacks, and repeats the completions that their callers have lost.
    pub(super) fn check_nexus(&mut self, entity: &Entity, run: &Run) -> Result {
        let open = Some(run).filter(|run| run.is_running());
        for (_, operation) in open.iter().flat_map(|run| run.nexus_operations.iter()) {
            if operation.started_time.is_some() {
                let caller = (entity.id.clone(), operation.endpoint.clone());
                self.operations.started.insert(operation.request_id.clone(), caller);
            }
        }
        let due = entity.due_callbacks.iter().filter_map(|(_, row)| row.callback.as_ref());
        for callback in open.into_iter().flat_map(callback::all).chain(due) {
            let request_id = self.addressee(callback).map(|(token, _)| token.request_id);
            self.operations.answered.extend(request_id);
        }
        let mut delivered = run
            .callbacks
            .iter()
            .filter(|(_, row)| row.state() == CallbackState::Succeeded);
        delivered.try_for_each(|(_, row)| self.complete_again(&entity.id, run, row))
    }

    /// Lists the callers whose completion may never arrive. All runs must have been checked.
    pub(super) fn list_unanswered_operations(&mut self) {
        if (0..SLOTS).all(|slot| self.reach.get(&slot).is_some_and(|reach| reach.is_complete)) {
            return;
        }
        let Operations { started, answered } = std::mem::take(&mut self.operations);
        for (_, (caller, endpoint)) in started.iter().filter(|(request_id, _)| !answered.contains(*request_id)) {
            self.list(caller, Problem::NexusOperationMayHang, endpoint);
        }
    }

    /// Repeats a delivered callback if its caller still waits for it.
    fn complete_again(&mut self, handler: &EntityId, run: &Run, row: &record::Callback) -> Result {
        let addressee = row.callback.as_ref().and_then(|callback| self.addressee(callback));
        let Some((token, operation_token)) = addressee else {
            return Ok(());
        };
        let caller = self.id(&token.namespace_id, &token.encoded_id);
        let waiting = self.load_current(&caller)?.filter(|current| {
            let operation = current.nexus_operations.get(&token.scheduled_event_id);
            current.is_running() && operation.is_some_and(|operation| operation.request_id == token.request_id)
        });
        let Some(waiting) = waiting else { return Ok(()) };
        let history = self.timeline(handler, run, 1)?.events;
        let Some(result) = callback::delivered_result(run, &history, row) else {
            return Ok(());
        };
        let outcome = NexusOutcome {
            result: result
                .failure
                .is_none()
                .then(|| result.result.unwrap_or_else(payload::null)),
            failure: result.failure,
            is_canceled: result.canceled,
        };
        self.operations.answered.insert(token.request_id.clone());
        let completion = CompleteNexusOperation {
            scheduled_event_id: token.scheduled_event_id,
            request_id: token.request_id,
            outcome: Some(outcome),
            operation_token,
            ..CompleteNexusOperation::default()
        };
        self.send(
            &caller,
            &waiting.id,
            &caller,
            Kind::CompleteNexusOperation(completion.into()),
        )
    }

    /// Returns the completion token and the operation token of a callback for an operation of this cluster.
    fn addressee(&self, callback: &Callback) -> Option<(CompletionToken, String)> {
        let Some(Variant::Nexus(to)) = &callback.variant else {
            return None;
        };
        let sealed = to.header.get(header::CALLBACK_TOKEN)?;
        let tokens = Tokens::new(&[]);
        token_keys::apply(&tokens, &self.meta.cluster, i64::MIN);
        let token = token::open(&tokens, sealed).ok()?;
        Some((
            token,
            to.header.get(header::OPERATION_TOKEN).cloned().unwrap_or_default(),
        ))
    }
}

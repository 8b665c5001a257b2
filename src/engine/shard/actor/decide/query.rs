//! Routes workflow queries to workers, directly or with a workflow task, and returns the results.
//!
//! A *direct* query is offered to the broker as a task of its own. A *buffered* query waits with its entity, and is
//! sent with the run's next workflow task. The state machine chooses between the two.

use std::collections::BTreeMap;

use bristlecone_machine::{self as machine};
use bristlecone_proto::entity::{EntityId, Input, QueryRoute, Reply, input, query_route, reply::Kind as ReplyKind};
use bristlecone_proto::temporal::api::enums::v1::QueryRejectCondition;
use bristlecone_proto::temporal::api::query::v1::{WorkflowQuery, WorkflowQueryResult};
use bristlecone_proto::temporal::api::workflowservice::v1::{QueryWorkflowResponse, RespondQueryTaskCompletedRequest};
use bristlecone_proto::{over_limit, reply};
use bristlecone_runtime::millis;
use tokio::time::Instant;

use super::step::StepOutcome;
use crate::shard::actor::Actor;
use crate::shard::actor::barrier::Freshness;
use crate::shard::mailbox::Responder;
use crate::shard::pending::PostCommit;
use crate::shard::queries::{self, WaitingQuery};
use crate::shard::{CallError, EntityKey};

impl Actor {
    /// Rejects a query, offers it as a direct task, or buffers it for the next workflow task.
    pub(super) fn route_query(
        &mut self,
        key: &EntityKey,
        entity: &EntityId,
        mut query: WaitingQuery,
        freshness: Freshness,
    ) {
        // Do not involve a worker if the caller has stopped waiting.
        if query.respond.is_closed() {
            return;
        }
        let input = Input {
            kind: Some(input::Kind::Query((*query.request).clone())),
            origin: None,
        };
        let left = millis(query.deadline.saturating_duration_since(Instant::now()));
        let reply = match self.step(key, entity, &input, left, freshness) {
            Ok((reply, _)) => reply,
            Err(error) => return drop(query.respond.send(Err(error))),
        };
        let Some(ReplyKind::QueryRoute(QueryRoute {
            run_id,
            route: Some(route),
        })) = reply.kind
        else {
            return self.batch.pending.reply(query.respond, reply);
        };
        query.run_id = run_id;
        match route {
            query_route::Route::Rejected(rejected) => {
                let response = QueryWorkflowResponse {
                    query_rejected: Some(rejected),
                    ..Default::default()
                };
                let reply = queries::with_link(reply::of(ReplyKind::Query(response)), entity, &query.run_id);
                self.batch.pending.reply(query.respond, reply);
            }
            query_route::Route::Direct(route) => {
                if self.waiting.queries.is_full() {
                    return drop(query.respond.send(Err(CallError::Busy)));
                }
                let id = self.waiting.queries.add(query, entity.clone(), route, Instant::now());
                self.batch.pending.defer(PostCommit::OfferQuery(id));
            }
            query_route::Route::Buffered(_) | query_route::Route::NotReadyYet(_) => {
                let limit = self.ctx.dynamic.global().core.buffered_queries_max;
                let Some(cached) = self.entities.loaded(key) else {
                    return;
                };
                // Cancelled queries do not count towards the limit.
                cached.queries.retain(|query| !query.respond.is_closed());
                if cached.queries.len() >= limit.max(1) {
                    let reply = reply::rejected(reply::busy_workflow(over_limit(
                        "history.MaxBufferedQueryCount",
                        "consistent query buffer is full, this may be caused by too many queries and workflow not able \
                         to process query fast enough",
                    )));
                    return self.batch.pending.reply(query.respond, reply);
                }
                // Pin the query to this run, even if the run closes and another one starts.
                if let Some(execution) = &mut query.request.execution {
                    execution.run_id.clone_from(&query.run_id);
                }
                query.request.set_query_reject_condition(QueryRejectCondition::None);
                cached.queries.push(query);
            }
        }
    }

    /// Returns the buffered queries to send with a run's workflow task, and marks them as sent.
    pub(super) fn attach_queries(&mut self, key: &EntityKey, run_id: &str) -> BTreeMap<String, WorkflowQuery> {
        let Some(cached) = self.entities.loaded(key) else {
            return Default::default();
        };
        cached.queries.retain(|query| !query.respond.is_closed());
        // If a task is delivered again, it does not include the events that were buffered since it started. A query
        // that arrived after the start may have to see those events, so it waits for the next task.
        let is_outdated = cached
            .entity
            .runs
            .get(run_id)
            .is_some_and(|run| !run.buffered.is_empty());
        let mut attached = BTreeMap::new();
        let fits = |query: &&mut WaitingQuery| query.run_id == run_id && (query.with_task || !is_outdated);
        for query in cached.queries.iter_mut().filter(fits) {
            query.with_task = true;
            attached.insert(query.id.to_string(), query.request.query.clone().unwrap_or_default());
        }
        attached
    }

    /// Replies to the queries that a completed workflow task answered. If the task closed, routes the rest again.
    pub(super) fn settle_queries(
        &mut self,
        key: &EntityKey,
        entity: &EntityId,
        input: &mut Input,
        reply: &Reply,
        outcome: &StepOutcome,
        freshness: Freshness,
    ) {
        let Some(cached) = self.entities.loaded(key) else {
            return;
        };
        if cached.queries.is_empty() {
            return;
        }
        // Ignore results from a failed task, because they reflect discarded state. The next task answers instead.
        if let Some(input::Kind::CompleteWorkflowTask(complete)) = &mut input.kind
            && let Some(ReplyKind::WorkflowTaskCompleted(completed)) = &reply.kind
            && completed.failed.is_none()
        {
            let results = complete
                .request
                .as_mut()
                .map_or_default(|r| std::mem::take(&mut r.query_results));
            let (answered, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut cached.queries)
                .into_iter()
                .partition(|q| results.contains_key(&q.id.to_string()));
            cached.queries = waiting;
            let settings = self.ctx.dynamic.for_namespace(&cached.entity.id.namespace);
            for query in answered {
                let Some(result) = results.get(&query.id.to_string()).cloned() else {
                    continue;
                };
                let reply = queries::with_link(answer_of(result, &settings.core), entity, &query.run_id);
                self.batch.pending.reply(query.respond, reply);
            }
        }
        if !outcome.task_closed {
            return;
        }
        let Some(cached) = self.entities.loaded(key) else {
            return;
        };
        for query in std::mem::take(&mut cached.queries) {
            let query = WaitingQuery {
                with_task: false,
                ..query
            };
            self.route_query(key, entity, query, freshness);
        }
    }

    /// Passes a worker's result for a direct query to its caller, and acknowledges it to the worker.
    pub(super) fn answer_query(
        &mut self,
        entity: &EntityId,
        id: u64,
        answer: RespondQueryTaskCompletedRequest,
        respond: Responder,
    ) {
        let meta = self.ctx.meta.borrow().clone();
        let namespace = meta.namespace_by_id(&entity.namespace_id);
        let settings = self
            .ctx
            .dynamic
            .for_namespace(namespace.map_or("", |entry| entry.original_name()));
        let answer = if machine::validate::payloads_fit(answer.query_result.as_ref(), &settings.core) {
            queries::answer(
                answer.completed_type(),
                answer.query_result,
                &answer.error_message,
                answer.failure,
            )
        } else {
            queries::failed(machine::validate::blob_too_large(), None)
        };

        let reply = match self.waiting.queries.finish(id, answer) {
            Some((caller, answer)) => {
                self.batch.pending.reply(caller, answer);
                reply::done()
            }
            None => reply::rejected(reply::not_found("query task not found, or already expired")),
        };
        self.batch.pending.reply(respond, reply);
    }
}

fn answer_of(result: WorkflowQueryResult, limits: &machine::Limits) -> Reply {
    if !machine::validate::payloads_fit(result.answer.as_ref(), limits) {
        return reply::rejected(reply::invalid_argument(machine::validate::blob_too_large()));
    }
    queries::answer(
        result.result_type(),
        result.answer,
        &result.error_message,
        result.failure,
    )
}

//! Offers the shard's tasks and queries to brokers, and times out the queries and updates that no worker has answered.
//!
//! An *offer* tells a queue's broker that a task is available. Brokers keep offers only in memory, so they can ask the
//! shard to repeat them (`shard::reoffer`). The actor's loop calls these functions.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_proto::node::{Offer, VersionFilter};
use bristlecone_runtime::planted;
use tokio::time::Instant;

use super::Actor;
use crate::matching::STICKY_IDLE_TIMEOUT;
use crate::shard::background::Event;
use crate::shard::mailbox::{Body, Mailbox, QueryEvent, ShardMessage};
use crate::shard::queries::{self, PollerCheck};
use crate::shard::{EntityKey, ShardContext};

/// How often query and update timeouts are checked.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(250);

impl Actor {
    /// Sends the backlog's pending offers, and starts the reads of further task rows (*refills*) that it needs.
    pub(super) fn dispatch_backlog(&mut self) {
        let meta = Arc::clone(&self.ctx.meta.borrow());
        if self.mirrors.backlog.reroute(&meta) {
            self.waiting
                .queries
                .untaken(|_| true)
                .into_iter()
                .for_each(|id| self.offer_query(id));
        }

        let (offers, refills) = self.mirrors.backlog.take_work(self.proposer.group().id());
        for offer in offers {
            self.offer(offer);
        }
        self.report_spilled();

        let evicted = self.mirrors.backlog.take_announcement();
        if !evicted.is_empty() {
            self.ctx.queues.announce_evicted(&evicted);
        }

        for mut refill in refills {
            let slots = self.slots.clone();
            self.background.read_rows(move |store| {
                let read = refill.read(store, slots);
                Event::Refill(refill, read)
            });
        }
    }

    /// Handles the requests that have accumulated in `shard::reoffer`.
    pub(super) fn offer_again(&mut self) {
        let wanted = self.channels.reoffer.take();
        let is_round = wanted.all || wanted.confirmation;
        if is_round {
            self.refresh_permits();
        }
        self.count_permits(wanted.counts);
        if !wanted.queues.is_empty() {
            // A broker requests a queue's offers when the queue's concurrency limit is removed, so take the current
            // limits first.
            self.mirrors
                .backlog
                .set_limits(self.ctx.meta.borrow().concurrency_limits());
        }

        for request in wanted.spills {
            self.mirrors.backlog.on_spill_request(request);
        }
        for (selection, respond) in wanted.lists {
            // The caller may have stopped waiting.
            drop(
                respond.send(
                    self.mirrors
                        .backlog
                        .list(selection, self.slots.clone(), &self.mirrors.permits),
                ),
            );
        }

        if !planted!(OfferedOnce) {
            if !wanted.all && wanted.confirmation {
                self.mirrors.backlog.send_digests();
            } else if is_round {
                self.mirrors.backlog.reoffer();
            }
            for queue in &wanted.queues {
                self.mirrors.backlog.reoffer_queue(queue);
                self.mirrors.backlog.on_poll(queue);
            }
        }
        for id in self
            .waiting
            .queries
            .untaken(|queue| is_round || wanted.queues.contains(queue))
        {
            self.offer_query(id);
        }
    }

    /// Sends an offer. A broker that has seen no poll of a sticky queue cannot tell a new worker from one that is gone,
    /// so the offer says whether the worker has run the workflow recently.
    pub(super) fn offer(&mut self, mut offer: Offer) {
        let now = bristlecone_proto::time::RealTime(self.now());
        for task in offer.tasks.iter_mut().filter(|task| task.sticky) {
            let cached = task
                .entity
                .as_ref()
                .and_then(|id| self.entities.loaded(&EntityKey::of(id)));
            let idle = cached
                .and_then(|cached| cached.entity.runs.get(&task.run_id))
                .and_then(|run| {
                    let previous = bristlecone_proto::time::nanos(run.head.previous_started_time.as_ref()?);
                    Some(Duration::from_nanos(run.virtual_time(now).abs_diff(previous)))
                });
            task.is_poll_overdue = idle.is_none_or(|idle| idle > STICKY_IDLE_TIMEOUT);
        }
        offer.first_slot = self.slots.start.into();
        offer.end_slot = self.slots.end.into();
        self.ctx.queues.offer(offer);
    }

    /// Offers a query to its broker as a task of its own.
    pub(super) fn offer_query(&mut self, id: u64) {
        let offer = self
            .waiting
            .queries
            .offer(id, self.proposer.group().id(), &self.ctx.meta.borrow());
        if let Some(offer) = offer {
            self.offer(offer);
        }
    }

    /// Offers a query that has left the sticky queue. The sticky queue's worker appears to be gone, so this also resets
    /// the run's sticky queue for workflow tasks.
    pub(super) fn offer_off_sticky(&mut self, id: u64) {
        self.offer_query(id);
        if let Some(message) = self.waiting.queries.reset_sticky_message(id) {
            self.admit(message);
        }
    }

    /// Periodically handles query and update timeouts.
    pub(super) fn expire(&mut self) {
        let now = Instant::now();
        if now < self.waiting.expire_at {
            return;
        }
        self.waiting.expire_at = now + EXPIRE_INTERVAL;

        let expired = self.waiting.queries.expire(now, &self.ctx.meta.borrow());
        for id in expired.off_sticky {
            self.offer_off_sticky(id);
        }
        for check in expired.untaken {
            self.ctx.tasks.spawn(check_for_pollers(
                Arc::clone(&self.ctx),
                self.channels.mailbox.clone(),
                check,
            ));
        }
        self.waiting
            .update_waits
            .expire(&mut self.entities, &mut self.batch.pending, now);
    }
}

/// Asks the broker whether a query's queue has pollers, so that the query can fail early if it has none.
async fn check_for_pollers(ctx: Arc<ShardContext>, mailbox: Mailbox, check: PollerCheck) {
    let PollerCheck {
        query_id,
        entity,
        queue,
        version,
    } = check;
    let by = Instant::now() + queries::NO_POLLER_MARGIN;
    let is_drained = version.is_none();
    let filter = version.map(|version| VersionFilter {
        version,
        ..VersionFilter::default()
    });
    let Ok(described) = ctx.cluster.describe_queue(queue, filter, by).await else {
        return;
    };

    let has_pollers = if is_drained {
        !described.pollers.is_empty()
    } else {
        described.polled_recently
    };
    if !has_pollers {
        // If the mailbox is full, the query times out.
        drop(mailbox.push(ShardMessage {
            entity,
            body: Body::QueryEvent {
                query_id,
                event: QueryEvent::NotPolled,
            },
            deadline: None,
        }));
    }
}

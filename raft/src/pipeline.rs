//! Pipelines append requests to one replica: several are in flight, and responses are processed in order. `network.rs`
//! creates a pipeline for each stream of requests that openraft opens.
//!
//! A *deferred* replica is one that the last commit did not need, and that is briefly sent nothing.
//!
//! # Contract
//! - Requests are sent when `pacing.rs` allows it. While a replica is deferred, the pipeline takes no request from
//!   openraft, so openraft collects all new entries in the next request.
//! - A response must never count for a request that was created later than the request it answers. openraft treats a
//!   response as proof that this node was the leader when the request was created, and read barriers depend on that. If
//!   several requests end at the same log id, we rely on openraft to match a response with the earliest. The test
//!   `responses_from_before_a_read_barrier_do_not_confirm_it` checks that.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bristlecone_runtime::planted;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::{Instant, Sleep};

use crate::NodeId;
use crate::frame::{self, AppendResponse, Status};
use crate::network::{Link, Peer, Rpc, append_result, encode_append, status_error, suspension_error};
use crate::pacing::Pacer;
use crate::transport::{Lane, TransportError};
use crate::types::{LogId, TypeConfig};

/// Only appends of at least this size adjust the timeout, because a smaller one says little about the link's speed.
const LARGE_BYTES: usize = 64 << 10;

type Request = AppendEntriesRequest<TypeConfig>;
type Outcome = Rpc<AppendResult<TypeConfig>>;

/// A stream that sends openraft's append requests and yields their results.
pub(crate) struct Pipeline<S> {
    link: Arc<Link>,
    to: NodeId,
    peer: Arc<Peer>,
    input: S,
    lane: Lane,
    /// Maximum number of requests in flight.
    window: usize,
    timeout: Duration,
    pacer: Pacer,
    in_flight: VecDeque<InFlight>,
    bytes_in_flight: usize,
    /// A delayed request without entries. It is dropped if another request follows, because every request carries a
    /// commit index.
    delayed: Option<Request>,
    delay_timer: Option<Pin<Box<Sleep>>>,
    input_ended: bool,
    /// Set after the first error, which ends the stream.
    ended: bool,
}

struct InFlight {
    response: BoxFuture<'static, Result<Bytes, TransportError>>,
    previous: Option<LogId>,
    last: Option<LogId>,
    /// Whether the replica had already acknowledged `previous` when the request was sent.
    previous_acknowledged: bool,
    bytes: usize,
    sent_at: Instant,
    timeout: Duration,
}

impl<S> Pipeline<S>
where
    S: Stream<Item = Request> + Unpin,
{
    pub fn replication(link: Arc<Link>, to: NodeId, peer: Arc<Peer>, input: S) -> Self {
        let lane = Lane::Append {
            group: link.shared.group,
        };
        let window = link.config.append_window;
        let timeout = link.config.append_timeout;
        let pacer = Pacer::replication(peer.pace.clone(), link.shared.group, &link.config);
        Self::new(link, to, peer, input, lane, window, timeout, pacer)
    }

    /// Creates a pipeline for heartbeats. They use the control lane, so they do not wait behind appends. Only one is in
    /// flight at a time.
    pub fn heartbeat(link: Arc<Link>, to: NodeId, peer: Arc<Peer>, input: S, timeout: Duration) -> Self {
        Self::new(link, to, peer, input, Lane::Control, 1, timeout, Pacer::immediate())
    }

    #[expect(clippy::too_many_arguments, reason = "a private constructor with two callers")]
    fn new(
        link: Arc<Link>,
        to: NodeId,
        peer: Arc<Peer>,
        input: S,
        lane: Lane,
        window: usize,
        timeout: Duration,
        pacer: Pacer,
    ) -> Self {
        Self {
            link,
            to,
            peer,
            input,
            lane,
            window,
            timeout,
            pacer,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            delayed: None,
            delay_timer: None,
            input_ended: false,
            ended: false,
        }
    }

    fn take_requests(&mut self, cx: &mut Context<'_>) {
        let is_hurried = self.pacer.poll(cx);
        while self.takes_requests() {
            match self.input.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => self.take_request(request),
                Poll::Ready(None) => self.input_ended = true,
                Poll::Pending => break,
            }
        }
        if self.delayed.is_none() || self.in_flight.len() >= self.window {
            return;
        }
        let due = self
            .delay_timer
            .as_mut()
            .is_none_or(|timer| timer.as_mut().poll(cx).is_ready());
        // Keep the delayed request while the replica is deferred. The end of the deferral is likely to bring entries,
        // which make that request unnecessary.
        if ((due && !self.pacer.is_deferred()) || is_hurried || self.input_ended)
            && let Some(request) = self.delayed.take()
        {
            self.send(request);
        }
    }

    fn takes_requests(&self) -> bool {
        !self.input_ended
            && (!self.pacer.is_deferred() || planted!(DeferredFollowerCounted))
            && self.in_flight.len() < self.window
            && self.bytes_in_flight < self.link.config.append_window_bytes.max(1)
    }

    fn take_request(&mut self, request: Request) {
        // Delay an empty request only if all earlier entries are committed. Otherwise a commit may need the response to
        // this request.
        let is_notification = request.entries.is_empty() && request.leader_commit >= request.prev_log_id;
        if is_notification && !self.pacer.empty_request_delay().is_zero() {
            return self.delay_request(request);
        }
        self.delayed = None;
        self.send(request);
    }

    fn delay_request(&mut self, request: Request) {
        if self.delayed.replace(request).is_some() {
            return;
        }
        let delay = self.pacer.empty_request_delay();
        match &mut self.delay_timer {
            Some(timer) => timer.as_mut().reset(Instant::now() + delay),
            None => self.delay_timer = Some(Box::pin(tokio::time::sleep(delay))),
        }
    }

    fn send(&mut self, mut request: Request) {
        let last_entry = request.entries.last().map(|entry| entry.log_id);
        let entry_bytes = request.entries.iter().map(|entry| entry.encoded.len()).sum();
        request.leader_commit = self
            .pacer
            .commit_to_send(request.leader_commit, last_entry, entry_bytes);
        let frame = encode_append(&self.link.shared, &request);
        let bytes = frame.len();
        self.bytes_in_flight += bytes;
        let timeout = self.timeout + self.peer.transfer_time(self.bytes_in_flight);
        let previous = request.prev_log_id;
        let mut response = self.link.transport.call(self.to, self.lane, frame, timeout);
        if planted!(DeferredFollowerCounted) && self.pacer.is_deferred() {
            response = std::future::ready(Ok(frame::response(&AppendResponse::default()))).boxed();
        }
        self.link.shared.meters.append_requests.increment(1);
        self.in_flight.push_back(InFlight {
            response,
            previous,
            last: last_entry.or(previous),
            previous_acknowledged: previous.is_some() && previous <= self.peer.acknowledged(),
            bytes,
            sent_at: Instant::now(),
            timeout,
        });
    }

    /// Returns the result of the oldest request in flight, if its response has arrived.
    fn take_response(&mut self, cx: &mut Context<'_>) -> Option<Outcome> {
        let Poll::Ready(response) = self.in_flight.front_mut()?.response.poll_unpin(cx) else {
            return None;
        };
        let sent = self.in_flight.pop_front()?;
        self.bytes_in_flight -= sent.bytes;
        if sent.bytes >= LARGE_BYTES && !matches!(response, Err(TransportError::Unreachable)) {
            self.peer.note_transfer(
                if response.is_ok() {
                    sent.sent_at.elapsed()
                } else {
                    sent.timeout
                },
                sent.timeout,
            );
        }
        let outcome = self.handle_response(&sent, response);
        self.ended = !matches!(outcome, Ok(Ok(_)));
        if !self.ended && sent.last != sent.previous {
            let was_needed = sent.last.is_some_and(|last| last.index > self.link.shared.committed());
            self.link
                .last_stall
                .note_response(self.to, sent.bytes, sent.sent_at, &*self.link.transport);
            self.pacer
                .acknowledged(sent.bytes, was_needed || self.link.last_stall.needs_cover_from(self.to));
        }
        Some(outcome)
    }

    fn handle_response(&self, sent: &InFlight, response: Result<Bytes, TransportError>) -> Outcome {
        let raw = response.map_err(|error| self.link.failed(self.to, error, sent.timeout))?;
        let response: AppendResponse = frame::decode_response(raw).map_err(|status| {
            if status == Status::Suspended {
                // An earlier leader suspended the replica.
                self.peer.suspend();
            }
            status_error(self.to, status)
        })?;
        let result = append_result(self.to, &response, sent.previous, sent.last)?;
        match &result {
            Ok(matched) => self.peer.acknowledge(*matched),
            // A conflict at an acknowledged entry means that the replica has lost it. The previous entry of a
            // heartbeat, which uses the control lane, is always an acknowledged one.
            Err(AppendError::Conflict { log_id: at, .. })
                if sent.previous_acknowledged || self.lane == Lane::Control =>
            {
                tracing::error!(
                    group = self.link.shared.group,
                    peer = self.to,
                    entry = %at,
                    "suspending a replica that lost entries it had acknowledged"
                );
                self.peer.suspend();
                return Err(suspension_error());
            }
            Err(AppendError::Conflict { .. } | AppendError::HigherVote(_)) => {}
        }
        Ok(result)
    }
}

impl<S> Stream for Pipeline<S>
where
    S: Stream<Item = Request> + Unpin,
{
    type Item = Outcome;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.ended {
            return Poll::Ready(None);
        }
        if this.peer.is_suspended() {
            this.ended = true;
            return Poll::Ready(Some(Err(suspension_error())));
        }
        // Responses come first, because they may begin a deferral.
        let outcome = this.take_response(cx).or_else(|| {
            this.take_requests(cx);
            this.take_response(cx)
        });
        let is_finished = this.input_ended && this.delayed.is_none() && this.in_flight.is_empty();
        if outcome.is_some() || is_finished {
            Poll::Ready(outcome)
        } else {
            Poll::Pending
        }
    }
}

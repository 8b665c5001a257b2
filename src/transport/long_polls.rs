//! Admission control for forwarded calls that can block for a long time: updates, queries and history long polls.
//!
//! This module calls all of them *long polls*. `link.rs` applies the limits to the *lane*, or connection, that carries
//! this node's requests to one peer.
//!
//! # Contract
//! These calls may use at most three quarters of a lane's call and byte limits, so that short calls are not starved.
//! Each namespace has a small reserve. Once a namespace has used up its reserve, its calls are admitted only while all
//! long polls together use less than half of the lane. This keeps one namespace from starving the others.

use std::collections::HashMap;

use bristlecone_proto::entity::input;
use bristlecone_proto::node::{Request, request};

use super::lane::LaneLimits;

/// A namespace below this usage is still admitted when long polls already use half of the lane.
const NAMESPACE_RESERVE: Usage = Usage {
    calls: 256,
    bytes: 4 << 20,
};

/// The long polls in flight on one link.
#[derive(Debug, Default)]
pub(super) struct LongPolls {
    total: Usage,
    by_namespace: HashMap<String, Usage>,
}

/// One long poll.
#[derive(Debug)]
pub(super) struct LongPoll {
    namespace_id: String,
    bytes: usize,
}

#[derive(Debug, Default, Clone, Copy)]
struct Usage {
    calls: usize,
    bytes: usize,
}

impl LongPoll {
    /// Describes `request` as a long poll. Returns `None` if the request does not wait for a worker or for new events.
    pub(super) fn of(request: &Request, bytes: usize) -> Option<Self> {
        use input::Kind::{PollUpdate, Query, Update, UpdateWithStart};
        let entity = match request.kind.as_ref()? {
            request::Kind::AwaitHistory(head) if head.wait_after_event_id > 0 => head.entity.as_ref(),
            request::Kind::Entity(call) => match call.input.as_ref()?.kind.as_ref()? {
                Query(_) | Update(_) | PollUpdate(_) | UpdateWithStart(_) => call.entity.as_ref(),
                _ => return None,
            },
            _ => return None,
        };
        Some(Self {
            namespace_id: entity.map_or_default(|entity| entity.namespace_id.clone()),
            bytes,
        })
    }
}

impl LongPolls {
    /// Returns whether `poll` can be admitted.
    pub(super) fn admits(&self, poll: &LongPoll, limits: LaneLimits) -> bool {
        let fits = |used: Usage, most: Usage| used.calls < most.calls && used.bytes + poll.bytes <= most.bytes;
        let own = self.by_namespace.get(&poll.namespace_id).copied().unwrap_or_default();
        let quarters = if fits(own, NAMESPACE_RESERVE) { 3 } else { 2 };
        fits(
            self.total,
            Usage {
                calls: limits.calls_max / 4 * quarters,
                bytes: limits.call_bytes_max / 4 * quarters,
            },
        )
    }

    /// Adds an admitted poll to the total usage and to its namespace's usage.
    pub(super) fn add(&mut self, poll: &LongPoll) {
        for usage in [
            &mut self.total,
            self.by_namespace.entry(poll.namespace_id.clone()).or_default(),
        ] {
            *usage = Usage {
                calls: usage.calls + 1,
                bytes: usage.bytes + poll.bytes,
            };
        }
    }

    /// Subtracts a finished poll from the total usage and from its namespace's usage.
    pub(super) fn remove(&mut self, poll: &LongPoll) {
        let Some(own) = self.by_namespace.get_mut(&poll.namespace_id) else {
            return;
        };
        for usage in [&mut self.total, &mut *own] {
            *usage = Usage {
                calls: usage.calls - 1,
                bytes: usage.bytes - poll.bytes,
            };
        }
        if own.calls == 0 {
            self.by_namespace.remove(&poll.namespace_id);
        }
    }
}

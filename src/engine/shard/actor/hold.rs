//! Enforces the cluster's hold on callers, whose frontends may have admitted them before they knew of it.
//!
//! # Contract
//! A hold that begins ends the epoch, and with it the shard's timers, offers, outbound calls and archival. The next
//! epoch starts held, like the first of a restored cluster. Only that epoch confirms a fence.

use bristlecone_machine::input::{Properties, Writer};
use bristlecone_proto::entity::Input;
use bristlecone_proto::reply;
use bristlecone_runtime::planted;

use super::Actor;
use crate::metadata::hold::HoldKind;
use crate::shard::EntityKey;
use crate::shard::mailbox::{Body, ReplyTo, ShardMessage};

impl Actor {
    /// Returns whether a hold has begun during this epoch, which must therefore end.
    pub(super) fn is_newly_held(&self) -> bool {
        !self.is_held && self.ctx.meta.borrow().is_held()
    }

    /// Returns the message, unless the hold rejects it or it has to wait for current metadata.
    pub(super) fn pass_hold(&mut self, key: &EntityKey, message: ShardMessage) -> Option<ShardMessage> {
        let Body::Input {
            input,
            respond: ReplyTo::Caller(_),
        } = &message.body
        else {
            return Some(message);
        };
        let hold = self
            .ctx
            .meta
            .borrow()
            .hold()
            .filter(|_| !planted!(HeldShardAcceptsWrites));
        let Some(hold) = hold.filter(|hold| rejected_from(input).is_some_and(|mildest| *hold >= mildest)) else {
            return Some(message);
        };
        if !self.passed_barrier && hold != HoldKind::Replaced {
            self.await_barrier(key, message);
        } else if let Body::Input {
            respond: ReplyTo::Caller(respond),
            ..
        } = message.body
        {
            self.pending.reply(respond, reply::rejected(hold.rejection()));
        }
        None
    }
}

/// Returns the mildest hold that rejects `input`, if any does.
fn rejected_from(input: &Input) -> Option<HoldKind> {
    match Properties::of(input).writer {
        Writer::Application => Some(HoldKind::Operator),
        Writer::Activity => Some(HoldKind::Restored),
        Writer::Operator => Some(HoldKind::ReadOnly),
        Writer::Internal => None,
    }
}

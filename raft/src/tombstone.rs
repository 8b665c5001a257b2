//! Tombstones, which restrict a replica's votes. A tombstone is the last log id that the replica acknowledged but no
//! longer holds. It is written when a replica is removed or is found to have lost entries, and is checked in every
//! election.
//!
//! # Contract
//! An entry is committed because a quorum holds it, and each member of that quorum must reject candidates that do not
//! have it. A replica that was removed and added again is empty, so it would no longer reject them. Its vote still
//! matters, because a lagging node with the old membership counts it.
//!
//! The replica therefore does not vote for a candidate whose log ends before the tombstone. It also does not campaign
//! while its own log ends before the tombstone. An empty replica without a tombstone votes normally. Once the replica
//! has caught up, its own log is at least as recent as the tombstone, which then has no effect.
//!
//! The tombstone is stored in the node's log as the vote of a pseudo-group: a group id that no real group uses. Earlier
//! server versions preserve that vote but ignore it. Each group has at most one tombstone.

use bristlecone_raft_proto::record;
use bristlecone_runtime::planted;
use bristlecone_storage::fatal::FatalError;
use bristlecone_storage::log::{Done, Log};
use bytes::Bytes;
use prost::Message;

use crate::GroupId;
use crate::error::Error;
use crate::types::{self, LogId};

/// The bit that marks the id of a pseudo-group. Real group ids count up from 1.
const PSEUDO_GROUP: GroupId = 1 << 63;

/// Fails if the group has a tombstone that cannot be decoded. This is checked when the group is opened, because
/// [`read`] would treat such a tombstone as absent.
pub(crate) fn check(log: &Log, group: GroupId) -> Result<(), Error> {
    if let Some(bytes) = log.state(PSEUDO_GROUP | group).vote
        && let Err(error) = record::LogId::decode(bytes)
    {
        let message = format!("the log is corrupt: the tombstone of group {group} cannot be decoded: {error}");
        return Err(Error::Storage(FatalError::other(message)));
    }
    Ok(())
}

/// Returns the group's tombstone, if it has one.
pub(crate) fn read(log: &Log, group: GroupId) -> Option<LogId> {
    let record = record::LogId::decode(log.state(PSEUDO_GROUP | group).vote?).ok()?;
    Some(types::log_id_from(&record))
}

/// Raises the tombstone to `last`, but never lowers it. It takes effect immediately; `done` runs once it is durable.
pub(crate) fn raise(log: &Log, group: GroupId, last: Option<record::LogId>, done: Done) {
    match last.filter(|last| Some(types::log_id_from(last)) > read(log, group)) {
        Some(last) => log.save_vote(PSEUDO_GROUP | group, Bytes::from(last.encode_to_vec()), done),
        None => log.flush(done),
    }
}

/// Returns whether a candidate whose log ends at `last` may be missing an entry that this node once acknowledged.
pub(crate) fn forbids(log: &Log, group: GroupId, last: Option<LogId>) -> bool {
    last < read(log, group) && !planted!(TombstoneIgnored)
}

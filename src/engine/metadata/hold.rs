//! Decides the changes that begin and end a *hold*, during which a cluster runs no workflows. Also ends the isolation
//! of a clone, which at first may not call other systems.
//!
//! The meta group's leader calls it (`decide.rs`).
//!
//! # Contract
//! A hold can begin at any time, so a node with stale metadata may not know about it. The hold takes effect once every
//! shard has been fenced (`shard::freshness`). From then on the shards enforce it, even if a frontend is out of date.
//!
//! When another cluster has replaced this cluster, the resulting hold is not replicated, because the meta group may
//! have no quorum. Instead, each node adds the hold to its own view (`src/node/startup/takeover.rs`).

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::meta_call::Kind;
use bristlecone_proto::record::{Cluster, Hold};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::MetaView;
use crate::put_row::PutRow;

/// Why a cluster is held. The variants are ordered from the least to the most restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HoldKind {
    /// An operator has stopped the workflows. Work that is already running outside the cluster may still report its
    /// results.
    Operator,
    /// The cluster was restored and may yet be discarded, so it accepts only the changes that prepare it.
    Restored,
    /// The cluster is being moved. It accepts no changes, because they might be missing from its last backup.
    ReadOnly,
    /// Another cluster has taken over its workflows.
    Replaced,
}

impl HoldKind {
    /// Returns the strictest hold that `cluster` records, if it has any.
    pub fn of(cluster: &Cluster) -> Option<Self> {
        let restored = cluster
            .restore
            .as_ref()
            .filter(|restore| restore.resumed.is_none())
            .map(|_| Self::Restored);
        restored.max(cluster.hold.map(|hold| {
            if hold.is_read_only {
                Self::ReadOnly
            } else {
                Self::Operator
            }
        }))
    }

    /// Returns the `UNAVAILABLE` error for a call that this hold does not accept.
    pub fn rejection(self) -> Rejection {
        let state = match self {
            Self::Operator => "is held by an operator",
            Self::Restored => "was restored from a backup, and is held",
            Self::ReadOnly => "is held read-only by an operator",
            Self::Replaced => {
                let message = "the cluster has been replaced; connect to its successor, which `bristlecone cluster \
                               status` names";
                return reply::plain(code::UNAVAILABLE, message);
            }
        };
        reply::plain(
            code::UNAVAILABLE,
            format!("the cluster {state} until `bristlecone cluster resume`"),
        )
    }
}

/// While the cluster is read-only, rejects changes to the metadata that a restore would copy. Revoking an API key is
/// still allowed, in case the key has leaked.
pub(super) fn check_writable(view: &MetaView, call: &Kind) -> Result<(), Rejection> {
    let changes_restorable_data = matches!(
        call,
        Kind::PutNamespace(_)
            | Kind::DeleteNamespace(_)
            | Kind::UndeleteNamespace(_)
            | Kind::CreateApiKey(_)
            | Kind::UpdateQueueConfig(_)
            | Kind::ChangeConcurrencyLimit(_)
            | Kind::CreateRule(_)
            | Kind::DeleteRule(_)
            | Kind::Deployment(_)
            | Kind::CreateEndpoint(_)
            | Kind::UpdateEndpoint(_)
            | Kind::DeleteEndpoint(_)
            | Kind::SetEndpointCallers(_)
            | Kind::ChangeTokenKey(_)
            | Kind::Migration(_)
    );

    if changes_restorable_data
        && let Some(hold) = view.hold()
        && hold >= HoldKind::ReadOnly
    {
        // These calls come from operators, whose tools would retry `UNAVAILABLE` without showing the message. So return
        // `FAILED_PRECONDITION` instead.
        return Err(reply::failed_precondition(hold.rejection().message));
    }
    Ok(())
}

/// Begins a hold, or makes the current hold read-only. If `wanted.since` is set, this instead replaces the hold that
/// began at that time, which is how the caller updates `is_fenced`.
pub(super) fn begin(view: &MetaView, rows: &mut BatchBuilder, wanted: Hold, now: UnixNanos) -> Cluster {
    change(view, rows, |cluster| {
        if wanted.since.is_some() {
            cluster.hold = cluster
                .hold
                .map(|hold| if hold.since == wanted.since { wanted } else { hold });
        } else if cluster
            .hold
            .is_none_or(|hold| wanted.is_read_only && !hold.is_read_only)
        {
            cluster.hold = Some(Hold {
                since: Some(timestamp(now)),
                ..wanted
            });
        }
    })
}

/// Ends any hold.
pub(super) fn resume(view: &MetaView, rows: &mut BatchBuilder, now: UnixNanos) -> Cluster {
    change(view, rows, |cluster| {
        cluster.hold = None;
        if let Some(restore) = &mut cluster.restore {
            restore.resumed.get_or_insert(timestamp(now));
        }
    })
}

/// Lets a clone reach other systems.
pub(super) fn allow_outbound(view: &MetaView, rows: &mut BatchBuilder) -> Cluster {
    change(view, rows, |cluster| {
        if let Some(restore) = &mut cluster.restore {
            restore.allows_outbound = true;
        }
    })
}

/// Writes the cluster record if `edit` changes it, and returns it.
fn change(view: &MetaView, rows: &mut BatchBuilder, edit: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = view.cluster.clone();
    edit(&mut cluster);
    if cluster != view.cluster {
        rows.put_row(META_SLOT, &Key::Cluster, &cluster);
    }
    cluster
}

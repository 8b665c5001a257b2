//! The rules for raising the cluster's feature level, and for accepting a node at that level.
//!
//! The meta group's leader applies them (`decide.rs`) when an operator finalizes an upgrade, and when a node joins.
//!
//! # Contract
//! A member's record lists the levels that it supports, but the member may have been rolled back to an older binary
//! since it reported them. So the level is raised only after every member has *locked* its data directory, which makes
//! older binaries refuse to start on that directory.
//!
//! A concurrent join is safe, because the meta group orders the two changes. If the join comes first, the new member is
//! not locked, and raising the level fails. If the join comes second, the node must support the new level.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::RaiseFeatureLevel;
use bristlecone_proto::reply;
use bristlecone_proto::{FeatureLevels, record};
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::view::MetaView;
use crate::put_row::PutRow;

/// Returns the feature levels in a member's record.
pub fn reported_by(member: &record::Member) -> FeatureLevels {
    FeatureLevels {
        min: member.feature_level_min,
        max: member.feature_level_max,
    }
}

/// Raises the cluster's level, unless it is that high already, and returns the cluster record.
pub(super) fn raise(
    view: &MetaView,
    rows: &mut BatchBuilder,
    request: &RaiseFeatureLevel,
) -> Result<record::Cluster, Rejection> {
    let feature_level = request.feature_level;
    if feature_level <= view.cluster.feature_level {
        return Ok(view.cluster.clone());
    }

    if let Some(member) = view
        .present_members()
        .find(|member| !request.locked_nodes.contains(&member.node_id))
    {
        return Err(reply::failed_precondition(format!(
            "node {} ({}) joined while the upgrade was being finalized; finalize again",
            member.node_id, member.name
        )));
    }

    let cluster = record::Cluster {
        feature_level,
        ..view.cluster.clone()
    };
    rows.put_row(META_SLOT, &Key::Cluster, &cluster);
    Ok(cluster)
}

/// Rejects a joining node that does not support the cluster's level.
pub(super) fn check_join(view: &MetaView, member: &record::Member) -> Result<(), Rejection> {
    let level = view.cluster.feature_level;
    let supported = reported_by(member);
    if supported.contains(level) {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "the cluster is at feature level {level}, but the joining node supports {supported}: {}",
        supported.remedy(level)
    )))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::Feature;
    use bristlecone_proto::node::{AllocateNode, SetMemberState, meta_call};
    use bristlecone_proto::record::member::State;

    use super::*;
    use crate::metadata::decide::decide;

    fn apply(view: &MetaView, call: meta_call::Kind) -> Result<MetaView, Rejection> {
        let (rows, _) = decide(view, call, 0)?;
        Ok(view
            .after(view.index + 1, &rows.finish().expect("small"))
            .expect("own rows"))
    }

    fn join(view: &MetaView, name: &str, feature_level_max: u32) -> Result<MetaView, Rejection> {
        let member = record::Member {
            name: name.into(),
            internal_address: name.into(),
            feature_level_max,
            ..Default::default()
        };
        apply(
            view,
            meta_call::Kind::AllocateNode(AllocateNode {
                member: Some(member),
                request_key: name.into(),
                ..AllocateNode::default()
            }),
        )
    }

    fn raise_to(view: &MetaView, feature_level: u32, locked_nodes: &[u64]) -> Result<MetaView, Rejection> {
        let request = RaiseFeatureLevel {
            feature_level,
            locked_nodes: locked_nodes.to_vec(),
        };
        apply(view, meta_call::Kind::RaiseFeatureLevel(request))
    }

    fn set_state(view: &MetaView, node_id: u64, state: i32) -> Result<MetaView, Rejection> {
        apply(
            view,
            meta_call::Kind::SetMemberState(SetMemberState {
                node_id,
                state,
                ..Default::default()
            }),
        )
    }

    /// Returns a cluster at level 0 with the nodes 0 and 1, which both report level 1.
    fn pair() -> MetaView {
        join(&join(&MetaView::default(), "a", 1).expect("joins"), "b", 1).expect("joins")
    }

    #[test]
    fn raises_the_level_only_if_every_member_is_locked() {
        let error = raise_to(&pair(), 1, &[0]).expect_err("a report is not a lock");
        assert!(error.message.contains("node 1 (b)"), "{error:?}");
        let removed = set_state(&pair(), 1, State::Removed.into()).expect("removed");
        assert_eq!(
            raise_to(&removed, 1, &[0])
                .expect("a removed member does not count")
                .cluster
                .feature_level,
            1
        );
    }

    #[test]
    fn a_feature_is_available_once_its_level_is_raised() {
        let level = Feature::TestOnly.level();
        let at = |level| raise_to(&pair(), level, &[0, 1]).expect("all are locked");
        assert_eq!(
            [level - 1, level].map(|level| at(level).has_feature(Feature::TestOnly)),
            [false, true]
        );
    }

    #[test]
    fn a_repeated_or_delayed_request_changes_nothing() {
        let raised = raise_to(&pair(), 1, &[0, 1]).expect("all are locked");
        for level in [0, 1] {
            assert_eq!(
                raise_to(&raised, level, &[]).expect("idempotent").cluster.feature_level,
                1
            );
        }
    }

    #[test]
    fn rejects_a_join_below_the_level_even_if_it_is_a_retry() {
        let raised = raise_to(&pair(), 1, &[0, 1]).expect("all are locked");
        let joined = join(&raised, "c", 1).expect("supported");
        for name in ["c", "d"] {
            let error = join(&joined, name, 0).expect_err("too old");
            assert!(error.message.contains("supports only feature level 0"), "{error:?}");
        }
    }

    #[test]
    fn an_unknown_member_state_is_neither_stored_nor_read() {
        assert_eq!(
            set_state(&pair(), 1, 99).expect_err("unknown").code,
            reply::code::UNAVAILABLE
        );
        let mut rows = BatchBuilder::new();
        rows.put_row(
            META_SLOT,
            &Key::Member { node: 1 },
            &record::Member {
                state: 99,
                ..Default::default()
            },
        );
        assert!(pair().after(9, &rows.finish().expect("small")).is_err());
    }
}

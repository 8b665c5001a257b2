//! The metadata's part of a shard split. It first records an *intent* to split. The shard's leader then carries out the
//! split, and finally both halves are published in the shard map.
//!
//! The meta group's leader calls `begin` and `finish` (`decide.rs`).
//!
//! # Contract
//! - An intent applies to one generation of a shard. It names the child and the child's first slot (the *cut*). It is
//!   never canceled, so a leader may act on it even if its metadata is stale.
//! - Until the split is finished, a move may only replace a voter that is missing, full or not working, or take a
//!   replica from a leaving node. Both halves continue such a move.
//! - The split happens at an entry in the shard's own log (`shard::split`). Until the shard map is updated, the
//!   parent's record describes both halves, which are on the same nodes.
//! - One Raft entry replaces the intent with both halves, so every view assigns each slot to exactly one shard.

use bristlecone_proto::entity::Rejection;
use bristlecone_proto::record::member::State;
use bristlecone_proto::record::{Cluster, Shard, Split};
use bristlecone_proto::reply;
use bristlecone_storage::state::BatchBuilder;
use bristlecone_storage::state::keys::{Key, META_SLOT};

use super::view::MetaView;
use crate::put_row::PutRow;

/// Maximum number of shards in a cluster. Shards cannot be merged, and every list query and restore point involves all
/// of them.
pub const SHARDS_MAX: usize = 256;

/// Returns the slot at which `shard` would be cut now.
///
/// # Errors
/// `FAILED_PRECONDITION` with the reason why it cannot be split.
pub fn cut_of(view: &MetaView, shard: &Shard) -> Result<u32, Rejection> {
    let slots = shard.end_slot.saturating_sub(shard.first_slot);
    let shards: usize = view
        .shards()
        .map(|other| 1 + usize::from(other.current_split.is_some()))
        .sum();

    let reason = if shard.current_split.is_some() {
        "it is already being split".to_string()
    } else if slots < 2 {
        "it has only one slot".to_string()
    } else if shards >= SHARDS_MAX {
        format!("the cluster has reached its limit of {SHARDS_MAX} shards")
    } else if shard.current_move.is_some() {
        "one of its replicas is moving; retry when `bristlecone cluster status` no longer shows the move".to_string()
    } else {
        return Ok(shard.first_slot + slots / 2);
    };
    Err(reply::failed_precondition(format!(
        "shard {} cannot be split: {reason}",
        shard.group_id
    )))
}

/// Records the intent to split a shard, provided that its record still has the version of `expected`. Does nothing if
/// that generation of the shard is already being split, or has been split.
pub(super) fn begin(view: &MetaView, rows: &mut BatchBuilder, expected: &Shard) -> Result<(), Rejection> {
    let group = expected.group_id;
    let known = known_shard(view, expected.group_id)?;
    if known.generation > expected.generation || known.current_split.is_some() {
        return Ok(());
    }

    let cut = cut_of(view, known)?;
    if known.version != expected.version {
        return Err(reply::plain(
            reply::code::UNAVAILABLE,
            format!("shard {group} was changed concurrently; retry"),
        ));
    }

    let child_group_id = view.cluster.next_group_id;
    rows.put_row(
        META_SLOT,
        &Key::Cluster,
        &Cluster {
            next_group_id: child_group_id + 1,
            ..view.cluster.clone()
        },
    );
    put(
        rows,
        Shard {
            current_split: Some(Split { child_group_id, cut }),
            ..known.clone()
        },
    );
    Ok(())
}

/// Publishes both halves in the shard map. Idempotent. The caller must have applied the split of `parent`'s generation.
pub(super) fn finish(view: &MetaView, rows: &mut BatchBuilder, parent: &Shard) -> Result<(), Rejection> {
    let known = known_shard(view, parent.group_id)?;
    if known.generation == parent.generation
        && let Some(Split { child_group_id, cut }) = known.current_split
    {
        let half = Shard {
            generation: known.generation + 1,
            current_split: None,
            ..known.clone()
        };
        put(rows, child_of(&half, Split { child_group_id, cut }));
        put(rows, Shard { end_slot: cut, ..half });
    }
    Ok(())
}

/// Returns the upper half of `parent`. The child does not inherit the pins that protect an operator's manual moves.
/// Otherwise, a single manual move would pin more shards with every split.
pub(super) fn child_of(parent: &Shard, Split { child_group_id, cut }: Split) -> Shard {
    Shard {
        group_id: child_group_id,
        first_slot: cut,
        pinned_until_node: 0,
        pinned_moves: Vec::new(),
        ..parent.clone()
    }
}

/// Rejects a replacement of a shard's record that would interfere with a split. A replacement that is based on another
/// version of the record is not checked, because its compare-and-set will fail anyway.
pub(super) fn check_replacement(view: &MetaView, shard: &Shard) -> Result<(), Rejection> {
    let Some(known) = view
        .shard(shard.group_id)
        .filter(|known| known.version == shard.version)
    else {
        return Ok(());
    };

    let dropped = shard.current_move.filter(|current| current.target == 0);
    let can_wait = dropped.is_some_and(|current| view.state_of(current.source) != State::Leaving);
    if known.current_split == shard.current_split && (known.current_split.is_none() || !can_wait) {
        return Ok(());
    }
    Err(reply::failed_precondition(format!(
        "shard {} is being split; retry in a moment",
        shard.group_id
    )))
}

fn known_shard(view: &MetaView, group: u64) -> Result<&Shard, Rejection> {
    view.shard(group)
        .map(AsRef::as_ref)
        .ok_or_else(|| reply::not_found(format!("there is no shard {group}")))
}

fn put(rows: &mut BatchBuilder, mut shard: Shard) {
    shard.version += 1;
    rows.put_row(META_SLOT, &Key::Shard { group: shard.group_id }, &shard);
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::node::meta_call::Kind;
    use bristlecone_proto::record::{Member, Move};

    use super::*;
    use crate::metadata::decide::{bootstrap_rows, decide};

    fn whole() -> Shard {
        Shard {
            group_id: 2,
            generation: 1,
            end_slot: 1024,
            replicas: vec![1],
            ..Shard::default()
        }
    }

    fn view_of(shards: &[Shard]) -> MetaView {
        let cluster = Cluster {
            next_group_id: 3,
            ..Cluster::default()
        };
        let rows = bootstrap_rows(&cluster, &Member::default(), shards)
            .finish()
            .expect("small");
        MetaView::default().after(1, &rows).expect("own rows")
    }

    fn apply(view: &MetaView, call: Kind) -> Result<MetaView, String> {
        let (rows, _) = decide(view, call, 0).map_err(|rejection| rejection.message)?;
        Ok(view
            .after(view.index + 1, &rows.finish().expect("small"))
            .expect("own rows"))
    }

    fn record(view: &MetaView, group: u64) -> Shard {
        known_shard(view, group).expect("a shard").clone()
    }

    #[test]
    fn repeated_calls_split_a_generation_once() {
        let mut view = view_of(&[whole()]);
        let begin = Kind::BeginSplit(whole());
        let finish = Kind::FinishSplit(whole());
        for call in [&finish, &begin, &begin, &finish, &finish, &begin] {
            view = apply(&view, call.clone()).expect("accepted");
        }
        let halves = view.shards().map(|shard| {
            (
                shard.group_id,
                shard.generation,
                shard.first_slot,
                shard.end_slot,
                shard.current_split,
            )
        });
        assert_eq!(Vec::from_iter(halves), [(2, 2, 0, 512, None), (3, 2, 512, 1024, None)]);
        assert_eq!(
            [511, 512].map(|slot| view.shard_of(slot).map(|shard| shard.group_id)),
            [Some(2), Some(3)]
        );

        view = apply(&view, Kind::BeginSplit(record(&view, 2))).expect("the next generation");
        view = apply(&view, finish).expect("a late repetition");
        assert_eq!(
            record(&view, 2).current_split,
            Some(Split {
                child_group_id: 4,
                cut: 256
            })
        );
    }

    #[test]
    fn a_refusal_names_its_reason() {
        let moving = Shard {
            current_move: Some(Move { source: 1, target: 2 }),
            ..whole()
        };
        let many: Vec<_> = (2..)
            .take(SHARDS_MAX)
            .map(|group_id| Shard { group_id, ..whole() })
            .collect();
        for (view, reason) in [
            (view_of(&[moving]), "is moving"),
            (view_of(&[Shard { end_slot: 1, ..whole() }]), "only one slot"),
            (view_of(&many), "limit of 256 shards"),
            (view_of(&[Shard { version: 1, ..whole() }]), "changed concurrently"),
        ] {
            let message = apply(&view, Kind::BeginSplit(whole())).expect_err(reason);
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn an_intent_survives_other_changes_and_excludes_dropping_a_voter() {
        let view = apply(&view_of(&[whole()]), Kind::BeginSplit(whole())).expect("accepted");
        let put = |shard| apply(&view, Kind::PutShard(shard));
        assert!(put(whole()).is_err());
        assert!(
            put(Shard {
                current_split: None,
                ..record(&view, 2)
            })
            .is_err()
        );
        assert!(
            put(Shard {
                current_move: Some(Move { source: 1, target: 0 }),
                ..record(&view, 2)
            })
            .is_err()
        );
        let changed = put(Shard {
            preferred_leader: 1,
            ..record(&view, 2)
        })
        .expect("accepted");
        assert_eq!(
            record(&apply(&changed, Kind::FinishSplit(whole())).expect("accepted"), 3).preferred_leader,
            1
        );
    }
}

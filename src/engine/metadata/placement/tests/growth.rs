//! Tests that a cluster which grows from one node never becomes less safe by itself.

use bristlecone_proto::node::ConfigurePlacement;

use super::*;

#[test]
fn a_second_node_gets_no_replica_until_a_third_is_usable() {
    let mut model = Model::new(2, 3, 3);
    assert_eq!((model.share(1), model.share(2)), ((3, 3), (0, 0)));
    model.view.check_replication_without(2, |_| true).unwrap();
    model.view.check_replication_without(1, |_| true).unwrap_err();

    model.set([3], Active);
    model.observed.live.remove(&3);
    assert!(!model.plan(), "the third node is down");
    model.observed.live.insert(3);
    model.observed.full.insert(3);
    assert!(!model.plan(), "the third node is full");

    model.observed.full.clear();
    model.settle();
    assert!((1..=3).all(|node| model.share(node) == (3, 1)));
}

#[test]
fn a_second_voter_is_abandoned_if_the_third_node_is_lost() {
    let mut model = Model::new(1, 1, 3);
    model.set([2, 3], Active);
    assert_eq!(model.next_move(), Some((0, 2)));
    model.observed.live.remove(&3);
    assert_eq!(model.next_move(), None);
}

#[test]
fn a_factor_of_two_gives_two_voters() {
    let model = Model::new(2, 1, 2);
    assert_eq!(model.shard().replicas, [1, 2]);
    let both = BTreeSet::from([1, 2]);
    assert_eq!(meta_voters(&model.view, 1, &[1].into(), &both, &BTreeSet::new()), both);
}

#[test]
fn the_only_node_can_be_replaced() {
    for factor in [1, 3] {
        let mut model = Model::new(2, 3, factor);
        model.set([1], Leaving);
        model.settle();
        assert_eq!((model.share(1), model.share(2)), ((0, 0), (3, 3)));
    }
}

#[test]
fn single_copies_move_only_when_they_must_and_are_then_spread_evenly() {
    let mut model = Model::new(3, 10, 1);
    assert_eq!(model.share(1), (10, 10));
    model.set([1], Leaving);
    model.settle();
    assert_eq!((model.share(2), model.share(3)), ((5, 5), (5, 5)));

    model.set([4], Active);
    model.settle();
    assert_eq!(model.share(4), (0, 0));
    model.observed.full.insert(2);
    model.settle();
    assert_eq!(model.share(2), (0, 0));
}

#[test]
fn lowering_the_factor_needs_no_force_if_it_deletes_nothing() {
    let mut model = Model::new(1, 3, 3);
    let change = ConfigurePlacement {
        replication_factor: Some(1),
        ..ConfigurePlacement::default()
    };
    model.call(Kind::ConfigurePlacement(change)).unwrap();
    assert_eq!(model.view.cluster.replication_factor, 1);
}

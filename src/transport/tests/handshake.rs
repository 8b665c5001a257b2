//! Which peers the handshake accepts, and the errors that the others receive.

use super::*;

/// Calls node 2 from node 1, after applying `change` to node 1's identity.
async fn call_as(net: &Net, change: impl FnOnce(&mut Identity)) -> Result<String, PeerError> {
    let two = Node::start(net, 2).await;
    let mut me = identity(1);
    change(&mut me);
    let one = Node::start_as(net, "n1", me, None).await;
    one.add_peer(&two).ask(2, "hello").await
}

fn refused(why: &str) -> Result<String, PeerError> {
    Err(PeerError::Refused(why.into()))
}

over_both!(another_cluster_is_refused, |net: Net| async move {
    let answer = call_as(&net, |me| me.cluster_id = "red".into()).await;
    assert_eq!(
        answer,
        refused("cluster ID mismatch: node 1 is in cluster red, not blue")
    );
});

over_both!(a_nodes_own_id_is_refused, |net: Net| async move {
    let answer = call_as(&net, |me| me.node_id = 2).await;
    assert_eq!(
        answer,
        refused("both sides are node 2: an address is wrong, or a data directory was copied")
    );
});

over_both!(a_wrong_address_is_noticed, |net: Net| async move {
    let one = Node::start(&net, 1).await;
    let three = Node::start(&net, 3).await;
    one.peers.set_address(2, &three.address).expect("few nodes");
    assert_eq!(
        one.ask(2, "hello").await,
        refused("expected node 2 at this address, but it is node 3")
    );
    let new = Identity {
        cluster_id: String::new(),
        node_id: 0,
        incarnation: 1,
        boot: 0,
    };
    let unjoined = Node::start_as(&net, "new", new, None).await;
    one.peers.set_address(4, &unjoined.address).expect("few nodes");
    let answer = one.ask(4, "hello").await;
    assert_eq!(
        answer,
        refused("expected node 4 at this address, but it is a node that has not joined")
    );
});

over_both!(
    a_node_without_the_feature_level_is_refused_in_both_directions,
    |net: Net| async move {
        let one = Node::start(&net, 1).await;
        let two = Node::start(&net, 2).await;
        *two.policy.cluster_level.lock() = 999;
        for answer in [
            one.add_peer(&two).ask(2, "hello").await,
            two.add_peer(&one).ask(1, "hello").await,
        ] {
            let expected = "the cluster is at feature level 999, but node 1 supports";
            assert!(
                matches!(&answer, Err(PeerError::Refused(why)) if why.starts_with(expected)),
                "{answer:?}"
            );
        }
    }
);

over_both!(a_removed_node_is_refused, |net: Net| async move {
    let (one, two) = pair(&net).await;
    two.policy.removed.lock().insert(1);
    let text = "node 1 was removed from the cluster and must join under a new id";
    assert_eq!(one.ask(2, "hello").await, refused(text));
    // The dialler also rejects a removed node.
    let three = Node::start(&net, 3).await;
    three.policy.removed.lock().insert(2);
    let text = "node 2 was removed from the cluster and must join under a new id";
    assert_eq!(three.add_peer(&two).ask(2, "hello").await, refused(text));
});

over_both!(an_older_incarnation_is_refused, |net: Net| async move {
    let two = Node::start(&net, 2).await;
    let newer = Identity {
        incarnation: 7,
        boot: 70,
        ..identity(1)
    };
    let newer = Node::start_as(&net, "n1", newer, None).await;
    assert!(newer.add_peer(&two).ask(2, "hello").await.is_ok());
    let text = "node 1 has since run at an unknown address, from another copy of its data directory";
    for (incarnation, boot) in [(6, 60), (7, 71)] {
        let copy = Node::start_as(
            &net,
            "copy",
            Identity {
                incarnation,
                boot,
                ..identity(1)
            },
            None,
        )
        .await;
        assert_eq!(copy.add_peer(&two).ask(2, "hello").await, refused(text));
    }
    assert!(newer.ask(2, "hello").await.is_ok());
});

over_both!(dialler_also_rejects_copies, |net: Net| async move {
    let (one, two) = pair(&net).await;
    assert!(one.ask(2, "hello").await.is_ok());
    let newer = Identity {
        incarnation: 2,
        ..identity(2)
    };
    let newer = Node::start_as(&net, "copy", newer, None).await;
    // Keeps the first process connected, whichever address node 1 dials.
    assert!(two.add_peer(&one).ask(1, "hello").await.is_ok());
    one.add_peer(&newer);
    let answer = settled(&one, 2, "hello").await;
    assert!(matches!(answer, Err(PeerError::Refused(why)) if why.contains("node 2 is running")));
    one.add_peer(&two);
    assert!(settled(&one, 2, "hello").await.is_ok());
});

over_both!(
    a_newer_process_is_refused_until_the_running_one_has_gone,
    |net: Net| async move {
        let (one, two) = pair(&net).await;
        assert!(one.ask(2, "hello").await.is_ok());
        let newer = Identity {
            incarnation: 2,
            boot: 5,
            ..identity(1)
        };
        let newer = Node::start_as(&net, "n1 again", newer, None).await;
        let answer = newer.add_peer(&two).ask(2, "hello").await;
        assert!(matches!(answer, Err(PeerError::Refused(why)) if why.contains("node 1 is running")));
        assert!(one.ask(2, "hello").await.is_ok());
        one.tasks.stop();
        eventually(&newer, 2, "hello").await;
    }
);

over_both!(unjoined_node_is_restricted_to_join_and_status, |net: Net| async move {
    let two = Node::start(&net, 2).await;
    let new = Identity {
        cluster_id: String::new(),
        node_id: 0,
        incarnation: 1,
        boot: 0,
    };
    let new = Node::start_as(&net, "new", new, None).await;
    assert!(new.peers.call_address(&two.address, status(), TIMEOUT).await.is_ok());
    let join = request::Kind::Join(bristlecone_proto::node::JoinRequest::default());
    let join = Request {
        timeout_ms: 0,
        trace: None,
        kind: Some(join),
    };
    assert!(new.peers.call_address(&two.address, join, TIMEOUT).await.is_ok());
    let text = "this request is allowed only between members of the same cluster";
    let answer = new.peers.call_address(&two.address, read("secret", 0), TIMEOUT).await;
    assert_eq!(answer, Err(PeerError::Refused(text.into())));
    // The restriction also applies when the acceptor is the one that has not joined.
    let answer = two.peers.call_address(&new.address, read("secret", 0), TIMEOUT).await;
    assert_eq!(answer, Err(PeerError::Refused(text.into())));
    assert!(two.peers.call_address(&new.address, status(), TIMEOUT).await.is_ok());
    // Raft messages and notices end the connection.
    let raft = new
        .add_peer(&two)
        .peers
        .raft_call(2, Lane::Control, "vote".into(), TIMEOUT)
        .await;
    assert!(matches!(raft, Err(PeerError::Lost(_))), "{raft:?}");
    new.peers.notify(2, hint(1)).expect("queued");
    assert!(new.ask(2, "secret").await.is_err());
    assert!(two.handler.begun.borrow().is_empty() && two.handler.notices.borrow().is_empty());
});

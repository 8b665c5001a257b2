//! Calls, notices and Raft messages between two healthy nodes.

use super::*;
use crate::frame::{Kind, PAYLOAD_BYTES_MAX};

over_both!(call_gets_a_response, |net: Net| async move {
    let (one, two) = pair(&net).await;
    assert_eq!(one.ask(2, "hello").await, Ok("hello".into()));
    let caller = two.handler.callers.lock().first().cloned().expect("called");
    assert_eq!(
        (caller.node_id, caller.incarnation, &*caller.version),
        (1, 1, env!("CARGO_PKG_VERSION"))
    );
    assert!(one.peers.last_heard(2).is_some() && two.peers.last_heard(1).is_some());
    assert_eq!(one.peers.last_heard(3), None);
});

over_both!(a_call_by_address_needs_no_id, |net: Net| async move {
    let one = Node::start(&net, 1).await;
    let two = Node::start(&net, 2).await;
    let response = one
        .peers
        .call_address(&two.address, status(), TIMEOUT)
        .await
        .expect("answered");
    let Some(response::Kind::Status(status)) = response.kind else {
        panic!("no status")
    };
    assert_eq!(status.node.expect("a node").node_id, 2);
});

over_both!(a_slow_call_by_address_stays_connected, |net: Net| async move {
    let one = Node::start(&net, 1).await;
    let two = Node::start(&net, 2).await;
    let call = tokio::spawn(one.peers.call_address(&two.address, read("hold", 0), TIMEOUT));
    until(&two.handler.begun, |begun| begun.len() == 1).await;
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    two.handler.release.send_replace(true);
    assert_eq!(echoed(call.await.expect("no panic").expect("answered")).0, "hold");
});

over_both!(notices_arrive_in_order, |net: Net| async move {
    let (one, two) = pair(&net).await;
    for number in 0..5_000 {
        one.peers.notify(2, hint(number)).expect("queued");
    }
    until(&two.handler.notices, |notices| notices.len() == 5_000).await;
    assert!(two.handler.notices.borrow().iter().copied().eq(0..5_000));
});

over_both!(big_messages_pass, |net: Net| async move {
    let (one, _two) = pair(&net).await;
    let text = "x".repeat(20 << 20);
    let response = one
        .peers
        .call(2, read(&text, 40 << 20), TIMEOUT)
        .await
        .expect("answered");
    assert!(echoed(response) == (text, 40 << 20));
    let message = Bytes::from(vec![b'y'; PAYLOAD_BYTES_MAX]);
    let answer = one.peers.raft_call(2, Lane::Snapshot, message.clone(), TIMEOUT).await;
    assert!(answer == Ok(message));
});

over_both!(oversized_message_is_rejected_by_its_sender, |net: Net| async move {
    let (one, two) = pair(&net).await;
    let bytes = PAYLOAD_BYTES_MAX + 1;
    let answer = one
        .peers
        .raft_call(2, Lane::AppendEven, Bytes::from(vec![0; bytes]), TIMEOUT)
        .await;
    assert_eq!(
        answer,
        Err(PeerError::TooLarge {
            bytes,
            bytes_max: PAYLOAD_BYTES_MAX
        })
    );
    let bytes_max = Kind::Request.payload_bytes_max();
    let long = read(&"x".repeat(bytes_max), 0);
    for answer in [
        one.peers.call(2, long.clone(), TIMEOUT).await,
        one.peers.call_address(&two.address, long, TIMEOUT).await,
    ] {
        assert!(matches!(answer, Err(PeerError::TooLarge { bytes, .. }) if bytes > bytes_max));
    }
    let answer = one
        .peers
        .call(2, read("long answer", PAYLOAD_BYTES_MAX as u64), TIMEOUT)
        .await;
    assert!(
        matches!(answer, Err(PeerError::Failed(why)) if why.contains("cannot send the response: message of 67108"))
    );
    assert_eq!(one.ask(2, "and then").await, Ok("and then".into()));
});

over_both!(responses_can_arrive_out_of_order, |net: Net| async move {
    let (one, two) = pair(&net).await;
    let first = one.peers.call(2, read("hold", 0), TIMEOUT);
    let second = one.peers.call(2, read("quick", 0), TIMEOUT);
    assert_eq!(echoed(second.await.expect("answered")).0, "quick");
    assert_eq!(*two.handler.begun.borrow(), ["hold", "quick"]);
    two.handler.release.send_replace(true);
    assert_eq!(echoed(first.await.expect("answered")).0, "hold");
});

over_both!(timeout_is_propagated_to_the_peer, |net: Net| async move {
    let (one, two) = pair(&net).await;
    let answer = one.peers.call(2, read("hold", 0), Duration::from_millis(300)).await;
    assert_eq!(answer, Err(PeerError::TimedOut { sent: true }));
    let timeout_ms = two.handler.timeouts_ms.lock().first().copied().expect("called");
    assert!((1..=300).contains(&timeout_ms));
    // The handler is cancelled too.
    until(&two.handler.dropped, |dropped| dropped.len() == 1).await;
    assert_eq!(one.ask(2, "next").await, Ok("next".into()));
});

over_both!(dropping_a_call_cancels_its_handler, |net: Net| async move {
    let (one, two) = pair(&net).await;
    let mut call = Box::pin(one.peers.call(2, read("hold", 0), TIMEOUT));
    assert!(futures::poll!(&mut call).is_pending());
    until(&two.handler.begun, |begun| begun.len() == 1).await;
    drop(call);
    until(&two.handler.dropped, |dropped| dropped.len() == 1).await;
    assert_eq!(one.ask(2, "next").await, Ok("next".into()));
});

over_both!(raft_messages_are_dispatched_in_order, |net: Net| async move {
    let (one, two) = pair(&net).await;
    let text = |number: u32| {
        if number.is_multiple_of(3) {
            format!("hold {number:04}")
        } else {
            format!("{number:04}")
        }
    };
    let mut calls = Vec::new();
    for number in 0..1_000 {
        calls.push(one.peers.raft_call(2, Lane::append(7), text(number).into(), TIMEOUT));
    }
    until(&two.handler.begun, |begun| begun.len() == 1_000).await;
    assert!(two.handler.begun.borrow().iter().cloned().eq((0..1_000).map(text)));
    two.handler.release.send_replace(true);
    for (number, answer) in (0..).zip(futures::future::join_all(calls).await) {
        assert_eq!(answer, Ok(text(number).into()));
    }
});

over_both!(
    raft_message_is_sent_even_if_its_future_is_dropped,
    |net: Net| async move {
        let (one, two) = pair(&net).await;
        drop(one.peers.raft_call(2, Lane::Control, "commit".into(), TIMEOUT));
        until(&two.handler.begun, |begun| *begun == ["commit"]).await;
    }
);

over_both!(handler_failure_is_reported_to_the_caller, |net: Net| async move {
    let (one, _two) = pair(&net).await;
    let answer = one
        .peers
        .raft_call(2, Lane::Control, "fail: no such group".into(), TIMEOUT)
        .await;
    assert_eq!(answer, Err(PeerError::Failed("fail: no such gr".into())));
    let answer = one.ask(2, "panic").await;
    assert!(matches!(answer, Err(PeerError::Failed(why)) if why.contains("without a response")));
    let unknown = one.peers.call(2, Request::default(), TIMEOUT).await;
    assert!(matches!(unknown, Err(PeerError::Refused(why)) if why.contains("does not support")));
    assert_eq!(one.ask(2, "still there").await, Ok("still there".into()));
});

#[tokio::test(start_paused = true)]
async fn a_lane_does_not_wait_for_another() {
    let net = Net::Model(Model::new(1));
    let (one, two) = pair(&net).await;
    let bulk = one
        .peers
        .raft_call(2, Lane::Snapshot, Bytes::from(vec![0; PAYLOAD_BYTES_MAX]), TIMEOUT);
    let quick = one.peers.raft_call(2, Lane::Control, "beat".into(), TIMEOUT);
    assert_eq!(quick.await, Ok("beat".into()));
    assert_eq!(*two.handler.begun.borrow(), ["beat"]);
    assert!(bulk.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn implements_the_raft_transport() {
    use bristlecone_raft::{Lane as RaftLane, Transport, TransportError};

    let model = Model::new(1);
    let (one, two) = pair(&Net::Model(model.clone())).await;
    let transport: Arc<dyn Transport> = Arc::new(one.peers.clone());
    for lane in [
        RaftLane::Control,
        RaftLane::Append { group: 3 },
        RaftLane::Append { group: 4 },
        RaftLane::Snapshot,
    ] {
        assert_eq!(
            transport.call(2, lane, "payload".into(), TIMEOUT).await,
            Ok("payload".into())
        );
    }
    let held = transport
        .call(2, RaftLane::Control, "hold".into(), Duration::from_millis(100))
        .await;
    assert_eq!(held, Err(TransportError::Timeout));
    assert_eq!(
        transport.call(3, RaftLane::Control, "x".into(), TIMEOUT).await,
        Err(TransportError::Unreachable)
    );
    model.reset("n1", "n2");
    assert_eq!(
        transport.call(2, RaftLane::Control, "x".into(), TIMEOUT).await,
        Err(TransportError::Unreachable)
    );
    // A queued message is sent even if its future is dropped.
    drop(transport.call(2, RaftLane::Append { group: 3 }, "commit".into(), TIMEOUT));
    until(&two.handler.begun, |begun| {
        begun.last().is_some_and(|text| text == "commit")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_callers_get_matching_responses() {
    let (one, two) = pair(&Net::Tcp).await;
    let callers = (0..32).map(|caller| {
        let peers = one.peers.clone();
        tokio::spawn(async move {
            for number in 0..200 {
                let text = format!("{caller} {number}");
                let answer = peers.call(2, read(&text, number % 7 * 1_000), TIMEOUT).await;
                assert_eq!(echoed(answer.expect("answered")).0, text);
                let raft = peers
                    .raft_call(2, Lane::append(caller), text.clone().into(), TIMEOUT)
                    .await;
                assert_eq!(raft, Ok(text.into()));
                // Cancelled before it is sent, or shortly after.
                let given_up = peers.call(2, read("hold", 0), Duration::from_micros(number * 10)).await;
                assert!(matches!(given_up, Err(PeerError::TimedOut { .. })));
            }
        })
    });
    for caller in futures::future::join_all(callers).await {
        caller.expect("no panic");
    }
    let held = || two.handler.begun.borrow().iter().filter(|text| *text == "hold").count();
    until(&two.handler.dropped, |dropped| dropped.len() == held()).await;
}

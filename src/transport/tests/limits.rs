//! Queue and call limits, and the batching of writes.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::*;
use crate::send_queue::{COALESCE_AFTER_FRAMES, COALESCE_WINDOW};

/// Starts two nodes and cuts the path from 1 to 2, so that dials hang.
async fn cut_off(model: &Model) -> (Node, Node) {
    let net = Net::Model(model.clone());
    let (one, two) = pair(&net).await;
    model.cut("n1", "n2");
    (one, two)
}

#[tokio::test(start_paused = true)]
async fn queue_limits_frames() {
    let model = Model::new(1);
    let (one, two) = cut_off(&model).await;
    let limits = Lane::Snapshot.limits();
    let send = || one.peers.raft_call(2, Lane::Snapshot, "chunk".into(), TIMEOUT);
    let mut calls: Vec<_> = (0..limits.queued_frames_max).map(|_| Box::pin(send())).collect();
    for call in &mut calls {
        assert!(futures::poll!(call).is_pending());
    }
    assert!(matches!(send().await, Err(PeerError::Busy(_))));
    // Other lanes are unaffected.
    let other = one.peers.raft_call(2, Lane::Control, "vote".into(), TIMEOUT);
    model.heal("n1", "n2");
    assert!(other.await.is_ok());
    for call in calls {
        assert_eq!(call.await, Ok("chunk".into()));
    }
    assert_eq!(two.handler.begun.borrow().len(), limits.queued_frames_max + 1);
}

#[tokio::test(start_paused = true)]
async fn queue_limits_bytes_but_accepts_one_frame() {
    let (one, _two) = cut_off(&Model::new(1)).await;
    let largest = Bytes::from(vec![0; Lane::Snapshot.limits().queued_bytes_max]);
    let first = one.peers.raft_call(2, Lane::Snapshot, largest, TIMEOUT);
    let second = one.peers.raft_call(2, Lane::Snapshot, "one more".into(), TIMEOUT).await;
    assert_eq!(second, Err(PeerError::Busy("the send queue is full")));
    assert!(matches!(first.await, Err(PeerError::Unreachable(_))));
}

#[tokio::test(start_paused = true)]
async fn limit_on_calls_in_flight_ignores_dropped_calls() {
    let net = Net::Model(Model::new(1));
    let (one, two) = pair(&net).await;
    let calls_max = Lane::Snapshot.limits().calls_max;
    let send = || one.peers.raft_call(2, Lane::Snapshot, "hold".into(), TIMEOUT);
    let mut calls = Vec::new();
    for number in 1..=calls_max {
        calls.push(send());
        until(&two.handler.begun, |begun| begun.len() == number).await;
    }
    assert_eq!(send().await, Err(PeerError::Busy("too many calls are in flight")));
    drop(calls.pop());
    let last = one
        .peers
        .raft_call(2, Lane::Snapshot, "goes".into(), Duration::from_secs(1))
        .await;
    // The peer is still handling the dropped call.
    assert_eq!(last, Err(PeerError::Busy("the peer is overloaded")));
    two.handler.release.send_replace(true);
    for call in calls {
        assert!(call.await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_leave_the_queue() {
    let model = Model::new(1);
    let (one, two) = cut_off(&model).await;
    let frames_max = Lane::Calls.limits().queued_frames_max;
    for _ in 0..3 * frames_max {
        drop(one.peers.call(2, read("abandoned", 0), TIMEOUT));
    }
    let timed_out = one.peers.call(2, read("timed out", 0), Duration::from_millis(10)).await;
    assert_eq!(timed_out, Err(PeerError::TimedOut { sent: false }));
    let wanted = one.peers.call(2, read("wanted", 0), TIMEOUT);
    model.heal("n1", "n2");
    assert_eq!(echoed(wanted.await.expect("answered")).0, "wanted");
    assert_eq!(*two.handler.begun.borrow(), ["wanted"]);
}

#[tokio::test(start_paused = true)]
async fn long_polls_do_not_starve_other_calls_or_namespaces() {
    use bristlecone_proto::entity::{Input, input};
    let (one, _two) = cut_off(&Model::new(1)).await;
    let calls_max = Lane::Calls.limits().calls_max;
    let send = |namespace: &str, kind: input::Kind| {
        let entity = Some(EntityId {
            namespace_id: namespace.into(),
            ..EntityId::default()
        });
        let call = EntityCall {
            entity,
            input: Some(Input {
                kind: Some(kind),
                origin: None,
            }),
            ..EntityCall::default()
        };
        let request = Request {
            timeout_ms: 0,
            trace: None,
            kind: Some(request::Kind::Entity(call.into())),
        };
        // A call that was admitted is pending, because the other node is cut off.
        let mut call = Box::pin(one.peers.call(2, request, TIMEOUT));
        (&mut call).now_or_never().is_none().then_some(call)
    };
    let fill = |namespace, kind: input::Kind| {
        (0..calls_max)
            .map_while(|_| send(namespace, kind.clone()))
            .collect::<Vec<_>>()
    };
    let updates = fill("busy", input::Kind::Update(Default::default()));
    assert_eq!(updates.len(), calls_max / 2);
    assert!(send("busy", input::Kind::Query(Default::default())).is_none());
    assert!(send("busy", input::Kind::Signal(Default::default())).is_some());
    assert_eq!(fill("quiet", input::Kind::Query(Default::default())).len(), 256);
    drop(updates);
    assert!(send("busy", input::Kind::PollUpdate(Default::default())).is_some());
}

#[tokio::test(start_paused = true)]
async fn offers_leave_half_of_the_queue_to_calls() {
    let (one, _two) = cut_off(&Model::new(1)).await;
    let frames_max = Lane::Calls.limits().queued_frames_max;
    let offer = || Notice {
        kind: Some(notice::Kind::Offer(Default::default())),
    };
    let outcomes = (0..frames_max).map(|_| one.peers.notify(2, offer()));
    assert_eq!(outcomes.filter(Result::is_ok).count(), frames_max / 2);
    assert!(one.peers.call(2, read("queued", 0), TIMEOUT).now_or_never().is_none());
}

/// A network that counts the writes on its outbound streams.
#[derive(Debug)]
struct Counting {
    network: Arc<dyn Network>,
    writes: Arc<AtomicUsize>,
}

impl Network for Counting {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let connecting = self.network.connect(address);
        let writes = Arc::clone(&self.writes);
        async move {
            Ok(Box::new(CountingStream {
                stream: connecting.await?,
                writes,
            }) as Box<dyn ByteStream>)
        }
        .boxed()
    }
}

#[derive(Debug)]
struct CountingStream {
    stream: Box<dyn ByteStream>,
    writes: Arc<AtomicUsize>,
}

impl AsyncRead for CountingStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Starts two nodes, and returns them with a count of node 1's writes.
async fn counted(net: &Net) -> (Node, Node, Arc<AtomicUsize>) {
    let mut one = Node::start(net, 1).await;
    let two = Node::start(net, 2).await;
    let writes = Arc::new(AtomicUsize::new(0));
    let counting = Counting {
        network: net.host("n1"),
        writes: Arc::clone(&writes),
    };
    let policy = Arc::clone(&one.policy) as Arc<dyn Policy>;
    one.peers = Peers::new(Arc::new(counting), policy, one.tasks.clone());
    one.add_peer(&two);
    (one, two, writes)
}

over_both!(queued_frames_share_a_write, |net: Net| async move {
    let (one, two, writes) = counted(&net).await;
    for number in 0..1_000 {
        one.peers.notify(2, hint(number)).expect("queued");
    }
    until(&two.handler.notices, |notices| notices.len() == 1_000).await;
    // Expect one write for the Hello, one for the notices, and a few more to complete short writes.
    assert!(writes.load(Ordering::Relaxed) <= 8, "{writes:?}");
});

#[tokio::test(start_paused = true)]
async fn notices_of_tasks_that_are_ready_together_share_a_write() {
    const TASKS: u64 = 15;
    let net = Net::Model(Model::new(1));
    let (one, two, writes) = counted(&net).await;
    assert!(one.ask(2, "connect").await.is_ok());
    let before = writes.load(Ordering::Relaxed);
    let peers = one.peers.clone();
    // The tasks run one after the other, so the writer is woken between any two notices.
    tokio::spawn(async move {
        for number in 0..TASKS {
            let peers = peers.clone();
            tokio::spawn(async move { peers.notify(2, hint(number)).expect("queued") })
                .await
                .expect("no panic");
        }
    });
    until(&two.handler.notices, |notices| notices.iter().copied().eq(0..TASKS)).await;
    // The model completes some writes in pieces.
    assert!(writes.load(Ordering::Relaxed) - before <= 4, "{writes:?}");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_of_many_groups_share_writes() {
    const BEATS: usize = 500;
    let net = Net::Model(Model::new(1));
    let (one, two, writes) = counted(&net).await;
    let start = tokio::time::Instant::now();
    let mut calls = Vec::new();
    for group in 0..BEATS {
        calls.push(
            one.peers
                .raft_call(2, Lane::Control, format!("{group}").into(), TIMEOUT),
        );
        tokio::time::advance(COALESCE_WINDOW / 50).await;
        tokio::task::yield_now().await;
    }
    for call in calls {
        assert!(call.await.is_ok());
    }
    assert_eq!(two.handler.begun.borrow().len(), BEATS);
    let writes = writes.load(Ordering::Relaxed);
    let windows = BEATS / 50;
    assert!(
        writes <= 3 * windows + COALESCE_AFTER_FRAMES,
        "{writes} writes in {windows} windows"
    );
    assert!(start.elapsed() <= COALESCE_WINDOW * (windows as u32 + 3));
}

#[tokio::test(start_paused = true)]
async fn sparse_control_messages_are_not_delayed() {
    let net = Net::Model(Model::new(1));
    let (one, _two) = pair(&net).await;
    assert!(
        one.peers
            .raft_call(2, Lane::Control, "connect".into(), TIMEOUT)
            .await
            .is_ok()
    );
    for _ in 0..20 {
        let start = tokio::time::Instant::now();
        assert!(
            one.peers
                .raft_call(2, Lane::Control, "beat".into(), TIMEOUT)
                .await
                .is_ok()
        );
        // Two hops of at most 300 µs; tokio's timers round up to the millisecond.
        assert!(start.elapsed() <= Duration::from_millis(2), "{:?}", start.elapsed());
    }
}

//! Tests of the assessment, in which node 1 observes its peers 2 and 3 on a made-up clock.

use bristlecone_runtime::timings::{REPORTED_WITHIN, SLOW_RECOVERY, SLOW_WINDOW, STATUS_WAIT_MIN};

use super::*;
use crate::node_health::{DelayMeter, DelaySample, HealthWatch};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

struct Observer {
    now: Instant,
    assessment: Assessment,
    observed: Observations,
    meter: DelayMeter,
    /// The peers whose heartbeats keep arriving.
    senders: Vec<u64>,
}

impl Observer {
    /// Returns a node of a sound cluster.
    fn new() -> Self {
        let now = Instant::now();
        let peer = PeerObservation {
            has_connection: true,
            is_linked: true,
            announcement: Some(Announcement {
                at: now,
                condition: Condition::default(),
                unconnected: Vec::new(),
                peak_delay: MS,
            }),
            ..PeerObservation::default()
        };
        let mut observer = Self {
            now,
            assessment: Assessment::new(1, now),
            observed: Observations {
                peers: [(2, peer.clone()), (3, peer)].into(),
                meta_voters: vec![vec![1, 2, 3]],
                ..Observations::default()
            },
            meter: DelayMeter::default(),
            senders: vec![2, 3],
        };
        observer.run(SAMPLE_INTERVAL);
        observer
    }

    /// Takes a sample after the usual interval plus the lateness of its timer, and assesses.
    fn sample(&mut self, sample: DelaySample) {
        self.now += SAMPLE_INTERVAL + sample.timer;
        for node in &self.senders {
            let peer = self.observed.peers.get_mut(node).unwrap();
            peer.heard_at = Some(self.now);
            if let Some(announced) = &mut peer.announcement {
                announced.at = self.now;
            }
        }
        self.meter.record(sample, self.now);
        self.observed.delays = self.meter.delays();
        self.assessment = self.assessment.next(&self.observed, self.now);
    }

    fn run_with(&mut self, time: Duration, sample: DelaySample) {
        let end = self.now + time;
        while self.now < end {
            self.sample(sample);
        }
    }

    fn run(&mut self, time: Duration) {
        self.run_with(time, DelaySample::default());
    }

    fn peer(&mut self, node: u64) -> &mut PeerObservation {
        self.observed.peers.get_mut(&node).unwrap()
    }

    fn set_peer_delays(&mut self, delay: Duration) {
        for node in [2, 3] {
            self.peer(node).announcement.as_mut().unwrap().peak_delay = delay;
        }
    }

    fn member(&self, node: u64) -> &MemberHealth {
        self.assessment.health().member(node)
    }

    fn faults(&self) -> Vec<NodeFault> {
        self.member(1).faults().collect()
    }
}

fn late(timer: Duration) -> DelaySample {
    DelaySample {
        timer,
        ..DelaySample::default()
    }
}

fn synced_in(longest_sync: Duration) -> DelaySample {
    DelaySample {
        longest_sync,
        ..DelaySample::default()
    }
}

fn broken(fault: LinkFault, is_lasting: bool) -> Link {
    Link::Broken { fault, is_lasting }
}

#[test]
fn the_health_of_a_sound_cluster_never_changes() {
    let mut observer = Observer::new();
    let first = observer.assessment.health().clone();
    for number in 0..200 {
        observer.sample(late(MS * (number % 7)));
        assert_eq!(*observer.assessment.health(), first);
    }
    for node in 1..=3 {
        let member = first.member(node);
        assert!(member.takes_calls() && member.link == Link::Direct, "{member:?}");
        assert!(member.accepts_leadership() && member.is_fit_to_mediate(), "{member:?}");
    }
    assert!(first.member(4).is_down());
}

#[test]
fn a_peer_that_stops_sending_becomes_quiet_and_then_silent() {
    let mut observer = Observer::new();
    let began = observer.now;
    observer.senders = vec![2];
    let silent = Reachability::Silent { since: Some(began) };
    for (ms, reachability, link, has_condition) in [
        (750, Reachability::Heard, Link::Direct, true),
        (1_000, Reachability::Quiet, Link::Direct, true),
        (1_750, Reachability::Quiet, Link::Direct, true),
        (2_000, silent, broken(LinkFault::NoHeartbeats, false), true),
        (4_000, silent, broken(LinkFault::NoHeartbeats, false), false),
        (7_000, silent, broken(LinkFault::NoHeartbeats, true), false),
    ] {
        observer.run(began + MS * ms - observer.now);
        let member = observer.member(3);
        assert_eq!(
            (member.reachability, member.link, member.condition.is_some()),
            (reachability, link, has_condition),
            "after {ms} ms"
        );
    }

    observer.senders = vec![2, 3];
    observer.run(SAMPLE_INTERVAL);
    assert_eq!(observer.member(3), observer.member(2));
}

#[test]
fn the_next_assessment_is_due_when_a_silence_reaches_its_limit() {
    let mut observer = Observer::new();
    let began = observer.now;
    observer.senders.clear();
    observer.observed.peers.remove(&2);
    observer.peer(3).silence_allowance = 100 * MS;
    for (time, due) in [
        (500 * MS, Some(SECOND)),
        (1_500 * MS, Some(2_100 * MS)),
        (250 * MS, None),
    ] {
        observer.run(time);
        assert_eq!(observer.assessment.silence_due(), due.map(|due| began + due));
    }
}

#[test]
fn a_pause_of_this_process_is_not_silence_of_its_peers() {
    let mut observer = Observer::new();
    observer.senders = vec![2];
    observer.run(DOWN_AFTER);
    observer.senders.clear();
    observer.sample(late(60 * SECOND));
    assert!(observer.member(2).takes_calls() && observer.member(2).is_fit_to_mediate());
    assert!(observer.member(3).is_down(), "a pause revives no peer");
    observer.run(DOWN_AFTER);
    assert!(observer.member(2).is_down());
}

#[test]
fn a_process_that_keeps_pausing_still_notices_a_dead_peer() {
    let mut observer = Observer::new();
    observer.senders = vec![2];
    observer.run_with(REPORTED_WITHIN, late(1_500 * MS));
    assert!(observer.member(3).is_down() && observer.member(2).is_heard());
}

#[test]
fn a_peer_that_exits_brokers_nothing_until_its_next_process_has_started() {
    let mut observer = Observer::new();
    observer.senders = vec![2];
    observer.peer(3).has_connection = false;
    observer.run(SAMPLE_INTERVAL);
    assert!(observer.member(3).has_started(), "it may only be reconnecting");

    let now = observer.now;
    observer.peer(3).dial_failed_at = Some(now);
    observer.run(SAMPLE_INTERVAL);
    let exited = observer.member(3);
    assert_eq!(exited.reachability, Reachability::Disconnected);
    assert!(!exited.has_started() && !exited.takes_calls());

    *observer.peer(3) = PeerObservation {
        has_connection: true,
        ..PeerObservation::default()
    };
    observer.senders = vec![2, 3];
    observer.run(SAMPLE_INTERVAL);
    let starting = observer.member(3);
    assert!(starting.is_heard() && !starting.has_started() && !starting.accepts_leadership());
}

#[test]
fn each_kind_of_link_is_told_apart() {
    type Change = fn(&mut PeerObservation);
    let cases: [(Change, Link); 4] = [
        (|peer| peer.is_linked = false, Link::Indirect),
        (|peer| peer.relay = Some(2), Link::Indirect),
        (
            |peer| peer.dial_failed_at = peer.heard_at,
            broken(LinkFault::CannotDial, false),
        ),
        (|peer| peer.announcement = None, broken(LinkFault::NoHeartbeats, false)),
    ];
    for (change, link) in cases {
        let mut observer = Observer::new();
        change(observer.peer(3));
        observer.run(SECOND);
        let member = observer.member(3);
        assert_eq!((member.reachability, member.link), (Reachability::Heard, link));
    }
}

#[test]
fn a_relay_is_known_before_heartbeats_arrive() {
    let mut observer = Observer::new();
    observer.peer(3).relay = Some(2);
    observer.peer(3).announcement = None;
    observer.run(SECOND);
    let member = observer.member(3);
    assert_eq!(member.link_fault(), Some(LinkFault::NoHeartbeats));
    assert_eq!(member.relay, Some(2));
}

#[test]
fn each_fault_rules_out_only_the_work_that_it_hinders() {
    // Whether the member may keep leading, mediate, and take calls.
    for (fault, expected) in [
        (NodeFault::ClockSkewed, (false, true, true)),
        (NodeFault::ClockUnconfirmed, (false, true, true)),
        (NodeFault::DiskFull, (false, true, true)),
        (NodeFault::DiskHung, (false, false, false)),
        (NodeFault::Stalled, (false, false, true)),
        (NodeFault::Isolated, (false, false, true)),
        (NodeFault::Slow, (true, true, true)),
    ] {
        let mut observer = Observer::new();
        let before = observer.assessment.health().clone();
        observer.peer(3).announcement.as_mut().unwrap().condition.faults = vec![fault.into()];
        observer.run(SAMPLE_INTERVAL);
        let member = observer.member(3);
        let may_lead = member.leadership_obstacle().is_none();
        assert_eq!(
            (may_lead, member.is_fit_to_mediate(), member.takes_calls()),
            expected,
            "{fault:?}"
        );
        assert!(!observer.assessment.health().places_like(&before));
    }
}

#[test]
fn a_node_without_a_fault_can_decline_leadership() {
    let changes: [fn(&mut Observations); 3] = [
        |observed| observed.is_inactive = true,
        |observed| observed.clock = ClockCheck::Pending,
        |observed| observed.stop_phase = StopPhase::Unready,
    ];
    for change in changes {
        let mut observer = Observer::new();
        change(&mut observer.observed);
        observer.run(SAMPLE_INTERVAL);
        assert!(observer.faults().is_empty() && !observer.member(1).accepts_leadership());
    }
}

#[test]
fn a_node_is_isolated_after_a_while_without_direct_links_with_a_majority() {
    let mut observer = Observer::new();
    observer.peer(2).is_linked = false;
    observer.run(2 * ISOLATED_AFTER);
    observer.peer(3).is_linked = false;
    observer.run(SAMPLE_INTERVAL);
    observer.sample(late(60 * SECOND));
    assert!(observer.faults().is_empty());
    observer.run(ISOLATED_AFTER);
    assert_eq!(observer.faults(), [NodeFault::Isolated]);

    // A node that has just joined knows no voters.
    observer.observed.meta_voters = vec![Vec::new()];
    observer.run(SAMPLE_INTERVAL);
    assert!(observer.faults().is_empty());
}

#[test]
fn a_full_disk_needs_some_more_room_to_recover() {
    let mut observer = Observer::new();
    for (room, is_full) in [(100, false), (99, true), (124, true), (125, false), (100, false)] {
        observer.observed.room = Room(room);
        observer.run(SAMPLE_INTERVAL);
        let own = observer.member(1);
        assert_eq!((own.has(NodeFault::DiskFull), own.room()), (is_full, Some(Room(room))));
    }
}

#[test]
fn a_clock_counts_as_skewed_until_it_has_been_right_for_a_while() {
    let mut observer = Observer::new();
    observer.observed.clock = ClockCheck::Skewed;
    observer.run(SAMPLE_INTERVAL);
    observer.observed.clock = ClockCheck::Trusted;
    observer.run(SKEW_RECOVERY - SAMPLE_INTERVAL);
    assert_eq!(observer.faults(), [NodeFault::ClockSkewed]);
    observer.run(SAMPLE_INTERVAL);
    assert!(observer.faults().is_empty());
}

#[test]
fn a_write_that_has_waited_for_a_paused_process_is_not_a_hung_disk() {
    let mut observer = Observer::new();
    // The seconds by which the timer was late, and for which the log and the store have been waiting.
    for (seconds, is_hung) in [
        ((0, 4, 29), false),
        ((9, 9, 0), false),
        ((0, 5, 0), true),
        ((9, 14, 0), true),
        ((0, 0, 0), false),
        ((0, 0, 30), true),
    ] {
        let (timer, log, store) = seconds;
        observer.sample(DelaySample {
            timer: Duration::from_secs(timer),
            log: Duration::from_secs(log),
            store: Duration::from_secs(store),
            longest_sync: Duration::ZERO,
        });
        assert_eq!(observer.member(1).has(NodeFault::DiskHung), is_hung, "{seconds:?}");
    }
}

#[test]
fn a_slow_node_is_reported_in_time_and_until_it_recovers() {
    type Waits = fn(u32) -> DelaySample;
    let cases: [(&str, Waits); 7] = [
        ("an idle disk with one sync a second", |number| {
            synced_in(if number % 4 == 0 { 300 * MS } else { MS })
        }),
        ("an idle disk that holds each write for up to 0.7 s", |number| {
            synced_in(if number % 4 == 0 { MS * (number * 73 % 700) } else { MS })
        }),
        ("a disk that hovers around the threshold", |number| {
            synced_in(if number % 48 < 24 { 260 * MS } else { 240 * MS })
        }),
        ("a process that is paused most of the time", |_| late(1_300 * MS)),
        ("a process that is always a little late", |_| late(300 * MS)),
        ("a process that runs for a moment between its pauses", |number| {
            late(if number % 2 == 0 { 600 * MS } else { MS })
        }),
        ("a state store that takes no writes", |number| DelaySample {
            store: SAMPLE_INTERVAL * number,
            ..DelaySample::default()
        }),
    ];
    for (name, waits) in cases {
        let mut observer = Observer::new();
        observer.run(30 * SECOND);
        let began = observer.now;
        let mut was_slow = false;
        for number in 0..1_000 {
            observer.sample(waits(number));
            let is_slow = observer.member(1).has(NodeFault::Slow);
            let is_due = was_slow || observer.now - began >= REPORTED_WITHIN;
            assert!(is_slow || !is_due, "{name}, at sample {number}");
            was_slow = is_slow;
        }
        observer.run(SLOW_RECOVERY);
        assert!(!observer.member(1).has(NodeFault::Slow), "{name}");
    }
}

#[test]
fn occasional_long_waits_do_not_make_a_node_slow() {
    for pause in [synced_in(3 * SECOND), late(20 * SECOND)] {
        let mut observer = Observer::new();
        for _ in 0..10 {
            observer.sample(pause);
            assert!(observer.faults().is_empty(), "{pause:?}");
            observer.run_with(4 * SECOND, synced_in(200 * MS));
        }
    }
}

#[test]
fn occasional_long_waits_do_not_keep_a_node_slow() {
    let mut observer = Observer::new();
    observer.run_with(SLOW_WINDOW, synced_in(300 * MS));
    assert!(observer.member(1).has(NodeFault::Slow));
    for _ in 0..2 {
        observer.run(SLOW_RECOVERY - SAMPLE_INTERVAL);
        observer.sample(synced_in(300 * MS));
    }
    assert!(!observer.member(1).has(NodeFault::Slow));
}

#[test]
fn a_busy_machine_does_not_make_a_node_slow() {
    let mut observer = Observer::new();
    for _ in 0..30 {
        // The process does not run for a while, which also delays a sync.
        observer.sample(DelaySample {
            longest_sync: 450 * MS,
            ..late(400 * MS)
        });
        observer.sample(late(50 * MS));
        assert!(!observer.member(1).has(NodeFault::Slow));
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_response_is_awaited_until_its_member_is_presumed_down() {
    let mut observer = Observer::new();
    observer.senders = vec![2];
    observer.run(DOWN_AFTER);
    let health = HealthWatch::default();
    health.publish(observer.assessment.health());
    for (node, time, is_awaited) in [
        (2, 3 * STATUS_WAIT_MIN, true),
        (3, 3 * STATUS_WAIT_MIN, false),
        (3, STATUS_WAIT_MIN / 2, true),
    ] {
        let response = health.unless_down(node, tokio::time::sleep(time)).await;
        assert_eq!(response.is_some(), is_awaited, "node {node}, after {time:?}");
    }
}

#[test]
fn a_node_that_is_later_than_its_peers_is_stalled_for_a_cooldown_that_a_relapse_doubles() {
    let mut observer = Observer::new();
    for cooldown in [STALL_COOLDOWN, 2 * STALL_COOLDOWN] {
        observer.run_with(10 * SECOND, late(40 * MS));
        observer.run(cooldown);
        assert_eq!(observer.faults(), [NodeFault::Stalled]);
        observer.run(5 * SECOND);
        assert!(observer.faults().is_empty());
    }
}

#[test]
fn shared_load_and_startup_are_not_stalls() {
    for (name, sound_seconds, own_ms, seconds, peers_ms, is_starved) in [
        ("all nodes are late", 0, 40, 20, 40, true),
        ("it has most of the load", 0, 200, 20, 50, true),
        ("only its peers are late", 0, 1, 20, 60, true),
        ("the load has only just risen", 10, 40, 4, 1, true),
        ("there are too few samples", 0, 40, 4, 1, false),
    ] {
        let mut observer = Observer::new();
        observer.set_peer_delays(Duration::from_millis(peers_ms));
        observer.run(Duration::from_secs(sound_seconds));
        observer.run_with(Duration::from_secs(seconds), late(Duration::from_millis(own_ms)));
        assert!(observer.faults().is_empty(), "{name}");
        assert_eq!(observer.assessment.health().is_starved(), is_starved, "{name}");
    }

    let mut alone = Observer::new();
    alone.senders.clear();
    alone.observed = Observations::default();
    alone.run_with(20 * SECOND, late(40 * MS));
    assert!(alone.faults().is_empty(), "there are no peers to compare with");
}

//! What a node uses to find out whether it is a copy, and to let its peers recognize copies of it.
//!
//! # Contract
//! A probe is a handshake that admits no process and stores nothing, on either side.

use std::io;
use std::time::Duration;

use bristlecone_proto::node::{Notice, Refusal, notice};
use bristlecone_storage::log::Log;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::handshake;
use super::history::{Addresses, Phase};
use super::network::ByteStream;
use super::peers::Peers;
use super::stream::{Broken, halves};

/// How often a run's ticks are counted up. A copy is recognized as older once the original has ticked again.
const TICK: Duration = Duration::from_secs(1);

/// What was found at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// No connection, this very process, or something that is not a node of a cluster.
    Nothing,
    /// The name lookup has not finished.
    Resolving,
    /// Something accepts connections but reacts to nothing, as a paused process does.
    Hung,
    /// Another process with this node's id.
    Twin {
        /// Whether it was started before this one.
        is_older: bool,
        /// Whether it is connected to peers.
        is_connected: bool,
    },
    /// A member that would admit this process.
    Accepted {
        node_id: u64,
        /// Whether it saw this node's previous process close its connections.
        saw_exit: bool,
    },
    /// A node that would refuse this process; `message` is for people.
    Refused { node_id: u64, code: Refusal, message: String },
}

impl Peers {
    /// Refuses all members until [`Peers::open`]. Call it before serving.
    pub fn hold(&self) {
        self.context.history.set_phase(Phase::Loading);
    }

    /// Reads the runs of this node and its peers from `log`, keeps them there from now on, and starts to answer probes.
    /// `address` is this process's advertised internal address, `registered` the one in the metadata.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn load_history(&self, log: &Log, address: &str, registered: Option<&str>) -> Result<(), prost::DecodeError> {
        self.context.history.load(log, address, registered)?;
        self.context.history.set_phase(Phase::Checking);
        Ok(())
    }

    /// Admits members from now on, and tells them every second how long this process has run.
    pub fn open(&self) {
        self.context.history.set_phase(Phase::Open);
        self.context.tasks.spawn(self.clone().tick());
    }

    /// Counts a tick without waiting for the next second, so that every copy taken until now is recognized as older.
    pub fn tick_now(&self) {
        self.context.history.tick_wanted.notify_one();
    }

    /// Stores that the cluster has accepted this node at its current address.
    pub fn settle_address(&self) {
        self.context.history.settle();
    }

    /// Where this node is, and where it was.
    pub fn own_addresses(&self) -> Addresses {
        self.context.history.addresses()
    }

    /// The node id and address of each peer, as of its last admission, also by an earlier process.
    pub fn remembered_addresses(&self) -> Vec<(u64, String)> {
        self.context.history.peer_addresses()
    }

    /// Asks what is at `address`, and whether it would admit this process. If a member that is not connected is found,
    /// it is dialled at its own advertised address from then on.
    ///
    /// The name lookup, connecting and the answer are each given `time`. A listener that has not reacted to the end of
    /// the stream two seconds after the connection was made is [`Found::Hung`].
    pub async fn probe(&self, address: &str, time: Duration) -> Found {
        let mut streams = match handshake::connect(&*self.context.network, address, time).await {
            Ok(streams) => streams,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Found::Resolving,
            Err(_) => return Found::Nothing,
        };
        let (deadline, mut found) = (Instant::now() + time, Found::Nothing);
        while let Ok(Some(stream)) = timeout_at(deadline, streams.next()).await {
            let Ok(stream) = stream else { continue };
            match self.ask_verdict(stream, time).await {
                Found::Nothing => {}
                other @ (Found::Twin { .. } | Found::Accepted { .. }) => return other,
                other @ (Found::Resolving | Found::Hung | Found::Refused { .. }) => found = other,
            }
        }
        found
    }

    async fn ask_verdict(&self, stream: Box<dyn ByteStream>, time: Duration) -> Found {
        let (history, me) = (&self.context.history, self.context.policy.identity());
        let (mut reader, mut writer) = halves(stream);
        let mut question = handshake::own_hello(&self.context, &me);
        question.probe = true;
        if handshake::send(&mut writer, &question).await.is_err() {
            return Found::Nothing;
        }
        let answer = match tokio::time::timeout(time, handshake::receive(&mut reader)).await {
            Ok(answer) => answer,
            Err(_) => {
                // A server of another protocol may be waiting for more bytes, but it reacts to the end of the stream.
                writer.close().await;
                handshake::receive(&mut reader).await
            }
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(Broken::Silent) => return Found::Hung,
            Err(_) => return Found::Nothing,
        };
        let node_id = answer.node_id;
        let is_same_node = node_id == me.node_id && answer.cluster_id == me.cluster_id;
        if node_id == 0 || (is_same_node && answer.boot == me.boot) {
            return Found::Nothing;
        }
        if is_same_node {
            let is_older = Duration::from_millis(answer.uptime_ms) > history.uptime();
            return Found::Twin { is_older, is_connected: answer.connected };
        }
        if !answer.refused.is_empty() {
            return Found::Refused { node_id, code: answer.refusal(), message: answer.refused };
        }
        let is_member = handshake::judge(&me, &*self.context.policy, &answer) == Ok(handshake::Standing::Member);
        match is_member.then(|| self.facts(node_id)) {
            Some(Ok(facts)) if history.judge(&me, &answer, &facts).is_ok() => {
                if facts.suggest_address(&answer.address) {
                    self.is_back(node_id);
                }
                Found::Accepted { node_id, saw_exit: answer.saw_exit }
            }
            Some(_) | None => Found::Nothing,
        }
    }

    async fn tick(self) {
        loop {
            drop(tokio::time::timeout(TICK, self.context.history.tick_wanted.notified()).await);
            // The log fails only when the node stops or has failed.
            let Ok(report) = self.context.history.tick(&self.context.policy.identity()).await else { return };
            let Some(report) = report else { continue };
            for node_id in self.connected() {
                // The next report replaces a lost one.
                drop(self.notify(node_id, Notice { kind: Some(notice::Kind::Runs(report.clone())) }));
            }
        }
    }
}

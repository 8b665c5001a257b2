//! The messages that detect copies of a data directory (see `history.rs`).
//!
//! The node's startup code calls the methods here.
//!
//! A starting process sends *probes* to ask its peers whether it is running on a copy. A running process reports its
//! *ticks*, a count of the seconds that it has run, so that its peers can later recognize an older copy of its
//! directory.
//!
//! # Contract
//! A probe is a handshake that only reports whether the dialler would be accepted. Neither side accepts a process or
//! stores anything.

use std::io;
use std::time::Duration;

use bristlecone_proto::node::{Notice, Refusal, notice};
use bristlecone_runtime::next_tick;
use bristlecone_storage::log::Log;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::handshake;
use super::history::{Addresses, Phase};
use super::network::ByteStream;
use super::peers::Peers;
use super::stream::{ConnectionError, split_stream};
use super::tls::{self, Side, TlsError};

/// Interval between ticks. A copy is recognized as older once the original has ticked again.
const TICK: Duration = Duration::from_secs(1);

/// The result of probing an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// No listener, this process itself, or something that is not a member of a cluster.
    Nothing,
    /// The name lookup has not finished.
    Resolving,
    /// A listener that accepts connections but never responds, such as a paused process.
    Hung,
    /// Another process with this node's id.
    Duplicate {
        /// Whether the other process was started before this process.
        is_older: bool,
        /// Whether it is connected to peers.
        is_connected: bool,
    },
    /// A member that would accept this process.
    Accepted {
        /// The member's id.
        node_id: u64,
        /// Whether it saw this node's previous process close its connections.
        saw_exit: bool,
    },
    /// A node that would reject this process.
    Refused {
        /// The rejecting node's id.
        node_id: u64,
        /// The reason, for code to act on.
        code: Refusal,
        /// The reason, for the operator.
        message: String,
    },
}

impl Peers {
    /// Rejects all members until [`Peers::open`] is called. This is unrelated to a cluster's hold. Call this before
    /// [`Peers::serve`].
    pub fn hold(&self) {
        self.context.history.set_phase(Phase::Loading);
    }

    /// Reads the run history from `log`, persists it there from now on, and starts responding to probes.
    /// `address` is this process's advertised internal address, and `registered` is the one in the metadata.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn load_history(&self, log: &Log, address: &str, registered: Option<&str>) -> Result<(), prost::DecodeError> {
        self.context.history.load(log, address, registered)?;
        self.context.history.set_phase(Phase::Checking);
        Ok(())
    }

    /// Starts accepting members, and reporting this run's ticks to them every second.
    pub fn open(&self) {
        self.context.history.set_phase(Phase::Open);
        self.context.tasks.spawn(self.clone().tick());
    }

    /// Triggers a tick immediately, so that every copy taken before now is recognized as older.
    pub fn tick_now(&self) {
        self.context.history.tick_wanted.notify_one();
    }

    /// Persists that the cluster has accepted this node's current address.
    pub fn settle_address(&self) {
        self.context.history.settle();
    }

    /// Returns this node's current and previous internal addresses.
    pub fn own_addresses(&self) -> Addresses {
        self.context.history.addresses()
    }

    /// Returns each peer's id and the address at which it was last accepted, by this process or an earlier one.
    pub fn remembered_addresses(&self) -> Vec<(u64, String)> {
        self.context.history.peer_addresses()
    }

    /// Finds out what listens at `address` and whether it would accept this process. If the listener is a member to
    /// which this node has no connection, this node dials that member at its advertised address from then on.
    ///
    /// The name lookup, the connection and the response each have a timeout of `time`. The result is
    /// [`ProbeResult::Hung`] if, two seconds after the connection was made, the listener has reacted neither to the
    /// Hello nor to the end of the stream.
    pub async fn probe(&self, address: &str, time: Duration) -> ProbeResult {
        let mut streams = match handshake::connect(&*self.context.network, address, time).await {
            Ok(streams) => streams,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return ProbeResult::Resolving,
            Err(_) => return ProbeResult::Nothing,
        };
        let deadline = Instant::now() + time;
        let mut found = ProbeResult::Nothing;
        while let Ok(Some(stream)) = timeout_at(deadline, streams.next()).await {
            let Ok(stream) = stream else { continue };
            match self.request_verdict(stream, address, time).await {
                ProbeResult::Nothing => {}
                other @ (ProbeResult::Duplicate { .. } | ProbeResult::Accepted { .. }) => return other,
                other @ (ProbeResult::Resolving | ProbeResult::Hung | ProbeResult::Refused { .. }) => found = other,
            }
        }
        found
    }

    async fn request_verdict(&self, stream: Box<dyn ByteStream>, address: &str, time: Duration) -> ProbeResult {
        let (stream, proof) = match tls::connect(&self.context, stream, address).await {
            Ok(secured) => secured,
            Err(TlsError::TimedOut) if self.is_hung(address, time).await => return ProbeResult::Hung,
            Err(_) => return ProbeResult::Nothing,
        };
        let history = &self.context.history;
        let me = self.context.policy.identity();
        let (mut reader, mut writer) = split_stream(stream);
        let mut question = handshake::own_hello(&self.context, &me);
        question.probe = true;
        if handshake::send(&mut writer, &question).await.is_err() {
            return ProbeResult::Nothing;
        }
        let answer = match tokio::time::timeout(time, handshake::receive(&mut reader)).await {
            Ok(answer) => answer,
            Err(_) => {
                // A server of another protocol may be waiting for more bytes. It reacts to the end of the stream, and a
                // hung process does not, so close the stream to tell them apart.
                writer.close().await;
                handshake::receive(&mut reader).await
            }
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(ConnectionError::Silent) => return ProbeResult::Hung,
            Err(_) => return ProbeResult::Nothing,
        };
        // A join token does not prove that its holder is a member, so its holder's verdict on this node does not count.
        let is_credible = !proof.is_token() || answer.refusal() == Refusal::AnotherCluster;
        if !is_credible || proof.check(&answer, Side::Acceptor).is_err() {
            return ProbeResult::Nothing;
        }
        let node_id = answer.node_id;
        let is_same_node = node_id == me.node_id && answer.cluster_id == me.cluster_id;
        // The listener has not joined a cluster, or is this very process.
        if node_id == 0 || (is_same_node && answer.boot == me.boot) {
            return ProbeResult::Nothing;
        }
        if is_same_node {
            let is_older = Duration::from_millis(answer.uptime_ms) > history.uptime();
            return ProbeResult::Duplicate {
                is_older,
                is_connected: answer.connected,
            };
        }
        if !answer.refused.is_empty() {
            return ProbeResult::Refused {
                node_id,
                code: answer.refusal(),
                message: answer.refused,
            };
        }
        let is_member = handshake::validate(&me, &*self.context.policy, &answer) == Ok(handshake::Access::Member);
        match is_member.then(|| self.peer_state(node_id)) {
            Some(Ok(peer_state)) if history.validate(&me, &answer, &peer_state).is_ok() => {
                if peer_state.suggest_address(&answer.address) {
                    self.mark_reachable(node_id);
                }
                ProbeResult::Accepted {
                    node_id,
                    saw_exit: answer.saw_exit,
                }
            }
            Some(_) | None => ProbeResult::Nothing,
        }
    }

    /// Returns whether the listener at `address` accepts a connection, but does not react to its end.
    async fn is_hung(&self, address: &str, time: Duration) -> bool {
        let Ok(mut streams) = handshake::connect(&*self.context.network, address, time).await else {
            return false;
        };
        while let Some(stream) = streams.next().await {
            let Ok((mut reader, mut writer)) = stream.map(split_stream) else {
                continue;
            };
            writer.close().await;
            if reader.next().await == Err(ConnectionError::Silent) {
                return true;
            }
        }
        false
    }

    async fn tick(self) {
        loop {
            drop(timeout_at(next_tick(TICK), self.context.history.tick_wanted.notified()).await);
            // The log fails only when the node stops or has failed.
            let Ok(report) = self.context.history.tick(&self.context.policy.identity()).await else {
                return;
            };
            let Some(report) = report else { continue };
            for node_id in self.connected() {
                // Ignore a failure, because the next report supersedes this one.
                drop(self.notify(
                    node_id,
                    Notice {
                        kind: Some(notice::Kind::Runs(report.clone())),
                    },
                ));
            }
        }
    }
}

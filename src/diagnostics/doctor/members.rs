//! Gathers the measurements and details of members, for `bristlecone doctor`.
//!
//! # Contract
//! Only the local copy of the metadata is used, so no quorum is needed. All members are asked concurrently, so a member
//! that is down or hangs does not affect the results of the others.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::members::{Responses, ask_members};
use bristlecone_base::node_health::Clocks;
use bristlecone_engine::routing::errors::{reason_of, unavailable};
use bristlecone_engine::routing::{Result, Router};
use bristlecone_proto::admin::DiagnoseResponse;
use bristlecone_proto::diagnostics::certificate::Purpose;
use bristlecone_proto::diagnostics::{Certificate, Collect, Details, Measure, Measurements, Peer};
use bristlecone_proto::node::{Done, request, response};
use bristlecone_proto::reply;
use bristlecone_proto::time::timestamp;
use bristlecone_runtime::Clock;
use bristlecone_transport::PeerError;
use futures::future::join;
use tokio::time::{Instant, timeout_at};

use crate::doctor::{self, Inspector};

const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member may take to measure. It outlasts the pings, and the wait for a disk that hangs.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the diagnostic requests of operators and peers.
#[derive(Debug)]
pub struct Diagnoser {
    me: u64,
    router: Router,
    inspector: Arc<Inspector>,
    clocks: Arc<Clocks>,
    /// The system's wall clock, even if the cluster distrusts it.
    clock: Arc<dyn Clock>,
}

impl Diagnoser {
    /// Creates the service of node `me`.
    pub fn new(me: u64, router: Router, inspector: Arc<Inspector>, clocks: Arc<Clocks>, clock: Arc<dyn Clock>) -> Self {
        Self {
            me,
            router,
            inspector,
            clocks,
            clock,
        }
    }

    /// Returns the measurements of each member that responds in time.
    pub async fn measure_all(&self, deadline: Instant) -> DiagnoseResponse {
        let deadline = deadline.min(Instant::now() + MEASURE_TIMEOUT);
        let Responses { by_node, silent } = ask_members(self.members(), |node| self.measure(node, deadline)).await;
        DiagnoseResponse {
            nodes: by_node,
            silent: silent.keys().copied().collect(),
            silence_reasons: silent,
        }
    }

    /// Returns a member's metrics and recent warnings.
    ///
    /// # Errors
    /// `NOT_FOUND` for a node that is not a member, or `UNAVAILABLE` if the node does not respond.
    pub async fn details_of(&self, node: u64, deadline: Instant) -> Result<Details> {
        if node == self.me {
            return Ok(self.local_details().await);
        }
        if !self.members().contains(&node) {
            return Err(reply::not_found(format!("the cluster has no node {node}")));
        }
        match self
            .router
            .peers()
            .ask(node, request::Kind::Collect(Collect {}), deadline)
            .await
        {
            Ok(Some(response::Kind::Details(details))) => Ok(details),
            _ => Err(unavailable(&format!("node {node} does not respond"))),
        }
    }

    /// Measures this node, and its connections to the others.
    pub async fn local_measurements(&self) -> Measurements {
        let others: Vec<u64> = self.members().into_iter().filter(|node| *node != self.me).collect();
        let pings = ask_members(others.clone(), |node| self.ping(node));
        let (mut measured, pings) = join(self.inspector.measure(), pings).await;
        let peers = others
            .into_iter()
            .map(|node| self.peer(node, pings.by_node.get(&node)))
            .collect();
        measured.certificates.extend(self.node_certificates());
        Measurements {
            now: Some(timestamp(self.clock.wall())),
            peers,
            ..measured
        }
    }

    /// Returns this node's metrics and recent warnings.
    pub async fn local_details(&self) -> Details {
        self.inspector.collect().await
    }

    fn members(&self) -> Vec<u64> {
        self.router.meta().present_nodes().collect()
    }

    async fn measure(&self, node: u64, deadline: Instant) -> std::result::Result<Measurements, String> {
        if node == self.me {
            return timeout_at(deadline, self.local_measurements())
                .await
                .map_err(|_| "timed out".to_string());
        }
        match self
            .router
            .peers()
            .ask(node, request::Kind::Measure(Measure {}), deadline)
            .await
        {
            Ok(Some(response::Kind::Measurements(measurements))) => Ok(*measurements),
            other => Err(reason_of(other)),
        }
    }

    fn peer(&self, node_id: u64, round_trip: Option<&Duration>) -> Peer {
        let round_trip_us = round_trip.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        Peer {
            node_id,
            round_trip_us,
            clock_ahead_us: self.clocks.offset_of(node_id).map(|nanos| nanos / 1_000),
        }
    }

    async fn ping(&self, node: u64) -> std::result::Result<Duration, PeerError> {
        let started = Instant::now();
        self.router
            .peers()
            .ask(node, request::Kind::Ping(Done {}), started + PING_TIMEOUT)
            .await?;
        Ok(started.elapsed())
    }

    fn node_certificates(&self) -> Vec<Certificate> {
        let Some(credentials) = self.router.peers().tls_credentials() else {
            return Vec::new();
        };
        let (chain, authorities) = credentials.certificates();
        let renews_itself = credentials.required_name.is_none();
        let chain = doctor::certificates(Purpose::Node, &chain).into_iter();
        let chain = chain.map(|certificate| Certificate {
            renews_itself,
            ..certificate
        });
        chain
            .chain(doctor::certificates(Purpose::NodeCa, &authorities))
            .collect()
    }
}

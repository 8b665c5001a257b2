//! Runs the machines of a standby, and promotes it as an operator would.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_node::{Role, StandbyOf};
use bristlecone_proto::admin::{PromoteStandbyRequest, ResumeClusterRequest, ResumeClusterResponse};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::backups::{URI, destroy_cluster};
use crate::nemesis::admin;
use crate::node::{NodeEvent, SimNode};
use crate::rng::Rng;
use crate::world::World;

const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);

/// The machines of a standby. They are not among [`World::nodes`] until they replace the primary.
pub struct Site {
    pub nodes: Vec<Arc<SimNode>>,
    world: Arc<World>,
    source_id: String,
    events: UnboundedSender<NodeEvent>,
    _supervisor: JoinSet<()>,
}

impl Site {
    /// Starts `size` machines. One that loses its power, or asks for a restart, is started again.
    pub fn start(world: &Arc<World>, source_id: &str, size: u32) -> anyhow::Result<Self> {
        let nodes = Vec::from_iter((0..size).map(|_| world.add_machine()));
        let (events, received) = unbounded_channel();
        let mut supervisor = JoinSet::new();
        supervisor.spawn(supervise(Arc::clone(world), nodes.clone(), events.clone(), received));
        let site = Self {
            nodes,
            world: Arc::clone(world),
            source_id: source_id.into(),
            events,
            _supervisor: supervisor,
        };
        for node in &site.nodes {
            world.drop_node(node.number);
            let seeds = site.nodes.iter().map(|seed| format!("{}:7234", seed.host)).collect();
            *node.role.lock() = Some(Role::JoinOrBootstrap {
                seeds,
                expect: size,
                shards: 1,
                replication_factor: 3,
            });
            drop(node.standby_of.set(StandbyOf {
                uri: URI.parse()?,
                cluster_id: Some(source_id.into()),
            }));
            site.start_node(node);
        }
        Ok(site)
    }

    pub fn start_node(&self, node: &Arc<SimNode>) {
        node.start(&self.world.options, Vec::new(), &self.world, self.events.clone());
    }

    /// Cuts the power of random nodes at random writes, until the result is dropped.
    pub fn spawn_power_cuts(&self) -> JoinSet<()> {
        let nodes = self.nodes.clone();
        let mut rng = Rng::of(self.world.options.seed, "power cuts");
        JoinSet::from_iter([async move {
            while let Some(node) = rng.pick(&nodes) {
                node.disk.cut_power_after(rng.below(16));
                sleep(rng.millis(500..=5_000)).await;
            }
        }])
    }

    /// Destroys the primary, and directs the clients here.
    pub async fn replace_primary(&self) {
        destroy_cluster(&self.world).await;
        self.nodes.iter().for_each(|node| self.world.adopt(node));
    }

    /// Repeats the call until `node` is a member, and a load balancer would find a ready one.
    pub async fn promote(&self, node: &SimNode, is_switchover: bool) -> anyhow::Result<()> {
        let end = Instant::now() + PROMOTION_TIMEOUT;
        let mut last = None;
        while node.up().is_none() || !self.nodes.iter().any(|node| node.is_ready()) {
            if Instant::now() > end {
                let reason = node.up().and_then(|up| up.internals.health.unready_reason());
                bail!(
                    "violated: standby: {last:?}, {reason:?}, {:?}",
                    self.world.ledger.violations()
                );
            }
            let request = PromoteStandbyRequest {
                is_switchover,
                ..PromoteStandbyRequest::default()
            };
            last = node.call_standby(|standby| standby.promote(request)).await;
            sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    }

    /// Resumes the promoted cluster in place of its source.
    pub async fn take_over(&self, force: bool) -> anyhow::Result<ResumeClusterResponse> {
        let node = self
            .nodes
            .iter()
            .find(|node| node.is_ready())
            .context("no node is ready")?;
        let request = ResumeClusterRequest {
            take_over: self.source_id.clone(),
            force,
            ..Default::default()
        };
        let mut request = tonic::Request::new(request);
        // As in the CLI.
        request.set_timeout(Duration::from_secs(120));
        Ok(admin(&self.world, node).resume_cluster(request).await?.into_inner())
    }
}

async fn supervise(
    world: Arc<World>,
    nodes: Vec<Arc<SimNode>>,
    events: UnboundedSender<NodeEvent>,
    mut received: UnboundedReceiver<NodeEvent>,
) {
    let mut rng = Rng::of(world.options.seed, "standby restarts");
    loop {
        let must_restart = |node: &SimNode| !node.has_power() || node.wants_restart();
        while let Ok(Some(event)) = timeout(Duration::from_millis(200), received.recv()).await {
            if let NodeEvent::Ended(number, why) = event
                && let Some(node) = nodes.iter().find(|node| node.number == number && !must_restart(node))
            {
                world.crash(node, false);
                if !why.contains("the disk is full") {
                    world.report_violation(format!("standby: node {number} exited: {why}"));
                }
            }
        }
        for node in nodes.iter().filter(|node| node.has_process() && must_restart(node)) {
            world.crash(node, rng.per_mille(700));
            node.start(&world.options, Vec::new(), &world, events.clone());
        }
    }
}

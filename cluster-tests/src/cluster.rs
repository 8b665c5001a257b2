//! Starts a cluster of server processes, injects faults into it, and reads its status.

use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use bristlecone_proto::admin::{
    ClusterStatusRequest, ClusterStatusResponse, PlanRebalanceRequest, PlanRebalanceResponse, SplitShardRequest,
    rebalance_step,
};
use bristlecone_proto::grpc::AdminServiceClient;
use bristlecone_proto::record::Shard;
use bristlecone_proto::record::member::State;
use bristlecone_storage::state::keys::slot_of;
use tonic::transport::Channel;

use crate::disk::{self, Disk};
use crate::needs;
use crate::network::Network;
use crate::node::{Location, Node, StartMode, free_port, server_binary};
use crate::secure::{self, Certs, TlsClient};
use crate::wait::{TIMEOUT, until, until_limit};

/// How long leaders can stay unbalanced on a busy machine: after a second stall, a node does not lead for this long.
const STALL_COOLDOWN: Duration = Duration::from_secs(120);
/// Maximum number of nodes in a cluster created by [`Cluster::on_machines`].
const MACHINES_MAX: usize = 6;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A cluster of server processes.
///
/// Methods address nodes by *number*, counted from 1 in order of creation. A number need not equal the node id that
/// the cluster assigns; see [`Cluster::id_of`].
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    nodes: Vec<Node>,
    /// Numbers of the nodes retired by [`Cluster::forget`].
    forgotten: Vec<usize>,
    /// Set if each node runs in its own network namespace.
    network: Option<Network>,
    /// Set if the nodes are secured.
    certs: Option<Certs>,
}

impl Cluster {
    /// Starts nodes on this machine and waits until the cluster is healthy.
    pub async fn start(name: &str, count: usize) -> Self {
        let mut cluster = Self::unstarted(name, count);
        cluster.start_all();
        cluster.wait_healthy().await;
        cluster
    }

    /// Like [`Cluster::start`], but node `number` serves metrics on the returned port.
    pub async fn start_with_metrics(name: &str, count: usize, number: usize) -> (Self, u16) {
        let mut cluster = Self::unstarted(name, count);
        let port = free_port();
        cluster.node(number).flags.push(format!("--metrics-port={port}"));
        cluster.start_all();
        cluster.wait_healthy().await;
        (cluster, port)
    }

    /// Creates `count` local nodes with API TLS, node TLS and authorization, without starting them. The harness calls
    /// them with the admin's certificate.
    pub fn secured(name: &str, count: usize) -> Self {
        Self::unstarted(name, count).secure()
    }

    /// Gives an unstarted cluster the settings of [`Cluster::secured`].
    #[must_use]
    pub fn secure(mut self) -> Self {
        let hosts = self.nodes.iter().filter(|node| node.location.namespace.is_some());
        let hosts: Vec<&str> = hosts.map(|node| node.location.host()).collect();
        let certs = self.certs.insert(Certs::init_for(self.dir.join("certs"), &hosts));
        for node in &mut self.nodes {
            certs.secure(node);
        }
        self
    }

    /// Returns the files of a cluster created by [`Cluster::secured`]. Panics for any other cluster.
    pub fn certs(&self) -> &Certs {
        self.certs.as_ref().expect("cluster was created by secured")
    }

    /// Creates a cluster with a temporary directory and no nodes.
    pub fn empty(name: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("bristlecone-{name}-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("write to the temporary directory");
        Self {
            dir,
            nodes: Vec::new(),
            forgotten: Vec::new(),
            network: None,
            certs: None,
        }
    }

    /// Creates `count` nodes without starting them. Each gets its own network namespace and file system. Needs root.
    pub fn on_machines(name: &str, count: usize) -> Self {
        Self::on_machines_with(name, count, disk::SIZE)
    }

    /// Like [`Cluster::on_machines`], with disks of `disk_bytes`.
    pub fn on_machines_with(name: &str, count: usize, disk_bytes: u64) -> Self {
        needs::assert_declared("root");
        Self::try_with_disks(name, count, disk_bytes).expect("give each node a network namespace and a file system")
    }

    /// Like [`Cluster::on_machines`], for a test that injects no network or disk fault and can also run without root.
    ///
    /// # Errors
    /// Fails if the host lacks the required privileges, tools or kernel features.
    pub fn try_on_machines(name: &str, count: usize) -> anyhow::Result<Self> {
        Self::try_with_disks(name, count, disk::SIZE)
    }

    fn try_with_disks(name: &str, count: usize, disk_bytes: u64) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(name);
        cluster.network = Some(Network::new(MACHINES_MAX)?);
        for _ in 0..count {
            cluster.create_next(disk_bytes)?;
        }
        Ok(cluster)
    }

    /// Returns the network of a cluster created by [`Cluster::on_machines`]. Panics for any other cluster.
    pub fn network(&self) -> &Network {
        needs::assert_declared("root");
        self.network.as_ref().expect("cluster was created by on_machines")
    }

    /// Starts another node and returns its number, reusing that of a forgotten node if possible.
    ///
    /// The first node bootstraps the cluster; later ones join it.
    pub fn add(&mut self) -> usize {
        let forgotten = self.forgotten.pop().inspect(|number| self.replace(*number));
        let number = forgotten.unwrap_or_else(|| self.create_next(disk::SIZE).expect("create a node"));
        self.node(number).start().expect("start the node");
        number
    }

    fn create_next(&mut self, disk_bytes: u64) -> anyhow::Result<usize> {
        let location = self
            .network
            .as_ref()
            .map_or_else(Location::local, |network| network.location(self.nodes.len() + 1));
        let number = self.create(location, self.next_start_mode());
        if self.network.is_some() {
            self.node(number).try_mount_disk(disk_bytes)?;
        }
        Ok(number)
    }

    /// Starts all nodes without waiting for them to become ready.
    pub fn start_all(&mut self) {
        for number in self.numbers() {
            self.node(number).start().expect("start the node");
        }
    }

    /// Kills all nodes with SIGKILL.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// Cuts the power of the given nodes simultaneously, which drops unsynced writes, and then restarts them.
    pub fn power_cycle(&mut self, numbers: &[usize]) {
        Disk::power_off(numbers.iter().map(|number| self.nodes[number - 1].disk()));
        for number in numbers {
            self.node(*number).kill();
        }
        for number in numbers {
            self.node(*number).disk().power_on();
            self.node(*number).start().expect("start the node");
        }
    }

    /// Starts another node at the given addresses and returns its number.
    pub fn add_at(&mut self, location: Location) -> usize {
        let start_mode = self.next_start_mode();
        let number = self.create(location, start_mode);
        self.node(number).start().expect("start the node");
        number
    }

    /// Creates a node without starting it and returns its number.
    pub fn create(&mut self, location: Location, start_mode: StartMode) -> usize {
        let number = self.nodes.len() + 1;
        let name = format!("n{number}");
        let mut node = Node::new(self.dir.join(&name), name, location, start_mode);
        if let Some(certs) = &self.certs {
            certs.secure(&mut node);
        }
        self.nodes.push(node);
        number
    }

    /// Creates `count` local nodes without starting them. The first will bootstrap the cluster and the rest will join.
    pub fn unstarted(name: &str, count: usize) -> Self {
        let mut cluster = Self::empty(name);
        for _ in 0..count {
            let start_mode = cluster.next_start_mode();
            cluster.create(Location::local(), start_mode);
        }
        cluster
    }

    /// Creates a local node for each value of `--locality`, without starting them. Those after the third count as
    /// forgotten, so that [`Cluster::add`] starts them in order.
    pub fn located(name: &str, localities: &[&str]) -> Self {
        let mut cluster = Self::unstarted(name, localities.len());
        for (node, locality) in cluster.nodes.iter_mut().zip(localities) {
            node.flags.push(format!("--locality={locality}"));
        }
        cluster.forgotten.extend((4..=localities.len()).rev());
        cluster
    }

    fn next_start_mode(&self) -> StartMode {
        let seeds: Vec<String> = self.nodes.iter().map(|node| node.location.internal.clone()).collect();
        if seeds.is_empty() {
            StartMode::Bootstrap
        } else {
            StartMode::Join { seeds }
        }
    }

    /// Returns the resident memory of the largest node, in MiB.
    pub fn memory(&self) -> u64 {
        self.nodes.iter().filter_map(Node::memory).max().unwrap_or_default()
    }

    /// Returns the node with this number. Panics if there is none.
    pub fn node(&mut self, number: usize) -> &mut Node {
        number
            .checked_sub(1)
            .and_then(|index| self.nodes.get_mut(index))
            .expect("nodes are numbered from 1")
    }

    /// Returns the nodes whose process is running.
    pub fn running_nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.nodes
            .iter_mut()
            .filter_map(|node| node.is_running().then_some(node))
    }

    /// Returns the numbers of all nodes except forgotten ones.
    pub fn numbers(&self) -> Vec<usize> {
        (1..=self.nodes.len())
            .filter(|number| !self.forgotten.contains(number))
            .collect()
    }

    /// Kills a node that has left the cluster, and excludes it from [`Cluster::numbers`] and [`Cluster::addresses`].
    pub fn forget(&mut self, number: usize) {
        self.node(number).kill();
        self.forgotten.push(number);
    }

    /// Kills a node and deletes its data. On its next start it joins as a new member with the same addresses.
    pub fn replace(&mut self, number: usize) {
        let others = self.numbers().into_iter().filter(|other| *other != number);
        let seeds = others
            .map(|other| self.nodes[other - 1].location.internal.clone())
            .collect();
        let node = self.node(number);
        node.kill();
        node.wipe();
        node.set_start_mode(StartMode::Join { seeds });
    }

    /// Returns a node's API address.
    pub fn address(&self, number: usize) -> String {
        self.nodes[number - 1].location.api.clone()
    }

    /// Returns the `host:port` of a node's HTTP port.
    pub fn http_address(&self, number: usize) -> String {
        let node = &self.nodes[number - 1];
        format!("{}:{}", node.location.host(), node.http_port)
    }

    /// Returns the API addresses of all nodes except forgotten ones.
    pub fn addresses(&self) -> Vec<String> {
        self.numbers().into_iter().map(|number| self.address(number)).collect()
    }

    /// Returns the cluster status as reported by the given node.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the call.
    pub async fn status_of(&self, number: usize) -> anyhow::Result<ClusterStatusResponse> {
        fetch_status(&self.address(number)).await
    }

    /// Returns the cluster status from the first node that responds.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn status(&self) -> anyhow::Result<ClusterStatusResponse> {
        let mut failures = Vec::new();
        for node in &self.nodes {
            match fetch_status(&node.location.api).await {
                Ok(status) => return Ok(status),
                Err(error) => failures.push(format!("{}: {error:#}", node.name)),
            }
        }
        bail!("no node responded: {}", failures.join("; "))
    }

    /// Waits until a node responds, and returns its status of the cluster.
    pub async fn wait_status(&self) -> ClusterStatusResponse {
        until("the cluster status", || self.status()).await
    }

    /// Waits until the given node responds, and returns the id of its cluster.
    pub async fn cluster_id(&self, number: usize) -> String {
        let status = until("a status", || self.status_of(number)).await;
        status.cluster.expect("the status has a cluster record").cluster_id
    }

    /// Returns the dry run of automatic placement.
    ///
    /// # Errors
    /// Fails if the first node does not respond.
    pub async fn dry_run(&self) -> anyhow::Result<PlanRebalanceResponse> {
        let mut admin = AdminServiceClient::new(connect(&self.address(self.numbers()[0])).await?);
        Ok(admin.plan_rebalance(PlanRebalanceRequest {}).await?.into_inner())
    }

    /// Waits until every running node is a ready member, every shard is fully replicated, and leaders are balanced.
    ///
    /// # Panics
    /// Panics if that takes longer than [`TIMEOUT`].
    pub async fn wait_healthy(&mut self) {
        let running: Vec<String> = self.running_nodes().map(|node| node.location.api.clone()).collect();
        self.assert_no_node_exited();
        until_limit("a healthy cluster", TIMEOUT + STALL_COOLDOWN, || {
            self.check_health(&running)
        })
        .await;
    }

    async fn check_health(&self, running: &[String]) -> anyhow::Result<()> {
        for address in running {
            let status = fetch_status(address).await?;
            let present: Vec<_> = status
                .members
                .iter()
                .filter(|member| member.state() == State::Active)
                .collect();
            for address in running {
                let member = present.iter().find(|member| member.api_address == *address);
                let member = member.ok_or_else(|| anyhow!("{address} is not a member yet"))?;
                let reply = status.nodes.get(&member.node_id).and_then(|reply| reply.node.as_ref());
                ensure!(reply.is_some_and(|node| node.ready), "{address} is not ready");
            }
            let factor = status
                .cluster
                .as_ref()
                .map_or(3, |cluster| cluster.replication_factor as usize);
            // A second node gets no replicas until a third joins, unless the replication factor is 2.
            let has_single_copies = status.shards.iter().all(|shard| shard.replicas.len() == 1);
            let waits_for_third = has_single_copies && running.len() == 2 && factor != 2;
            let wanted = if waits_for_third { 1 } else { factor.min(running.len()) };
            let placement = status.cluster.as_ref().and_then(|cluster| cluster.placement.as_ref());
            let region = placement
                .map(|placement| &placement.preferred_region)
                .filter(|region| !region.is_empty());
            let mut leading: Vec<_> = present
                .iter()
                .filter(|member| running.contains(&member.api_address))
                .collect();
            if region.is_some() && leading.iter().any(|member| member.locality.get("region") == region) {
                leading.retain(|member| member.locality.get("region") == region);
            }
            let mut leads = vec![0_u32; leading.len()];
            let mut slots = vec![0_u32; leading.len()];
            let mut widest = 0_u32;
            for shard in &status.shards {
                let (leader, group) = leader_of(&status, shard.group_id)
                    .ok_or_else(|| anyhow!("shard {} has no leader", shard.group_id))?;
                ensure!(
                    shard.current_move.is_none() && group.voters == shard.replicas,
                    "{shard:?} is moving"
                );
                ensure!(shard.current_split.is_none(), "{shard:?} is being split");
                let live = group
                    .voters
                    .iter()
                    .filter(|voter| status.nodes.contains_key(voter))
                    .count();
                ensure!(
                    live >= wanted,
                    "shard {} has {live} of {wanted} replicas",
                    shard.group_id
                );
                ensure!(
                    group.voters.len() == live,
                    "shard {} has an unreachable voter",
                    shard.group_id
                );
                let width = shard.end_slot - shard.first_slot;
                widest = width.max(widest);
                if let Some(index) = leading.iter().position(|member| member.node_id == leader) {
                    leads[index] += 1;
                    slots[index] += width;
                }
            }
            // Placement evens out slots, so the numbers of shards can differ by more if some have split.
            let range = |values: &[u32]| values.iter().max().unwrap_or(&0) - values.iter().min().unwrap_or(&0);
            let is_balanced = range(&leads) <= 1 || range(&slots) < widest * 3 / 2;
            ensure!(
                is_balanced || has_single_copies,
                "leaders are unbalanced: {leads:?} shards with {slots:?} slots"
            );
            let (_, meta) =
                leader_of(&status, META_GROUP).ok_or_else(|| anyhow!("the metadata group has no leader"))?;
            let live = meta
                .voters
                .iter()
                .filter(|voter| status.nodes.contains_key(voter))
                .count();
            ensure!(
                live >= if wanted == 4 { 3 } else { wanted },
                "the metadata group has {live} of {wanted} voters"
            );
            let is_member = |voter: &u64| {
                status
                    .members
                    .iter()
                    .any(|member| member.node_id == *voter && member.state() != State::Removed)
            };
            ensure!(
                meta.voters.iter().all(is_member),
                "the metadata group still has a removed voter"
            );
        }
        Ok(())
    }

    /// Checks that automatic placement has no split or move left to make, other than the splits for a single new node,
    /// which wait for minutes.
    ///
    /// # Errors
    /// Fails if it has, or if the first node does not respond.
    pub async fn check_no_step_left(&self) -> anyhow::Result<()> {
        let mut steps = self.dry_run().await?.steps;
        let sized_for = self
            .status()
            .await?
            .cluster
            .map_or(0, |cluster| cluster.sized_for_nodes)
            .max(3);
        let has_spare_node = self.numbers().len() == sized_for as usize + 1;
        steps.retain(|step| step.is_in_progress || !has_spare_node);
        steps.retain(|step| !matches!(step.kind, Some(rebalance_step::Kind::TransferLeader(_))));
        ensure!(steps.is_empty(), "placement has steps left: {steps:?}");
        Ok(())
    }

    /// Panics with the tail of a node's log if the node has exited unexpectedly.
    pub fn assert_no_node_exited(&mut self) {
        for node in &mut self.nodes {
            if let Some(status) = node.exit_status() {
                let log = node.log();
                let tail: Vec<&str> = log.lines().rev().take(20).collect();
                panic!(
                    "{} exited unexpectedly ({status}):\n{}",
                    node.name,
                    tail.into_iter().rev().collect::<Vec<_>>().join("\n")
                );
            }
        }
    }

    /// Returns the node id that the cluster assigned to a node.
    pub async fn id_of(&self, number: usize) -> u64 {
        self.id_in_status(&self.wait_status().await, number)
    }

    /// Looks up a node's id in `status` by its API address.
    pub fn id_in_status(&self, status: &ClusterStatusResponse, number: usize) -> u64 {
        let address = self.address(number);
        let mut members = status
            .members
            .iter()
            .rev()
            .filter(|member| member.state() != State::Removed);
        members
            .find(|member| member.api_address == address)
            .expect("node is a member")
            .node_id
    }

    /// Waits until a Raft group has a leader and returns the leader's node number.
    pub async fn leader(&self, group_id: u64) -> usize {
        until("a leader", || async {
            let status = self.status().await?;
            let (leader, _) = leader_of(&status, group_id).ok_or_else(|| anyhow!("group {group_id} has no leader"))?;
            let member = status.members.iter().find(|member| member.node_id == leader);
            let address = member
                .map(|member| member.api_address.clone())
                .ok_or_else(|| anyhow!("the leader is not a known member"))?;
            let position = self.nodes.iter().position(|node| node.location.api == address);
            position
                .map(|index| index + 1)
                .ok_or_else(|| anyhow!("the leader is not a node of this test"))
        })
        .await
    }

    /// Splits a shard once, and returns the parent and the child. It waits for a move or a backup that is in the way.
    pub async fn split(&self, group_id: u64) -> (Shard, Shard) {
        let shard = until("the shard", || async {
            let shard = self
                .status()
                .await?
                .shards
                .into_iter()
                .find(|shard| shard.group_id == group_id);
            shard.ok_or_else(|| anyhow!("there is no shard {group_id}"))
        })
        .await;
        split_through(&self.addresses(), &shard, TIMEOUT).await
    }

    /// Runs `bristlecone cluster …` against a node.
    pub fn cli(&self, number: usize, arguments: &[&str]) -> Output {
        self.command(number, "cluster", arguments)
    }

    /// Runs `bristlecone <name> …` against a node.
    pub fn command(&self, number: usize, name: &str, arguments: &[&str]) -> Output {
        self.command_line(number, name, arguments)
            .output()
            .expect("run the CLI")
    }

    /// Spawns `bristlecone cluster …` against a node, discarding its standard output.
    pub fn spawn_cli(&self, number: usize, arguments: &[&str]) -> Child {
        self.command_line(number, "cluster", arguments)
            .stdout(Stdio::null())
            .spawn()
            .expect("run the CLI")
    }

    pub(crate) fn command_line(&self, number: usize, name: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(server_binary());
        command
            .arg(name)
            .args(arguments)
            .args(["--address", &self.address(number)]);
        if let Some(client) = TlsClient::of(&self.address(number)) {
            command.envs(client.environment());
        }
        // A test that chose two nodes, or has retired some, does not consider their number a problem.
        if self.nodes.len() > 1 && self.numbers().len() < 3 {
            command.env("BRISTLECONE_ALLOW_TOO_FEW_NODES", "true");
        }
        command
    }
}

/// Id of the Raft group that stores the cluster metadata.
pub const META_GROUP: u64 = 1;

/// Returns the cluster status as reported by the node at `address`.
///
/// # Errors
/// Fails if the node is unreachable, times out or rejects the call.
pub async fn fetch_status(address: &str) -> anyhow::Result<ClusterStatusResponse> {
    let mut admin = AdminServiceClient::new(connect(address).await?);
    Ok(admin
        .cluster_status(ClusterStatusRequest::default())
        .await?
        .into_inner())
}

/// Connects to a node's API port. Calls on the channel time out after 3 seconds.
///
/// # Errors
/// Fails if the address is invalid or the connection is not established within a second.
pub async fn connect(address: &str) -> anyhow::Result<Channel> {
    let endpoint = secure::endpoint(address)?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .connect()
        .await?)
}

/// Splits this generation of `shard` through any of `addresses`, and returns the parent and the child. Panics if that
/// takes longer than `time`.
pub async fn split_through(addresses: &[String], shard: &Shard, time: Duration) -> (Shard, Shard) {
    let request = SplitShardRequest {
        group_id: shard.group_id,
        generation: Some(shard.generation),
    };
    until_limit("a split", time, || async {
        let mut failure = anyhow!("no node accepts connections");
        for address in addresses {
            let Ok(channel) = connect(address).await else { continue };
            match AdminServiceClient::new(channel)
                .split_shard(request)
                .await
                .map(tonic::Response::into_inner)
            {
                Ok(halves) => {
                    return halves
                        .parent
                        .zip(halves.child)
                        .ok_or_else(|| anyhow!("a half is missing"));
                }
                Err(status) => failure = status.into(),
            }
        }
        Err(failure)
    })
    .await
}

/// Returns a group's leader and its view of the group. If several nodes claim to lead, the highest term wins.
pub fn leader_of(
    status: &ClusterStatusResponse,
    group_id: u64,
) -> Option<(u64, &bristlecone_proto::raft::GroupStatus)> {
    let reports = status
        .nodes
        .iter()
        .flat_map(|(node, reply)| reply.groups.iter().map(move |group| (*node, group)));
    let leaders = reports.filter(|(node, group)| group.group_id == group_id && group.leader == *node);
    leaders.max_by_key(|(_, group)| group.term)
}

/// Returns the group id of the shard that owns a workflow id.
pub fn shard_of(status: &ClusterStatusResponse, namespace_id: &str, workflow_id: &str) -> u64 {
    let slot = u32::from(slot_of(namespace_id, workflow_id));
    let owner = status
        .shards
        .iter()
        .find(|shard| (shard.first_slot..shard.end_slot).contains(&slot));
    owner.expect("every slot belongs to a shard").group_id
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                let log = node.log();
                eprintln!("-- end of the log of {} ({})", node.name, node.log_path().display());
                log.lines()
                    .rev()
                    .take(15)
                    .collect::<Vec<_>>()
                    .into_iter()
                    .rev()
                    .for_each(|line| eprintln!("{line}"));
            }
            return;
        }
        self.nodes.clear();
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

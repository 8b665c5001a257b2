//! Runs nodes in network namespaces, so that tests can partition and degrade the links between them.
//!
//! ```text
//! this test (10.x.y.254) ── bridge ─┬─ namespace of node 1 (10.x.y.1)
//!                                   ├─ namespace of node 2 (10.x.y.2)
//!                                   └─ …
//! ```
//! A partition is a pair of blackhole routes: packets between the nodes are dropped, but the test can still reach both
//! sides. A lossy network routes traffic between nodes through a helper process that drops, duplicates and delays
//! packets.

use std::io::{BufRead, BufReader, Read};
use std::ops::RangeInclusive;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, ensure};

use crate::needs;
use crate::node::Location;

/// Forwards IP packets between a TUN device in each namespace, dropping, duplicating and delaying some at random.
const LOSSY_FORWARDER: &str = r"
import ctypes, fcntl, heapq, os, random, select, socket, struct, sys, time

lost, twice, least, most = (float(value) for value in sys.argv[1:5])
own, ends = ctypes.CDLL(None), {}
for end in sys.argv[5:]:
    namespace, address = end.split('=')
    if own.setns(os.open('/run/netns/' + namespace, os.O_RDONLY), 0x40000000):
        sys.exit('cannot enter namespace ' + namespace)
    tunnel = os.open('/dev/net/tun', os.O_RDWR | os.O_NONBLOCK)
    # TUNSETIFF with IFF_TUN | IFF_NO_PI: raw IP packets, without a packet information header.
    fcntl.ioctl(tunnel, 0x400454CA, struct.pack('16sH22s', b'rough', 0x1001, b''))
    ends[socket.inet_aton(address)] = tunnel
print('ready', flush=True)
waiting, last_due, passed, gone, doubled = [], {}, 0, 0, 0
while True:
    now = time.monotonic()
    while waiting and waiting[0][0] <= now:
        _, _, to, packet = heapq.heappop(waiting)
        try:
            os.write(to, packet)
        except OSError:
            pass
    readable, _, _ = select.select([0, *ends.values()], [], [], max(0, waiting[0][0] - now) if waiting else None)
    if 0 in readable:
        break
    for tunnel in readable:
        for _ in range(64):
            try:
                packet = os.read(tunnel, 65536)
            except BlockingIOError:
                break
            to = ends.get(packet[16:20])
            if to is None or packet[0] >> 4 != 4:
                continue
            if random.random() < lost or len(waiting) > 100000:
                gone += 1
                continue
            copies = 2 if random.random() < twice else 1
            doubled += copies - 1
            for _ in range(copies):
                passed += 1
                due = time.monotonic() + random.uniform(least, most)
                if not lost:
                    due = last_due[tunnel, to] = max(due, last_due.get((tunnel, to), 0))
                heapq.heappush(waiting, (due, passed, to, packet))
print(f'{passed} packets forwarded, {doubled} duplicated, {gone} dropped')
";

/// A bridge with one network namespace per node. Removed on drop.
#[derive(Debug)]
pub struct Network {
    /// Prefix that keeps this process's device and namespace names unique.
    tag: String,
    /// First three octets of every address.
    subnet: String,
    count: usize,
}

impl Network {
    /// Creates the bridge and `count` namespaces.
    ///
    /// # Errors
    /// Fails without root or iproute2, or if the namespaces cannot reach each other.
    pub fn new(count: usize) -> anyhow::Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "network namespaces need root");
        let id = std::process::id();
        let network = Self {
            tag: format!("bc{}", id % 100_000),
            subnet: format!("10.{}.{}", 100 + id % 100, id / 100 % 250),
            count,
        };
        network.build().context("cannot set up network namespaces")?;
        network.check_connectivity()?;
        Ok(network)
    }

    /// Connects to a closed port in another namespace and expects a refusal. A firewall that filters bridged traffic,
    /// as container engines often install, causes a timeout instead.
    fn check_connectivity(&self) -> anyhow::Result<()> {
        let call = format!("exec 3<>/dev/tcp/{}/9", self.address(2));
        let result = ip(&["netns", "exec", &self.namespace(1), "timeout", "5", "bash", "-c", &call]);
        let refused = result.is_err_and(|error| error.to_string().contains("refused"));
        ensure!(
            refused,
            "network namespaces cannot reach each other: does a firewall filter bridged traffic?"
        );
        Ok(())
    }

    fn build(&self) -> anyhow::Result<()> {
        let bridge = &self.tag;
        ip(&["link", "add", bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", self.host_address()), "dev", bridge])?;
        ip(&["link", "set", bridge, "up"])?;
        for node in 1..=self.count {
            let namespace = self.namespace(node);
            let outer = format!("{}v{node}", self.tag);
            ip(&["netns", "add", &namespace])?;
            ip(&[
                "link", "add", &outer, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
            ])?;
            ip(&["link", "set", &outer, "master", bridge, "up"])?;
            ip(&[
                "-n",
                &namespace,
                "addr",
                "add",
                &format!("{}/24", self.address(node)),
                "dev",
                "eth0",
            ])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(())
    }

    /// Returns the addresses and namespace of a node.
    pub fn location(&self, node: usize) -> Location {
        let address = self.address(node);
        Location {
            api: format!("{address}:7233"),
            internal: format!("{address}:7234"),
            namespace: Some(self.namespace(node)),
        }
    }

    /// Returns the address at which the nodes reach this process.
    pub fn host_address(&self) -> String {
        self.address(254)
    }

    /// Partitions a node from all other nodes.
    pub fn cut(&self, node: usize) {
        self.blackhole_both_ways(node, "add");
    }

    /// Undoes [`Network::cut`].
    pub fn heal(&self, node: usize) {
        self.blackhole_both_ways(node, "del");
    }

    /// Drops the packets between two nodes, which both still reach all others.
    pub fn cut_link(&self, one: usize, other: usize) {
        self.blackhole_link(one, other, "add");
    }

    /// Undoes [`Network::cut_link`].
    pub fn heal_link(&self, one: usize, other: usize) {
        self.blackhole_link(one, other, "del");
    }

    /// Drops all packets from a node to the other nodes. Packets in the opposite direction still arrive.
    pub fn mute(&self, node: usize) {
        self.blackhole_outbound(node, "add");
    }

    /// Undoes [`Network::mute`].
    pub fn unmute(&self, node: usize) {
        self.blackhole_outbound(node, "del");
    }

    /// Drops packets between nodes with probability `drop_rate`, duplicates them with probability `duplicate_rate`,
    /// and delays each by a random time in `delay_ms`, until the returned guard is dropped. A network that drops no
    /// packet also keeps their order.
    ///
    /// # Errors
    /// Fails if TUN devices are unavailable.
    pub fn make_lossy(
        &self,
        drop_rate: f64,
        duplicate_rate: f64,
        delay_ms: RangeInclusive<u32>,
    ) -> anyhow::Result<LossyGuard> {
        let ends = (1..=self.count).map(|node| format!("{}={}", self.namespace(node), self.address(node)));
        let [delay_min, delay_max] = [delay_ms.start(), delay_ms.end()].map(|ms| f64::from(*ms) / 1_000.0);
        needs::assert_declared("tun");
        let mut command = needs::program("python3", "python3");
        command
            .args(["-c", LOSSY_FORWARDER])
            .args([drop_rate, duplicate_rate, delay_min, delay_max].map(|value| value.to_string()))
            .args(ends);
        let mut helper = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run python3")?;
        let mut stdout = BufReader::new(helper.stdout.take().context("the helper has no stdout")?);
        let mut first = String::new();
        stdout.read_line(&mut first)?;
        let guard = LossyGuard { helper, stdout };
        ensure!(first.trim() == "ready", "cannot set up TUN devices");
        self.route_through_forwarder()?;
        Ok(guard)
    }

    fn route_through_forwarder(&self) -> anyhow::Result<()> {
        for node in 1..=self.count {
            let namespace = self.namespace(node);
            ip(&["-n", &namespace, "link", "set", "rough", "up"])?;
            for other in (1..=self.count).filter(|other| *other != node) {
                let to = format!("{}/32", self.address(other));
                let from = self.address(node);
                ip(&["-n", &namespace, "route", "add", &to, "dev", "rough", "src", &from])?;
            }
        }
        Ok(())
    }

    /// Limits a node's inbound bandwidth to `rate`, given in `tc` syntax.
    ///
    /// # Errors
    /// Fails if the kernel lacks the token bucket filter.
    pub fn limit_bandwidth(&self, node: usize, rate: &str) -> anyhow::Result<()> {
        let device = format!("{}v{node}", self.tag);
        let limits = ["tbf", "rate", rate, "burst", "64kb", "latency", "300ms"];
        let output = needs::program("tc", "tc")
            .args(["qdisc", "replace", "dev", &device, "root"])
            .args(limits)
            .output();
        let output = output.context("cannot run tc")?;
        ensure!(
            output.status.success(),
            "tc: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    /// Undoes [`Network::limit_bandwidth`].
    pub fn restore_bandwidth(&self, node: usize) {
        let device = format!("{}v{node}", self.tag);
        // Fails harmlessly if no limit is set.
        drop(
            Command::new("tc")
                .args(["qdisc", "del", "dev", &device, "root"])
                .output(),
        );
    }

    fn blackhole_outbound(&self, node: usize, verb: &str) {
        for other in (1..=self.count).filter(|other| *other != node) {
            let route = format!("{}/32", self.address(other));
            let changed = ip(&["-n", &self.namespace(node), "route", verb, "blackhole", &route]);
            changed.expect("change a route");
        }
    }

    fn blackhole_both_ways(&self, node: usize, verb: &str) {
        for other in (1..=self.count).filter(|other| *other != node) {
            self.blackhole_link(node, other, verb);
        }
    }

    fn blackhole_link(&self, one: usize, other: usize, verb: &str) {
        for (from, to) in [(one, other), (other, one)] {
            let route = format!("{}/32", self.address(to));
            let changed = ip(&["-n", &self.namespace(from), "route", verb, "blackhole", &route]);
            changed.expect("change a route");
        }
    }

    fn address(&self, node: usize) -> String {
        format!("{}.{node}", self.subnet)
    }

    fn namespace(&self, node: usize) -> String {
        format!("{}n{node}", self.tag)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Ignore errors: setup may have failed halfway.
        for node in 1..=self.count {
            // Delete the device first: namespace teardown is asynchronous, and the next network reuses the name.
            drop(ip(&["link", "del", &format!("{}v{node}", self.tag)]));
            drop(ip(&["netns", "del", &self.namespace(node)]));
        }
        drop(ip(&["link", "del", &self.tag]));
    }
}

/// Keeps the network lossy until it is dropped. See [`Network::make_lossy`].
#[derive(Debug)]
pub struct LossyGuard {
    helper: Child,
    stdout: BufReader<ChildStdout>,
}

impl LossyGuard {
    /// Restores the network and returns a summary of the packets affected.
    pub fn end(mut self) -> String {
        drop(self.helper.stdin.take());
        let mut summary = String::new();
        self.stdout
            .read_to_string(&mut summary)
            .expect("read the helper's summary");
        summary.trim().to_string()
    }
}

impl Drop for LossyGuard {
    fn drop(&mut self) {
        // Killing the helper also removes its TUN devices and their routes.
        drop(self.helper.kill());
        drop(self.helper.wait());
    }
}

fn ip(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("ip")
        .args(arguments)
        .output()
        .context("ip (iproute2) is missing")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {}: {}", arguments.join(" "), stderr.trim());
    Ok(())
}

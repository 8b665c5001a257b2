//! HAProxy in front of a cluster, with the configuration from the operations guide.

use std::time::Duration;

use tokio::process::{Child, Command};

use crate::node::free_port;
use crate::scrape::get_at;
use crate::secure::TlsClient;
use crate::{Cluster, needs, until};

const EXAMPLE: &str = include_str!("../../docs/examples/haproxy.cfg");
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// A running load balancer. Killed on drop.
#[derive(Debug)]
pub struct Balancer {
    /// The address for clients.
    pub address: String,
    /// The host and port of each node's probes, in the order of the nodes' numbers.
    probes: Vec<(String, u16)>,
    _process: Child,
}

impl Balancer {
    /// Starts a balancer for the nodes of an unstarted cluster, and gives them the flags that it needs.
    pub fn start(cluster: &mut Cluster) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let tls = TlsClient::of(&cluster.address(1)).inspect(|client| client.register(&address));
        let (settings, _) = EXAMPLE
            .split_once("    server node1")
            .expect("the example ends with its servers");
        let mut config = settings.replace("bind :7233", &format!("bind {address}"));
        assert!(!config.contains("bind :"), "the address was not replaced: {config}");
        let numbers = cluster.numbers();
        let probe = |number| (cluster.node(number).location.host().to_owned(), free_port());
        let probes: Vec<_> = numbers.into_iter().map(probe).collect();
        for (number, (_, port)) in (1..).zip(&probes) {
            config += &format!("    server node{number} {} port {port}\n", cluster.address(number));
            let flags = &mut cluster.node(number).flags;
            flags.extend([format!("--metrics-port={port}"), "--shutdown-delay=1s".to_owned()]);
            flags.extend(tls.is_some().then(|| "--metrics-insecure".to_owned()));
        }
        let path = cluster.node(1).dir.with_file_name("haproxy.cfg");
        std::fs::write(&path, config).expect("write to the temporary directory");
        let mut haproxy = Command::from(needs::program("haproxy", "haproxy"));
        let process = haproxy
            .args(["-q", "-db", "-f"])
            .arg(path)
            .kill_on_drop(true)
            .spawn()
            .expect("run haproxy");
        Self {
            address,
            probes,
            _process: process,
        }
    }

    /// Waits until a node passes the balancer's check.
    pub async fn wait_ready(&self, number: usize) {
        let (host, port) = &self.probes[number - 1];
        until("readiness", READY_TIMEOUT, || get_at(host, *port, "/readyz")).await;
    }
}

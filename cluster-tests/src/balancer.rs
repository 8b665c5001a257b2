//! HAProxy in front of a cluster, with the configuration from the operations guide.

use tokio::process::{Child, Command};

use crate::node::free_port;
use crate::scrape::get_at;
use crate::secure::TlsClient;
use crate::wait::until;
use crate::{Cluster, needs};

const EXAMPLE: &str = include_str!("../../docs/examples/haproxy.cfg");
const TWO_SITES_EXAMPLE: &str = include_str!("../../docs/examples/haproxy-two-sites.cfg");

/// A running load balancer. Killed on drop.
#[derive(Debug)]
pub struct Balancer {
    /// The address for clients.
    pub address: String,
    /// The host and port of each node's probes, in the order of the sites and of the nodes' numbers.
    probes: Vec<(String, u16)>,
    _process: Child,
}

impl Balancer {
    /// Starts a balancer for the nodes of an unstarted cluster, and gives them the flags that it needs.
    pub fn start(cluster: &mut Cluster) -> Self {
        Self::start_example(EXAMPLE, &mut [cluster])
    }

    /// Like [`Balancer::start`], with one address for the nodes of several clusters.
    pub fn start_for_sites(sites: &mut [&mut Cluster]) -> Self {
        Self::start_example(TWO_SITES_EXAMPLE, sites)
    }

    fn start_example(example: &str, sites: &mut [&mut Cluster]) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let tls = TlsClient::of(&sites[0].address(1)).inspect(|client| client.register(&address));
        let mut servers = String::new();
        let mut probes = Vec::new();
        for site in &mut *sites {
            for number in site.numbers() {
                let port = free_port();
                let name = format!("node{}", probes.len() + 1);
                servers += &format!("    server {name} {} port {port}\n", site.address(number));
                let node = site.node(number);
                probes.push((node.location.host().to_owned(), port));
                let flags = &mut node.flags;
                flags.extend([format!("--metrics-port={port}"), "--shutdown-delay=1s".to_owned()]);
                flags.extend(tls.is_some().then(|| "--metrics-insecure".to_owned()));
            }
        }
        let config = with_servers(example, &servers).replace("bind :7233", &format!("bind {address}"));
        assert!(!config.contains("bind :"), "the address was not replaced: {config}");
        let path = sites[0].node(1).dir.with_file_name("haproxy.cfg");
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
        until("readiness", || get_at(host, *port, "/readyz")).await;
    }
}

/// Replaces the servers of each backend in an example.
fn with_servers(example: &str, servers: &str) -> String {
    let mut config = String::new();
    let mut follows_server = false;
    for line in example.split_inclusive('\n') {
        let is_server = line.starts_with("    server ");
        if !is_server {
            config += line;
        } else if !follows_server {
            config += servers;
        }
        follows_server = is_server;
    }
    config
}

//! Refuses settings that would make a port reachable from other machines without TLS and authorization, unless
//! `--insecure` is given. The check runs when the settings are validated.

use std::net::SocketAddr;

use anyhow::ensure;

use crate::NodeConfig;

impl NodeConfig {
    /// Checks that every port which other machines can reach is protected, unless `insecure` is set.
    ///
    /// # Errors
    /// The message lists the protection that each port is missing, and the flags that turn it on.
    pub fn check_exposure(&self) -> anyhow::Result<()> {
        let gaps = self.gaps();
        ensure!(
            self.insecure || gaps.is_empty(),
            "{}. With --secrets-dir DIR, the node creates all of these files, and so does `bristlecone cert init \
             --dir DIR --host HOST`. Pass --insecure to start without them on a trusted network",
            gaps.join("; ")
        );
        Ok(())
    }

    /// Logs each port that `insecure` leaves unprotected.
    pub(crate) fn log_exposure(&self) {
        if !self.insecure {
            return;
        }
        for gap in self.gaps() {
            tracing::warn!("--insecure: {gap}");
        }
    }

    /// Describes each port that other machines can reach and that is missing some protection.
    fn gaps(&self) -> Vec<String> {
        let mut for_clients = Vec::new();
        if self.tls.is_none() {
            for_clients.push("TLS (--tls-dir, or --tls-cert and --tls-key)");
        }
        if !self.auth.is_enabled() {
            for_clients.push("authorization (--auth-config or --admin-key-file)");
        }
        let mut for_nodes = Vec::new();
        if !self.has_peer_tls() {
            for_nodes.push("node TLS (--join-token-file, or --peer-cert, --peer-key and --peer-ca)");
        }

        // On the API's host, the metrics and console ports would only repeat the API's problem, so leave them out of
        // the list.
        let is_api_exposed = is_exposed(self.listen);
        let metrics = if is_api_exposed || self.metrics_insecure {
            None
        } else {
            self.metrics_listen
        };
        let console = if is_api_exposed {
            None
        } else {
            self.console.as_ref().map(|console| console.listen)
        };

        let ports = [
            ("API", Some(self.listen), &for_clients),
            ("metrics", metrics, &for_clients),
            ("console", console, &for_clients),
            ("internal", Some(self.internal_listen), &for_nodes),
        ];
        let gap = |(port, address, missing): (&str, Option<SocketAddr>, &Vec<&str>)| {
            let address = address.filter(|address| is_exposed(*address) && !missing.is_empty())?;
            Some(format!(
                "the {port} address {address} is reachable from other machines, but is missing {}",
                missing.join(" and ")
            ))
        };
        ports.into_iter().filter_map(gap).collect()
    }
}

/// Returns whether other machines can reach a listen address.
pub(crate) fn is_exposed(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

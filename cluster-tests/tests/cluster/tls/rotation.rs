//! Replaces the server certificate and both CAs of a secured cluster while workflows run.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::api::{self, Api};
use bristlecone_cluster_tests::secure::{Certs, TlsClient};
use bristlecone_cluster_tests::wait::{TIMEOUT, until};
use bristlecone_cluster_tests::worker::Worker;
use bristlecone_tier::tier;

use super::wait_until_served;

const QUEUE: &str = "rotation";

/// Publishes the node's files as Kubernetes does: each is a link through `..data`, which is swapped atomically.
fn publish(certs: &Certs, version: &str, cert: &str, key: &str, client_cas: &str) {
    fs::create_dir(certs.path(version)).expect("create the directory");
    let link = |target: &str, name: &str| {
        symlink(target, certs.path("..link")).expect("create the link");
        fs::rename(certs.path("..link"), certs.path(name)).expect("move the link");
    };
    let files = [("server.crt", cert), ("server.key", key), ("client-ca.crt", client_cas)];
    for (name, text) in files {
        fs::write(certs.dir.join(version).join(name), text).expect("write the file");
    }
    link(version, "..data");
    for (name, _) in files {
        link(&format!("..data/{name}"), name);
    }
}

#[tier(long, needs(go_sdk))]
async fn rotating_certificates_and_cas_under_load_fails_no_workflow() {
    let mut cluster = Cluster::secured("tls-rotation", 3);
    let old = cluster.certs().clone();
    let addresses = cluster.addresses();
    let new = Certs::init(old.dir.join("new"));
    let old_cert = old.read("server.crt");
    let old_key = old.read("server.key");
    let old_ca = old.read("client-ca.crt");
    let new_cert = new.read("server.crt");
    let new_key = new.read("server.key");
    let new_ca = new.read("client-ca.crt");
    let both_cas = format!("{old_ca}{new_ca}");
    publish(&old, "v1", &old_cert, &old_key, &old_ca);
    fs::write(old.path("ca.crt"), old.read("ca.crt") + &new.read("ca.crt")).expect("clients trust both CAs");
    cluster.start_all();
    cluster.wait_healthy().await;
    let logs: Vec<_> = cluster.running_nodes().map(|node| node.log_path()).collect();
    let worker = Worker::start(&addresses[0], QUEUE).await;
    let first_client = Api::once(&addresses[0]);
    until("a first call", || first_client.namespace_id()).await;

    let started = Cell::new(0u32);
    let completed = Cell::new(0u32);
    let is_done = Cell::new(false);
    let load = async |lane: usize| {
        let address = std::slice::from_ref(&addresses[lane]);
        while !is_done.get() {
            let number = started.replace(started.get() + 1);
            // Each workflow has a new connection, so that handshakes happen at every stage.
            let api = Api::new(address);
            let id = format!("rotation-{number}");
            let run = api.start(&id, "Doubles", QUEUE, &1, &id).await.expect("started");
            api.signal(&id, "add", &number, &id).await.expect("signaled");
            let closing = api.closed(&id, &run).await.expect("closed");
            assert_eq!(api::result::<Vec<u32>>(&closing).expect("completed"), [number * 2]);
            completed.set(completed.get() + 1);
        }
    };
    let progress = async || {
        let target = completed.get() + 6;
        until("more workflows", || async {
            (completed.get() >= target).then_some(()).ok_or(())
        })
        .await;
    };
    let all_serve = async |client: &TlsClient, cert: &str| {
        for address in &addresses {
            wait_until_served(client, address, cert).await;
        }
        progress().await;
    };
    let rotate = async {
        // The certificate arrives before its key.
        publish(&old, "v2", &new_cert, &old_key, &both_cas);
        for log in &logs {
            until("the mismatch to be logged", || async {
                let log = fs::read_to_string(log).unwrap_or_default();
                log.contains("keeping the last good state: the private key")
                    .then_some(())
                    .ok_or("not logged")
            })
            .await;
        }
        all_serve(&old.anonymous(), &old_cert).await;

        publish(&old, "v3", &new_cert, &new_key, &both_cas);
        all_serve(&new.anonymous(), &new_cert).await;
        for address in &addresses {
            new.client("admin").register(address);
        }
        // Lanes that still use the old certificate finish their workflow before it is revoked.
        is_done.set(true);
    };
    tokio::join!(load(0), load(1), load(2), rotate);

    let successor = Worker::start(&addresses[1], QUEUE).await;
    is_done.set(false);
    let revoke = async {
        worker.stop().await;
        first_client
            .clone()
            .with_timeouts(Duration::from_secs(5), TIMEOUT)
            .namespace_id()
            .await
            .expect("open");
        publish(&old, "v4", &new_cert, &new_key, &new_ca);
        until("the old client to be rejected", || async {
            let rejected = first_client.namespace_id().await.err();
            rejected
                .filter(|status| format!("{status:?}").contains("UnknownCA"))
                .ok_or("accepted")
        })
        .await;
        progress().await;
        is_done.set(true);
    };
    tokio::join!(load(0), load(1), load(2), revoke);
    successor.stop().await;
    cluster.assert_no_node_exited();
}

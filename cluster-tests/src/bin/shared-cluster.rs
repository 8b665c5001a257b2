//! Runs the cluster that the tests of the class `shared` use.
//!
//! # Contract
//! Prints the value for `BRISTLECONE_SHARED_CLUSTER` as one line once the cluster is healthy. When its standard input
//! is closed, it kills the nodes and deletes their data. If a node has exited by then, it fails and keeps the data.

use std::io;

use bristlecone_cluster_tests::Cluster;
use bristlecone_cluster_tests::shared::NODES;

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let mut cluster = Cluster::start("shared", NODES).await;
    println!("{}", cluster.addresses().join(","));
    io::copy(&mut io::stdin(), &mut io::sink())?;
    cluster.assert_no_node_exited();
    Ok(())
}

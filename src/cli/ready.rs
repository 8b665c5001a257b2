//! `bristlecone ready`: checks that the node on this machine serves clients. It is the image's health check.

use std::time::Duration;

use anyhow::bail;
use bristlecone_proto::admin::ClusterStatusRequest;
use bristlecone_proto::grpc::AdminServiceClient;
use tonic::Code;

use crate::Outcome;
use crate::cluster::client::is_ready;
use crate::connection::ConnectionFlags;
use crate::output::print_line;

const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let (address, connector) = args.connection.resolve_probe()?;
    if let Err(error) = connector.check(&address).await {
        bail!("the node at {address} is not ready: {error}");
    }
    let channel = connector.channel(&address, Some(TIMEOUT))?;
    if is_ready(channel.clone()).await {
        print_line("ready");
        return Ok(Outcome::Done);
    }

    // A node that is still starting or waiting gives its reason to any caller. One that has started would audit a
    // denied call at every probe, so use the node's key where its certificate can be verified.
    let channel = match args.connection.resolve(&[]) {
        Ok(local) if local.addresses == [address.as_str()] && local.connector.tls.is_some() => {
            local.connector.channel(&address, Some(TIMEOUT))?
        }
        Ok(_) | Err(_) => channel,
    };
    let status = AdminServiceClient::new(channel)
        .cluster_status(ClusterStatusRequest::default())
        .await;
    match status {
        Err(status) if status.code() == Code::Unavailable => bail!("the node is not ready: {}", status.message()),
        Ok(_) | Err(_) => bail!("the node is not ready; see `bristlecone cluster health`"),
    }
}

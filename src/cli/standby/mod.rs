//! `bristlecone standby`: inspects and promotes a standby, whose nodes continuously restore the backups of another
//! cluster, the primary.

mod promote;
mod status;

use bristlecone_proto::backup::PromotedCluster;
use serde_json::{Value, json};

use super::Outcome;
use super::cluster::client::Target;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show each node's restore point and lag, and any problems.
    ///
    /// Exits with code 2 if there are problems.
    Status(Target),
    /// Turn the standby into a cluster, at its newest restore point.
    ///
    /// A promoted standby can never follow the primary again. The promotion does not stop the primary, and the new
    /// cluster runs no workflows until `cluster resume`. The command needs a majority of the standby's nodes, and is
    /// safe to repeat.
    Promote(promote::Args),
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    super::serve::block_on(async {
        match command {
            Command::Status(target) => status::run(target).await,
            Command::Promote(args) => promote::run(args).await,
        }
    })
}

/// Describes the outcome of a promotion, and the next step.
fn cluster_text(cluster: &PromotedCluster, target: &Target) -> String {
    let restore = cluster.restore.clone().unwrap_or_default();
    let id = &cluster.cluster_id;
    let source = &restore.source_cluster_id;
    let time = restore.point_time.unwrap_or_default();
    let content = match restore.read_only_since {
        Some(since) => {
            format!("It has every write, unless the primary was resumed after it became read-only at {since}")
        }
        None => format!("It has the writes that were acknowledged before {time}"),
    };
    // Include the address, because with two sites the default address may belong to the other site.
    let resume = format!("bristlecone cluster resume{}", target.address_flag());
    let next = match restore.resumed {
        Some(resumed) => format!("It was resumed at {resumed}."),
        None if restore.is_clone => format!("It is a clone, and is held. Next:\n  {resume}"),
        None => format!("It is held. Start its workers, and then:\n  {resume} --take-over {source}"),
    };
    format!(
        "cluster {id} was created from point {} of cluster {source}\n{content}.\n{next}",
        restore.point_id
    )
}

fn cluster_json(cluster: &PromotedCluster) -> Value {
    let restore = cluster.restore.clone().unwrap_or_default();
    json!({
        "cluster_id": cluster.cluster_id,
        "source_cluster_id": restore.source_cluster_id,
        "point": restore.point_id,
        "time": restore.point_time.map(|time| time.to_string()),
        "has_every_write": restore.read_only_since.is_some(),
        "clone": restore.is_clone,
        "resumed": restore.resumed.is_some(),
        "replicas": cluster.replicas_min,
    })
}

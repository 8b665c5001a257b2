//! `bristlecone cluster configure`: shows or changes the replication factor and the placement settings.

use bristlecone_engine::metadata::placement::settings;
use bristlecone_proto::Required;
use bristlecone_proto::admin::ConfigureClusterRequest;
use bristlecone_proto::node::ConfigurePlacement;
use bristlecone_proto::record::Placement;
use serde_json::json;

use super::super::Outcome;
use super::Output;
use super::client::{Target, call_with_retries};
use super::view::period;
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of replicas per shard: 1, 3 or 5. The cluster adds or removes replicas without downtime.
    #[arg(long, value_name = "N")]
    replication_factor: Option<u32>,
    /// Prefer the nodes with this `region` label for shard leaders and task queue brokers. An empty name removes the
    /// preference.
    #[arg(long, value_name = "REGION")]
    preferred_region: Option<String>,
    /// How long a node may be unreachable before its replicas are rebuilt on other nodes, such as 30m. Must be between
    /// 5 seconds and a year.
    #[arg(long, value_parser = crate::duration::seconds, value_name = "DURATION")]
    rebuild_after: Option<u64>,
    /// Allow a replication factor of 1 although it deletes replicas, which removes all redundancy.
    #[arg(long, requires = "replication_factor")]
    force: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let seconds = args.rebuild_after.map(i64::try_from).transpose()?;
    let change = ConfigurePlacement {
        replication_factor: args.replication_factor,
        preferred_region: args.preferred_region,
        rebuild_after: seconds.map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
        force: args.force,
        ..ConfigurePlacement::default()
    };
    if change != ConfigurePlacement::default() {
        return apply(&args.target, change).await;
    }
    // With no change to make, read the settings from the status, which needs no quorum and no admin role.
    let status = args.target.status().await?;
    let cluster = status.cluster.required("ClusterStatusResponse.cluster")?;
    print_settings(args.target.output, cluster.replication_factor, &settings(&cluster));
    Ok(Outcome::Done)
}

/// Makes a change, and prints the resulting settings.
pub(super) async fn apply(target: &Target, change: ConfigurePlacement) -> anyhow::Result<Outcome> {
    let request = ConfigureClusterRequest { change: Some(change) };
    let response = call_with_retries(target, async |admin| admin.configure_cluster(request.clone()).await).await?;
    print_settings(
        target.output,
        response.replication_factor,
        &response.placement.required("ConfigureClusterResponse.placement")?,
    );
    Ok(Outcome::Done)
}

fn print_settings(output: Output, factor: u32, placement: &Placement) {
    let rebuild_after = placement.rebuild_after.unwrap_or_default().seconds;
    match output {
        Output::Json => print_json(&json!({
            "replication_factor": factor,
            "preferred_region": placement.preferred_region,
            "rebuild_after_seconds": rebuild_after,
            "frozen": placement.is_frozen,
        })),
        Output::Table => print_line(format_args!(
            "replication factor: {factor}\npreferred region: {}\nrebuild after: {}\nplacement: {}",
            if placement.preferred_region.is_empty() {
                "none"
            } else {
                placement.preferred_region.as_str()
            },
            period(rebuild_after),
            if placement.is_frozen { "frozen" } else { "automatic" },
        )),
    }
}

//! `bristlecone shard split`: splits one shard in the middle.

use std::time::Duration;

use bristlecone_proto::Required;
use bristlecone_proto::admin::SplitShardRequest;
use bristlecone_proto::record::Shard;
use serde_json::json;

use super::find_shard;
use crate::Outcome;
use crate::cluster::Output;
use crate::cluster::client::{Target, status, wait_with_retries, with_deadline};
use crate::cluster::view::slots;
use crate::output::{print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Shard id, as shown by `shard list`.
    shard: u64,
    /// How long to wait. A split that has begun continues after a timeout.
    #[arg(long, default_value = "1m", value_name = "DURATION", value_parser = crate::duration::timeout)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let mut admin = args.target.connect(args.timeout).await?;
    // Send the shard's generation, which each split increments, so that a retry does not split the shard a second time.
    let generation = Some(find_shard(&status(&mut admin).await?, args.shard)?.generation);
    let request = SplitShardRequest {
        group_id: args.shard,
        generation,
    };
    let split = async |time| admin.split_shard(with_deadline(request, time)).await;
    let response = wait_with_retries(args.timeout, split).await?;
    let parent = response.parent.required("SplitShardResponse.parent")?;
    let child = response.child.required("SplitShardResponse.child")?;
    match args.target.output {
        Output::Json => {
            let half = |of: &Shard| json!({ "id": of.group_id, "first_slot": of.first_slot, "end_slot": of.end_slot });
            print_json(&json!({ "parent": half(&parent), "child": half(&child) }));
        }
        Output::Table => {
            let half = |of: &Shard| {
                format!(
                    "shard {} has the slots {}",
                    of.group_id,
                    slots(of.first_slot, of.end_slot)
                )
            };
            print_line(format_args!("{}, and {}", half(&parent), half(&child)));
        }
    }
    Ok(Outcome::Done)
}

//! `bristlecone auth rotate-token-key`: replaces the key that signs task tokens and page tokens.

use std::time::Duration;

use bristlecone_proto::admin::RotateTokenKeyRequest;

use crate::cluster::Output;
use crate::cluster::client::{Target, rpc_error, with_deadline};
use crate::output::{print_json, print_line};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How long tokens that were signed with the old keys stay valid. An activity or Nexus operation that is still
    /// using an old token after this time cannot report its result.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = crate::duration::parse)]
    keep: Duration,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Args { keep, target }: Args) -> anyhow::Result<()> {
    let keep_seconds = keep.as_secs() + u64::from(keep.subsec_nanos() > 0);
    let request = with_deadline(RotateTokenKeyRequest { keep_seconds }, TIMEOUT);
    target
        .connect(TIMEOUT)
        .await?
        .rotate_token_key(request)
        .await
        .map_err(rpc_error)?;
    match target.output {
        Output::Json => print_json(&serde_json::json!({ "keep_seconds": keep_seconds })),
        Output::Table => print_line("the token key was replaced; users of the console must sign in again"),
    }
    Ok(())
}

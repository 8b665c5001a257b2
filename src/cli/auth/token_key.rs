//! `bristlecone auth rotate-token-key`: replaces the key that signs tokens.

use std::time::Duration;

use bristlecone_machine::time::{Units, parse_duration};
use bristlecone_proto::admin::RotateTokenKeyRequest;

use crate::cli::cluster::Output;
use crate::cli::cluster::client::{Target, rpc_error, with_deadline};
use crate::cli::output::print_line;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// How long the tokens of all earlier keys stay valid at most. An activity or a Nexus operation that has started
    /// cannot report after that.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = seconds)]
    keep: u64,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(Args { keep, target }: Args) -> anyhow::Result<()> {
    let request = with_deadline(RotateTokenKeyRequest { keep_seconds: keep }, TIMEOUT);
    target.connect(TIMEOUT).await?.rotate_token_key(request).await.map_err(rpc_error)?;
    match target.output {
        Output::Json => print_line(format_args!("{:#}", serde_json::json!({ "keep_seconds": keep }))),
        Output::Table => print_line("the token key was replaced; users of the console must sign in again"),
    }
    Ok(())
}

fn seconds(text: &str) -> Result<u64, &'static str> {
    let nanos = parse_duration(text, Units::GoAndDays).and_then(|nanos| u64::try_from(nanos).ok());
    nanos.map(|nanos| nanos.div_ceil(1_000_000_000)).ok_or("expected a duration such as 0s or 7d")
}

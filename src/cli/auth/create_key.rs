//! `bristlecone auth key create`: generates an API key, and registers its digest with the cluster.

use anyhow::Context;
use bristlecone_api::auth::api_key;
use bristlecone_proto::admin::CreateApiKeyRequest;
use bristlecone_proto::time::{Units, duration, parse_duration};

use super::keys::{time, to_json};
use crate::cluster::Output;
use crate::cluster::client::{Target, call_with_retries};
use crate::output::{self, print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A name for the key, which appears in `auth key list` and in the audit log. It need not be unique.
    name: String,
    /// The key's role: read, write, admin, tasks (for workers) or metrics (for scraping metrics).
    #[arg(long, value_parser = role)]
    role: String,
    /// A namespace in which the role applies. May be repeated.
    #[arg(long, short, value_name = "NAME", required_unless_present = "cluster")]
    namespace: Vec<String>,
    /// Apply the role to the cluster and to all namespaces.
    #[arg(long, conflicts_with = "namespace")]
    cluster: bool,
    /// Time until the key expires, such as 12h or 365d [default: 90d].
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<i64>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let (id, text) = api_key::generate();
    let request = CreateApiKeyRequest {
        id,
        digest: api_key::digest(&text).to_vec().into(),
        name: args.name,
        role: args.role,
        cluster_wide: args.cluster,
        namespaces: args.namespace,
        ttl: args.ttl.map(duration),
    };
    let response = call_with_retries(&args.target, async |admin| admin.create_api_key(request.clone()).await).await?;
    let key = response
        .key
        .context("the server's response does not describe the new key")?;
    if key.created_by.is_empty() {
        output::warn("authorization is off on this node; keys are checked only with --admin-key-file or --auth-config");
    }
    match args.target.output {
        Output::Json => print_json(&to_json(&key, Some(&text))),
        Output::Table => {
            let id = &key.id;
            let expires = time(key.expires).unwrap_or_default();
            output::note(format_args!(
                "created key {id}, which expires at {expires}; it cannot be shown again"
            ));
            print_line(text);
        }
    }
    Ok(())
}

fn role(word: &str) -> Result<String, String> {
    api_key::check_role(word).map(|()| word.to_ascii_lowercase())
}

/// Parses the value of `--ttl` into nanoseconds.
fn ttl(text: &str) -> Result<i64, &'static str> {
    parse_duration(text, Units::GoAndDays).ok_or("expected a duration such as 12h or 365d")
}

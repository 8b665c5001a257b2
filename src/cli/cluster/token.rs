//! `bristlecone cluster token`: generates, creates, lists and revokes *join tokens*, the secrets with which new nodes
//! join a cluster that uses TLS between nodes.

use anyhow::ensure;
use bristlecone_base::tls::format_time;
use bristlecone_proto::Required;
use bristlecone_proto::admin::{CreateJoinTokenRequest, JoinTokenInfo, ListJoinTokensRequest, RevokeJoinTokenRequest};
use bristlecone_transport::tls::token;
use clap::Subcommand;
use serde_json::{Value, json};

use super::super::Outcome;
use super::client::{REQUEST_TIMEOUT, Target, rpc_error};
use super::view::list;
use super::{Output, table};
use crate::output::{print_json, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print a random join token for a new cluster. Needs no running cluster.
    ///
    /// Pass the token to each node with --join-token-file. Those nodes accept it until it is revoked.
    Generate,
    /// Create a token that a running cluster accepts until it expires.
    Create {
        /// How long the token is valid, such as 30m or 24h.
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = crate::duration::seconds)]
        ttl: u64,
        #[command(flatten)]
        target: Target,
    },
    /// List the valid tokens, without their secrets.
    List(Target),
    /// Invalidate a token permanently. Nodes that have joined with it are not affected.
    Revoke {
        /// The token's id, as shown by `cluster token list`.
        #[arg(value_name = "ID")]
        id: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(super) async fn run(command: Command) -> anyhow::Result<Outcome> {
    match command {
        Command::Generate => print_line(token::generate_initial()),
        Command::Create { ttl, target } => create(ttl, &target).await?,
        Command::List(target) => print_list(&target).await?,
        Command::Revoke { id, target } => revoke(id, &target).await?,
    }
    Ok(Outcome::Done)
}

async fn create(ttl_seconds: u64, target: &Target) -> anyhow::Result<()> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let response = admin
        .create_join_token(CreateJoinTokenRequest { ttl_seconds })
        .await
        .map_err(rpc_error)?;
    let response = response.into_inner();
    let info = response.info.required("CreateJoinTokenResponse.info")?;
    match target.output {
        Output::Json => print_json(&json!({ "token": response.token, "id": info.id, "expires": expiry(&info) })),
        // Print only the token, so that the output can be redirected to a file.
        Output::Table => print_line(response.token),
    }
    Ok(())
}

async fn print_list(target: &Target) -> anyhow::Result<()> {
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    let tokens = admin
        .list_join_tokens(ListJoinTokensRequest {})
        .await
        .map_err(rpc_error)?
        .into_inner()
        .tokens;
    if target.output == Output::Json {
        let row = |info: &JoinTokenInfo| json!({ "id": info.id, "expires": expiry(info), "nodes": info.node_ids });
        print_json(&tokens.iter().map(row).collect::<Value>());
        return Ok(());
    }
    let mut rows = table(&["ID", "EXPIRES", "ACCEPTED BY"]);
    for info in &tokens {
        let nodes = if info.node_ids.is_empty() {
            "all nodes".into()
        } else {
            list(&info.node_ids)
        };
        rows.add_row([info.id.clone(), expiry(info).unwrap_or_else(|| "never".into()), nodes]);
    }
    print_line(&rows);
    Ok(())
}

async fn revoke(id: String, target: &Target) -> anyhow::Result<()> {
    // Refuse a whole token here, because the server would write it to its audit log.
    ensure!(
        token::parse(&id).is_err(),
        "this is a token, not its id; see `bristlecone cluster token list`"
    );
    let mut admin = target.connect(REQUEST_TIMEOUT).await?;
    admin
        .revoke_join_token(RevokeJoinTokenRequest { id: id.clone() })
        .await
        .map_err(rpc_error)?;
    match target.output {
        Output::Json => print_json(&json!({ "id": id, "revoked": true })),
        Output::Table => print_line(format_args!("token {id} was revoked")),
    }
    Ok(())
}

fn expiry(info: &JoinTokenInfo) -> Option<String> {
    // 0 means that the token never expires.
    (info.expires != 0).then(|| format_time(info.expires))
}

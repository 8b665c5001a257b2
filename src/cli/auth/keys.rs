//! `bristlecone auth key list` and `revoke`, and the formatting of an API key, which `auth key create` uses too.

use anyhow::{Context, ensure};
use bristlecone_api::auth::api_key;
use bristlecone_base::tls::format_time;
use bristlecone_proto::admin::{ApiKeyInfo, ListApiKeysRequest, RevokeApiKeyRequest};
use prost_types::Timestamp;
use serde_json::{Value, json};

use crate::cluster::client::{Target, call_with_retries};
use crate::cluster::{Output, table};
use crate::output::{self, print_json, print_line};

#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// The key's id, as shown by `auth key list`, or the whole key.
    key: String,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn list(target: Target) -> anyhow::Result<()> {
    let keys = call_with_retries(&target, async |admin| admin.list_api_keys(ListApiKeysRequest {}).await)
        .await?
        .keys;
    if target.output == Output::Json {
        print_json(&keys.iter().map(|key| to_json(key, None)).collect::<Value>());
        return Ok(());
    }
    let mut rows = table(&[
        "ID",
        "NAME",
        "STATE",
        "ROLE",
        "NAMESPACES",
        "EXPIRES",
        "LAST USED",
        "CREATED BY",
    ]);
    for key in keys {
        let namespaces = if key.cluster_wide {
            "(cluster)".to_string()
        } else {
            key.namespaces.join(",")
        };
        let [expires, last_used] = [key.expires, key.last_used].map(|at| time(at).unwrap_or_default());
        let cells = [
            key.id,
            key.name,
            key.state,
            key.role,
            namespaces,
            expires,
            last_used,
            key.created_by,
        ];
        rows.add_row(cells.map(|cell| if cell.is_empty() { "-".to_string() } else { cell }));
    }
    print_line(&rows);
    Ok(())
}

pub(super) async fn revoke(RevokeArgs { key, target }: RevokeArgs) -> anyhow::Result<()> {
    let id = api_key::id_of(&key).unwrap_or(&key);
    // Check the id before sending it, so that a mistyped key, which is secret, cannot reach the audit log.
    ensure!(
        api_key::is_id(id),
        "expected a whole key, or a key id as shown by `bristlecone auth key list`"
    );
    let request = RevokeApiKeyRequest { id: id.to_string() };
    let response = call_with_retries(&target, async |admin| admin.revoke_api_key(request.clone()).await).await?;
    let key = response
        .key
        .context("the server's response does not describe the revoked key")?;
    response.notes.iter().for_each(output::warn);
    match target.output {
        Output::Json => print_json(&to_json(&key, None)),
        Output::Table => print_line(format_args!("key {} ({}) is revoked", key.id, key.name)),
    }
    Ok(())
}

/// Describes a key. `text` is the key itself, which is known only when it is created.
pub(super) fn to_json(key: &ApiKeyInfo, text: Option<&str>) -> Value {
    let mut described = json!({
        "id": key.id,
        "name": key.name,
        "state": key.state,
        "role": key.role,
        "cluster": key.cluster_wide,
        "namespaces": key.namespaces,
        "created": time(key.created),
        "created_by": key.created_by,
        "expires": time(key.expires),
        "revoked": time(key.revoked),
        "last_used": time(key.last_used),
    });
    if let (Some(fields), Some(text)) = (described.as_object_mut(), text) {
        fields.insert("key".to_string(), text.into());
    }
    described
}

pub(super) fn time(time: Option<Timestamp>) -> Option<String> {
    time.map(|time| format_time(time.seconds))
}

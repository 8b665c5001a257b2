//! `bristlecone auth whoami`: shows the identity and roles that the caller's credentials map to.

use bristlecone_proto::admin::{WhoAmIRequest, WhoAmIResponse};
use serde_json::json;

use crate::cluster::Output;
use crate::cluster::client::{REQUEST_TIMEOUT, Target, rpc_error};
use crate::output::{print_json, print_line};

pub(super) async fn run(target: Target) -> anyhow::Result<()> {
    let response = target
        .connect(REQUEST_TIMEOUT)
        .await?
        .who_am_i(WhoAmIRequest {})
        .await
        .map_err(rpc_error)?;
    let WhoAmIResponse {
        authenticated,
        method,
        subject,
        permissions,
    } = response.into_inner();
    match target.output {
        Output::Json => print_json(&json!({
            "authenticated": authenticated,
            "method": method,
            "subject": subject,
            "permissions": permissions,
        })),
        Output::Table if !authenticated => print_line("not authenticated: this node does not check credentials"),
        Output::Table => {
            let permissions = if permissions.is_empty() {
                "none".to_string()
            } else {
                permissions.join(", ")
            };
            print_line(format_args!(
                "Method:       {method}\nSubject:      {subject}\nPermissions:  {permissions}"
            ));
        }
    }
    Ok(())
}

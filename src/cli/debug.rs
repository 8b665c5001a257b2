//! `bristlecone debug`: diagnostic commands for developers.

use bristlecone_api::frontend::{RpcStatus, rpc_table};
use serde_json::json;

use super::cluster::{Output, table};
use super::output::{print_json, print_line};
use super::{Outcome, kubernetes, rows};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// List the RPCs of Temporal's API and whether each is supported.
    Rpcs {
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Count the rows in each table of a stopped node's state store.
    Rows(rows::Rows),
    /// Print the --locality for a Kubernetes node, based on its topology labels. The Helm chart runs this.
    KubernetesLocality(kubernetes::Args),
}

pub(super) fn run(command: &Command) -> anyhow::Result<Outcome> {
    let output = match command {
        Command::Rows(args) => return rows::run(args),
        Command::KubernetesLocality(args) => return kubernetes::run(args),
        Command::Rpcs { output } => output,
    };
    let rpcs = rpc_table();
    match output {
        Output::Table => {
            let mut rows = table(&["RPC", "SERVED"]);
            for (name, status) in rpcs {
                let (served, missing) = support_columns(status);
                rows.add_row([
                    name,
                    if missing.is_empty() {
                        served.to_string()
                    } else {
                        format!("{served}: {missing}")
                    },
                ]);
            }
            print_line(&rows);
        }
        Output::Json => {
            let row = |(name, status): &(String, RpcStatus)| {
                let (served, missing) = support_columns(*status);
                json!({ "name": name, "served": served, "missing": missing })
            };
            print_json(&json!(rpcs.iter().map(row).collect::<Vec<_>>()));
        }
    }
    Ok(Outcome::Done)
}

/// Returns the support level of an RPC and, if it is partial, a description of the missing features.
fn support_columns(status: RpcStatus) -> (&'static str, &'static str) {
    match status {
        RpcStatus::Served => ("yes", ""),
        RpcStatus::Partly(missing) => ("partly", missing),
        RpcStatus::Off => ("off", ""),
        RpcStatus::Unimplemented => ("no", ""),
    }
}

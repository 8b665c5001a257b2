//! `bristlecone visibility verify` and `rebuild`: check the visibility index against the stored runs, and repair it.

use std::time::Duration;

use bristlecone_proto::Required;
use bristlecone_proto::admin::CheckVisibilityRequest;
use bristlecone_proto::node::VisibilityFaults;
use bristlecone_storage::state::keys::SLOTS;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use super::Outcome;
use super::cluster::client::{Target, rpc_error, with_deadline};
use super::cluster::{Output, table};
use super::output::{print_json, print_line};

/// Timeout for one request, which checks a range of slots.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Compare the visibility index with the stored runs, without changing anything.
    Verify(Args),
    /// Compare the visibility index with the stored runs, and repair any differences.
    Rebuild(Args),
}

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Limit the command to this namespace [default: all namespaces].
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(command: Command) -> anyhow::Result<Outcome> {
    let (args, rebuild) = match command {
        Command::Verify(args) => (args, false),
        Command::Rebuild(args) => (args, true),
    };
    super::serve::block_on(check(args, rebuild))
}

async fn check(args: Args, rebuild: bool) -> anyhow::Result<Outcome> {
    let bar = ProgressBar::new(SLOTS.into()).with_style(ProgressStyle::with_template("{bar:40} {pos}/{len} slots")?);
    let mut found = VisibilityFaults::default();
    let mut left = VisibilityFaults::default();
    let mut slot = 0;
    let mut unfinished = Vec::new();
    while slot < u32::from(SLOTS) || !unfinished.is_empty() {
        // A check can outlast the maximum age of a connection, and the client fails the first call after the server's
        // GOAWAY. So open a new connection for each request.
        let mut admin = args.target.connect(CHECK_TIMEOUT).await?;
        let namespace = args.namespace.clone().unwrap_or_default();
        let request = with_deadline(
            CheckVisibilityRequest {
                namespace,
                slot,
                rebuild,
                unfinished,
            },
            CHECK_TIMEOUT,
        );
        let checked = admin.check_visibility(request).await.map_err(rpc_error)?.into_inner();
        anyhow::ensure!(
            !checked.slots.is_empty(),
            "the check made no progress at slot {slot}; run the command again"
        );
        slot = checked.next_slot;
        unfinished = checked.unfinished;
        for check in checked.slots {
            add(&mut found, &check.found.required("VisibilityReport.found")?);
            add(&mut left, &check.left.required("VisibilityReport.left")?);
        }
        bar.set_position(slot.into());
    }
    bar.finish_and_clear();
    print(args.target.output, rebuild, &found, &left);
    Ok(if kinds(&left).iter().all(|(_, runs)| *runs == 0) {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    })
}

fn add(sum: &mut VisibilityFaults, more: &VisibilityFaults) {
    sum.checked += more.checked;
    sum.missing += more.missing;
    sum.different += more.different;
    sum.superfluous += more.superfluous;
    sum.unindexed += more.unindexed;
    sum.misindexed += more.misindexed;
    sum.miscounted += more.miscounted;
    sum.unreadable += more.unreadable;
}

fn kinds(faults: &VisibilityFaults) -> [(&'static str, u64); 7] {
    [
        ("missing", faults.missing),
        ("different", faults.different),
        ("superfluous", faults.superfluous),
        ("unindexed", faults.unindexed),
        ("misindexed", faults.misindexed),
        ("miscounted", faults.miscounted),
        ("unreadable", faults.unreadable),
    ]
}

fn print(output: Output, rebuild: bool, found: &VisibilityFaults, left: &VisibilityFaults) {
    let object =
        |faults: &VisibilityFaults| -> Value { kinds(faults).into_iter().map(|(k, n)| (k, json!(n))).collect() };
    match output {
        Output::Json => {
            let shown = match rebuild {
                true => json!({ "checked": found.checked, "found": object(found), "left": object(left) }),
                false => json!({ "checked": found.checked, "found": object(found) }),
            };
            print_json(&shown);
        }
        Output::Table => {
            let mut rows = table(if rebuild {
                &["RECORDS", "FOUND", "REMAINING"]
            } else {
                &["RECORDS", "FOUND"]
            });
            rows.add_row(["checked".to_owned(), found.checked.to_string()]);
            for ((kind, found), (_, left)) in kinds(found).into_iter().zip(kinds(left)) {
                let mut row = vec![kind.to_owned(), found.to_string()];
                row.extend(rebuild.then(|| left.to_string()));
                rows.add_row(row);
            }
            print_line(&rows);
        }
    }
}

//! `bristlecone cluster resume`: lets a held, restored or promoted cluster run workflows. After a restore or a
//! promotion, it first checks that the *source*, the cluster whose backup was used, is no longer running.

use std::time::Duration;

use anyhow::ensure;
use bristlecone_engine::metadata::hold::HoldKind;
use bristlecone_proto::admin::ResumeClusterRequest;
use bristlecone_proto::record::Restore;
use futures::future::join_all;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::super::Outcome;
use super::Output;
use super::client::{self, Admin, Target, rpc_error, with_deadline};
use crate::output::{self, print_json, print_line};

/// The call's timeout. It allows for the server to count expired runs, to watch whether the source still stores
/// backups, and to check the backup store.
const RESUME_TIMEOUT: Duration = Duration::from_secs(120);
/// A node of the source that does not respond in this time counts as stopped.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Permanently stop the old cluster with this id, and run its workflows here. The old cluster is the one whose
    /// backup was restored or promoted. It stops as soon as it can read its backup store.
    ///
    /// With --force, ID may also be a cluster that has since taken over from the old cluster or from this cluster. The
    /// work done in that cluster is discarded.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    take_over: Option<String>,
    /// Resume a restored cluster without telling the old cluster to stop.
    #[arg(long, conflicts_with = "take_over")]
    no_take_over: bool,
    /// Resume even if another cluster may still be running the same workflows. Their activities could then run twice.
    #[arg(long)]
    force: bool,
    /// Resume even though closed runs have passed their retention since the restore point or during the hold. Those
    /// runs are then deleted permanently.
    #[arg(long)]
    delete_expired: bool,
    /// Let a clone deliver callbacks, call external Nexus endpoints, and store backups in the same place as the
    /// original cluster. This also works on a clone that is already running. It cannot be undone.
    #[arg(long)]
    allow_outbound: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let Args {
        take_over,
        no_take_over,
        force,
        delete_expired,
        allow_outbound,
        target,
    } = args;
    let replaced = take_over.unwrap_or_default();
    let mut admin = target.connect(RESUME_TIMEOUT).await?;
    let restore = client::status(&mut admin)
        .await?
        .cluster
        .and_then(|cluster| cluster.restore);
    let restored = restore.filter(|restore| restore.resumed.is_none() && !restore.is_clone);
    if !force && let Some(restore) = &restored {
        check_source_nodes(&target, restore).await?;
    }

    let request = ResumeClusterRequest {
        force,
        allow_outbound,
        delete_expired,
        take_over: replaced.clone(),
        no_take_over,
    };
    let request = with_deadline(request, RESUME_TIMEOUT);
    let response = admin.resume_cluster(request).await.map_err(rpc_error)?.into_inner();
    for note in &response.notes {
        output::warn(note);
    }

    let backups = Some(&response.backup_destination).filter(|uri| !uri.is_empty());
    if target.output == Output::Json {
        print_json(&json!({
            "was_held": response.was_held,
            "restored": response.restore.is_some(),
            "backups_continue_to": backups,
            "takeover_recorded": response.is_takeover_recorded,
        }));
        return Ok(Outcome::Done);
    }
    print_line(if response.was_held {
        "the cluster was resumed"
    } else {
        "the cluster is not held"
    });
    if response.is_takeover_recorded {
        print_line(format_args!(
            "The takeover is recorded: cluster {replaced} stops running workflows as soon as it reads its backup \
             store."
        ));
    }
    match response.restore.filter(|restore| restore.is_clone) {
        Some(clone) if clone.allows_outbound => print_line("This clone makes outbound calls."),
        Some(_) => print_line("This clone makes no outbound calls until you pass --allow-outbound."),
        None if restored.is_some() && backups.is_none() => {
            print_line("No backup schedule was continued; `bristlecone backup schedule` shows and sets it.");
        }
        None => {}
    }
    if let Some(uri) = backups {
        print_line(format_args!(
            "Scheduled backups continue to {uri}, under this cluster's new id."
        ));
    }
    Ok(Outcome::Done)
}

/// Fails if a node of the source responds, unless it was read-only before the restore point was taken. The server looks
/// for new restore points, but a source that is idle or has lost one group's quorum stores none. This check runs in the
/// CLI, because only the operator has credentials for the source's nodes.
async fn check_source_nodes(target: &Target, restore: &Restore) -> anyhow::Result<()> {
    let connection = target.resolve()?;
    let source = &restore.source_cluster_id;
    let ask = async |address: &String| {
        let mut admin = Admin::new(connection.connector.channel(address, Some(SOURCE_TIMEOUT)).ok()?);
        let status = timeout(SOURCE_TIMEOUT, client::status(&mut admin)).await.ok()?;
        // The old cluster may have its own CA and keys, so a failed call does not prove that it has stopped. Warn if
        // its address still accepts connections.
        if let Err(error) = &status
            && matches!(timeout(SOURCE_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
        {
            output::warn(format_args!(
                "cluster {source} may be running: {address} accepts connections, but the server there could not be \
                 identified: {error}"
            ));
        }
        let status = status.ok()?;
        // A node that has seen a takeover record runs no workflows, so it counts as stopped.
        if status.replaced_by.is_some() {
            return None;
        }
        let cluster = status.cluster?;
        // Compare the ids, because the new cluster may have reused the old cluster's addresses.
        (cluster.cluster_id == *source).then(|| (address.clone(), cluster))
    };

    let (read_only, running): (Vec<_>, Vec<_>) = (join_all(restore.source_addresses.iter().map(ask)).await)
        .into_iter()
        .flatten()
        .partition(|(_, cluster)| HoldKind::of(cluster) == Some(HoldKind::ReadOnly));
    ensure!(
        running.is_empty(),
        "cluster {source}, from which this cluster was restored, is still running at {}. Both would run the same \
         workflows. Stop the old cluster permanently and repeat the command, or pass --force",
        running
            .into_iter()
            .map(|(address, _)| address)
            .collect::<Vec<_>>()
            .join(", ")
    );
    ensure!(
        read_only
            .iter()
            .all(|(_, cluster)| cluster.hold.and_then(|hold| hold.since) == restore.read_only_since),
        "cluster {source} accepted writes after point {}, from which this cluster was restored. Run `bristlecone \
         backup run` on the old cluster, and start over from the new backup with a restore or a new standby. Or pass \
         --force to lose those writes",
        restore.point_id
    );
    Ok(())
}

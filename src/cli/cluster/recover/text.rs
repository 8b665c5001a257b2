//! The output of `cluster recover`: the state of each shard, advice, and the commands to run next.

use bristlecone_backup::{PointRef, format_time};
use bristlecone_engine::metadata::META_GROUP;
use bristlecone_node::recovery::survivors::{Corrections, Finding, GroupReport, Problem, Report};
use bristlecone_storage::state::keys::Slot;

use super::Args;
use crate::cluster::table;
use crate::output::quoted;

/// The most workflows that the table shows.
const FINDINGS_SHOWN: usize = 20;

/// Describes what is recovered and what may be lost.
pub(super) fn report(report: &Report) -> String {
    let mut parts = vec![format!("Cluster {}", report.cluster_id), groups(report)];
    parts.extend(report.warnings.iter().map(|warning| format!("Warning: {warning}")));
    parts.push(if report.is_complete() {
        "These disks hold every acknowledged write.".to_string()
    } else {
        "Acknowledged writes may be lost: any that the missing nodes made after a group's LAST WRITE.".to_string()
    });
    let lost = report.groups.iter().filter(|group| !group.lost_slots.is_empty());
    parts.extend(lost.map(|group| {
        let slots = ranges(&group.lost_slots);
        format!(
            "No disk has slots {slots} of shard {}. All workflows in them are lost.",
            group.group_id
        )
    }));
    parts.extend(corrections(&report.corrections));
    parts.join("\n\n")
}

/// Returns any safer alternatives, and the command that writes the recovered data.
pub(super) fn dry_run(args: &Args, report: &Report) -> String {
    let to = args.to.as_ref().map_or_else(|| "recovered".to_string(), quoted);
    let accept = if report.lost_slots() > 0 {
        " --accept-lost-slots"
    } else {
        ""
    };
    format!(
        "\n{}This was a dry run, and nothing was written. To recover from these disks:\n  \
         {} --to {to}{accept} --confirm",
        advice(args, report)
            .iter()
            .flat_map(|line| [line.as_str(), "\n\n"])
            .collect::<String>(),
        command(args),
    )
}

/// Returns the commands that start a new cluster from the written point.
pub(super) fn next_steps(args: &Args, point: &PointRef) -> String {
    let from = args.to.as_ref().map_or_default(quoted);
    let old = args
        .data_dir
        .first()
        .map_or_default(|dir| dir.components().as_path().display().to_string());
    let new = quoted(format_args!("{old}-new"));
    format!(
        "\nWrote restore point {}. The surviving disks are unchanged.\n\n\
         Make sure that no node of the old cluster runs again. Then:\n\
         1. Restore into an empty directory:\n  \
         bristlecone backup restore --from {from} --data-dir {new}{}\n\
         2. Start the first node, with its usual flags in addition, but without --join:\n  \
         bristlecone start --data-dir {new} --bootstrap\n\
         3. Start the other nodes with empty directories and --join.\n\
         4. Check the workflows that are listed above, restart all workers, and let the cluster run:\n  \
         bristlecone cluster take-over",
        point.id,
        key_flag(args),
    )
}

fn groups(report: &Report) -> String {
    let mut rows = table(&[
        "GROUP",
        "SLOTS",
        "SOURCE",
        "LAST WRITE",
        "UNCOMMITTED",
        "VOTERS",
        "ACKNOWLEDGED WRITES",
    ]);
    for group in &report.groups {
        let name = if group.group_id == META_GROUP {
            "metadata".to_string()
        } else {
            group.group_id.to_string()
        };
        for source in &group.sources {
            rows.add_row([
                name.clone(),
                slots(group, source.slots),
                source
                    .data_dir
                    .as_ref()
                    .map_or_else(|| "backup".to_string(), |dir| dir.display().to_string()),
                if source.last_write == 0 {
                    "never".to_string()
                } else {
                    format_time(source.last_write)
                },
                source.uncommitted_entries.to_string(),
                if group.voters == 0 {
                    "-".to_string()
                } else {
                    format!("{} of {}", group.surviving_voters, group.voters)
                },
                if source.is_complete {
                    "all present"
                } else {
                    "may be missing"
                }
                .to_string(),
            ]);
        }
        if !group.lost_slots.is_empty() {
            rows.add_row([
                name.as_str(),
                &slots(group, group.lost_slots.len()),
                "none",
                "-",
                "-",
                "-",
                "lost",
            ]);
        }
    }
    rows.trim_fmt()
}

/// Describes `count` of a group's slots.
fn slots(group: &GroupReport, count: usize) -> String {
    let all = format!("{}-{}", group.first_slot, group.end_slot - 1);
    match group.group_id {
        META_GROUP => "-".to_string(),
        _ if count == (group.first_slot..group.end_slot).len() => all,
        _ => format!("{count} of {all}"),
    }
}

/// Formats sorted slots, such as `3, 7-9`.
fn ranges(slots: &[Slot]) -> String {
    let runs = slots
        .chunk_by(|slot, next| slot + 1 == *next)
        .filter_map(|run| match run {
            [only] => Some(only.to_string()),
            [first, .., last] => Some(format!("{first}-{last}")),
            [] => None,
        });
    runs.collect::<Vec<_>>().join(", ")
}

fn corrections(corrections: &Corrections) -> Vec<String> {
    let describe =
        |name| format!("A namespace has workflows, but is missing from the metadata. It is recovered as {name}.");
    let mut parts: Vec<String> = corrections.namespaces.iter().map(describe).collect();
    if corrections.workflows.is_empty() {
        parts.push("No mismatch between workflows was found.".to_string());
        return parts;
    }
    let mut rows = table(&["NAMESPACE", "WORKFLOW", "MISMATCH"]);
    for finding in corrections.workflows.iter().take(FINDINGS_SHOWN) {
        let cells = [&finding.namespace, &finding.workflow_id, &mismatch(finding)];
        // Ids come from clients, so escape them to keep control characters from reaching the terminal.
        rows.add_row(cells.map(|cell| cell.escape_debug().to_string()));
    }
    parts.push(format!("Workflows that do not match each other:\n{}", rows.trim_fmt()));
    let more = corrections.workflows.len().saturating_sub(FINDINGS_SHOWN) as u64 + corrections.omitted;
    parts.extend((more > 0).then(|| format!("There are {more} more; use --output json to list them.")));
    parts
}

fn mismatch(finding: &Finding) -> String {
    let other = &finding.other;
    match finding.problem {
        Problem::Unreadable => "could not be checked, because rows cannot be decoded".to_string(),
        Problem::ChildLost => format!("its child {other} is lost; if it still waits, it will get a failure"),
        Problem::ScheduledRunLost => format!("is a schedule, and its workflow {other} is lost"),
        Problem::SignalLost => format!("has signalled {other}, which is lost"),
        Problem::NexusOperationMayHang => format!("may never get the outcome of its Nexus operation on {other}"),
        Problem::Orphaned => format!("its parent {other} does not wait for it, and may start it again"),
        Problem::SignalMayRepeat => format!("may receive a signal from {other} a second time"),
        Problem::OrphanTerminated => format!("had not run, and is terminated so that {other} can start it again"),
        Problem::SignalResent => format!("lost a signal from {other}, which will be sent again"),
        Problem::CancellationResent => format!("lost a cancellation from {other}, which will be sent again"),
    }
}

fn advice(args: &Args, report: &Report) -> Vec<String> {
    if report.has_quorum() {
        let advice = "Recommended: do not recover. These nodes are a majority of every group, so start them as they \
                      are, and replace the others (docs/operate/disaster-recovery.md).";
        return vec![advice.to_string()];
    }
    if report.is_complete() {
        return Vec::new();
    }
    let wait = "If a missing node can come back with its disk, wait for it instead: nothing is lost that way.";
    let mut advice = vec![wait.to_string()];
    if args.from.is_none()
        && let Some(backup) = &report.backup
    {
        advice.push(format!(
            "Recommended: add the backups, which reach at least {}. They only fill in what is missing from \
             these disks, whereas restoring them would discard every later write:\n  {} --from {}",
            format_time(backup.time),
            command(args),
            quoted(&backup.uri)
        ));
    }
    advice
}

/// Returns the command of a dry run with the same sources.
fn command(args: &Args) -> String {
    let mut words = vec!["bristlecone cluster recover".to_string()];
    words.extend(
        args.data_dir
            .iter()
            .map(|dir| format!("--data-dir {}", quoted(dir.display()))),
    );
    words.extend(args.from.iter().map(|uri| format!("--from {}", quoted(uri))));
    words.extend(args.point.iter().map(|id| format!("--point {}", quoted(id))));
    words.extend(
        args.temp_dir
            .iter()
            .map(|dir| format!("--temp-dir {}", quoted(dir.display()))),
    );
    words.join(" ") + &key_flag(args)
}

fn key_flag(args: &Args) -> String {
    args.key_file
        .as_ref()
        .map_or_default(|file| format!(" --key-file {}", quoted(file.display())))
}

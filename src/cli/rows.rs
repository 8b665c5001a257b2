//! `bristlecone debug rows`: counts the rows in each table of a stopped node's state store.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use bristlecone_node::DataDir;
use bristlecone_proto::FeatureLevels;
use bristlecone_storage::state::keys::{EntityRow, Key};
use bristlecone_storage::state::{Direction, KeyRange, Read, RocksOptions, RocksStore};
use bristlecone_storage::vfs::{RealVfs, Vfs};
use serde_json::json;

use super::Outcome;
use super::cluster::{Output, table};
use super::output::{print_json, print_line};

/// JSON key for the rows of runs that have no visibility record.
const ORPHANS: &str = "of runs that no listing knows";
/// JSON key for entity rows.
const ENTITIES: &str = "chains";
#[derive(Debug, clap::Args)]
pub(super) struct Rows {
    /// Data directory of a stopped node.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Count only the rows of the namespace with this id. Orphaned rows have no known namespace, and are always
    /// counted.
    #[arg(long, value_name = "ID")]
    namespace_id: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(rows: &Rows) -> anyhow::Result<Outcome> {
    let directory = rows.data_dir.join("state");
    let is_store = RealVfs.exists(&directory.join("CURRENT"))?;
    anyhow::ensure!(
        is_store,
        "{} is not a Bristlecone data directory",
        rows.data_dir.display()
    );
    DataDir::existing(Arc::new(RealVfs), &rows.data_dir).check_stored_level(FeatureLevels::SUPPORTED)?;
    // Fail only if a running node holds the lock. A read-only copy cannot be locked, and needs no lock.
    let _lock = match RealVfs
        .exists(&rows.data_dir.join("LOCK"))?
        .then(|| RealVfs.lock(&rows.data_dir))
    {
        Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => anyhow::bail!("{error}; stop the node first"),
        lock => lock,
    };
    let store = RocksStore::open_read_only(&directory, RocksOptions::small())
        .with_context(|| format!("cannot open {}", directory.display()))?;
    let counts = count(&store, rows.namespace_id.as_deref())?;
    match rows.output {
        Output::Table => {
            let mut shown = table(&["TABLE", "ROWS"]);
            for (name, count) in counts {
                let label = match name {
                    ENTITIES => "entities",
                    ORPHANS => "orphaned run rows",
                    name => name,
                };
                shown.add_row([label.to_string(), count.to_string()]);
            }
            print_line(&shown);
        }
        Output::Json => print_json(&json!(counts)),
    }
    Ok(Outcome::Done)
}

/// Counts rows by table. Run and history keys contain no namespace, so a namespace filter cannot select them. The rows
/// of runs without a visibility record (*orphans*) are therefore counted separately.
fn count(store: &(impl Read + ?Sized), namespace: Option<&str>) -> anyhow::Result<BTreeMap<&'static str, u64>> {
    let mut counts: BTreeMap<&'static str, u64> = BTreeMap::new();
    // The row count of each run in the current slot. A run's rows sort before its visibility record, so the runs that
    // remain at the end of a slot are orphans.
    let mut runs = BTreeMap::<String, u64>::new();
    let mut current_slot = 0;
    let mut orphans = 0;
    let everything = KeyRange::new(Vec::new(), vec![0xFF; 3]);
    store.scan(&everything, Direction::Forward, &mut |key, _| {
        let Ok((slot, key)) = Key::parse(key) else {
            *counts.entry("unknown").or_default() += 1;
            return ControlFlow::Continue(());
        };
        if std::mem::replace(&mut current_slot, slot) != slot {
            orphans += std::mem::take(&mut runs).into_values().sum::<u64>();
        }
        if let Key::Visibility { run, .. } = &key {
            runs.remove(&run.to_string());
        }
        if let Key::Run { run, .. } | Key::History { run, .. } = &key {
            *runs.entry(run.to_string()).or_default() += 1;
        }
        let (name, namespaces) = classify(&key);
        let wanted = namespace.is_none_or(|wanted| namespaces.iter().any(|id| id == wanted));
        if wanted {
            *counts.entry(name).or_default() += 1;
        }
        ControlFlow::Continue(())
    })?;
    counts.insert(ORPHANS, orphans + runs.into_values().sum::<u64>());
    Ok(counts)
}

/// Returns the table of a row and the namespace ids in its key.
fn classify(key: &Key<'_>) -> (&'static str, Vec<String>) {
    match key {
        Key::Entity {
            namespace,
            row: EntityRow::Receipt { namespace: sender, .. },
            ..
        } => ("receipts", vec![namespace.to_string(), sender.to_string()]),
        Key::Entity { namespace, .. } => (ENTITIES, vec![namespace.to_string()]),
        Key::Run { .. } => ("runs", Vec::new()),
        Key::History { .. } => ("history", Vec::new()),
        Key::Task { namespace, .. } => ("tasks", vec![namespace.to_string()]),
        Key::Deadline { namespace, .. } => ("deadlines", vec![namespace.to_string()]),
        Key::Outbox { namespace, .. } => ("outbox", vec![namespace.to_string()]),
        Key::Quarantine { namespace, .. } => ("quarantined", vec![namespace.to_string()]),
        Key::ArchiveDue { namespace, .. } => ("due for archival", vec![namespace.to_string()]),
        Key::Call { namespace, .. } => ("outbound calls", vec![namespace.to_string()]),
        Key::CallbackResult { namespace, .. } => ("callback results", vec![namespace.to_string()]),
        Key::Visibility { namespace, .. } => ("visibility", vec![namespace.to_string()]),
        Key::Index { namespace, .. } => ("indexes", vec![namespace.to_string()]),
        Key::RunCount { namespace, .. } => ("run counts", vec![namespace.to_string()]),
        Key::Usage { namespace, .. } => ("usage", vec![namespace.to_string()]),
        Key::Permit { namespace, .. } => ("permits", vec![namespace.to_string()]),
        Key::DirtyMarker { namespace, .. } => ("dirty markers", vec![namespace.to_string()]),
        Key::LimitOwner { namespace, .. } => ("limit owners", vec![namespace.to_string()]),
        Key::Namespace { namespace } => ("namespaces", vec![namespace.to_string()]),
        _ => ("others", Vec::new()),
    }
}

//! In a namespace that archives, every closed run that was not explicitly deleted is, byte for byte, in the
//! cluster's rows or in the archive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bristlecone_archive::{Archive, Search};
use bristlecone_objects::{ModelBlobs, Stores};
use bristlecone_proto::Message;
use bristlecone_proto::record::Visibility;
use bristlecone_query::Filter;
use bristlecone_runtime::Tasks;
use bristlecone_storage::state::keys::{self, Id, Key, slot_of};
use bristlecone_storage::state::{Direction, Limit, Read};
use bytes::Bytes;
use tokio::time::Instant;

use crate::node::SimNode;
use crate::world::World;

/// A closed run as the cluster stores it.
#[derive(Debug, PartialEq)]
pub struct ClosedRun {
    record: Visibility,
    batches: Vec<Bytes>,
}

/// Checks `runs`, which belong to the namespace that archives to `uri`. Returns how many the cluster still stores.
///
/// # Errors
/// The invariant is violated.
pub async fn check(world: &World, uri: &str, namespace_id: &str, runs: &[ClosedRun]) -> anyhow::Result<usize> {
    let mut purged = Vec::new();
    for run in runs {
        let Visibility {
            workflow_id, run_id, ..
        } = &run.record;
        let stores = |node: &Arc<SimNode>| {
            ClosedRun::read(node, namespace_id, workflow_id, run_id).is_ok_and(|found| found.as_ref() == Some(run))
        };
        if !world.nodes().iter().any(stores) {
            purged.push(run);
        }
    }
    // A copy has no faults, and gets no writes that land after the rows were read.
    let copy = ModelBlobs::new();
    for (name, body) in world.blobs.objects() {
        copy.insert(&name, body);
    }
    let archive = Archive::new(
        Stores::model(copy).open(&uri.parse()?)?,
        Tasks::single_threaded(),
        namespace_id,
    );
    let records = records(&archive).await?;
    for run in &purged {
        let id = &run.record.workflow_id;
        let batches = history(&archive, &run.record).await;
        let batches = batches.with_context(|| format!("violated: archival: the history of {id} is lost"))?;
        ensure!(
            batches == run.batches,
            "violated: archival: the archived history of {id} differs"
        );
        ensure!(
            records.contains(&run.record),
            "violated: archival: the visibility record of {id} is lost"
        );
    }
    Ok(runs.len() - purged.len())
}

impl ClosedRun {
    /// Reads a run from a node's replica. Returns `None` unless it is stored there, and closed.
    pub fn read(node: &SimNode, namespace_id: &str, workflow_id: &str, run_id: &str) -> anyhow::Result<Option<Self>> {
        let store = node.store();
        let slot = slot_of(namespace_id, workflow_id);
        let key = Key::Visibility {
            namespace: Id::new(namespace_id),
            run: Id::new(run_id),
        };
        let Some(record) = store.get(&key.encode(slot))?.map(Visibility::decode).transpose()? else {
            return Ok(None);
        };
        let all = Limit {
            rows: usize::MAX,
            bytes: usize::MAX,
        };
        let rows = store
            .page(&keys::history_rows(slot, run_id), Direction::Forward, all)?
            .rows;
        let batches = rows.into_iter().map(|(_, batch)| batch).collect();
        Ok(record.close_time.is_some().then_some(Self { record, batches }))
    }
}

async fn history(archive: &Archive, record: &Visibility) -> anyhow::Result<Vec<Bytes>> {
    let run = archive
        .find_run(&record.workflow_id, &record.run_id)
        .await?
        .context("no such run")?;
    let history = archive.open_history(&run).await?.context("no such object")?;
    let mut batches = Vec::new();
    for block in 0..history.blocks() {
        batches.extend(history.block(block).await?.into_iter().map(|batch| batch.events));
    }
    Ok(batches)
}

async fn records(archive: &Archive) -> anyhow::Result<Vec<Visibility>> {
    let filter = Arc::new(Filter::parse("", &BTreeMap::new())?);
    let until = Instant::now() + Duration::from_secs(60);
    let page = archive
        .search(Search {
            filter,
            after: None,
            rows_max: 1_000,
            until,
        })
        .await?;
    Ok(page.hits.into_iter().filter_map(|hit| hit.record.visibility).collect())
}

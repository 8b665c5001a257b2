//! Deletes runs from an archive at an operator's request.
//!
//! A records object holds the visibility records of many runs, so it has to be rewritten without the deleted runs. A
//! *tombstone* is a small object that stops a cluster from archiving a deleted run again.
//!
//! # Contract
//! A deletion can be repeated, and can run concurrently with other deletions. No step loses the record of another run.
//!
//! | Step | If the deletion is interrupted after it |
//! | --- | --- |
//! | Write a tombstone for each run | The runs can still be read, but a cluster does not upload them again |
//! | Write each records object without the runs, and read it back | Other records exist twice, which readers ignore |
//! | Delete the old records object | The runs are no longer listed |
//! | Delete the runs' own objects | The deletion is complete |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::candidates::Candidates;
use super::names::{self, RecordsName};
use super::records::RecordsObject;
use super::write::encode_records;
use super::{Archive, Error, REQUESTS_MAX, Record, Result, Run, scope, unless_missing};

/// Most objects of one workflow that a deletion lists.
const OBJECTS_MAX: usize = 1_000_000;
const TOMBSTONE: &[u8] = b"This run was deleted from the archive, and must not be archived again.\n";

/// The archived objects and records of a workflow or a run.
#[derive(Debug, Default)]
pub struct Deletion {
    /// The runs that have an object or a record, by id and close time.
    pub runs: BTreeMap<(String, i64), Run>,
    /// The number of histories.
    pub histories: usize,
    /// The number of visibility records, with their duplicates.
    pub records: usize,
    keys: Vec<String>,
}

impl Archive {
    /// Finds what deleting a run, or with `None` all runs of the workflow, would remove. If the runs have no objects of
    /// their own, this reads all records of the namespace, because those objects may have been removed by hand.
    ///
    /// # Errors
    /// The store failed, a records object is corrupt, or [`Error::Invalid`] for a malformed run id or too many runs.
    pub async fn plan_deletion(&self, workflow_id: &str, run_id: Option<&str>) -> Result<Deletion> {
        if run_id.is_some_and(|id| !names::is_safe(id)) {
            return Err(Error::Invalid("the run id is not a UUID".into()));
        }
        let dir = format!(
            "{}/{}",
            names::workflow_dir(&self.namespace_id, workflow_id),
            run_id.unwrap_or_default()
        );
        let objects = self.store.list(&dir, None, OBJECTS_MAX + 1).await?;
        if objects.len() > OBJECTS_MAX {
            return Err(Error::Invalid(format!(
                "the workflow has more than {OBJECTS_MAX} archived runs; give a run id"
            )));
        }
        let mut deletion = Deletion::default();
        for object in objects {
            if let Some((run, extension)) = names::parse_run_key(workflow_id, &object.key)
                && (matches!(extension, names::HISTORY | names::LISTED) || extension.starts_with(names::PART))
            {
                deletion.histories += usize::from(extension == names::HISTORY);
                deletion.add(run);
                deletion.keys.push(object.key);
            }
        }
        let close_times = (!deletion.runs.is_empty()).then(|| deletion.close_times());
        let mut candidates = Candidates::covering(self, close_times, scope::close_times(None)).await?;
        while let Some(batch) = next_batch(&mut candidates).await? {
            let mut reads = stream::iter(batch)
                .map(|name| self.read_records(name))
                .buffered(REQUESTS_MAX);
            while let Some((_, records)) = reads.try_next().await? {
                let is_wanted = |run: &Run| run.workflow_id == workflow_id && run_id.is_none_or(|id| id == run.run_id);
                for run in records.into_iter().map(|(run, _)| run).filter(is_wanted) {
                    deletion.records += 1;
                    deletion.add(run);
                }
            }
        }
        Ok(deletion)
    }

    /// Performs a deletion that [`Archive::plan_deletion`] of this archive returned.
    ///
    /// # Errors
    /// The store failed, or a records object is corrupt. Plan the deletion again to finish it.
    pub async fn delete(&self, deletion: &Deletion) -> Result<()> {
        self.put_tombstones(deletion).await?;
        let mut candidates = Candidates::covering(self, Some(deletion.close_times()), scope::close_times(None)).await?;
        let mut replacements = Vec::new();
        while let Some(batch) = next_batch(&mut candidates).await? {
            for name in batch {
                let is_planned =
                    async |run: &Run| Ok(deletion.runs.contains_key(&(run.run_id.clone(), run.close_time)));
                replacements.extend(self.remove_records(name, is_planned).await?);
            }
        }
        // A replacement may have brought back a record that a concurrent deletion removed. So check each replacement
        // against the tombstones.
        while let Some(name) = replacements.pop() {
            replacements.extend(
                self.remove_records(name, async |run: &Run| self.is_deleted(run).await)
                    .await?,
            );
        }
        let deletes = stream::iter(&deletion.keys).map(|key| self.store.delete(key));
        Ok(deletes.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?)
    }

    /// Writes tombstones, so that the runs of `deletion` are not written to this archive again. `deletion` may come
    /// from another archive.
    ///
    /// # Errors
    /// The store failed.
    pub async fn put_tombstones(&self, deletion: &Deletion) -> Result<()> {
        let tombstone = |run| {
            Ok((
                names::run_key(&self.namespace_id, run, names::DELETED)?,
                Bytes::from_static(TOMBSTONE),
            ))
        };
        self.put_all(deletion.runs.values().map(tombstone).collect::<Result<_>>()?)
            .await
            .map(drop)
    }

    /// Returns whether a run has a tombstone.
    ///
    /// # Errors
    /// The store failed.
    pub async fn is_deleted(&self, run: &Run) -> Result<bool> {
        // Unlike a read, a listing also works for an object in cold storage.
        let key = names::run_key(&self.namespace_id, run, names::DELETED)?;
        let dir = key.rsplit_once('/').map_or("", |(dir, _)| dir);
        Ok(self
            .store
            .list(dir, key.strip_suffix(names::DELETED), 1)
            .await?
            .iter()
            .any(|object| object.key == key))
    }

    /// Replaces a records object if `is_removed` selects any of its runs. Returns the names of the new objects.
    async fn remove_records(
        &self,
        name: RecordsName,
        is_removed: impl AsyncFn(&Run) -> Result<bool>,
    ) -> Result<Vec<RecordsName>> {
        let (types, records) = self.read_records(name.clone()).await?;
        let removed: Vec<bool> = stream::iter(&records)
            .map(|(run, _)| is_removed(run))
            .buffered(REQUESTS_MAX)
            .try_collect()
            .await?;
        if !removed.contains(&true) {
            return Ok(Vec::new());
        }
        let kept = records
            .into_iter()
            .zip(removed)
            .filter(|(_, removed)| !removed)
            .map(|((_, record), _)| record);
        let (objects, _) = encode_records(self, &types, kept.collect())?;
        let mut replacements = Vec::new();
        for (key, object) in objects {
            self.store.put(&key, object).await?;
            if !self.has_records_object(&key).await? {
                return Err(Error::corrupt(&key, "it was just written, and cannot be read back"));
            }
            replacements.extend(RecordsName::parse(&key));
        }
        self.store.delete(&name.key).await?;
        Ok(replacements)
    }

    /// Returns the search attribute types and the records of an object, or none if it is gone.
    async fn read_records(&self, name: RecordsName) -> Result<(BTreeMap<String, i32>, Vec<(Run, Record)>)> {
        let Some(object) = unless_missing(self.store.get(&name.key).await)? else {
            return Ok(Default::default());
        };
        let object = RecordsObject::parse(self, name, &object)?;
        let mut records = Vec::new();
        object.for_each(|run, record| records.push((run, record)))?;
        Ok((object.search_attributes, records))
    }
}

impl Deletion {
    fn add(&mut self, run: Run) {
        self.runs.insert((run.run_id.clone(), run.close_time), run);
    }

    fn close_times(&self) -> BTreeSet<i64> {
        self.runs.values().map(|run| run.close_time).collect()
    }
}

async fn next_batch(candidates: &mut Candidates<'_>) -> Result<Option<Vec<RecordsName>>> {
    while !candidates.is_ready() {
        candidates.list_more().await?;
    }
    Ok(candidates
        .has_listed()
        .then(|| candidates.take().0.into_iter().map(|(name, _)| name).collect()))
}

//! Writes to an archive: histories, visibility records, and the namespace's name and search attributes.
//!
//! The archiver calls these methods. A history is stored in compressed *blocks* of event batches, and a very large
//! history in several objects, called *parts*.

use std::collections::BTreeMap;

use bristlecone_proto::Message;
use bristlecone_proto::archive::header::Kind;
use bristlecone_proto::archive::{Batches, HistoryHeader, NamespaceHeader, Records, RecordsHeader};
use bristlecone_proto::record::Namespace;
use bristlecone_proto::time::UnixNanos;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use super::object::{Builder, end_of_batch};
use super::{Archive, Error, HistoryLocation, REQUESTS_MAX, Record, Result, Run, names, run_of};

/// A history's block ends at the first batch that takes it to this size. Reading a page fetches whole blocks.
const HISTORY_BLOCK_BYTES: usize = 256 << 10;
/// A records object ends at the first record that takes it to this size.
const RECORDS_BYTES: usize = 1 << 20;

/// The keys of records objects, by run id.
type ObjectKeys = BTreeMap<String, String>;

/// The progress of writing a history in parts.
#[derive(Debug, Clone)]
pub struct HistoryUpload {
    run: Run,
    /// The first event id of each part so far.
    parts: Vec<i64>,
    next_event_id: i64,
}

impl HistoryUpload {
    /// Begins at the run's first event.
    pub fn new(run: Run) -> Self {
        Self {
            run,
            parts: Vec::new(),
            next_event_id: 1,
        }
    }

    /// Returns the id of the first event that has not been written.
    pub fn next_event_id(&self) -> i64 {
        self.next_event_id
    }
}

impl Archive {
    /// Writes the namespace's name and search attributes, which readers need when there is no cluster.
    ///
    /// # Errors
    /// The store failed.
    pub async fn write_namespace(&self, namespace: &Namespace) -> Result<()> {
        let header = NamespaceHeader {
            name: namespace
                .former
                .as_ref()
                .map_or(&namespace.name, |former| &former.name)
                .clone(),
            version: namespace.version,
            search_attributes: namespace.search_attributes.clone(),
        };
        let object = Builder::new(self).finish(Kind::Namespace(header))?;
        self.store
            .put(&names::namespace_key(&self.namespace_id, namespace.version), object)
            .await?;
        Ok(())
    }

    /// Writes a closed run's history as one object, and returns its size in bytes.
    ///
    /// `batches` are all of the run's stored batches in order, each an encoded `History`. `run.close_time` must be the
    /// close time in the run's visibility record. At its peak, the call holds twice the size of the batches.
    ///
    /// # Errors
    /// The store failed, or [`Error::Invalid`] if the event ids do not count up from 1.
    pub async fn write_history(&self, run: Run, batches: Vec<Bytes>) -> Result<u64> {
        self.write_part(&mut HistoryUpload::new(run), batches, true).await
    }

    /// Like [`Archive::write_history`], for the batches from [`HistoryUpload::next_event_id`] on. The history becomes
    /// readable with its last part. Each part is complete in itself, so the parts from several attempts can be mixed.
    ///
    /// # Errors
    /// As for [`Archive::write_history`]. The upload must then be started again.
    pub async fn write_part(&self, upload: &mut HistoryUpload, batches: Vec<Bytes>, is_last: bool) -> Result<u64> {
        let archive = self.clone();
        let before = upload.clone();
        let (object, end) = self
            .tasks
            .blocking(move || encode_history(&archive, before, batches, is_last))
            .await?;
        let key = match is_last {
            true => names::run_key(&self.namespace_id, &upload.run, names::HISTORY)?,
            false => names::part_key(&self.namespace_id, &upload.run, &(upload.next_event_id..end))?,
        };
        let bytes = object.len() as u64;
        self.store.put(&key, object).await?;
        upload.parts.push(std::mem::replace(&mut upload.next_event_id, end));
        Ok(bytes)
    }

    /// Writes the visibility records of closed runs, in any order, and returns the bytes written and the key of each
    /// run id's object. `search_attributes` has the types of the namespace's custom attributes.
    ///
    /// This writes one object for each minute in which runs closed, so large calls make searches cheaper. A run whose
    /// history is not in this archive costs one more small object, by which searches find it from its workflow id.
    ///
    /// # Errors
    /// The store failed, or [`Error::Invalid`] if a record has no close time. Some records may have been written.
    pub async fn write_records(
        &self,
        search_attributes: &BTreeMap<String, i32>,
        records: Vec<Record>,
    ) -> Result<(u64, ObjectKeys)> {
        let archive = self.clone();
        let types = search_attributes.clone();
        let encode = move || {
            Ok::<_, Error>((
                encode_listed(&archive, &records)?,
                encode_records(&archive, &types, records)?,
            ))
        };
        let (listed, (records, keys)) = self.tasks.blocking(encode).await?;
        // Write the `.listed` objects first, so that every record that exists can be found by its workflow id.
        Ok((self.put_all(listed).await? + self.put_all(records).await?, keys))
    }

    pub(super) async fn put_all(&self, objects: Vec<(String, Bytes)>) -> Result<u64> {
        let bytes = objects.iter().map(|(_, object)| object.len() as u64).sum();
        let put = |(key, object): (String, Bytes)| {
            let store = self.store.clone();
            async move { store.put(&key, object).await }
        };
        stream::iter(objects)
            .map(put)
            .buffer_unordered(REQUESTS_MAX)
            .try_collect::<()>()
            .await?;
        Ok(bytes)
    }
}

/// Returns the object, and the id after that of its last event.
fn encode_history(
    archive: &Archive,
    upload: HistoryUpload,
    batches: Vec<Bytes>,
    is_last: bool,
) -> Result<(Bytes, i64)> {
    let HistoryUpload {
        run,
        parts,
        next_event_id: first,
    } = upload;
    let gap = |id| {
        Error::Invalid(format!(
            "the history of run {} cannot be read at event {id}",
            run.run_id
        ))
    };
    let mut builder = Builder::new(archive);
    let mut block = Batches::default();
    let mut block_bytes = 0;
    let mut block_id = first;
    let mut last_batch_id = 0;
    let mut next_event_id = first;
    let mut batches = batches.into_iter().peekable();
    while let Some(batch) = batches.next() {
        last_batch_id = next_event_id;
        next_event_id = end_of_batch(&batch, last_batch_id).ok_or_else(|| gap(last_batch_id))?;
        block_bytes += batch.len();
        block.batches.push(batch);
        if block_bytes >= HISTORY_BLOCK_BYTES || batches.peek().is_none() {
            builder.push(&std::mem::take(&mut block), block_id)?;
            block_bytes = 0;
            block_id = next_event_id;
        }
    }
    if last_batch_id == 0 {
        return Err(gap(first));
    }
    let header = HistoryHeader {
        run: Some(run),
        next_event_id,
        last_batch_id,
        parts: Vec::new(),
    };
    let kind = if is_last {
        Kind::History(HistoryHeader { parts, ..header })
    } else {
        Kind::Part(header)
    };
    Ok((builder.finish(kind)?, next_event_id))
}

fn encode_listed(archive: &Archive, records: &[Record]) -> Result<Vec<(String, Bytes)>> {
    let without_history = records
        .iter()
        .filter(|record| record.history() != HistoryLocation::Here);
    let encode = |run: Run| -> Result<(String, Bytes)> {
        let key = names::run_key(&archive.namespace_id, &run, names::LISTED)?;
        Ok((key, Builder::new(archive).finish(Kind::Listed(run))?))
    };
    without_history.filter_map(run_of).map(encode).collect()
}

pub(super) fn encode_records(
    archive: &Archive,
    search_attributes: &BTreeMap<String, i32>,
    records: Vec<Record>,
) -> Result<(Vec<(String, Bytes)>, ObjectKeys)> {
    let mut sorted: BTreeMap<(UnixNanos, String), Record> = BTreeMap::new();
    for record in records {
        let run = run_of(&record).filter(|run| run.close_time >= 0);
        let run =
            run.ok_or_else(|| Error::Invalid("the record of a run that is not closed cannot be archived".into()))?;
        sorted.insert((run.close_time, run.run_id), record);
    }
    let mut objects = Vec::new();
    let mut keys = ObjectKeys::new();
    let mut sorted = sorted.into_iter().peekable();
    while let Some(((oldest, _), first)) = sorted.next() {
        let mut newest = oldest;
        let mut bytes = first.encoded_len();
        let mut records = vec![first];
        while bytes < RECORDS_BYTES
            && let Some(((time, _), record)) =
                sorted.next_if(|((time, _), _)| time / names::MINUTE == oldest / names::MINUTE)
        {
            newest = time;
            bytes += record.encoded_len();
            records.push(record);
        }
        let mut builder = Builder::new(archive);
        let runs: Vec<Run> = records.iter().filter_map(run_of).collect();
        // A block of records has no events, so its first event id is 0.
        builder.push(&Records { records }, 0)?;
        let header = RecordsHeader {
            oldest_close_time: oldest,
            newest_close_time: newest,
            search_attributes: search_attributes.clone(),
        };
        let object = builder.finish(Kind::Records(header))?;
        let key = names::records_key(&archive.namespace_id, oldest, newest, &object);
        keys.extend(runs.into_iter().map(|run| (run.run_id, key.clone())));
        objects.push((key, object));
    }
    Ok((objects, keys))
}

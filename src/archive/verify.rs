//! Verifies an archive's objects by reading them completely. This serves `bristlecone archive verify`, and the
//! archiver's check before it purges an expired run.

use bristlecone_objects as objects;
use bristlecone_objects::Object;
use bristlecone_proto::Message;
use bristlecone_proto::archive::header::Kind;
use bristlecone_proto::temporal::api::history::v1::history_event::Attributes;
use bristlecone_proto::temporal::api::history::v1::{self as api, HistoryEvent};
use futures::{StreamExt, TryStreamExt, stream};

use super::names::{self, RecordsName};
use super::records::RecordsObject;
use super::{Archive, Batch, Error, History, HistoryLocation, REQUESTS_MAX, Result, Run, unless_missing};

/// The contents of an intact object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// 1 for a history, otherwise 0.
    pub histories: u64,
    /// The events in the history.
    pub events: u64,
    /// The visibility records in the object.
    pub records: u64,
    /// The records whose history is below another URI, and was not looked for.
    pub unchecked: u64,
    /// The objects that the records refer to but that do not exist, each with its key and its run.
    pub missing: Vec<(String, Run)>,
    /// Whether the object's name is not one that an archive uses. Readers ignore such an object.
    pub is_foreign: bool,
}

impl Archive {
    /// Lists up to `limit` of the archive's objects, starting after the key `after`.
    ///
    /// # Errors
    /// The store failed.
    pub async fn objects(&self, after: Option<&str>, limit: usize) -> Result<Vec<Object>> {
        Ok(self.store.list(&self.namespace_id, after, limit).await?)
    }

    /// Reads all of an object, and checks its checksums, its name and its contents. `elsewhere` is the archive of the
    /// histories that were written to another URI than their records.
    ///
    /// # Errors
    /// [`Error::Corrupt`] or [`Error::NewerFormat`] for this object, or the store failed.
    pub async fn verify(&self, object: &Object, elsewhere: Option<&Archive>) -> Result<Verified> {
        let key = object.key.as_str();
        if let Some(name) = RecordsName::parse(key) {
            return self.verify_records(name, elsewhere).await;
        }
        let extension = key.rsplit_once('.').map_or("", |(_, extension)| extension);
        if !matches!(extension, names::HISTORY | names::LISTED | "namespace") {
            // A part of a large history is verified together with that history, and a `.deleted` object has nothing to
            // verify.
            let is_foreign = extension != names::DELETED && !extension.starts_with(names::PART);
            return Ok(Verified {
                is_foreign,
                ..Verified::default()
            });
        }
        let Some((layout, start)) = self.read_layout(key).await? else {
            return Ok(Verified::default());
        };
        layout.check_size(key, object.bytes)?;
        match extension {
            names::HISTORY => {
                self.verify_history(key, History::new(self, key.to_owned(), layout, start)?)
                    .await
            }
            names::LISTED => {
                let is_named = |run: &Run| names::run_key(&self.namespace_id, run, extension).is_ok_and(|k| k == key);
                match &layout.kind {
                    Kind::Listed(run) if is_named(run) => Ok(Verified::default()),
                    _ => Err(Error::corrupt(key, "it does not belong to this run")),
                }
            }
            _ => self.namespace_header(key, layout).map(|_| Verified::default()),
        }
    }

    /// Returns whether all of a run's history can be read, and matches its checksums.
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn has_history(&self, run: &Run) -> Result<bool> {
        let read = async {
            let Some(history) = self.open_history(run).await? else {
                return Ok(false);
            };
            for index in 0..history.blocks() {
                history.block(index).await?;
            }
            Ok(true)
        };
        unless_unreadable(read.await)
    }

    /// Returns whether `key` names an object of visibility records that can be read, and has the hash in its name.
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn has_records_object(&self, key: &str) -> Result<bool> {
        let Some(name) = RecordsName::parse(key) else {
            return Ok(false);
        };
        let read = async {
            let object = self.store.get(key).await?;
            let namespace_id = self.namespace_id.clone();
            let is_intact = move || names::records_key(&namespace_id, name.oldest, name.newest, &object) == name.key;
            Ok(self.tasks.blocking(is_intact).await)
        };
        unless_unreadable(read.await)
    }

    async fn verify_history(&self, key: &str, history: History) -> Result<Verified> {
        let end = history.next_event_id;
        let last_batch_id = history.last_batch_id;
        for index in 0..history.blocks() {
            let batches = history.block(index).await?;
            let check = move || {
                batches
                    .into_iter()
                    .try_for_each(|batch| check_batch(batch, end, last_batch_id))
            };
            self.tasks
                .blocking(check)
                .await
                .map_err(|reason| Error::corrupt(key, reason))?;
        }
        Ok(Verified {
            histories: 1,
            events: (end - 1).unsigned_abs(),
            ..Verified::default()
        })
    }

    async fn verify_records(&self, name: RecordsName, elsewhere: Option<&Archive>) -> Result<Verified> {
        let Some(object) = unless_missing(self.store.get(&name.key).await)? else {
            return Ok(Verified::default());
        };
        let archive = self.clone();
        let decode = move || {
            let mut runs = Vec::new();
            let records = RecordsObject::parse(&archive, name.clone(), &object)?;
            records.for_each(|run, record| runs.push((run, record.history())))?;
            if names::records_key(&archive.namespace_id, name.oldest, name.newest, &object) != name.key {
                return Err(Error::corrupt(
                    &name.key,
                    "its contents do not have the hash in its name",
                ));
            }
            Ok(runs)
        };
        let runs = self.tasks.blocking(decode).await?;
        let mut verified = Verified {
            records: runs.len() as u64,
            ..Verified::default()
        };
        let mut lookups = Vec::new();
        for (run, location) in &runs {
            let extension = if *location == HistoryLocation::Here {
                names::HISTORY
            } else {
                names::LISTED
            };
            lookups.push(self.key_if_missing(run, extension));
            match (location, elsewhere) {
                (HistoryLocation::Elsewhere, Some(other)) => lookups.push(other.key_if_missing(run, names::HISTORY)),
                (HistoryLocation::Elsewhere, None) => verified.unchecked += 1,
                (HistoryLocation::Here | HistoryLocation::None, _) => {}
            }
        }
        let missing: Vec<_> = stream::iter(lookups).buffered(REQUESTS_MAX).try_collect().await?;
        verified.missing = missing.into_iter().flatten().collect();
        Ok(verified)
    }

    async fn key_if_missing(&self, run: &Run, extension: &str) -> Result<Option<(String, Run)>> {
        let key = names::run_key(&self.namespace_id, run, extension)?;
        let found = unless_missing(self.store.get_range(&key, 0..1).await)?;
        Ok(found.is_none().then(|| (key, run.clone())))
    }
}

/// Turns an error that a retry would repeat, such as that of a corrupt object or one in cold storage, into `false`.
fn unless_unreadable(outcome: Result<bool>) -> Result<bool> {
    match outcome {
        Ok(_) | Err(Error::Store(objects::Error::Unavailable(_)) | Error::Exhausted(_) | Error::Key { .. }) => outcome,
        Err(Error::Store(_) | Error::Corrupt { .. } | Error::NewerFormat { .. } | Error::Invalid(_)) => Ok(false),
    }
}

/// Decodes an event batch of a history whose last event has the id `end - 1`. Checks that the first batch starts a run,
/// and that the last batch closes it.
fn check_batch(batch: Batch, end: i64, last_batch_id: i64) -> std::result::Result<(), String> {
    let first = batch.ids.start;
    let events =
        api::History::decode(batch.events).map_err(|_| format!("the batch at event {first} does not decode"))?;
    let starts = |event: &HistoryEvent| {
        matches!(
            event.attributes,
            Some(Attributes::WorkflowExecutionStartedEventAttributes(_))
        )
    };
    if first == 1 && !events.events.first().is_some_and(starts) {
        return Err("its first event does not start a run".into());
    }
    if batch.ids.end == end && (first != last_batch_id || !events.events.last().is_some_and(closes)) {
        return Err("its last batch does not close the run".into());
    }
    Ok(())
}

fn closes(event: &HistoryEvent) -> bool {
    matches!(
        event.attributes,
        Some(
            Attributes::WorkflowExecutionCompletedEventAttributes(_)
                | Attributes::WorkflowExecutionFailedEventAttributes(_)
                | Attributes::WorkflowExecutionTimedOutEventAttributes(_)
                | Attributes::WorkflowExecutionCanceledEventAttributes(_)
                | Attributes::WorkflowExecutionTerminatedEventAttributes(_)
                | Attributes::WorkflowExecutionContinuedAsNewEventAttributes(_)
        )
    )
}

//! Reads and appends to the *owner log*, which decides which of a family of clusters runs the workflows. A *family* is
//! a cluster and all clusters that were restored from it, apart from clones.
//!
//! The entries are the objects `owner/1`, `owner/2` and so on, beside the clusters' backups. Each says *run* or *stop*,
//! and names a cluster. `bristlecone_engine::metadata::ownership` says what they mean for a cluster, and `takeover.rs`
//! decides when to append one.
//!
//! # Contract
//! An entry is created only if it is absent, and is then read back, so all writers of one number agree on the winner.
//! Entries are never pruned. An entry may say that the log continues in another place, and only that place is read from
//! then on. People can still delete an entry, and its number is then used again, so the owner keeps rereading its own.
//!
//! A reader with a backup key accepts only sealed entries, so permission to write to the store is not enough to stop
//! its cluster.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::metadata::ownership;
use bristlecone_objects::{self as objects, BlobUri, Creation, Keys, Store, Stores, frame};
use bristlecone_proto::Message;
use bristlecone_proto::backup::OwnerEntry;
use bristlecone_proto::record::Ownership;
use bristlecone_proto::time::{nanos, timestamp};
use bristlecone_runtime::{Entropy, Tasks, UnixNanos, planted};
use futures::future::BoxFuture;
use tokio::time::timeout;

use crate::takeover::PointFacts;
use crate::{Error, PointSelector, Repository};

const DIR: &str = "owner";
/// The most entries in one place. A takeover adds two.
const ENTRIES_MAX: usize = 10_000;
/// The most moves that one reading follows.
const MOVES_MAX: usize = 16;
/// The most entries that are searched for a cluster with a restore point.
const SEARCHED_ENTRIES_MAX: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Access to owner logs.
#[derive(Debug, Clone)]
pub struct OwnerLog {
    /// Opens object stores.
    pub blobs: Stores,
    /// The keys of `--backup-key-file`.
    pub keys: Option<Keys>,
    /// Runs blocking work.
    pub tasks: Tasks,
    /// The source of salts.
    pub entropy: Arc<dyn Entropy>,
}

/// The owner that a log names, and the cluster whose backups hold its workflows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owners {
    /// The id of the cluster in the newest entry.
    pub current: String,
    /// The same id if that cluster has any restore point, or else the last former owner that has a consistent one.
    pub backed_up: Option<String>,
}

/// What earlier clusters have left in a backup destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contents {
    /// Neither a restore point nor an owner log.
    Nothing,
    /// An owner log, but no restore point.
    OwnerLog,
    /// Restore points.
    Backups {
        /// The cluster with the newest point.
        cluster_id: String,
        /// The time of that cluster's newest point.
        newest: UnixNanos,
    },
}

/// Returns the entry after `known` that lets the cluster with this id run.
pub fn run_entry(known: &Ownership, cluster_id: &str, now: UnixNanos) -> OwnerEntry {
    OwnerEntry {
        number: known.number + 1,
        family_id: known.family_id.clone(),
        cluster_id: cluster_id.to_owned(),
        time: Some(timestamp(now)),
        key_id: known.key_id.clone(),
        ..OwnerEntry::default()
    }
}

/// Returns the entry after `known` that stops the owner.
pub fn stop_entry(known: &Ownership, now: UnixNanos) -> OwnerEntry {
    OwnerEntry {
        is_stop: true,
        ..run_entry(known, &known.owner_id, now)
    }
}

/// Returns whether an error of the log is about one of its entries, and not about reaching the store.
pub fn is_invalid_entry(error: &Error) -> bool {
    !matches!(error, Error::Store(_) | Error::Refused(_))
}

/// Says what to do about the entry that has caused `error`. An entry that this node merely cannot read may be valid,
/// and another cluster may run because of it.
pub fn remedy_for_entry(error: &Error) -> &'static str {
    match error {
        Error::Key(_) => {
            "Do not delete an entry that names a key: add that key to --backup-key-file, and restart the nodes"
        }
        Error::Unsupported { .. } => "Do not delete that entry: upgrade the nodes",
        _ => "Find out who wrote that entry and whether another cluster runs, and then delete it",
    }
}

/// Describes a log whose newest entry says that the owner has left it.
pub fn describe_abandoned(known: &Ownership) -> String {
    format!(
        "cluster {} has left {} with `backup schedule --without-bucket`. It stores no backups there, and nothing there \
         can stop it",
        known.owner_id, known.uri
    )
}

/// Returns whether the store cannot have a log, because it has no atomic conditional writes.
pub fn is_unsupported(error: &Error) -> bool {
    matches!(error, Error::Store(objects::Error::Unsupported(_)))
}

/// Returns whether a running cluster may leave the place in which `error` occurred, without an entry that says so and
/// without the operator's consent. That needs a place that cannot stop the cluster anyway. After an outage, the first
/// entry may still appear.
pub fn may_abandon(known: &Ownership, error: &Error) -> bool {
    let is_outage = matches!(error, Error::Store(objects::Error::Unavailable(_)));
    is_unsupported(error) || (known.number == 0 && !is_outage)
}

impl OwnerLog {
    /// Reads the newest entry at `uri`, if there is any. If the log has moved, the result has the new URI.
    ///
    /// # Errors
    /// [`Error::Store`], or the error that makes that entry invalid.
    pub fn owner_at<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Ownership>, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            let Some(number) = numbers(&root).await?.pop() else {
                return Ok(None);
            };
            let entry = self.read(&root, number).await?;
            Ok(Some(ownership::after(&ownership::initial("", uri, ""), &entry, "")))
        })
    }

    /// Returns whether `uri` has a log, even one whose entries are invalid or need another key.
    ///
    /// # Errors
    /// [`Error::Store`], or [`Error::Corrupt`] if the log is too long.
    pub async fn exists_at(&self, uri: &str) -> Result<bool, Error> {
        let root = self.open(uri)?;
        Ok(!numbers(&root).await?.is_empty())
    }

    /// Returns what `uri` holds. It needs no key. A directory that does not exist holds nothing.
    ///
    /// # Errors
    /// As for [`Repository::clusters`] and [`Self::exists_at`].
    pub fn contents_at<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Contents, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            let mut points = Vec::new();
            for cluster_id in Repository::clusters(&root).await? {
                let repository = self.repository(&root, &cluster_id);
                match repository.find_point(&PointSelector::Latest).await {
                    Ok(point) => points.push((cluster_id, point.time)),
                    Err(Error::NoMatch(_)) => {}
                    Err(error) => return Err(error),
                }
            }

            if let Some((cluster_id, newest)) = points.into_iter().max_by_key(|(_, time)| *time) {
                return Ok(Contents::Backups { cluster_id, newest });
            }
            if self.exists_at(uri).await? {
                return Ok(Contents::OwnerLog);
            }
            Ok(Contents::Nothing)
        })
    }

    /// Returns the id of the last owner that has a consistent restore point at `uri`. That is a former owner until the
    /// current one has stored its first base, and forever if it is lost before then. Skips unreadable entries.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub fn last_backed_up_at<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<String>, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            let numbers = numbers(&root).await?;
            self.last_backed_up(&root, &numbers).await
        })
    }

    /// Returns the owners at `uri`, or `None` if there is no log.
    ///
    /// # Errors
    /// As for [`Self::owner_at`] and [`Self::last_backed_up_at`].
    pub fn owners_at<'a>(&'a self, uri: &'a str) -> BoxFuture<'a, Result<Option<Owners>, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            let mut numbers = numbers(&root).await?;
            let Some(newest) = numbers.pop() else {
                return Ok(None);
            };
            let current = self.read(&root, newest).await?.cluster_id;
            let backed_up = if self.has_point(&root, &current, &PointSelector::Latest).await? {
                Some(current.clone())
            } else {
                self.last_backed_up(&root, &numbers).await?
            };
            Ok(Some(Owners { current, backed_up }))
        })
    }

    /// Returns whether `uri` has a log whose latest entries are all readable, and never name this cluster.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub fn omits_at<'a>(&'a self, uri: &'a str, cluster_id: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            let numbers = numbers(&root).await?;
            for number in numbers.iter().rev().take(SEARCHED_ENTRIES_MAX) {
                match self.read(&root, *number).await {
                    Ok(entry) if entry.cluster_id != cluster_id => {}
                    Err(error @ Error::Store(_)) => return Err(error),
                    Ok(_) | Err(_) => return Ok(false),
                }
            }
            Ok(!numbers.is_empty())
        })
    }

    /// Returns the id of the cluster that owned the workflows at `time`, if the log at `uri` goes back that far.
    ///
    /// # Errors
    /// [`Error::Store`], or the error that makes an entry since then invalid.
    pub fn owner_at_time<'a>(&'a self, uri: &'a str, time: UnixNanos) -> BoxFuture<'a, Result<Option<String>, Error>> {
        Box::pin(async move {
            let root = self.open(uri)?;
            for number in numbers(&root).await?.into_iter().rev() {
                let entry = self.read(&root, number).await?;
                // A cluster runs before it begins its log.
                if number == 1 || entry.time.as_ref().is_some_and(|written| nanos(written) <= time) {
                    return Ok(Some(entry.cluster_id));
                }
            }
            Ok(None)
        })
    }

    /// Advances `known`, the ownership of the cluster with this id, to the end of the log. Returns whether the newest
    /// entry is stored at `known.uri`, which it is not before the first entry, right after a move, or after a deletion.
    ///
    /// # Errors
    /// [`Error::Store`], or the error that makes the newest entry invalid. An invalid entry does not hide later ones,
    /// and `known` may have advanced in either case.
    pub fn catch_up<'a>(&'a self, known: &'a mut Ownership, cluster_id: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let mut listed = 0;
            self.catch_up_noting(known, cluster_id, &mut listed).await
        })
    }

    /// Like [`Self::catch_up`], and sets `listed` to the highest number of each listing. So after an error, the caller
    /// can tell whether there is an entry that it has not read.
    ///
    /// # Errors
    /// As for [`Self::catch_up`].
    pub fn catch_up_noting<'a>(
        &'a self,
        known: &'a mut Ownership,
        cluster_id: &'a str,
        listed: &'a mut u64,
    ) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            for _ in 0..MOVES_MAX {
                let uri = known.uri.clone();
                let root = self.open(&uri)?;
                let numbers = numbers(&root).await?;
                *listed = numbers.last().copied().unwrap_or(0);
                let is_stored = self.catch_up_in_place(&root, &numbers, known, cluster_id).await?;
                if known.uri == uri {
                    return Ok(is_stored);
                }
            }
            Err(Error::Store(objects::Error::Unavailable(
                "the owner log has moved many times; retry".into(),
            )))
        })
    }

    /// Creates `entry` at `known.uri` unless its number is taken. Returns the ownership of the cluster with this id
    /// after the entry that has won.
    ///
    /// # Errors
    /// [`Error::Store`]: the entry may still appear. [`Error::Key`] if its key is missing, or the error that makes the
    /// winner invalid.
    pub fn append<'a>(
        &'a self,
        known: &'a Ownership,
        mut entry: OwnerEntry,
        cluster_id: &'a str,
    ) -> BoxFuture<'a, Result<Ownership, Error>> {
        Box::pin(async move {
            let keys = self.sealing_keys(&entry.key_id)?;
            entry.key_id = keys.as_ref().map_or_default(|keys| keys.id().to_string());
            let key = format!("{DIR}/{}", entry.number);
            let sealed = frame::seal(&key, &entry.encode_to_vec(), keys.as_ref(), self.entropy.next())?;

            let root = self.open(&known.uri)?;
            let creation = in_time(async { Ok(root.create(&key, sealed).await?) }).await?;
            let winner = match creation {
                Creation::Lost(_) if planted!(RivalSuccessorIgnored) => entry,
                Creation::Lost(_) => self.read(&root, entry.number).await?,
                Creation::Won => {
                    let kind = if entry.is_stop { "stop" } else { "run" };
                    metrics::counter!("owner_log_entries", "kind" => kind).increment(1);
                    tracing::info!(
                        number = entry.number,
                        kind,
                        cluster = entry.cluster_id,
                        "appended to the owner log"
                    );
                    entry
                }
            };
            check_family(known, &winner)?;
            Ok(ownership::after(known, &winner, cluster_id))
        })
    }

    /// Appends an entry which says that the running cluster with this id, which knew `known`, no longer reads this log.
    ///
    /// # Errors
    /// As for [`Self::append`], or [`Error::Invalid`] if a takeover there came first.
    pub fn abandon<'a>(
        &'a self,
        mut known: Ownership,
        cluster_id: &'a str,
        now: UnixNanos,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let uri = known.uri.clone();
            self.catch_up(&mut known, cluster_id).await?;
            if known.uri == uri && (known.owner_id == cluster_id || ownership::is_unrecorded(&known)) {
                let entry = OwnerEntry {
                    is_abandoned: true,
                    ..run_entry(&known, cluster_id, now)
                };
                known = self.append(&known, entry, cluster_id).await?;
            }
            // A node may have recorded a regular move meanwhile, which tells a standby even more.
            if known.owner_id == cluster_id && (known.is_abandoned || known.uri != uri) {
                return Ok(());
            }
            Err(Error::Invalid(
                "a takeover has begun there, so another cluster may run the same workflows".into(),
            ))
        })
    }

    /// Checks that this node could append after `known`, and that the store would let only one such entry win.
    ///
    /// # Errors
    /// [`Error::Key`], or [`Error::Store`], whose cause is `Unsupported` if the store fails the test.
    pub async fn check_writable(&self, known: &Ownership) -> Result<(), Error> {
        self.sealing_keys(&known.key_id)?;
        Ok(self.open(&known.uri)?.check_create().await?)
    }

    /// Reads the owner's newest restore point, if it has any beside the log.
    ///
    /// # Errors
    /// [`Error::Store`] or [`Error::Key`]. Of a point that is corrupt, only the name is returned.
    pub fn newest_point<'a>(&'a self, known: &'a Ownership) -> BoxFuture<'a, Result<Option<PointFacts>, Error>> {
        Box::pin(in_time(async move {
            let repository = self.repository(&self.open(&known.uri)?, &known.owner_id);
            let name = match repository.find_point(&PointSelector::Latest).await {
                Err(Error::NoMatch(_)) => return Ok(None),
                name => name?,
            };
            let content = match repository.read_point(&name).await {
                Ok(content) => Some(content),
                Err(error @ (Error::Store(_) | Error::Key(_))) => return Err(error),
                Err(_) => None,
            };
            Ok(Some(PointFacts::of_stored(&known.owner_id, &name, content.as_ref())))
        }))
    }

    /// Searches the entries with these ascending `numbers`, from the newest.
    async fn last_backed_up(&self, root: &Store, numbers: &[u64]) -> Result<Option<String>, Error> {
        for number in numbers.iter().rev().take(SEARCHED_ENTRIES_MAX) {
            let cluster_id = match self.read(root, *number).await {
                Ok(entry) => entry.cluster_id,
                Err(error @ Error::Store(_)) => return Err(error),
                Err(_) => continue,
            };
            if self
                .has_point(root, &cluster_id, &PointSelector::LatestConsistent)
                .await?
            {
                return Ok(Some(cluster_id));
            }
        }
        Ok(None)
    }

    async fn has_point(&self, root: &Store, cluster_id: &str, selector: &PointSelector) -> Result<bool, Error> {
        match self.repository(root, cluster_id).find_point(selector).await {
            Ok(_) => Ok(true),
            Err(Error::NoMatch(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn catch_up_in_place(
        &self,
        root: &Store,
        numbers: &[u64],
        known: &mut Ownership,
        cluster_id: &str,
    ) -> Result<bool, Error> {
        let uri = known.uri.clone();
        let first = known.number;
        let mut invalid = None;
        for number in numbers {
            if *number <= known.number || known.uri != uri {
                continue;
            }
            let entry = self.read(root, *number).await;
            match entry.and_then(|entry| check_family(known, &entry).map(|()| entry)) {
                Ok(entry) => {
                    // Entries from before a change of the key may be unreadable, and this one supersedes them.
                    invalid = None;
                    *known = ownership::after(known, &entry, cluster_id);
                }
                Err(error @ (Error::Store(_) | Error::Refused(_))) => return Err(error),
                Err(error) => invalid = Some(error),
            }
        }

        let is_owner = known.owner_id == cluster_id && !ownership::is_unrecorded(known);
        if is_owner && known.number == first && numbers.contains(&first) {
            match self.read(root, first).await {
                Ok(stored) => {
                    // The place can have changed under the same URI, as when a share is mounted late.
                    check_family(known, &stored)?;
                    if let Some(corrected) = ownership::corrected(known, &stored) {
                        *known = corrected;
                    }
                }
                // Its key may have been retired, and the entry with the new key must still be appended.
                Err(error) if is_invalid_entry(&error) => {}
                Err(error) => return Err(error),
            }
        }
        invalid.map_or(Ok(numbers.contains(&known.number)), Err)
    }

    async fn read(&self, root: &Store, number: u64) -> Result<OwnerEntry, Error> {
        // An entry is bound to its name like any object of a backup, so no entry is valid under another number.
        in_time(self.repository(root, DIR).get_message(&number.to_string())).await
    }

    /// Returns the keys that seal an entry. A node that has a key never writes an entry that it would not accept.
    fn sealing_keys(&self, key_id: &str) -> Result<Option<Keys>, Error> {
        if key_id.is_empty() {
            return Ok(self.keys.clone());
        }
        match self.keys.as_ref().and_then(|keys| keys.encrypting_with(key_id)) {
            Some(keys) => Ok(Some(keys)),
            None => Err(Error::Key(format!(
                "--backup-key-file does not contain the key {key_id}, which seals the owner log; add the key and \
                 restart the node"
            ))),
        }
    }

    fn repository(&self, root: &Store, dir: &str) -> Repository {
        Repository::new(
            root,
            dir,
            self.keys.clone(),
            self.tasks.clone(),
            Arc::clone(&self.entropy),
        )
    }

    fn open(&self, uri: &str) -> Result<Store, Error> {
        Ok(self.blobs.open(&uri.parse::<BlobUri>()?)?)
    }
}

/// Lists the numbers of the entries, in ascending order. Objects with other names are ignored.
async fn numbers(root: &Store) -> Result<Vec<u64>, Error> {
    let objects = in_time(async { Ok(root.list(DIR, None, ENTRIES_MAX).await?) }).await?;
    if objects.len() >= ENTRIES_MAX {
        return Err(Error::corrupt(DIR, "it has too many objects"));
    }
    let parse = |key: &str| {
        let number: u32 = key.rsplit('/').next()?.parse().ok()?;
        (key == format!("{DIR}/{number}")).then_some(u64::from(number))
    };
    let mut numbers: Vec<u64> = objects.iter().filter_map(|object| parse(&object.key)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

fn check_family(known: &Ownership, entry: &OwnerEntry) -> Result<(), Error> {
    if entry.family_id == known.family_id {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{DIR}/{} belongs to the unrelated cluster {}, and each backup URI serves only one cluster and its successors",
        entry.number, entry.cluster_id
    )))
}

async fn in_time<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(REQUEST_TIMEOUT, work).await.map_err(|_| timed_out())?
}

pub(crate) fn timed_out() -> Error {
    objects::Error::Unavailable("the backup store did not respond in time".into()).into()
}

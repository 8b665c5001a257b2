//! Reads and writes takeover records. A restored or promoted cluster, the *successor*, stores such a record among the
//! backups of the cluster that it replaces. The replaced cluster stops when it finds the record (`agent/takeover.rs`).
//!
//! # Contract
//! A record is encrypted and authenticated like any other object if there is a backup key. In that case, permission to
//! write to the store is not enough to stop a cluster. Pruning never deletes a record.

use bristlecone_engine::metadata::backup::TAKEOVERS_MAX;
use bristlecone_objects::frame::{HEADER_BYTES, Header};
use bristlecone_proto::backup::{Takeover, UnwrittenTakeover};
use bristlecone_proto::{Message, Required};

use super::names::TAKEOVERS;
use super::{Error, PointSelector, Repository};

const SUFFIX: &str = ".takeover";

/// The parsed name of a takeover record. Unlike the record's content, the name is not authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeoverRef {
    /// The record's id, which begins with the time of the takeover.
    pub id: String,
    /// The cluster that has taken over.
    pub successor_id: String,
}

impl Repository {
    /// Lists the cluster's takeover records, oldest first.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub async fn takeovers(&self) -> Result<Vec<TakeoverRef>, Error> {
        let parse = |key: &str| {
            let (id, successor_id) = key.rsplit('/').next()?.strip_suffix(SUFFIX)?.split_once('_')?;
            Some(TakeoverRef {
                id: id.to_owned(),
                successor_id: successor_id.to_owned(),
            })
        };
        Ok(self
            .store
            .list(TAKEOVERS, None, TAKEOVERS_MAX)
            .await?
            .iter()
            .filter_map(|object| parse(&object.key))
            .collect())
    }

    /// Passes each valid record to `found`, except the `known` ones.
    ///
    /// # Errors
    /// The listing failed, or a record cannot be read. One such record does not hide the others.
    pub async fn find_takeovers(&self, known: &[Takeover], mut found: impl FnMut(Takeover)) -> Result<(), Error> {
        let mut outcome = Ok(());
        for name in self.takeovers().await? {
            if known.iter().all(|known| known.id != name.id) {
                outcome = outcome.and(self.read_takeover(&name).await.map(&mut found));
            }
        }
        outcome
    }

    pub(crate) async fn read_takeover(&self, name: &TakeoverRef) -> Result<Takeover, Error> {
        self.get_message(&key(&name.id, &name.successor_id)).await
    }

    /// Stores a record, encrypted with the same key as the replaced cluster's newest point. Idempotent.
    ///
    /// # Errors
    /// [`Error::NoMatch`] if nothing shows that the replaced cluster watches this store, [`Error::Key`] if that key is
    /// missing, [`Error::Invalid`] if `takeover` has no record, or [`Error::Store`].
    pub async fn put_takeover(&self, takeover: &UnwrittenTakeover) -> Result<(), Error> {
        let record = takeover
            .record
            .as_ref()
            .required("UnwrittenTakeover.record")
            .map_err(|missing| Error::Invalid(missing.to_string()))?;

        let mut sealing = self.clone();
        let newest = match self.find_point(&PointSelector::Latest).await {
            Err(Error::NoMatch(_)) if takeover.is_watched => None,
            newest => Some(newest?.key()),
        };
        // A corrupt point must not prevent the record, so this node's own key is the fallback.
        if let Some(newest) = newest
            && let Ok(header) = Header::decode(&newest, &self.get_prefix(&newest, HEADER_BYTES).await?)
        {
            let with_key = |id: String| {
                let keys = self.keys.as_ref().and_then(|keys| keys.encrypting_with(&id));
                keys.ok_or_else(|| {
                    Error::Key(format!(
                        "--backup-key-file does not contain the replaced cluster's key {id}"
                    ))
                })
            };
            sealing.keys = header.key.map(|id| with_key(id.to_string())).transpose()?;
        }
        let content = record.encode_to_vec();
        sealing
            .put(&key(&record.id, &record.successor_id), move || content.into())
            .await
            .map(drop)
    }

    /// Deletes a record.
    ///
    /// # Errors
    /// [`Error::Store`].
    pub async fn delete_takeover(&self, record: &TakeoverRef) -> Result<(), Error> {
        Ok(self.store.delete(&key(&record.id, &record.successor_id)).await?)
    }
}

fn key(id: &str, successor_id: &str) -> String {
    format!("{TAKEOVERS}/{id}_{successor_id}{SUFFIX}")
}

//! Finds the undelivered outbox messages in the store after an epoch begins, while the shard already serves requests.
//!
//! # Contract
//! A [`TableScan`] adds the stored messages page by page, with all messages of one sender in the same page. Two rules
//! keep the messages in order and prevent duplicates:
//!
//! - An entity's older messages are queued as soon as it is loaded ([`Outbox::adopt`]), which is before it can send a
//!   message or process a reply. So a new message never overtakes one that the scan has not reached.
//! - A row that was deleted after its page was requested is skipped. Sending it could apply it twice, because its
//!   receipt is about to be deleted.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::memory::Budget;
use bristlecone_machine::Entity;
use bristlecone_proto::entity::Send;
use bristlecone_runtime::planted;
use bristlecone_storage::state::keys::{self, Key, Slot};
use bristlecone_storage::state::{Error, Read};
use bytes::Bytes;
use tokio::time::Instant;

use super::Outbox;
use crate::loader;
use crate::shard::EntityKey;
use crate::shard::table_scan::TableScan;

/// Rows per page.
const PAGE_ROWS: usize = 1_024;
/// Pause between pages while more than a page of messages is undelivered, so that they do not flood their receivers.
/// The scan cannot wait for deliveries instead, because a message to a quarantined entity stays indefinitely.
const PAGE_PAUSE: Duration = Duration::from_millis(100);

/// The progress of a scan.
#[derive(Debug)]
pub(super) struct Recovery {
    /// The rest of the scan and when it continues; `None` while a page is being read.
    scan: Option<(TableScan, Instant)>,
    /// The rows that were deleted since the last page was requested, by sender and sequence.
    deleted: HashSet<(EntityKey, u64)>,
}

/// A request to read the next page of outbox rows. It also carries the results back.
#[derive(Debug)]
pub struct OutboxPage {
    scan: TableScan,
    sends: Vec<(EntityKey, u64, Send)>,
    /// Entities with a row that cannot be decoded.
    corrupt_senders: BTreeSet<EntityKey>,
}

impl Outbox {
    /// Creates the outbox of a new epoch, which has yet to read the rows of `slots`.
    pub fn unread(slots: Range<Slot>) -> Self {
        let scan = Some((
            TableScan::new(slots.map(keys::outbox), namespace_end, PAGE_ROWS),
            Instant::now(),
        ));
        let recovery = Recovery {
            scan,
            deleted: HashSet::new(),
        };
        Self {
            recovery: (!planted!(OutboxForgotten)).then_some(recovery),
            ..Self::default()
        }
    }

    /// Queues the stored messages of an entity that was just loaded, if the scan may not have found them yet.
    pub fn adopt(&mut self, budget: &Budget, sender: &EntityKey, entity: &Entity) {
        if self.recovery.is_some() && !planted!(UnreadMessageOvertaken) {
            for (sequence, send) in entity.sends.iter() {
                self.add_found(budget, sender, *sequence, send.clone());
            }
        }
    }

    /// Returns when [`Outbox::next_page`] must be called.
    pub fn next_page_at(&self) -> Option<Instant> {
        self.recovery.as_ref()?.scan.as_ref().map(|(_, at)| *at)
    }

    /// Returns the next page to read, if it is due. It must be passed back to [`Outbox::add_page`]. Call this only when
    /// every row reported to the outbox has been applied.
    pub fn next_page(&mut self) -> Option<OutboxPage> {
        let recovery = self.recovery.as_mut()?;
        let (scan, _) = recovery.scan.take_if(|(_, at)| *at <= Instant::now())?;
        recovery.deleted.clear();
        Some(OutboxPage {
            scan,
            sends: Vec::new(),
            corrupt_senders: BTreeSet::new(),
        })
    }

    /// Queues the messages of a page. Returns the senders that have a corrupt row.
    pub fn add_page(&mut self, budget: &Budget, page: OutboxPage) -> BTreeSet<EntityKey> {
        let Some(mut recovery) = self.recovery.take() else {
            return BTreeSet::new();
        };
        for (sender, sequence, send) in page.sends {
            // A sender's other messages must not overtake a corrupt one.
            if !page.corrupt_senders.contains(&sender) && !recovery.deleted.contains(&(sender.clone(), sequence)) {
                self.add_found(budget, &sender, sequence, send);
            }
        }
        if !page.scan.is_finished() {
            let pause = if self.targets.len() > PAGE_ROWS {
                PAGE_PAUSE
            } else {
                Duration::ZERO
            };
            recovery.scan = Some((page.scan, Instant::now() + pause));
            self.recovery = Some(recovery);
        }
        page.corrupt_senders
    }

    fn add_found(&mut self, budget: &Budget, sender: &EntityKey, sequence: u64, send: Send) {
        if !self.targets.contains_key(&(sender.clone(), sequence)) {
            self.charge(budget, sender, sequence, Some(&send));
            self.added(sender, sequence, send);
        }
    }
}

impl Recovery {
    /// Records that a row was deleted.
    pub fn on_deleted(&mut self, sender: &EntityKey, sequence: u64) {
        if self.scan.is_none() {
            self.deleted.insert((sender.clone(), sequence));
        }
    }
}

impl OutboxPage {
    /// Reads the page. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn read(mut self, rows: &(impl Read + ?Sized)) -> Result<Self, Error> {
        self.scan.read_page(rows, |key, value| {
            let Ok((
                _,
                Key::Outbox {
                    namespace,
                    workflow,
                    sequence,
                },
            )) = Key::parse(key)
            else {
                return;
            };
            let sender = EntityKey::new(&namespace.to_string(), &workflow);
            match loader::outbox_message(sequence, value) {
                Ok(send) => self.sends.push((sender, sequence, Arc::unwrap_or_clone(send))),
                // The loader has logged the error.
                Err(_) => {
                    self.corrupt_senders.insert(sender);
                }
            }
        })?;
        Ok(self)
    }
}

/// Returns the first key after the rows that have the same slot and namespace as `key`.
pub fn namespace_end(key: &[u8]) -> Option<Bytes> {
    let Ok((slot, Key::Outbox { namespace, .. })) = Key::parse(key) else {
        return None;
    };
    Some(keys::outbox_of_namespace(slot, &namespace.to_string()).end)
}

#[cfg(test)]
mod tests {
    use bristlecone_base::memory::Plan;
    use bristlecone_machine::Row;
    use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};

    use super::*;
    use crate::shard::rows;

    #[test]
    fn a_late_page_neither_reorders_messages_nor_brings_one_back() {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        let budget = Budget::new(Plan::development());
        let sender = EntityKey::new("n", "sender");
        let send = Send {
            target: Some(EntityKey::new("n", "receiver").to_id()),
            input: Some(Default::default()),
            ..Send::default()
        };
        for sequence in [1, 2] {
            rows::write(
                0,
                &sender.to_id(),
                &Row::Send {
                    sequence,
                    send: Some(send.clone().into()),
                },
                &mut batch,
            );
        }
        rows::write(0, &sender.to_id(), &Row::Entity(Some(Default::default())), &mut batch);
        store.write(&[batch.finish().unwrap()]).unwrap();
        let mut outbox = Outbox::unread(0..1);
        let page = outbox.next_page().unwrap().read(&store).unwrap();

        // The reply to the first message arrives from the previous epoch, and the sender adds a third.
        outbox.adopt(&budget, &sender, &loader::entity(&store, 0, &sender.to_id()).unwrap());
        outbox.removed(&sender, 1);
        outbox.added(&sender, 3, send);
        assert!(outbox.add_page(&budget, page).is_empty() && outbox.recovery.is_none());
        let mut sent = Vec::new();
        while let [(_, sequence, _)] = outbox.take_ready()[..] {
            outbox.removed(&sender, sequence);
            sent.push(sequence);
        }
        assert_eq!(sent, [2, 3]);
    }
}

//! Finds and deletes leaked receipts.
//!
//! The receiver of an outbox message stores a *receipt*, by which it recognizes a duplicate. The sender's node asks for
//! its deletion soon after the message is done, but only remembers that in memory (`shard/outbox.rs`). So each restart
//! leaks the receipts of its last seconds. They take little space, but they contain the ids of both workflows, and must
//! not outlive the deletion of those. A *sweep* scans this node's store for them.
//!
//! # Contract
//! A receipt is deleted only after the leader of the sender's shard has confirmed that the message has left the outbox,
//! and every attempt to deliver it has expired since. So a sweep is safe on any replica, however stale, and several
//! can run at once. It keeps no state: an interrupted sweep is repeated.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bristlecone_base::memory::Tenant;
use bristlecone_proto::Required;
use bristlecone_proto::entity::EntityId;
use bristlecone_proto::node::{FindOutboxMessage, request, response};
use bristlecone_runtime::planted;
use bristlecone_runtime::retry::RetryPolicy;
use bristlecone_storage::state::keys::{self, EntityRow, Id, Key, Slot, Text, slot_of};
use bristlecone_storage::state::{Error, KeyRange, Read};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::errors::unexpected_response;
use super::fan_out::owned_slots;
use super::router::Ask;
use super::{NamespaceData, Result};
use crate::shard::{RECEIPT_RETENTION, drop_receipt};

/// The scan pauses after each page, which limits it to 50,000 rows per second.
const PAGE_ROWS: usize = 1_024;
const PAGE_PAUSE: Duration = Duration::from_millis(20);
/// Receipts are collected until they take this much memory, because each batch waits once for deliveries to expire.
const BATCH_BYTES: usize = 4 << 20;
const CONCURRENT_CALLS: usize = 16;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for a failover.
const LOOKUP_RETRY: RetryPolicy = RetryPolicy::constant("receipt_sweep", Duration::from_secs(1)).with_attempts(10);

/// The key of a receipt.
#[derive(Debug)]
struct Receipt {
    receiver: EntityId,
    sender: EntityId,
    sequence: u64,
}

/// The key ranges that a sweep has yet to scan, and the receipts that it has yet to check.
#[derive(Debug, Default)]
struct Scan {
    unread: VecDeque<KeyRange>,
    found: Vec<Receipt>,
    found_bytes: usize,
}

impl NamespaceData {
    /// Deletes the receipts that are no longer needed, among those that this node stores in `slots`. That takes at
    /// least 12 s if there are any. The receipts of a quarantined entity are left.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the store cannot be read, or the error of a shard that has failed ten attempts. Those take up to
    /// two and a half minutes.
    pub fn sweep_receipts(&self, slots: Range<Slot>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut scan = Scan {
                unread: slots.map(keys::entities).collect(),
                ..Scan::default()
            };
            while !scan.unread.is_empty() {
                scan = self.scan(Tenant::NONE, |store| scan.read_page(&*store.view())).await?;
                if scan.unread.is_empty() || scan.found_bytes >= BATCH_BYTES {
                    scan.found_bytes = 0;
                    self.drop_unneeded(std::mem::take(&mut scan.found)).await?;
                }
                sleep(PAGE_PAUSE).await;
            }
            Ok(())
        })
    }

    /// Looks a message up in the outbox of a shard that this node leads.
    pub async fn serve_find_outbox_message(&self, find: FindOutboxMessage) -> response::Kind {
        let sender = match find.sender.required("FindOutboxMessage.sender") {
            Ok(sender) => sender,
            Err(missing) => return response::Kind::Failed(missing.into()),
        };
        let slot = slot_of(&sender.namespace_id, &sender.encoded_id);
        let group_id = match self.router.confirm_leader(find.group_id, slot).await {
            Ok(shard) => shard.group.id(),
            Err(redirect) => return redirect,
        };

        let key = Key::Outbox {
            namespace: Id::new(&sender.namespace_id),
            workflow: Text::from(sender.encoded_id.as_str()),
            sequence: find.sequence,
        }
        .encode(slot);
        let lookup = self.scan(Tenant::NONE, move |store| {
            let view = store.view();
            // The row would also be missing if the replica had been removed since the leadership was confirmed.
            if owned_slots(&*view, group_id, slot..slot + 1)?.is_none() {
                return Ok(None);
            }
            Ok(Some(view.get(&key)?.is_some()))
        });
        match lookup.await {
            Ok(Some(is_in_outbox)) => response::Kind::IsInOutbox(is_in_outbox),
            Ok(None) => self.router.not_leader(group_id),
            Err(rejection) => response::Kind::Failed(rejection),
        }
    }

    async fn drop_unneeded(&self, receipts: Vec<Receipt>) -> Result<()> {
        let mut checks = stream::iter(receipts)
            .map(|receipt| async move {
                let is_needed = LOOKUP_RETRY.begin().run(|| self.is_in_outbox(&receipt), |_| true).await;
                is_needed.map(|is_needed| (receipt, is_needed))
            })
            .buffer_unordered(CONCURRENT_CALLS);
        let mut unneeded = Vec::new();
        while let Some((receipt, is_needed)) = checks.try_next().await? {
            if !is_needed || planted!(NeededReceiptSwept) {
                unneeded.push(receipt);
            }
        }
        if unneeded.is_empty() {
            return Ok(());
        }

        sleep(RECEIPT_RETENTION).await;
        stream::iter(unneeded)
            .map(|receipt| async move {
                let receiver = &receipt.receiver;
                let deliver = |input, deadline| self.router.ask(receiver, Ask::Input(Box::new(input)), deadline);
                drop_receipt(&receipt.sender, receipt.sequence, deliver).await
            })
            .buffer_unordered(CONCURRENT_CALLS)
            .try_collect()
            .await
    }

    async fn is_in_outbox(&self, receipt: &Receipt) -> Result<bool> {
        let sender = &receipt.sender;
        let group_id = self
            .router
            .owner_of(slot_of(&sender.namespace_id, &sender.encoded_id))?;
        let find = FindOutboxMessage {
            group_id,
            sender: Some(sender.clone()),
            sequence: receipt.sequence,
        };
        let serve = |find| self.serve_find_outbox_message(find);
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let asked = self
            .router
            .ask_leader(group_id, find, request::Kind::FindOutboxMessage, serve, deadline);
        match asked.await? {
            response::Kind::IsInOutbox(is_in_outbox) => Ok(is_in_outbox),
            _ => Err(unexpected_response(group_id)),
        }
    }
}

impl Scan {
    /// Reads the next page, in which each range counts as a row too. Blocks on disk.
    fn read_page(mut self, store: &dyn Read) -> std::result::Result<Self, Error> {
        let mut rows = 0;
        while rows < PAGE_ROWS
            && let Some(range) = self.unread.pop_front()
        {
            store.scan_uncached(&range, &mut |key, _| {
                if rows == PAGE_ROWS {
                    self.unread.push_front(KeyRange::new(key.to_vec(), range.end.clone()));
                    return ControlFlow::Break(());
                }
                rows += 1;
                if let Some(receipt) = Receipt::parse(key) {
                    self.found_bytes += size_of::<Receipt>() + key.len();
                    self.found.push(receipt);
                }
                ControlFlow::Continue(())
            })?;
            rows += 1;
        }
        Ok(self)
    }
}

impl Receipt {
    /// Returns `None` for the key of any other row.
    fn parse(key: &[u8]) -> Option<Self> {
        let Ok((
            _,
            Key::Entity {
                namespace,
                workflow,
                row:
                    EntityRow::Receipt {
                        namespace: sender_namespace,
                        workflow: sender,
                        sequence,
                    },
            },
        )) = Key::parse(key)
        else {
            return None;
        };
        Some(Self {
            receiver: entity_id(&namespace, workflow),
            sender: entity_id(&sender_namespace, sender),
            sequence,
        })
    }
}

fn entity_id(namespace: &Id<'_>, workflow: Text<'_>) -> EntityId {
    EntityId {
        namespace_id: namespace.to_string(),
        encoded_id: workflow.into_owned(),
        namespace: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_storage::state::{BatchBuilder, RocksOptions, RocksStore, StateStore};

    use super::*;

    #[test]
    fn a_scan_finds_each_receipt_once_across_pages_and_slots() {
        let store = RocksStore::in_memory(RocksOptions::small()).unwrap();
        let mut batch = BatchBuilder::new();
        let count = 3 * PAGE_ROWS as u64;
        for sequence in 0..count {
            let slot = if sequence % 3 == 0 { 2 } else { 0 };
            let receiver = (sequence / 10).to_string();
            let receipt = EntityRow::Receipt {
                namespace: Id::new("n"),
                workflow: Text::from("sender"),
                sequence,
            };
            batch.put(&Key::entity("n", &receiver, receipt).encode(slot), b"");
            batch.put(&Key::entity("n", &receiver, EntityRow::Record).encode(slot), b"");
        }
        store.write(&[batch.finish().unwrap()]).unwrap();

        let mut scan = Scan {
            unread: (0..4).map(keys::entities).collect(),
            ..Scan::default()
        };
        while !scan.unread.is_empty() {
            let before = scan.found.len();
            scan = scan.read_page(&store).unwrap();
            assert!(scan.found.len() - before <= PAGE_ROWS);
        }
        let mut sequences: Vec<u64> = scan.found.iter().map(|receipt| receipt.sequence).collect();
        sequences.sort_unstable();
        assert_eq!(sequences, Vec::from_iter(0..count));
    }
}

//! A restore point is the state of the cluster at one instant, and a restored cluster carries on from it.
//!
//! Points are checked on their rows, which is cheap enough to do for all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bristlecone_backup::{PointRef, Repository, Rows};
use bristlecone_machine::Usage;
use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::history::v1::{History, HistoryEvent};
use bristlecone_runtime::UnixNanos;
use bristlecone_storage::state::keys::{self, EntityRow, Key, RunRow, SLOTS, UsageRow};
use bristlecone_storage::state::{Direction, Limit, ModelOptions, ModelStore, Read, StateStore};
use bristlecone_storage::vfs::ModelVfs;
use bytes::Bytes;

use crate::backups::no_progress;
use crate::bank::{ACCOUNTS, Books, OPENING_BALANCE, Transfer, Write, message_of};

/// The time of a point is rounded down to this.
const PRECISION: UnixNanos = 1_000_000;

/// Checks every stored point against the clients' `writes`, and returns the points.
pub async fn check_points(repository: &Repository, writes: &[Write]) -> anyhow::Result<Vec<PointRef>> {
    let points = repository.all_points().await?;
    ensure!(!points.is_empty(), "there is no restore point");
    for point in &points {
        let checked = check_point(repository, point, writes).await;
        checked.with_context(|| format!("violated: restore: point {}", point.id))?;
    }
    let verified = repository.verify(&points, no_progress(), no_progress()).await?;
    ensure!(
        verified.fault_count == 0 && verified.restorable.len() == points.len(),
        "violated: restore: {verified:?}"
    );
    Ok(points)
}

/// Checks that pruning has left a point that can be restored.
pub async fn check_any_restorable(repository: &Repository) -> anyhow::Result<()> {
    let verified = repository
        .verify(&repository.all_points().await?, no_progress(), no_progress())
        .await?;
    ensure!(
        !verified.restorable.is_empty(),
        "violated: restore: pruning left nothing to restore: {verified:?}"
    );
    Ok(())
}

/// Checks the closed accounts of a cluster that was restored from `point`.
pub fn check_books(books: &BTreeMap<u64, Books>, point: &PointRef, writes: &[Write]) -> anyhow::Result<()> {
    let requested: Vec<Transfer> = books.values().flat_map(|books| books.requested.clone()).collect();
    let messages = requested.iter().map(Transfer::to_string).collect();
    check_writes(&messages, point, writes).context("violated: restore: the restored cluster")?;
    check_transfers(books).context("violated: restore")
}

/// Checks the closed accounts after a planned move, which loses no acknowledged write.
pub fn check_nothing_lost(books: &BTreeMap<u64, Books>, writes: &[Write]) -> anyhow::Result<()> {
    let moved: BTreeSet<String> = books
        .values()
        .flat_map(|books| &books.requested)
        .map(Transfer::to_string)
        .collect();
    let lost = writes
        .iter()
        .find(|write| write.acknowledged.is_some() && !moved.contains(&write.message));
    ensure!(lost.is_none() && !moved.is_empty(), "the move lost {lost:?}");
    check_transfers(books)
}

/// Checks that each requested transfer was deposited once and no other was, and that the total is conserved.
pub fn check_transfers(books: &BTreeMap<u64, Books>) -> anyhow::Result<()> {
    let mut counts: BTreeMap<Transfer, (u32, u32)> = BTreeMap::new();
    for books in books.values() {
        for transfer in &books.requested {
            counts.entry(*transfer).or_default().0 += 1;
        }
        for transfer in &books.deposited {
            counts.entry(*transfer).or_default().1 += 1;
        }
    }
    if let Some((transfer, (requested, deposited))) = counts.iter().find(|(_, counts)| **counts != (1, 1)) {
        bail!("{transfer} was requested {requested} times and deposited {deposited} times");
    }
    let total: Option<i64> = books.values().map(|books| books.closing_balance).sum();
    ensure!(
        total == Some(OPENING_BALANCE * ACCOUNTS as i64),
        "the accounts closed with a total of {total:?}"
    );
    Ok(())
}

async fn check_point(repository: &Repository, point: &PointRef, writes: &[Write]) -> anyhow::Result<()> {
    let rows = read_rows(repository, point).await?;
    check_counters(&rows)?;
    let histories = histories(&rows)?;
    let messages = histories
        .values()
        .flatten()
        .filter_map(message_of)
        .map(str::to_owned)
        .collect();
    check_writes(&messages, point, writes)?;
    let books: Vec<Books> = histories.values().map(|events| Books::of(events)).collect();
    let sent: BTreeSet<Transfer> = books.iter().flat_map(|books| books.sent.clone()).collect();
    let deposited: BTreeSet<Transfer> = books.iter().flat_map(|books| books.deposited.clone()).collect();
    ensure!(
        deposited.is_subset(&sent),
        "it has deposits that were not sent: {:?}",
        &deposited - &sent
    );
    let lost = books.iter().flat_map(|books| &books.finished - &deposited).next();
    ensure!(
        lost.is_none(),
        "it lacks a deposit that its sender saw delivered: {lost:?}"
    );
    Ok(())
}

/// Checks that `messages` are the writes that had taken effect at the time of `point`.
fn check_writes(messages: &BTreeSet<String>, point: &PointRef, writes: &[Write]) -> anyhow::Result<()> {
    for Write {
        message,
        begun,
        acknowledged,
    } in writes
    {
        if messages.contains(message) {
            ensure!(
                *begun <= point.time + PRECISION,
                "it has {message}, which began after the point"
            );
        } else {
            let is_due = acknowledged.is_some_and(|acknowledged| acknowledged < point.time);
            ensure!(!is_due, "it lacks {message}, which was acknowledged before the point");
        }
    }
    Ok(())
}

/// Counters are the rows that change if an entry is replayed twice or skipped.
fn check_counters(rows: &[(Bytes, Bytes)]) -> anyhow::Result<()> {
    let mut runs = 0_i64;
    let mut counted = 0_i64;
    let mut used = Usage::default();
    let mut usage = Usage::default();
    for (key, value) in rows {
        let amount = || anyhow::Ok(i64::from_le_bytes(value[..].try_into()?));
        match Key::parse(key)?.1 {
            Key::Visibility { .. } => runs += 1,
            Key::RunCount { .. } => counted += amount()?.abs(),
            Key::Run { row: RunRow::Head, .. } => used += Usage::of_run(&Message::decode(&value[..])?),
            Key::Entity {
                row: EntityRow::ScheduleHead,
                ..
            } => {
                used += Usage::of_schedule(&Message::decode(&value[..])?);
            }
            Key::Entity {
                row: EntityRow::Record, ..
            } => used += Usage::of_entity(&Message::decode(&value[..])?),
            Key::Usage {
                row: UsageRow::StoredBytes,
                ..
            } => usage.stored_bytes += amount()?,
            Key::Usage {
                row: UsageRow::OpenRuns,
                ..
            } => usage.open_runs += amount()?,
            _ => {}
        }
    }
    ensure!(
        runs == counted,
        "it has {runs} runs, but its counters add up to {counted}"
    );
    ensure!(used == usage, "it uses {used:?}, but its counters add up to {usage:?}");
    Ok(())
}

/// Returns the events of each run, followed by those that are still buffered.
fn histories(rows: &[(Bytes, Bytes)]) -> anyhow::Result<BTreeMap<String, Vec<HistoryEvent>>> {
    let mut histories: BTreeMap<String, Vec<HistoryEvent>> = BTreeMap::new();
    let mut buffered = Vec::new();
    for (key, value) in rows {
        match Key::parse(key)?.1 {
            Key::History { run, .. } => {
                histories
                    .entry(run.to_string())
                    .or_default()
                    .extend(History::decode(value.clone())?.events);
            }
            Key::Run {
                run,
                row: RunRow::Buffered { .. },
            } => {
                buffered.push((run.to_string(), HistoryEvent::decode(value.clone())?));
            }
            _ => {}
        }
    }
    for (run, event) in buffered {
        histories.entry(run).or_default().push(event);
    }
    Ok(histories)
}

/// Returns the rows of all shards at `point`.
pub async fn read_rows(repository: &Repository, point: &PointRef) -> anyhow::Result<Vec<(Bytes, Bytes)>> {
    let store = ModelStore::new(Arc::new(ModelVfs::new(0)), ModelOptions::default());
    for group in &repository.open_point(point).await?.groups {
        let mut reader = repository.read_group(group, no_progress());
        while let Some(rows) = reader.next().await? {
            match rows {
                Rows::Chunk(batch) => store.write(&[batch])?,
                Rows::Replayed(batches) => store.write(&batches)?,
            }
        }
    }
    let all = Limit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    Ok(store.page(&keys::slot_range(0, SLOTS), Direction::Forward, all)?.rows)
}

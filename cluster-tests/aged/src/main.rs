//! `fill-store DATA_DIR RUNS` fills the store of a stopped node with a month of runs. `scripts/aged-store` calls it.
//!
//! # Contract
//! The rows are those that the server's state machine and encoders produce. Only Raft and the compactions are skipped:
//! each slot is built in memory, and becomes one file of the store. So the node must be its cluster's only member, and
//! must have no workflows yet. A store whose filling was interrupted is incomplete.

mod run;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use bristlecone_engine::metadata::MetaView;
use bristlecone_storage::state::keys::{self, SLOTS};
use bristlecone_storage::state::{Batch, BatchBuilder, Direction, Op, Read, RocksOptions, RocksStore, StateStore};
use bristlecone_storage::vfs::{RealVfs, Vfs};

use run::Month;

/// A slot's rows are loaded in batches of about this size.
const BATCH_BYTES: usize = 8 << 20;
/// The number of runs whose rows are sorted together before they are merged with the others of their slot.
const SORTED_RUNS: usize = 256;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [directory, runs] = arguments.as_slice() else {
        bail!("usage: fill-store DATA_DIR RUNS")
    };
    let directory = Path::new(directory);
    let runs = runs.parse().context("RUNS must be a number")?;
    ensure!(
        directory.join("state/CURRENT").exists(),
        "{} is not a data directory",
        directory.display()
    );
    let _lock = RealVfs.lock(directory)?;
    let store = RocksStore::open(&directory.join("state"), RocksOptions::server())?;
    let meta = MetaView::load(&store, 0)?;
    ensure!(
        meta.present_members().count() == 1,
        "the cluster must have one member, or its replicas would differ"
    );
    ensure!(!has_workflows(&store)?, "the store has workflows already");

    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_nanos().try_into()?;
    let month = Month::new(&meta, runs, now)?;
    let mut slots = vec![Vec::new(); SLOTS.into()];
    for number in 0..runs {
        slots
            .get_mut(usize::from(month.slot_of(number)))
            .context("no such slot")?
            .push(number);
    }
    let next = AtomicUsize::new(0);
    let fill = || {
        loop {
            let slot = next.fetch_add(1, Ordering::Relaxed);
            let Some(numbers) = slots.get(slot) else {
                return anyhow::Ok(());
            };
            // Sorting in stages keeps the rows in the CPU's cache.
            let mut sorted = Vec::new();
            for numbers in numbers.chunks(SORTED_RUNS) {
                let changes: Vec<Batch> = numbers
                    .iter()
                    .map(|number| month.run(*number))
                    .collect::<Result<_, _>>()?;
                sorted.extend(final_rows(&changes, BatchBuilder::add)?);
            }
            let rows = final_rows(&sorted, |rows, key, sum| rows.put(key, &sum.to_le_bytes()))?;
            store.load(&rows, &directory.join(format!("slot-{slot}.sst")))?;
            if (slot + 1).is_multiple_of(64) {
                eprintln!("filled {} of {SLOTS} slots", slot + 1);
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism()?.get();
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(fill)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().ok().context("a thread panicked")?)
    })
}

fn has_workflows(store: &RocksStore) -> anyhow::Result<bool> {
    let mut has_rows = false;
    store.scan(&keys::slot_range(0, SLOTS), Direction::Forward, &mut |_, _| {
        has_rows = true;
        ControlFlow::Break(())
    })?;
    Ok(has_rows)
}

/// Returns the rows that `changes` leave in an empty store, in ascending order. `write_counter` gets each sum.
fn final_rows(changes: &[Batch], write_counter: fn(&mut BatchBuilder, &[u8], i64)) -> anyhow::Result<Vec<Batch>> {
    let mut ops = Vec::new();
    for op in changes.iter().flatten() {
        match op {
            Op::Put { key, .. } | Op::Delete { key } | Op::SingleDelete { key } | Op::Add { key, .. } => {
                ops.push((key, op));
            }
            Op::DeleteRange { .. } => bail!("a run has deleted a range"),
        }
    }
    // The sort is stable, so the changes of a row keep their order.
    ops.sort_by_key(|(key, _)| *key);
    let mut batches = Vec::new();
    let mut rows = BatchBuilder::new();
    for of_row in ops.chunk_by(|a, b| a.0 == b.0) {
        let added = |(_, op): &(_, Op<'_>)| if let Op::Add { amount, .. } = op { *amount } else { 0 };
        match of_row.last() {
            Some((key, Op::Put { value, .. })) => rows.put(key, value),
            Some((key, Op::Add { .. })) => write_counter(&mut rows, key, of_row.iter().map(added).sum()),
            Some((_, Op::Delete { .. } | Op::SingleDelete { .. } | Op::DeleteRange { .. })) | None => {}
        }
        if rows.bytes_len() >= BATCH_BYTES {
            batches.push(std::mem::take(&mut rows).finish()?);
        }
    }
    batches.push(rows.finish()?);
    Ok(batches)
}

//! Checks that the replicas of each shard agree, first on their applied entries and then on their stored rows.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use bristlecone_proto::admin::ClusterStatusResponse;
use bristlecone_storage::state::{RocksOptions, RocksStore, keys, state_hash};
use futures::future::join_all;

use crate::wait::until;
use crate::{Cluster, Node};

/// How many times to try the comparison. A timer that fires during shutdown may be applied on only some replicas, which
/// makes one attempt fail. A real divergence makes every attempt fail.
const ATTEMPTS: usize = 4;

impl Cluster {
    /// Checks that all replicas of each shard applied the same entries and store the same rows. Stops the nodes.
    ///
    /// # Panics
    /// Panics if the replicas differ or a node does not stop cleanly.
    pub async fn assert_equal_replicas(&mut self) {
        for attempt in 1.. {
            let status = until("replicas with equal entries", || self.status_if_entries_equal()).await;
            for exit in join_all(self.running_nodes().map(Node::stop)).await {
                assert!(exit.success(), "a node stopped with {exit}");
            }
            let hashes = self.row_hashes(&status);
            if hashes
                .values()
                .all(|replicas| replicas.values().collect::<BTreeSet<_>>().len() == 1)
            {
                return;
            }
            assert!(attempt < ATTEMPTS, "rows differ; hashes by shard and node: {hashes:?}");
            self.start_all();
            self.wait_healthy().await;
        }
    }

    async fn status_if_entries_equal(&self) -> anyhow::Result<ClusterStatusResponse> {
        let status = self.status().await?;
        for shard in &status.shards {
            ensure!(
                shard.current_move.is_none() && shard.current_split.is_none(),
                "{shard:?} is changing"
            );
            let state_of = |node| {
                let replica = status
                    .nodes
                    .get(node)?
                    .groups
                    .iter()
                    .find(|group| group.group_id == shard.group_id)?;
                Some((replica.applied_index, replica.state_hash))
            };
            let states: BTreeSet<_> = shard.replicas.iter().map(state_of).collect();
            ensure!(
                states.len() == 1 && !states.contains(&None),
                "shard {}: {states:?}",
                shard.group_id
            );
        }
        Ok(status)
    }

    /// Returns the hash of each replica's rows, keyed by group id and node id. The nodes must be stopped.
    fn row_hashes(&mut self, status: &ClusterStatusResponse) -> BTreeMap<u64, BTreeMap<u64, u64>> {
        let mut hashes = BTreeMap::<u64, BTreeMap<u64, u64>>::new();
        for number in self.numbers() {
            let id = self.id_in_status(status, number);
            let state = self.node(number).data_dir().join("state");
            let store = RocksStore::open(&state, RocksOptions::small()).expect("the store of a stopped node opens");
            for shard in status.shards.iter().filter(|shard| shard.replicas.contains(&id)) {
                let [first, end] =
                    [shard.first_slot, shard.end_slot].map(|slot| u16::try_from(slot).expect("slot fits in u16"));
                let hash = state_hash(&store, &keys::slot_range(first, end)).expect("the rows are readable");
                hashes.entry(shard.group_id).or_default().insert(id, hash);
            }
        }
        hashes
    }
}

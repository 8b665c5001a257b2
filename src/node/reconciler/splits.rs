//! Performs the shard splits that are planned in the metadata, and then records the result in the shard map.
//!
//! The reconciler runs this loop on every node.
//!
//! # Contract
//! Each step depends only on the planned split (the *intent*) and on the local replica, so a split continues after any
//! change of leader. The shard's leader updates the map only once its own replica has applied the split, which proves
//! that the split is committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Shard;
use bristlecone_raft::Split;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{PASS_INTERVAL, ReconcilerContext, STEP_TIMEOUT};

pub(super) async fn run(ctx: Arc<ReconcilerContext>) {
    let mut views = ctx.meta.watch();
    let mut groups = ctx.groups.watch_list();
    // The child group ids of the planned splits for which the store has already been flushed.
    let mut flushed_for = BTreeSet::new();
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let local = view.shards().filter(|shard| ctx.groups.group(shard.group_id).is_some());
        let intents: Vec<(&Shard, Split)> = local.filter_map(|shard| Some((&**shard, intent(shard)?))).collect();
        let children: BTreeSet<u64> = intents.iter().map(|(_, split)| split.child).collect();
        // The child cannot serve until a quorum has flushed its state store. Flushing now, while the parent still
        // serves, makes that later flush short.
        if children.is_subset(&flushed_for) || flush(&ctx).await {
            flushed_for = children;
        }
        join_all(
            intents
                .iter()
                .map(|(shard, split)| advance(&ctx, shard, *split, flushed_for.contains(&split.child))),
        )
        .await;
        tokio::select! {
            biased;
            Ok(()) = views.changed() => {}
            Ok(()) = groups.changed() => {}
            () = sleep(PASS_INTERVAL), if !intents.is_empty() => {}
            else => return,
        }
    }
}

fn intent(shard: &Shard) -> Option<Split> {
    shard.current_split.map(|split| Split {
        child: split.child_group_id,
        cut: split.cut,
    })
}

async fn flush(ctx: &ReconcilerContext) -> bool {
    ctx.groups
        .flush()
        .await
        .inspect_err(|error| tracing::debug!(%error, "failed to flush before a split"))
        .is_ok()
}

async fn advance(ctx: &ReconcilerContext, shard: &Shard, split: Split, is_flushed: bool) {
    let Some(local) = ctx.shards.get(shard.group_id) else {
        return;
    };
    let is_split = local
        .group
        .extent()
        .is_some_and(|extent| extent.generation > shard.generation);
    if !is_split {
        if is_flushed {
            local.request_split(shard.generation, split);
        }
        return;
    }
    if local.group.leadership().borrow().is_local {
        let finish = meta_call::Kind::FinishSplit(shard.clone());
        if let Err(rejection) = ctx.meta.call(finish, Instant::now() + STEP_TIMEOUT).await {
            tracing::info!(
                group = shard.group_id,
                reason = rejection.message,
                "failed to publish a split; will retry"
            );
        }
    }
}

//! Keeps the keys with which the node signs and verifies task tokens up to date with the metadata, as keys are rotated
//! and expire. Startup spawns the task that [`follow`] returns.

use std::sync::Arc;
use std::time::Duration;

use bristlecone_base::token::Tokens;
use bristlecone_engine::metadata::{MetaView, token_keys};
use bristlecone_runtime::Clock;
use tokio::sync::watch;
use tokio::time::timeout;

/// How often old keys are checked for expiry.
const INTERVAL: Duration = Duration::from_secs(1);

/// Applies the current keys, and returns the task that applies later changes. Until the node has metadata, `tokens`
/// keeps the key that it was given when it joined.
pub(crate) fn follow(
    tokens: Tokens,
    mut views: watch::Receiver<Arc<MetaView>>,
    clock: Arc<dyn Clock>,
) -> impl Future<Output = ()> {
    let apply = move |view: &MetaView| {
        if view.is_initialized() {
            token_keys::apply(&tokens, &view.cluster, clock.wall());
        }
        !view.cluster.other_token_keys.is_empty()
    };
    let mut may_expire = apply(&views.borrow_and_update());
    async move {
        while !matches!(
            timeout(if may_expire { INTERVAL } else { Duration::MAX }, views.changed()).await,
            Ok(Err(_))
        ) {
            may_expire = apply(&views.borrow_and_update());
        }
    }
}

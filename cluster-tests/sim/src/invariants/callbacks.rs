//! Each due callback arrives or fails visibly, although requests are lost, repeated and late, and leaders fail.
//! Every copy that arrives has the same outcome, and a callback that has finished leaves no rows behind.

use std::time::Duration;

use anyhow::{bail, ensure};
use bristlecone_proto::temporal::api::enums::v1::CallbackState;
use bristlecone_storage::state::keys::{self, EntityRow, Key, SLOTS};
use bristlecone_storage::state::{Direction, Limit, Read};
use tokio::time::sleep;

use crate::node::SimNode;
use crate::world::World;

/// Waits until `node` has no rows of undelivered callbacks, for at most `seconds`.
pub async fn wait_until_finished(node: &SimNode, seconds: u32) -> anyhow::Result<()> {
    let is_pending = |key: &[u8]| {
        matches!(
            Key::parse(key),
            Ok((
                _,
                Key::Call { .. }
                    | Key::CallbackResult { .. }
                    | Key::Entity {
                        row: EntityRow::DueCallback { .. },
                        ..
                    }
            ))
        )
    };
    let all = Limit {
        rows: usize::MAX,
        bytes: usize::MAX,
    };
    for _ in 0..seconds {
        let rows = node
            .store()
            .page(&keys::slot_range(0, SLOTS), Direction::Forward, all)?
            .rows;
        if !rows.iter().any(|(key, _)| is_pending(key)) {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    bail!("violated: callbacks: callbacks are still pending after {seconds} s")
}

/// Checks a finished callback against the requests that its server has processed. `state` is `None` if the run is gone.
pub fn check(world: &World, url: &str, state: Option<CallbackState>, outcome: &str) -> anyhow::Result<()> {
    let arrivals = world.internet.arrivals(url);
    match state {
        Some(CallbackState::Failed) => {}
        Some(CallbackState::Succeeded) | None => {
            ensure!(!arrivals.is_empty(), "violated: callbacks: {url} never arrived");
        }
        Some(state) => bail!("violated: callbacks: {url} is {state:?}, and has no call"),
    }
    for arrival in arrivals {
        let body = String::from_utf8_lossy(&arrival.body);
        ensure!(body.contains(outcome), "violated: callbacks: {url} received {body}");
    }
    Ok(())
}

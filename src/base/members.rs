//! Calls several members of the cluster concurrently, and reports which of them did not respond.

use std::collections::BTreeMap;

use futures::future::{BoxFuture, FutureExt, join_all};

/// The result of [`ask_members`]. Each member that was asked is in exactly one of its fields.
#[derive(Debug)]
pub struct Responses<T, E = String> {
    /// The responses, by node id.
    pub by_node: BTreeMap<u64, T>,
    /// Why each other member did not respond, by node id.
    pub silent: BTreeMap<u64, E>,
}

/// Calls `ask` with each node id, and waits for all calls concurrently. A call needs a timeout of its own, and returns
/// the reason if its member does not respond.
pub fn ask_members<'a, T, E, F>(
    nodes: impl IntoIterator<Item = u64>,
    ask: impl Fn(u64) -> F,
) -> BoxFuture<'a, Responses<T, E>>
where
    T: Send + 'a,
    E: Send + 'a,
    F: Future<Output = Result<T, E>> + Send + 'a,
{
    let (nodes, calls): (Vec<u64>, Vec<_>) = nodes.into_iter().map(|node| (node, ask(node).boxed())).unzip();
    collect(nodes, calls).boxed()
}

async fn collect<T, E>(nodes: Vec<u64>, calls: Vec<BoxFuture<'_, Result<T, E>>>) -> Responses<T, E> {
    let mut responses = Responses {
        by_node: BTreeMap::new(),
        silent: BTreeMap::new(),
    };
    for (response, node) in join_all(calls).await.into_iter().zip(nodes) {
        match response {
            Ok(response) => drop(responses.by_node.insert(node, response)),
            Err(reason) => drop(responses.silent.insert(node, reason)),
        }
    }
    responses
}

/// Formats node ids for a message, as in `node 2` or `nodes 2, 3`.
pub fn name_nodes<'a>(nodes: impl IntoIterator<Item = &'a u64>) -> String {
    let ids: Vec<String> = nodes.into_iter().map(u64::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn members_are_asked_concurrently_and_the_silent_ones_are_named() {
        let began = Instant::now();
        let ask = |node| async move {
            sleep(Duration::from_secs(node)).await;
            if node % 2 == 1 { Ok(node * 10) } else { Err(node * 100) }
        };
        let Responses { by_node, silent } = ask_members([4, 3, 2, 1], ask).await;
        assert_eq!(began.elapsed(), Duration::from_secs(4));
        assert_eq!(by_node, [(1, 10), (3, 30)].into());
        assert_eq!(silent, [(2, 200), (4, 400)].into());
        assert_eq!(name_nodes(silent.keys()), "nodes 2, 4");
    }
}

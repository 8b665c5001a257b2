//! `bristlecone task-queue list`: the task queues of a namespace, with their backlogs and pollers.

use bristlecone_base::tls::format_time;
use bristlecone_proto::admin::ListTaskQueuesRequest;
use bristlecone_proto::node::listed_queue::State;
use bristlecone_proto::node::{ListedQueue, QueueLoad, TaskKind};
use bristlecone_proto::time::{UnixNanos, nanos};
use prost_types::Timestamp;
use serde_json::{Map, Value, json};

use super::Scope;
use crate::Outcome;
use crate::cluster::client::{REQUEST_TIMEOUT, retry, rpc_error};
use crate::cluster::view::{list, period};
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

const SECOND: UnixNanos = 1_000_000_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// List only the queues whose names begin with this.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Number of queues to fetch with each request.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    page_size: u32,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn run(
    Args {
        prefix,
        page_size,
        scope,
    }: Args,
) -> anyhow::Result<Outcome> {
    let namespace = scope.namespace()?;
    let name_prefix = prefix.unwrap_or_default();
    let mut request = ListTaskQueuesRequest {
        namespace,
        name_prefix,
        page_size,
        ..Default::default()
    };
    let mut admin = scope.target.connect(REQUEST_TIMEOUT).await?;
    let mut queues = Vec::new();
    loop {
        let page = retry(&mut admin, async |admin| admin.list_task_queues(request.clone()).await).await;
        let page = page.map_err(rpc_error)?;
        let now = page.time.as_ref().map_or(0, nanos);
        queues.extend(page.queues.into_iter().map(|queue| (queue, now)));
        if page.next_page_token.is_empty() {
            break;
        }
        request.next_page_token = page.next_page_token;
    }
    match scope.target.output {
        Output::Json => print_json(&queues.iter().map(|(queue, now)| as_json(queue, *now)).collect()),
        Output::Table => {
            let mut rows = table(&[
                "TASK QUEUE",
                "TYPE",
                "BACKLOG",
                "OLDEST",
                "POLLERS",
                "LAST POLL",
                "STATE",
            ]);
            rows.add_rows(queues.iter().map(|(queue, now)| as_row(queue, *now)));
            print_line(&rows);
        }
    }
    Ok(Outcome::Done)
}

/// Formats one queue. For a versioned queue, the state names the versions that have a backlog but no pollers.
fn as_row(queue: &ListedQueue, now: UnixNanos) -> [String; 7] {
    let total = queue.total.unwrap_or_default();
    let age = |time| age_seconds(time, now).map_or_else(|| "-".to_owned(), period);
    let unserved = queue
        .versions
        .iter()
        .filter(|(_, load)| load.backlog_count > 0 && load.pollers == 0);
    let unserved = unserved.map(|(version, _)| if version.is_empty() { "unversioned" } else { version });
    let unserved: Vec<_> = unserved.map(str::escape_debug).collect();
    let is_versioned = queue.versions.keys().any(|version| !version.is_empty());
    let detail = if is_versioned && !unserved.is_empty() {
        format!(" ({})", list(&unserved))
    } else {
        String::new()
    };
    [
        queue.name.escape_debug().to_string(),
        type_name(queue.kind()).to_owned(),
        format!("{}{}", total.backlog_count, if queue.is_lower_bound { "+" } else { "" }),
        age(total.oldest_task_time),
        if queue.state() == State::Unknown && total.pollers == 0 {
            "?".into()
        } else {
            total.pollers.to_string()
        },
        age(total.last_poll_time),
        format!("{}{detail}", state_name(queue.state())),
    ]
}

fn as_json(queue: &ListedQueue, now: UnixNanos) -> Value {
    let load_json = |load: &QueueLoad| {
        json!({
            "backlog": load.backlog_count,
            "oldest_task_age_seconds": age_seconds(load.oldest_task_time, now),
            "pollers": load.pollers,
            "last_poll_time": load.last_poll_time.map(|time| format_time(time.seconds)),
        })
    };
    json!({
        "task_queue": queue.name,
        "type": type_name(queue.kind()),
        "state": state_name(queue.state()),
        "total": load_json(&queue.total.unwrap_or_default()),
        "versions": queue.versions.iter().map(|(name, load)| (name.clone(), load_json(load))).collect::<Map<_, _>>(),
        "is_lower_bound": queue.is_lower_bound,
    })
}

fn age_seconds(time: Option<Timestamp>, now: UnixNanos) -> Option<i64> {
    time.map(|time| now.saturating_sub(nanos(&time)).max(0) / SECOND)
}

fn type_name(kind: TaskKind) -> &'static str {
    match kind {
        TaskKind::Workflow | TaskKind::Query => "workflow",
        TaskKind::Activity => "activity",
        TaskKind::Nexus => "nexus",
        TaskKind::Unspecified | TaskKind::StartQueue => "unknown",
    }
}

fn state_name(state: State) -> &'static str {
    match state {
        State::NoWorker => "no-worker",
        State::Behind => "behind",
        State::Polled => "polled",
        State::Idle => "idle",
        State::Unknown | State::Unspecified => "unknown",
    }
}

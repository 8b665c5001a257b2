//! Prints concurrency limits and their use, as text or as JSON, for `task-queue limit` and `workflow limit`. A
//! `LimitedQueue` stands for a task queue or a workflow type, and a *key* is a fairness key. The broker counts what is
//! running, so the use is unknown while the broker does not respond or is still counting.

use bristlecone_base::tls::format_time;
use bristlecone_proto::admin::LimitedQueue;
use bristlecone_proto::node::{KeyStatus, LimitStatus, Throttle};
use bristlecone_proto::record::ConcurrencyLimit;
use serde_json::{Value, json};

use crate::Outcome;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

/// Returns `Unhealthy` unless the counts of all queues are known.
pub(super) fn outcome(queues: &[LimitedQueue]) -> Outcome {
    let is_counted =
        |status: &LimitStatus| status.throttle() != Throttle::Counting && status.uncounted_shards.is_empty();
    if queues.iter().all(|queue| queue.status.as_ref().is_some_and(is_counted)) {
        Outcome::Done
    } else {
        Outcome::Unhealthy
    }
}

/// Prints a queue's limits, without their use.
pub(super) fn print_limit(output: Output, queue: &LimitedQueue) {
    let (field, label, name) = subject(queue);
    match (output, queue.limit.as_ref()) {
        (Output::Json, limit) => print_json(&json!({ field: name, "limit": limit.map(limit_json) })),
        (Output::Table, None) => {
            print_line(format_args!(
                "{} {} has no limit",
                label.to_lowercase(),
                name_text(name)
            ));
        }
        (Output::Table, Some(limit)) => {
            print_fields(limit_fields(queue, limit));
            if !limit.key_max.is_empty() {
                let mut rows = table(&["KEY", "LIMIT"]);
                rows.add_rows(limit.key_max.iter().map(|(key, max)| [key_text(key), max.to_string()]));
                print_line(format_args!("\n{rows}"));
            }
        }
    }
}

/// Prints a queue's limits and their use.
pub(super) fn print_queue(output: Output, queue: &LimitedQueue) {
    if output == Output::Json {
        return print_json(&queue_json(queue));
    }
    let mut fields = limit_fields(queue, &queue.limit.clone().unwrap_or_default());
    fields.push(("State", state_text(queue)));
    let Some(status) = &queue.status else {
        return print_fields(fields);
    };
    fields.push(("Running", status.running.to_string()));
    fields.push(("Waiting", status.waiting.to_string()));
    fields.push(("Keys at limit", status.keys_at_limit.to_string()));
    fields.push(("Broker", format!("node {}", status.broker)));
    print_fields(fields);
    if !status.keys.is_empty() {
        let mut rows = table(&["KEY", "LIMIT", "RUNNING", "WAITING (AT LEAST)", "THROTTLED BY"]);
        rows.add_rows(status.keys.iter().map(|key| {
            let running = key.running.to_string();
            let waiting = key.waiting.to_string();
            [
                key_text(&key.fairness_key),
                max_text(key.max),
                running,
                waiting,
                throttle_name(key.throttle()).unwrap_or("-").into(),
            ]
        }));
        print_line(format_args!("\n{rows}"));
    }
}

/// Prints one line for each queue. `title` is the heading of the first column.
pub(super) fn print_list(output: Output, title: &str, queues: &[LimitedQueue]) {
    if output == Output::Json {
        return print_json(&queues.iter().map(queue_json).collect::<Value>());
    }
    let mut rows = table(&[
        title,
        "MAX",
        "PER KEY",
        "NAMED KEYS",
        "RUNNING",
        "WAITING",
        "KEYS AT LIMIT",
        "STATE",
    ]);
    for queue @ LimitedQueue { limit, status, .. } in queues {
        let limit = limit.clone().unwrap_or_default();
        let count =
            |of: fn(&LimitStatus) -> u64| status.as_ref().map_or("?".to_owned(), |status| of(status).to_string());
        rows.add_row([
            name_text(subject(queue).2),
            max_text(limit.queue_max),
            max_text(limit.key_default_max),
            limit.key_max.len().to_string(),
            count(|status| status.running),
            count(|status| status.waiting),
            count(|status| status.keys_at_limit),
            state_text(queue),
        ]);
    }
    print_line(&rows);
}

/// Returns what is limited: its JSON field, its label and its name.
fn subject(queue: &LimitedQueue) -> (&'static str, &'static str, &str) {
    match &queue.workflow_type {
        Some(name) => ("workflow_type", "Workflow type", name),
        None => ("task_queue", "Task queue", &queue.task_queue),
    }
}

fn name_text(name: &str) -> String {
    if name.is_empty() {
        "(all types)".to_owned()
    } else {
        name.escape_debug().to_string()
    }
}

fn limit_fields(queue: &LimitedQueue, limit: &ConcurrencyLimit) -> Vec<(&'static str, String)> {
    let (_, label, name) = subject(queue);
    vec![
        (label, name_text(name)),
        ("Max", max_text(limit.queue_max)),
        ("Per key", max_text(limit.key_default_max)),
        ("Updated", updated(limit)),
        ("Updated by", limit.updated_by.clone()),
        ("Reason", limit.reason.clone()),
    ]
}

fn print_fields(fields: Vec<(&str, String)>) {
    for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_empty()) {
        print_line(format_args!("{name:<15}{value}"));
    }
}

fn state_text(queue: &LimitedQueue) -> String {
    let Some(status) = &queue.status else {
        return format!("unknown: the broker did not respond (node {})", queue.silent_broker);
    };
    let state = match status.throttle() {
        Throttle::Counting => "paused while the broker counts what is running",
        Throttle::Queue => "at its limit",
        Throttle::None | Throttle::Key => "has free permits",
    };
    let shards: Vec<String> = status.uncounted_shards.iter().map(u64::to_string).collect();
    if shards.is_empty() {
        state.to_owned()
    } else {
        format!("{state}; waiting for shard {}", shards.join(", "))
    }
}

fn queue_json(queue: &LimitedQueue) -> Value {
    let key = |key: &KeyStatus| {
        json!({
            "key": key.fairness_key,
            "max": key.max,
            "running": key.running,
            "waiting_at_least": key.waiting,
            "throttled_by": throttle_name(key.throttle()),
        })
    };
    let status = queue.status.as_ref().map(|status| {
        json!({
            "broker": status.broker,
            "running": status.running,
            "waiting": status.waiting,
            "throttled_by": throttle_name(status.throttle()),
            "uncounted_shards": status.uncounted_shards,
            "keys_at_limit": status.keys_at_limit,
            "keys": status.keys.iter().map(key).collect::<Value>(),
        })
    });
    let (field, _, name) = subject(queue);
    let mut json = json!({ field: name, "limit": queue.limit.as_ref().map(limit_json), "status": status });
    if queue.silent_broker != 0
        && let Some(fields) = json.as_object_mut()
    {
        fields.insert("silent_broker".into(), queue.silent_broker.into());
    }
    json
}

fn limit_json(limit: &ConcurrencyLimit) -> Value {
    json!({
        "max": limit.queue_max,
        "per_key": limit.key_default_max,
        "keys": limit.key_max,
        "updated": updated(limit),
        "updated_by": limit.updated_by,
        "reason": limit.reason,
    })
}

fn throttle_name(throttle: Throttle) -> Option<&'static str> {
    match throttle {
        Throttle::None => None,
        Throttle::Queue => Some("total-limit"),
        Throttle::Key => Some("key-limit"),
        Throttle::Counting => Some("counting"),
    }
}

fn updated(limit: &ConcurrencyLimit) -> String {
    // A limit's version is the time of its last change, in Unix nanoseconds.
    format_time((limit.version / 1_000_000_000).cast_signed())
}

fn max_text(max: Option<u32>) -> String {
    max.map_or_else(|| "-".to_owned(), |max| max.to_string())
}

/// Formats a fairness key. Applications choose the keys, so control characters are escaped.
fn key_text(key: &str) -> String {
    if key.is_empty() {
        "(no key)".to_owned()
    } else {
        key.escape_debug().to_string()
    }
}

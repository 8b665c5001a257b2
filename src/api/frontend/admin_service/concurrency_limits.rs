//! The RPCs that change and show the concurrency limits of task queues, and the limits on running workflows. A limit on
//! running workflows applies to a workflow type, and is stored with the namespace's start queue.
//!
//! # Contract
//! A change succeeds only after every shard has been fenced, which means that it has committed to use metadata that
//! includes the change. No attempt starts under the previous limits after that.

mod page;

use std::sync::Arc;
use std::time::Duration;

use bristlecone_engine::matching::{self, RUNNING_MAX};
use bristlecone_engine::metadata::concurrency::KEY_LIMITS_MAX;
use bristlecone_engine::routing::NamespaceData;
use bristlecone_machine::validate::INTERNAL_TASK_QUEUE;
use bristlecone_machine::{Limits, start_queue};
use bristlecone_proto::admin::{
    DescribeConcurrencyLimitRequest, DescribeConcurrencyLimitResponse, LimitedQueue, ListConcurrencyLimitsRequest,
    ListConcurrencyLimitsResponse, SetConcurrencyLimitRequest, SetConcurrencyLimitResponse,
    UnsetConcurrencyLimitRequest, UnsetConcurrencyLimitResponse,
};
use bristlecone_proto::node::{ChangeConcurrencyLimit, DescribeLimits, QueueKey, meta_call};
use bristlecone_proto::record::ConcurrencyLimit;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use tokio::time::Instant;

use self::page::Page;
use super::super::{Frontend, Result, check};
use super::Admin;
use super::create_api_key::creator;
use crate::auth::Claims;

/// How long the brokers may take to describe their limits.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Temporal's limit on the length of a fairness key.
const KEY_BYTES_MAX: usize = 64;
const REASON_BYTES_MAX: usize = 1_000;
/// The number of fairness keys that are described if the request names none.
const KEYS_DESCRIBED: u32 = 100;

pub(crate) async fn set_concurrency_limit(
    admin: &Admin,
    frontend: &Frontend,
    request: SetConcurrencyLimitRequest,
    caller: Option<Arc<Claims>>,
    deadline: Instant,
) -> Result<SetConcurrencyLimitResponse> {
    let SetConcurrencyLimitRequest {
        namespace,
        task_queue,
        queue_max,
        key_default_max,
        key_max,
        reason,
        workflow_type,
    } = request;
    check_keys(key_max.keys())?;
    match queue_max
        .into_iter()
        .chain(key_default_max)
        .chain(key_max.values().copied())
        .max()
    {
        None => {
            return Err(reply::invalid_argument(
                "set a limit for the queue, for every key, or for a named key",
            ));
        }
        Some(0..=RUNNING_MAX) => {}
        Some(_) => {
            return Err(reply::invalid_argument(format!(
                "a concurrency limit must be at most {RUNNING_MAX}"
            )));
        }
    }
    let set = ConcurrencyLimit {
        queue_max,
        key_default_max,
        key_max,
        ..signed(caller.as_deref(), reason)?
    };
    let queue = queue_key(frontend, &namespace, task_queue, workflow_type.as_deref())?;
    let workflow_type = workflow_type.unwrap_or_default();
    let change = ChangeConcurrencyLimit {
        set: Some(set),
        workflow_type,
        ..ChangeConcurrencyLimit::default()
    };
    Ok(SetConcurrencyLimitResponse {
        limit: commit(admin, queue, change, deadline).await?,
    })
}

pub(crate) async fn unset_concurrency_limit(
    admin: &Admin,
    frontend: &Frontend,
    request: UnsetConcurrencyLimitRequest,
    caller: Option<Arc<Claims>>,
    deadline: Instant,
) -> Result<UnsetConcurrencyLimitResponse> {
    check_keys(request.keys.iter())?;
    if request.all == (request.queue_max || request.key_default_max || !request.keys.is_empty()) {
        return Err(reply::invalid_argument(
            "select either all limits, or the limits to remove",
        ));
    }
    let change = ChangeConcurrencyLimit {
        set: Some(signed(caller.as_deref(), request.reason)?),
        unset_queue_max: request.queue_max,
        unset_key_default_max: request.key_default_max,
        unset_keys: request.keys,
        unset_all: request.all,
        workflow_type: request.workflow_type.clone().unwrap_or_default(),
        ..ChangeConcurrencyLimit::default()
    };
    let workflow_type = request.workflow_type.as_deref();
    let queue = queue_key(frontend, &request.namespace, request.task_queue, workflow_type)?;
    Ok(UnsetConcurrencyLimitResponse {
        limit: commit(admin, queue, change, deadline).await?,
    })
}

pub(crate) async fn describe_concurrency_limit(
    admin: &Admin,
    frontend: &Frontend,
    request: DescribeConcurrencyLimitRequest,
) -> Result<DescribeConcurrencyLimitResponse> {
    let DescribeConcurrencyLimitRequest {
        namespace,
        task_queue,
        fairness_keys,
        workflow_type,
    } = request;
    check_keys(fairness_keys.iter())?;
    let queue = queue_key(frontend, &namespace, task_queue, workflow_type.as_deref())?;
    // If the request names fairness keys, 0 asks for no further keys besides those.
    let keys_max = if fairness_keys.is_empty() { KEYS_DESCRIBED } else { 0 };
    let workflow_types = Vec::from_iter(workflow_type);
    let request = DescribeLimits {
        queues: vec![queue],
        fairness_keys,
        keys_max,
        workflow_types,
    };
    let described = if request.workflow_types.is_empty() {
        describe(admin, request).await
    } else {
        describe_workflows(admin, request).await
    };
    Ok(DescribeConcurrencyLimitResponse {
        queue: described.into_iter().next(),
    })
}

pub(crate) async fn list_concurrency_limits(
    admin: &Admin,
    frontend: &Frontend,
    request: ListConcurrencyLimitsRequest,
) -> Result<ListConcurrencyLimitsResponse> {
    let id = frontend.namespace(&request.namespace)?.record.id.clone();
    let view = admin.meta.view();
    let page = Page::after(view.concurrency_limits(), &id, &request.next_page_token)?;
    let key = |name: &str| matching::LimitedQueue::new(&id, name).key();
    let of_queues = DescribeLimits {
        queues: page.queues.into_iter().map(key).collect(),
        ..DescribeLimits::default()
    };
    let of_workflows = DescribeLimits {
        queues: vec![key(start_queue::QUEUE)],
        workflow_types: page.workflow_types.into_iter().map(str::to_owned).collect(),
        ..DescribeLimits::default()
    };
    let (queues, workflows) = tokio::join!(describe(admin, of_queues), describe_workflows(admin, of_workflows));
    Ok(ListConcurrencyLimitsResponse {
        queues,
        workflows,
        next_page_token: page.next_token.into(),
    })
}

async fn commit(
    admin: &Admin,
    queue: QueueKey,
    change: ChangeConcurrencyLimit,
    deadline: Instant,
) -> Result<Option<ConcurrencyLimit>> {
    let namespace_id = queue.namespace_id.clone();
    let workflow_type = (queue.name == start_queue::QUEUE).then(|| change.workflow_type.clone());
    let change = meta_call::Kind::ChangeConcurrencyLimit(ChangeConcurrencyLimit {
        queue: Some(queue),
        ..change
    });
    let limit = admin.meta.call(change, deadline).await?.concurrency_limit;
    enforce_concurrency_limits(&admin.namespace_data, &namespace_id, deadline).await?;
    Ok(match workflow_type {
        Some(name) => limit.and_then(|mut limits| limits.workflow_types.remove(&name)),
        None => limit,
    })
}

/// Returns once every shard follows the namespace's limits, after a change that is already saved.
pub(crate) async fn enforce_concurrency_limits(
    data: &NamespaceData,
    namespace_id: &str,
    deadline: Instant,
) -> Result<()> {
    data.fence_shards(namespace_id, deadline)
        .await
        .map_err(|mut rejection| {
            rejection.message = format!("the change is saved but may not be in force yet: {}", rejection.message);
            rejection
        })
}

/// Describes those of the requested queues that have a limit.
async fn describe(admin: &Admin, mut request: DescribeLimits) -> Vec<LimitedQueue> {
    let view = admin.meta.view();
    let limits = view.concurrency_limits();
    request.queues.retain(|queue| limits.of_queue(queue).is_some());
    let queues = request.queues.clone();
    let mut statuses = admin
        .dispatcher
        .describe_limits(request, Instant::now() + DESCRIBE_TIMEOUT)
        .await;
    let described = queues.into_iter().map(|queue| LimitedQueue {
        limit: limits.of_queue(&queue).map(|limit| (**limit).clone()),
        silent_broker: statuses
            .get(&queue.name)
            .and_then(|status| status.as_ref().err().copied())
            .unwrap_or(0),
        status: statuses.remove(&queue.name).and_then(std::result::Result::ok),
        task_queue: queue.name,
        workflow_type: None,
    });
    described.collect()
}

/// Describes those of the requested workflow types that have a limit. The request has one start queue.
async fn describe_workflows(admin: &Admin, mut request: DescribeLimits) -> Vec<LimitedQueue> {
    let view = admin.meta.view();
    let limits = request
        .queues
        .first()
        .and_then(|queue| view.concurrency_limits().of_queue(queue));
    let Some(limits) = limits.map(|limits| &limits.workflow_types) else {
        return Vec::new();
    };
    request.workflow_types.retain(|name| limits.contains_key(name));
    let names = request.workflow_types.clone();
    let deadline = Instant::now() + DESCRIBE_TIMEOUT;
    let statuses = admin.dispatcher.describe_workflow_limits(request, deadline).await;
    let silent_broker = statuses.as_ref().err().copied().unwrap_or(0);
    let mut statuses = statuses.into_iter().flatten();
    let described = names.into_iter().map(|name| LimitedQueue {
        limit: limits.get(&name).cloned(),
        status: statuses.next(),
        silent_broker,
        task_queue: String::new(),
        workflow_type: Some(name),
    });
    described.collect()
}

/// Returns the key of the task queue `name`, or of the namespace's start queue if there is a workflow type.
fn queue_key(frontend: &Frontend, namespace: &str, name: String, workflow_type: Option<&str>) -> Result<QueueKey> {
    if let Some(workflow_type) = workflow_type {
        let max = Limits::default().id_bytes_max;
        if !name.is_empty() || workflow_type.len() > max {
            let text = format!("name either a task queue, or a workflow type of at most {max} bytes");
            return Err(reply::invalid_argument(text));
        }
        return Ok(matching::LimitedQueue::new(&frontend.namespace(namespace)?.record.id, start_queue::QUEUE).key());
    }
    let name = check::task_queue(
        Some(&TaskQueue {
            name,
            ..TaskQueue::default()
        }),
        &Limits::default(),
    )?
    .name;
    if name == INTERNAL_TASK_QUEUE {
        return Err(reply::invalid_argument(format!(
            "the internal task queue {name} cannot have a concurrency limit"
        )));
    }
    Ok(matching::LimitedQueue::new(&frontend.namespace(namespace)?.record.id, &name).key())
}

/// Returns a record without limits that names the caller and the reason for a change.
fn signed(caller: Option<&Claims>, reason: String) -> Result<ConcurrencyLimit> {
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        let text = format!("the reason must be at most {REASON_BYTES_MAX} bytes, without control characters");
        return Err(reply::invalid_argument(text));
    }
    Ok(ConcurrencyLimit {
        updated_by: caller.map_or_default(creator),
        reason,
        ..ConcurrencyLimit::default()
    })
}

fn check_keys<'a>(mut keys: impl ExactSizeIterator<Item = &'a String>) -> Result<()> {
    if keys.len() > KEY_LIMITS_MAX || keys.any(|key| key.len() > KEY_BYTES_MAX) {
        let text =
            format!("a request may name at most {KEY_LIMITS_MAX} fairness keys of at most {KEY_BYTES_MAX} bytes");
        return Err(reply::invalid_argument(text));
    }
    Ok(())
}

//! `UpdateTaskQueueConfig` sets a task queue's cluster-wide rate limits, concurrency limit and fairness weights.

use bristlecone_config::TaskType;
use bristlecone_engine::matching::RUNNING_MAX;
use bristlecone_machine::validate::INTERNAL_TASK_QUEUE;
use bristlecone_proto::node::{QueueKey, UpdateQueueConfig, meta_call};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::enums::v1::TaskQueueType;
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::temporal::api::workflowservice::v1::update_task_queue_config_request::RateLimitUpdate;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    UpdateTaskQueueConfigRequest, UpdateTaskQueueConfigResponse,
};

use super::describe_task_queue::kind_of;
use crate::frontend::admin_service::enforce_concurrency_limits;
use crate::frontend::{Call, Frontend, Result, check};

/// Maximum length of the reason for a limit, in bytes.
const REASON_MAX: usize = 1_000;
/// Maximum length of a fairness key, in bytes.
const KEY_MAX: usize = 64;

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: UpdateTaskQueueConfigRequest,
) -> Result<UpdateTaskQueueConfigResponse> {
    let namespace = frontend.namespace(&request.namespace)?;
    let task_type = match request.task_queue_type() {
        TaskQueueType::Workflow | TaskQueueType::Unspecified => TaskType::Workflow,
        TaskQueueType::Activity => TaskType::Activity,
        TaskQueueType::Nexus => TaskType::Nexus,
    };
    let settings = frontend
        .dynamic()
        .for_task_queue(&request.namespace, &request.task_queue, task_type);
    let limits = &settings.core;
    let overrides_max = settings.frontend.weight_overrides_max;
    check_request(&request, limits.id_bytes_max, overrides_max)?;
    check_concurrency_limit(&request)?;
    let changes_concurrency = request.update_queue_concurrency_limit.is_some();
    let name = TaskQueue {
        name: request.task_queue.clone(),
        ..TaskQueue::default()
    };
    let queue = QueueKey {
        namespace_id: namespace.record.id.clone(),
        name: check::task_queue(Some(&name), limits)?.name,
        kind: kind_of(request.task_queue_type()).into(),
    };
    let update = UpdateQueueConfig {
        queue: Some(queue),
        request: Some(request),
        overrides_max: Some(overrides_max as u64),
    };
    let reply = frontend
        .metadata()
        .call(meta_call::Kind::UpdateQueueConfig(update), call.work_deadline())
        .await?;
    if changes_concurrency {
        enforce_concurrency_limits(frontend.namespace_data(), &namespace.record.id, call.work_deadline()).await?;
    }
    Ok(UpdateTaskQueueConfigResponse {
        config: reply.queue_config,
    })
}

fn check_concurrency_limit(request: &UpdateTaskQueueConfigRequest) -> Result<()> {
    let Some(update) = &request.update_queue_concurrency_limit else {
        return Ok(());
    };
    let invalid = |text: String| Err(reply::invalid_argument(text));
    // The CLI prints the reason and the identity, so neither may have control characters.
    if update.reason.len() > REASON_MAX
        || [&update.reason, &request.identity]
            .iter()
            .any(|text| text.contains(char::is_control))
    {
        return invalid(format!(
            "the reason must be at most {REASON_MAX} bytes; it and the identity must have no control characters"
        ));
    }
    let Some(limit) = update.concurrency_limit else {
        return Ok(());
    };
    if request.task_queue_type() != TaskQueueType::Activity || request.task_queue == INTERNAL_TASK_QUEUE {
        return invalid("only an application's activity task queue can have a concurrency limit".into());
    }
    match u32::try_from(limit.concurrent_tasks) {
        Ok(0..=RUNNING_MAX) => Ok(()),
        _ => invalid(format!("concurrent_tasks must be between 0 and {RUNNING_MAX}")),
    }
}

fn check_request(request: &UpdateTaskQueueConfigRequest, id_bytes_max: usize, overrides_max: usize) -> Result<()> {
    let invalid = |text: String| Err(reply::invalid_argument(text));
    // An unspecified type means the workflow queue.
    let of_workflows = matches!(
        request.task_queue_type(),
        TaskQueueType::Workflow | TaskQueueType::Unspecified
    );
    let queue = request.update_queue_rate_limit.as_ref();
    let fairness = request.update_fairness_key_rate_limit_default.as_ref();
    if of_workflows && queue.is_some_and(|update| update.rate_limit.is_some()) {
        return invalid("Setting rate limit on workflow task queues is not allowed.".into());
    }
    rate_limit(queue, "UpdateQueueRateLimit")?;
    if of_workflows && fairness.is_some_and(|update| update.rate_limit.is_some()) {
        return invalid("Setting fairness key rate limit on workflow task queues is not allowed.".into());
    }
    rate_limit(fairness, "UpdateFairnessKeyRateLimitDefault")?;
    if request.identity.len() > id_bytes_max {
        return invalid(format!(
            "Identity field too long (max {id_bytes_max} characters). (setting: limit.maxIDLength)"
        ));
    }
    let set = &request.set_fairness_weight_overrides;
    let unset = &request.unset_fairness_weight_overrides;
    let total = set.len() + unset.len();
    if total > overrides_max {
        return invalid(format!(
            "too many fairness weight overrides in request: got {total}, maximum {overrides_max} \
             (setting: matching.maxFairnessKeyWeightOverrides)"
        ));
    }
    for (key, weight) in set {
        fairness_key(key)?;
        if *weight <= 0.0 {
            return invalid(format!(
                "invalid fairness weight weight for key {key:?}: must be greater than zero"
            ));
        }
    }
    for key in unset {
        fairness_key(key)?;
    }
    match unset.iter().find(|key| set.contains_key(*key)) {
        Some(key) => invalid(format!(
            "fairness weight override key {key:?} present in both set and unset lists"
        )),
        None => Ok(()),
    }
}

fn rate_limit(update: Option<&RateLimitUpdate>, label: &str) -> Result<()> {
    let Some((update, limit)) = update.and_then(|update| Some((update, update.rate_limit.as_ref()?))) else {
        return Ok(());
    };
    if limit.requests_per_second < 0.0 {
        let text = format!("RequestsPerSecond for {label} rate limit must be non-negative.");
        return Err(reply::invalid_argument(text));
    }
    if update.reason.len() > REASON_MAX {
        let text = format!("{label}.Reason field too long (max {REASON_MAX} characters).");
        return Err(reply::invalid_argument(text));
    }
    Ok(())
}

fn fairness_key(key: &str) -> Result<()> {
    match key.len() {
        0 => Err(reply::invalid_argument(
            "fairness weight override key must not be empty",
        )),
        1..=KEY_MAX => Ok(()),
        _ => Err(reply::invalid_argument("fairness key length exceeds limit")),
    }
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::taskqueue::v1::RateLimit;

    use super::*;

    fn limit(requests_per_second: f32) -> Option<RateLimitUpdate> {
        Some(RateLimitUpdate {
            rate_limit: Some(RateLimit { requests_per_second }),
            reason: "r".into(),
        })
    }

    #[test]
    fn reports_invalid_fields() {
        let activity = || UpdateTaskQueueConfigRequest {
            task_queue_type: TaskQueueType::Activity.into(),
            ..UpdateTaskQueueConfigRequest::default()
        };
        let text = |request: UpdateTaskQueueConfigRequest| {
            check_request(&request, 1_000, 1_000).map_err(|error| error.message)
        };
        let set = |key: &str, weight| [(key.to_owned(), weight)].into();
        assert_eq!(
            text(UpdateTaskQueueConfigRequest {
                update_queue_rate_limit: limit(0.0),
                ..activity()
            }),
            Ok(())
        );
        assert_eq!(
            text(UpdateTaskQueueConfigRequest {
                update_queue_rate_limit: limit(-1.0),
                ..activity()
            }),
            Err("RequestsPerSecond for UpdateQueueRateLimit rate limit must be non-negative.".into())
        );
        let workflow = UpdateTaskQueueConfigRequest {
            task_queue_type: TaskQueueType::Workflow.into(),
            ..activity()
        };
        assert_eq!(
            text(UpdateTaskQueueConfigRequest {
                update_queue_rate_limit: limit(1.0),
                ..workflow
            }),
            Err("Setting rate limit on workflow task queues is not allowed.".into())
        );
        let both = UpdateTaskQueueConfigRequest {
            set_fairness_weight_overrides: set("k", 2.0),
            unset_fairness_weight_overrides: vec!["k".into()],
            ..activity()
        };
        assert_eq!(
            text(both),
            Err("fairness weight override key \"k\" present in both set and unset lists".into())
        );
        let nothing = UpdateTaskQueueConfigRequest {
            set_fairness_weight_overrides: set("k", 0.0),
            ..activity()
        };
        assert_eq!(
            text(nothing),
            Err("invalid fairness weight weight for key \"k\": must be greater than zero".into())
        );
    }
}

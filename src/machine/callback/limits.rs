//! The limits and retry settings of completion callbacks. The limits on a callback's URL and headers, and on the number
//! of a workflow's callbacks, are in [`crate::Limits`].

use crate::entity::calls::Backoff;

/// Limits on the number of callbacks, and their retry policy. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallbackLimits {
    /// Maximum number of callbacks of a standalone activity or Nexus operation (`callback.maxPerExecution`).
    pub per_execution_max: usize,
    /// Whether `per_execution_max` also limits the callbacks attached to a workflow (`history.enableCHASMCallbacks`).
    pub workflows_use_execution_max: bool,
    /// Maximum number of callbacks of one update (`system.maxCallbacksPerUpdateID`).
    pub per_update_max: usize,
    /// Whether standalone activities may have callbacks (`activity.enableCallbacks`).
    pub on_activities: bool,
    /// Maximum size of the source context of a callback to a worker, in bytes
    /// (`callback.nexusHandler.sourceContext.maxSize`).
    pub context_bytes_max: usize,
    /// Maximum size of all source contexts of a run, in bytes (`callback.nexusHandler.sourceContext.aggregateMaxSize`).
    pub contexts_bytes_max: usize,
    /// The delay before the first retry (`component.callbacks.retryPolicy.initialInterval`).
    pub retry_initial_ms: i64,
    /// The longest delay between attempts (`component.callbacks.retryPolicy.maxInterval`).
    pub retry_ms_max: i64,
}

impl CallbackLimits {
    pub(super) fn backoff(&self) -> Backoff {
        let initial = self.retry_initial_ms.saturating_mul(1_000_000);
        let max = self.retry_ms_max.saturating_mul(1_000_000);
        Backoff { initial, max }
    }
}

impl Default for CallbackLimits {
    fn default() -> Self {
        Self {
            per_execution_max: 2_000,
            workflows_use_execution_max: false,
            per_update_max: 32,
            on_activities: true,
            context_bytes_max: 1 << 20,
            contexts_bytes_max: 2 << 20,
            retry_initial_ms: 1_000,
            retry_ms_max: 3_600_000,
        }
    }
}

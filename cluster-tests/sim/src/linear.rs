//! Records the calls and responses of each workflow id, as input for the linearizability checker.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// One call. Times are values of a logical clock shared by all calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// When the call was sent.
    pub called: u64,
    /// When the response arrived, and its value. `None` if the outcome is unknown.
    pub returned: Option<(u64, CallResult)>,
    /// The request.
    pub call: Call,
}

/// A request on a workflow id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Starts a run.
    Start,
    /// Signals the current run. A retry gets the original response, even after the run has closed.
    Signal {
        /// The request id.
        request: String,
    },
    /// A workflow task completion that closes the run or continues it as new.
    Close {
        /// The run id.
        run: String,
    },
    /// Describes a run or reads its full history.
    Describe {
        /// The run id, or `None` for the current run.
        run: Option<String>,
    },
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResult {
    /// The call succeeded.
    Done,
    /// The start succeeded, with this run id.
    Started(String),
    /// The start was rejected because a run is open.
    Exists,
    /// No run is open.
    NotFound,
    /// The result of a read.
    Described {
        /// The run id.
        run: String,
        /// Whether the run was open.
        running: bool,
    },
}

/// A handle to a call in flight.
#[derive(Debug)]
pub struct CallHandle {
    workflow_id: String,
    index: usize,
}

/// The recorded calls of all workflow ids.
#[derive(Debug, Default)]
pub struct Calls {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    count: u64,
    ops: BTreeMap<String, Vec<Op>>,
}

impl Calls {
    /// Records that a call is being sent.
    pub fn call(&self, workflow_id: &str, call: Call) -> CallHandle {
        let inner = &mut *self.inner.lock();
        inner.count += 1;
        let ops = inner.ops.entry(workflow_id.to_string()).or_default();
        ops.push(Op {
            called: inner.count,
            returned: None,
            call,
        });
        CallHandle {
            workflow_id: workflow_id.to_string(),
            index: ops.len() - 1,
        }
    }

    /// Records the response to a call. Must not be called if the outcome is unknown.
    pub fn returned(&self, handle: &CallHandle, result: CallResult) {
        let inner = &mut *self.inner.lock();
        inner.count += 1;
        if let Some(op) = inner
            .ops
            .get_mut(&handle.workflow_id)
            .and_then(|ops| ops.get_mut(handle.index))
        {
            op.returned = Some((inner.count, result));
        }
    }

    /// Returns all calls, by workflow id.
    pub fn all(&self) -> BTreeMap<String, Vec<Op>> {
        self.inner.lock().ops.clone()
    }
}

// The state of the run that the page shows, kept up to date.
//
// Starts, retries and heartbeats of activities write no events, so the description is polled besides the history.

import { Code, isAbort, loadSession, rpc, serverNow, session } from '../../lib/api.js';
import { timeMs } from '../../lib/format.js';
import { decodeLabels } from '../../lib/payloads.js';
import { poll } from '../../lib/ui.js';
import { waitsForLimit } from './admission.js';
import { queueKey } from './dispatch.js';
import { CLOSING, attributesOf } from './events.js';
import { History, isFinal, quarantineOf } from './history.js';
import { explain, isOpen, readyTasks } from './waiting.js';

const REFRESH_MS = 2000;
/** Bounds the calls of one refresh. A task on a further queue gets a general explanation. */
const QUEUES_MAX = 6;
const FAIRNESS_KEYS_MAX = 50;
const QUEUE_TIMEOUT_MS = 5000;

/** One run of a workflow. Its public fields are for reading. */
export class Run {
  /** @type {History|undefined} */
  history;
  /** Whether the cluster does not have the run. Its history may still be in the archive. */
  isGone = false;

  #runId;
  #changed;
  #description;
  #error;
  #queues = {};
  #limits = {};
  #workflowLimits = [];
  /** How far time skipping has moved the run's clock ahead, in milliseconds. */
  #skipped = 0;

  /**
   * Loads the run, or the workflow's latest if there is no run id, until `signal` aborts.
   * @param {() => void} changed called whenever something has been read
   */
  constructor({ namespace, workflowId, runId }, signal, changed) {
    Object.assign(this, { namespace, workflowId, signal });
    this.#runId = runId;
    this.#changed = changed;
    /** Reads the description again now. */
    this.refresh = poll(() => this.#describe(), REFRESH_MS, signal);
    if (runId) this.#readHistory();
  }

  /** The run id. The latest archived run has it only in its events, so it is unset until they have been read. */
  get runId() {
    if (this.#runId || !this.history?.isComplete) return this.#runId;
    return this.history.reset?.newRunId ?? this.start.originalExecutionRunId;
  }

  /** The `WorkflowExecution` for requests. */
  get execution() {
    return { workflowId: this.workflowId, runId: this.runId };
  }

  /** The response of `DescribeWorkflowExecution`, or as much of it as the history tells. Unset while it loads. */
  get description() {
    return this.isGone ? describeFromHistory(this.history) : this.#description;
  }

  /** The description's `WorkflowExecutionInfo`. */
  get info() {
    return this.description?.workflowExecutionInfo;
  }

  /** The attributes of the first event. Empty while it loads. */
  get start() {
    return attributesOf(this.history?.first);
  }

  /** Whether the run is running or paused. */
  get isOpen() {
    return isOpen(this.description);
  }

  /** Why the workflow is quarantined, if it is. */
  get quarantine() {
    return quarantineOf(this.#error);
  }

  /** The `ApiError` that keeps the page from being up to date, if any. */
  get error() {
    return this.#error ?? this.history?.error;
  }

  /** The current time on the run's clock, in milliseconds. */
  get now() {
    return serverNow() + this.#skipped;
  }

  /** Returns everything that the run waits for, most urgent first. */
  reasons() {
    const { description, history, quarantine, start } = this;
    if (!description && !quarantine) return [];
    return explain({
      now: serverNow(),
      skipped: this.#skipped,
      description,
      quarantine,
      held: session().held,
      start,
      taskFailure: history?.taskFailure,
      open: history?.isComplete ? [...history.spans.open] : undefined,
      queues: this.#queues,
      limits: this.#limits,
      workflowLimits: this.#workflowLimits,
    });
  }

  /** Calls a method in the run's namespace, with the options of `rpc`. */
  call(method, request, options) {
    return rpc(method, { namespace: this.namespace, ...request }, { signal: this.signal, ...options });
  }

  /** Returns whether to describe the run again. */
  async #describe() {
    try {
      const description = await this.call('DescribeWorkflowExecution', { execution: this.execution });
      this.#accept(await decodeLabels(description, this));
    } catch (error) {
      if (isAbort(error)) return false;
      this.isGone = error.code === Code.NOT_FOUND;
      this.#error = this.isGone ? undefined : error;
      if (this.isGone) this.#readHistory();
      this.#changed();
      return !isFinal(error);
    }
    this.#changed();
    await this.#inspectQueues();
    this.#changed();
    return this.reasons().length > 0;
  }

  #accept(description) {
    const virtualTime = timeMs(description.workflowExtendedInfo?.timeSkippingInfo?.currentTime);
    this.#skipped = virtualTime ? virtualTime - serverNow() : 0;
    this.#description = description;
    this.#error = undefined;
    this.#runId = this.info.execution.runId;
    this.#readHistory();
  }

  #readHistory() {
    this.history ??= new History({ namespace: this.namespace, execution: this.execution }, this.signal, () => {
      if (this.history.length > Number(this.#description?.workflowExecutionInfo.historyLength)) this.refresh();
      this.#changed();
    });
  }

  /** Asks why the ready tasks wait. A call that fails only makes the explanation less specific. */
  async #inspectQueues() {
    const [queues, limits] = [{}, {}];
    const ask = (method, request) => this.call(method, request, { timeoutMs: QUEUE_TIMEOUT_MS }).catch(() => undefined);
    const inspect = async ([key, tasks]) => {
      const [{ type, queue }] = tasks;
      const taskQueueType = `TASK_QUEUE_TYPE_${type.toUpperCase()}`;
      const fairnessKeys = [...new Set(tasks.map((task) => task.fairnessKey))].slice(0, FAIRNESS_KEYS_MAX);
      [queues[key], limits[key]] = await Promise.all([
        ask('DescribeTaskQueue', { taskQueue: { name: queue }, taskQueueType, reportStats: true, reportConfig: true }),
        type === 'activity' && ask('DescribeConcurrencyLimit', { taskQueue: queue, fairnessKeys }),
      ]);
    };
    const inspectLimits = async ({ type, priority }) => {
      const fairnessKeys = [priority?.fairnessKey ?? ''];
      const describe = (workflowType) => ask('DescribeConcurrencyLimit', { workflowType, fairnessKeys });
      const described = await Promise.all([type.name, ''].map(describe));
      this.#workflowLimits = described.map((response) => response?.queue).filter(Boolean);
    };
    await Promise.all([
      waitsForLimit(this.#description) && inspectLimits(this.info),
      ...[...Map.groupBy(readyTasks(this.#description), queueKey)].slice(0, QUEUES_MAX).map(inspect),
      // The session tells whether the cluster is still held.
      session().held && loadSession({ signal: this.signal }).catch(() => undefined),
    ]);
    [this.#queues, this.#limits] = [queues, limits];
  }
}

function describeFromHistory({ first, closing, length, memo, searchAttributes }) {
  if (!first || !closing) return undefined;
  const start = attributesOf(first);
  return {
    executionConfig: { userMetadata: first.userMetadata },
    workflowExecutionInfo: {
      type: start.workflowType,
      status: `WORKFLOW_EXECUTION_STATUS_${CLOSING.exec(closing.eventType.replace('EVENT_TYPE_', ''))[1]}`,
      startTime: first.eventTime,
      closeTime: closing.eventTime,
      taskQueue: start.taskQueue?.name,
      historyLength: length,
      parentExecution: start.parentWorkflowExecution,
      rootExecution: start.rootWorkflowExecution,
      firstRunId: start.firstExecutionRunId,
      priority: start.priority,
      memo: { fields: memo },
      searchAttributes: { indexedFields: searchAttributes },
    },
  };
}

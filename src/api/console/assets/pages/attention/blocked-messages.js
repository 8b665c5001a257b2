// Explains why the sender of a message is stuck. src/machine/stuck/messages.rs has the causes and the obstacles.

const MESSAGES = new Map([
  ['ChildStartBlocked', 'A child workflow cannot be started'],
  ['SignalBlocked', 'A signal to another workflow cannot be delivered'],
  ['CancellationBlocked', 'A request to cancel another workflow cannot be delivered'],
  ['NotificationBlocked', 'A notification to a parent, a child or a schedule cannot be delivered'],
]);
const OBSTACLES = new Map([
  ['Quota', ['a quota is used up or the disks are full', 'Raise the quota, or close or delete workflows.']],
  ['Quarantine', ['the receiver is quarantined', 'Release or delete the receiver.']],
  ['Unavailable', ['the receiver’s shard is unavailable or overloaded', 'Check the cluster’s health.']],
]);
const REJECTED = ['the receiver keeps rejecting it', 'Check the state of the receiver and of its namespace.'];

/**
 * Returns the `sentence` and the `remedy`, or `undefined` if `cause` is not about a message.
 * @param {string} cause
 * @param {string} obstacle
 */
export function blockedMessage(cause, obstacle) {
  if (!MESSAGES.has(cause)) return undefined;
  const [why, remedy] = OBSTACLES.get(obstacle) ?? REJECTED;
  return { sentence: `${MESSAGES.get(cause)}, because ${why}.`, remedy: `${remedy} Delivery is retried by itself.` };
}

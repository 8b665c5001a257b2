// The search attributes that a list can be filtered by.

import { rpc } from '../../lib/api.js';
import { enumName } from '../../lib/format.js';

/**
 * Returns the type of each attribute, such as `Keyword list`, by name. The common ones come first.
 * @param {string} namespace
 * @param {{attributes?: [string, string][], lacksCustomAttributes?: boolean}} list see `searchableList`
 * @param {AbortSignal} signal
 * @throws {ApiError}
 */
export async function searchAttributes(namespace, { attributes, lacksCustomAttributes }, signal) {
  if (lacksCustomAttributes) return new Map(attributes);
  const { systemAttributes, customAttributes } = await rpc('ListSearchAttributes', { namespace }, { signal });
  /** @type {(types?: Record<string, string>) => [string, string][]} */
  const named = (types) => Object.entries(types ?? {}).map(([name, at]) => [name, enumName(at, 'INDEXED_VALUE_TYPE')]);
  const entries = [...(attributes ?? named(systemAttributes)), ...named(customAttributes)];
  return new Map(entries.sort(([a], [b]) => Number(isPredefined(a)) - Number(isPredefined(b)) || a.localeCompare(b)));
}

/**
 * Returns whether the server or the SDKs maintain an attribute among a workflow's own.
 * @param {string} name
 */
export function isPredefined(name) {
  return /^(Temporal|(BinaryChecksums|BatcherNamespace|BatcherUser|BuildIds)$)/.test(name);
}

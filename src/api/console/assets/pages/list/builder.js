// A form that builds a query in the filter language, for those who do not know the language.

import { isAbort } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { STATUSES, attributeText, narrow, operatorsOf } from '../../lib/filter.js';
import { quote } from '../../lib/format.js';
import { preference } from '../../lib/preferences.js';
import { button, errorText, formDialog, toast } from '../../lib/ui.js';

/** @import { Field, FormValues } from '../../lib/dialogs.js' */

const LABELS = new Map([
  ['=', 'is'], ['!=', 'is not'], ['>', 'is above'], ['>=', 'is at least'], ['<', 'is below'], ['<=', 'is at most'],
  ['STARTS_WITH', 'starts with'], ['IN', 'is one of'], ['BETWEEN', 'is between'], ['IS NULL', 'is not set'],
  ['IS NOT NULL', 'is set'],
]);
/** @type {Record<string, Record<string, string>>} */
const LABELS_BY_TYPE = {
  Datetime: { '>': 'is after', '>=': 'is at or after', '<': 'is before', '<=': 'is at or before' },
  Text: { '=': 'has a word of', '!=': 'has no word of' },
  'Keyword list': { '=': 'contains', '!=': 'does not contain', IN: 'contains one of' },
};

/**
 * Opens the form, and resolves to the new query, or to `null` if the user cancelled.
 * @param {string} namespace
 * @param {() => Promise<Map<string, string>>} loadAttributes
 * @param {string} current the query so far, which the user may keep
 */
export async function buildFilter(namespace, loadAttributes, current) {
  let attributes;
  try {
    attributes = await loadAttributes();
  } catch (error) {
    if (!isAbort(error)) toast(errorText(error), 'danger');
    return null;
  }
  const rows = new Set();
  const list = h('div', { class: 'stack' });
  const add = () => {
    const row = conditionRow(attributes, () => rows.delete(row) && row.element.remove());
    rows.add(row);
    list.append(row.element);
  };
  add();
  /** @param {FormValues} values */
  const submit = ({ join, keeps }) => {
    if (rows.size === 0) throw new Error('Add a condition.');
    const built = [...rows].map((row) => row.text()).join(` ${join} `);
    return keeps ? narrow(namespace, current, join === 'OR' && rows.size > 1 ? `(${built})` : built) : built;
  };
  const options = [{ value: 'AND', label: 'All conditions' }, { value: 'OR', label: 'Any condition' }];
  const help = h('code', null, current);
  return formDialog({
    title: 'Build a filter', submitLabel: 'Apply', wide: true, submit,
    message: h('div', { class: 'stack' }, list,
      h('div', null, button('Add a condition', { small: true, icon: 'plus', onclick: add }))),
    fields: /** @type {Field[]} */ ([
      { name: 'join', label: 'Match', type: 'select', options },
      current && { name: 'keeps', label: 'And the current filter', type: 'checkbox', value: true, help },
    ].filter(Boolean)),
  });
}

/**
 * @param {Map<string, string>} attributes
 * @param {() => void} remove
 * @returns {{element: HTMLElement, text: () => string}}
 */
function conditionRow(attributes, remove) {
  /** @param {string} value */
  const option = (value, label = value) => h('option', { value }, label);
  const names = [...attributes.keys()].map((name) => option(name));
  const attribute = h('select', { 'aria-label': 'Attribute', oninput: () => showOperators() }, names);
  const operator = h('select', { 'aria-label': 'Operator', oninput: () => showValues() });
  const values = h('div', { class: 'row' });
  // The server takes a duration as text.
  const type = () =>
    (attribute.value === 'ExecutionDuration' ? 'Duration' : /** @type {string} */ (attributes.get(attribute.value)));
  const showOperators = () => {
    const offered = attribute.value === 'ExecutionStatus' ? ['=', '!=', 'IN'] : operatorsOf(type());
    replace(operator, offered.map((name) => option(name, LABELS_BY_TYPE[type()]?.[name] ?? LABELS.get(name))));
    replace(values);
    showValues();
  };
  const showValues = () => {
    const typed = [...values.children].map((input) => /** @type {HTMLInputElement|HTMLSelectElement} */ (input).value);
    const labels = { BETWEEN: ['From', 'To'], 'IS NULL': [], 'IS NOT NULL': [] }[operator.value] ?? ['Value'];
    replace(values, labels.map((label, index) => {
      const props = { 'aria-label': label, required: true, value: typed[index] };
      if (operator.value === 'IN') return h('input', { ...props, placeholder: 'Separate values with commas' });
      const choices = attribute.value === 'ExecutionStatus' ? STATUSES : type() === 'Bool' && ['true', 'false'];
      if (choices) return h('select', props, choices.map((name) => option(name)));
      return h('input', { ...props, ...inputOf(type()) });
    }));
  };
  const text = () => {
    const typed = [...values.children].map((input) => /** @type {HTMLInputElement|HTMLSelectElement} */ (input).value);
    /** @param {string} value */
    const write = (value) => literal(type(), value);
    const operand = operator.value === 'IN'
      ? `(${typed[0].split(',').map((value) => value.trim()).filter(Boolean).map(write).join(', ')})`
      : typed.map(write).join(' AND ');
    return `${attributeText(attribute.value)} ${operator.value} ${operand}`.trim();
  };
  if (attributes.has('WorkflowType')) attribute.value = 'WorkflowType';
  showOperators();
  const element = h('div', { class: 'condition', role: 'group', 'aria-label': 'Condition' },
    attribute, operator, values,
    button(null, { kind: 'quiet', icon: 'close', 'aria-label': 'Remove the condition', onclick: remove }));
  return { element, text };
}

/** @param {string} type */
function inputOf(type) {
  return {
    Datetime: { type: 'datetime-local', title: isUtc() ? 'In UTC' : 'In local time' },
    Duration: { placeholder: '1h30m' },
    Int: { inputmode: 'numeric' },
    Double: { inputmode: 'decimal' },
  }[type];
}

/**
 * @param {string} type
 * @param {string} value
 */
function literal(type, value) {
  if (type === 'Datetime') return quote(new Date(isUtc() ? `${value}Z` : value).toISOString().replace('.000', ''));
  if (type === 'Bool') return value;
  if (type !== 'Int' && type !== 'Double') return quote(value);
  if (!/^[-+]?\d+(\.\d+)?(e[-+]?\d+)?$/i.test(value.trim())) throw new Error(`${quote(value)} is not a number.`);
  return value.trim();
}

function isUtc() {
  return preference('timeZone') === 'utc';
}

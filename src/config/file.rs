//! Parses the dynamic configuration file. It is YAML of the form
//! `key: [{value: X, constraints: {namespace: N, taskQueueName: Q, taskType: T}}]`.
//!
//! # Contract
//! A problem is an error only if Temporal's loader rejects it too (`common/dynamicconfig/yaml_loader.go`, v1.31).
//! Everything else is loaded, and each part that has no effect is reported.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

use serde_json::Value;

use super::keys::{Key, Scope};
use super::names::{self, KeyKind};
use super::problem::{Problem, Severity};
use super::yaml::{self, Field, Node};
use super::{Settings, value};

/// Maximum unknown keys per file for which a similar key is suggested. Each suggestion takes about a millisecond.
const SUGGESTIONS_MAX: usize = 100;
/// Constraints that Temporal uses only for keys that have no effect here.
const OTHER_CONSTRAINTS: [&str; 4] = ["namespaceid", "historytasktype", "shardid", "chasmtasktype"];

/// A parsed file.
#[derive(Debug, Default)]
pub struct File {
    /// The valid entries. No two have the same key and constraints.
    pub entries: Vec<Entry>,
    /// The problems found, ordered by line.
    pub problems: Vec<Problem>,
}

/// One value of one key.
#[derive(Debug, Clone)]
pub struct Entry {
    pub key: &'static Key,
    pub value: Value,
    pub constraints: Constraints,
}

/// Restricts where a value applies. Without constraints, it applies everywhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Constraints {
    /// The name of a namespace.
    pub namespace: Option<String>,
    /// The name of a task queue.
    pub task_queue: Option<String>,
    /// The type of the task queue.
    pub task_type: Option<TaskType>,
    /// The destination of outbound calls.
    pub destination: Option<String>,
}

/// The type of a task queue, as in the `taskType` constraint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskType {
    /// Workflow tasks.
    Workflow,
    /// Activity tasks.
    Activity,
    /// Nexus tasks.
    Nexus,
}

impl Entry {
    /// Stores the entry's value in `settings`.
    pub fn set(&self, settings: &mut Settings) {
        self.key
            .set(settings, &self.value)
            .expect("values are validated when the file is parsed");
    }

    /// Returns whether the entry's namespace and task type constraints match. A `namespace` of `None` represents any
    /// namespace that the file does not mention.
    pub fn applies_to(&self, namespace: Option<&str>, task_type: TaskType) -> bool {
        self.constraints
            .namespace
            .as_deref()
            .is_none_or(|only| Some(only) == namespace)
            && self.constraints.task_type.is_none_or(|only| only == task_type)
    }

    /// Returns whether the entry is for this destination, in this namespace or in all.
    pub fn applies_to_destination(&self, namespace: &str, destination: &str) -> bool {
        self.constraints.destination.as_deref() == Some(destination)
            && self
                .constraints
                .namespace
                .as_deref()
                .is_none_or(|only| only == namespace)
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (self.key.name, &self.value, &self.constraints) == (other.key.name, &other.value, &other.constraints)
    }
}

/// Parses a file, continuing after problems so that all of them are reported.
pub fn parse(text: &str) -> File {
    let mut reader = Reader::default();
    match yaml::parse(text, &mut reader.file.problems) {
        Ok(Some(root)) => reader.root(&root),
        Ok(None) => {}
        Err(problem) => reader.file.problems.push(problem),
    }
    reader.file.problems.sort_by_key(|problem| problem.line);
    reader.file
}

#[derive(Default)]
struct Reader {
    file: File,
    /// The current key, as spelled in the file.
    name: String,
    /// Whether the current key is supported. Mistakes in an unsupported key are only warnings.
    is_supported: bool,
    unknown_keys: usize,
    /// The line of the accepted entry for each combination of key and constraints.
    accepted_lines: BTreeMap<(&'static str, Constraints), usize>,
}

impl Reader {
    fn root(&mut self, root: &Node) {
        let Some(fields) = root.fields() else {
            let problem = Problem::new(
                Severity::Error,
                Some(root.line),
                "",
                "the file is not a mapping of keys",
            );
            return self.file.problems.push(problem);
        };
        let last: HashMap<String, usize> = fields
            .iter()
            .enumerate()
            .map(|(index, field)| (field.name.to_ascii_lowercase(), index))
            .collect();
        let mut keys: Vec<_> = fields
            .iter()
            .enumerate()
            .map(|(index, field)| (index, field, names::classify(&field.name)))
            .collect();
        // A key's canonical name wins over an alias. The first entry wins, so handle the aliases last.
        keys.sort_by_key(|(.., kind)| matches!(kind, KeyKind::Alias(_)));
        for (index, field, kind) in keys {
            self.name = field.name.to_string();
            self.is_supported = kind.key().is_some();
            match last
                .get(&field.name.to_ascii_lowercase())
                .filter(|last| **last != index)
                .and_then(|last| fields.get(*last))
            {
                Some(last) => {
                    self.warn(
                        field.line,
                        format_args!("ignored: the key is set again on line {}", last.line),
                    );
                }
                None => self.key(field, kind),
            }
        }
    }

    fn key(&mut self, field: &Field, kind: KeyKind) {
        // The list is null if all of its items are commented out.
        let items = field.value.items();
        let mut values = Vec::new();
        for item in items.unwrap_or_default() {
            let Some((value, constraints)) = self.item(item) else {
                continue;
            };
            match kind.key() {
                Some(key) => self.entry(key, item.line, &value, constraints),
                None => values.push(value),
            }
        }
        self.unknown_keys += usize::from(matches!(kind, KeyKind::Unknown));
        if let Some((severity, message)) = kind.diagnostic(&field.name, &values, self.unknown_keys <= SUGGESTIONS_MAX) {
            self.report(severity, field.line, message);
        }
        if items.is_none() {
            self.reject(field.line, "expected a list of values, such as [{value: 10}]");
        }
    }

    /// Parses one item of a key's list into its value and constraints. Returns `None` if the item is ignored.
    fn item(&mut self, item: &Node) -> Option<(Value, Constraints)> {
        let Some(fields) = item.fields() else {
            self.reject(
                item.line,
                "expected a mapping with value and constraints, such as {value: 10}",
            );
            return None;
        };
        let mut value = None;
        let mut constraints = Some(Constraints::default());
        self.warn_of_duplicates(fields);
        for field in fields {
            match &*field.name {
                "value" => value = Some(field.value.to_json()).filter(|value| !value.is_null()),
                "constraints" => constraints = self.constraints(&field.value),
                other => self.warn(
                    field.line,
                    format_args!("field {other} is ignored: the fields are value and constraints"),
                ),
            }
        }
        if value.is_none() {
            self.warn(item.line, "entry ignored: it has no value");
        }
        value.zip(constraints)
    }

    /// Parses an item's constraints. Returns `None` if they can never match.
    fn constraints(&mut self, node: &Node) -> Option<Constraints> {
        let Some(fields) = node.fields() else {
            self.reject(node.line, "constraints must be a mapping, such as {namespace: default}");
            return None;
        };
        self.warn_of_duplicates(fields);
        let mut constraints = Constraints::default();
        let mut can_match = true;
        for Field { line, name, value } in fields {
            let value = value.to_json();
            // An empty string means no constraint.
            let text = value
                .as_str()
                .map(|text| Some(text.to_owned()).filter(|text| !text.is_empty()));
            match (name.to_ascii_lowercase().as_str(), text, task_type(&value)) {
                ("namespace", Some(text), _) => constraints.namespace = text,
                ("taskqueuename", Some(text), _) => constraints.task_queue = text,
                ("destination", Some(text), _) => constraints.destination = text,
                ("tasktype", _, Some(task_type)) => constraints.task_type = Some(task_type),
                (lower, ..) => {
                    can_match = false;
                    self.unusable_constraint(*line, name, lower, &value);
                }
            }
        }
        can_match.then_some(constraints)
    }

    fn unusable_constraint(&mut self, line: usize, name: &str, lower: &str, value: &Value) {
        match lower {
            "namespace" | "taskqueuename" | "destination" => {
                self.reject(line, format_args!("constraint {name} must be a string"));
            }
            "tasktype" if value.as_u64().is_some_and(|number| number > 0) => {
                self.warn(line, format_args!("entry ignored: there is no task type {value}"));
            }
            "tasktype" => self.reject(
                line,
                format_args!("constraint {name} must be Workflow, Activity or Nexus"),
            ),
            _ if !OTHER_CONSTRAINTS.contains(&lower) => self.reject(
                line,
                format_args!("unknown constraint {name}: expected namespace, taskQueueName or taskType"),
            ),
            _ if self.is_supported => {
                self.warn(
                    line,
                    format_args!("entry ignored: constraint {name} does not apply to this key"),
                );
            }
            _ => {}
        }
    }

    fn entry(&mut self, key: &'static Key, line: usize, value: &Value, constraints: Constraints) {
        if let Some(reason) = never_matches(key, &constraints) {
            return self.warn(line, format_args!("entry ignored: {reason}"));
        }
        let accepted = value::accept(key, value, &mut |severity, message| {
            self.report(severity, line, message);
        });
        let value = match accepted {
            Ok(value) => value,
            Err(error) => return self.warn(line, format_args!("entry ignored: {}", error.root_cause())),
        };
        if let Some(first) = self.accepted_lines.get(&(key.name, constraints.clone())).copied() {
            // A file that is shared by several Temporal releases may set both a key and its alias, so that is only a
            // note.
            let severity = if key.name.eq_ignore_ascii_case(&self.name) {
                Severity::Warning
            } else {
                Severity::Note
            };
            return self.report(
                severity,
                line,
                format_args!("entry ignored: line {first} has the same constraints"),
            );
        }
        self.accepted_lines.insert((key.name, constraints.clone()), line);
        self.file.entries.push(Entry {
            key,
            value,
            constraints,
        });
    }

    /// Warns about repeated fields. A missing dash merges two entries into one that has each field twice.
    fn warn_of_duplicates(&mut self, fields: &[Field]) {
        let mut lines = HashMap::new();
        for field in fields {
            if let Some(earlier) = lines.insert(&field.name, field.line) {
                self.warn(
                    earlier,
                    format_args!(
                        "field {} is ignored: it is set again on line {}",
                        field.name, field.line
                    ),
                );
            }
        }
    }

    fn reject(&mut self, line: usize, message: impl Display) {
        self.report(
            if self.is_supported {
                Severity::Error
            } else {
                Severity::Warning
            },
            line,
            message,
        );
    }

    fn warn(&mut self, line: usize, message: impl Display) {
        self.report(Severity::Warning, line, message);
    }

    fn report(&mut self, severity: Severity, line: usize, message: impl Display) {
        self.file
            .problems
            .push(Problem::new(severity, Some(line), &self.name, message));
    }
}

/// Returns the reason, if any, why Temporal would never select an entry of `key` with these constraints.
fn never_matches(key: &Key, constraints: &Constraints) -> Option<&'static str> {
    let Constraints {
        namespace,
        task_queue,
        task_type,
        destination,
    } = constraints;
    match key.scope {
        scope if destination.is_some() && scope != Scope::Destination => {
            Some("constraint destination does not apply to this key")
        }
        Scope::Destination if task_queue.is_some() || task_type.is_some() => {
            Some("this key takes only the namespace and destination constraints")
        }
        Scope::Cluster if *constraints != Constraints::default() => {
            Some("this key applies to the whole cluster and takes no constraints")
        }
        Scope::Namespace if task_queue.is_some() || task_type.is_some() => {
            Some("this key applies to a whole namespace and takes only the namespace constraint")
        }
        Scope::Queue if task_type.is_some() && (namespace.is_none() || task_queue.is_none()) => {
            Some("taskType needs both namespace and taskQueueName")
        }
        Scope::Cluster | Scope::Namespace | Scope::Queue | Scope::Destination => None,
    }
}

fn task_type(value: &Value) -> Option<TaskType> {
    let name = value.as_str().map_or_default(str::to_ascii_uppercase);
    match (name.strip_prefix("TASK_QUEUE_TYPE_").unwrap_or(&name), value.as_u64()) {
        ("WORKFLOW", _) | (_, Some(1)) => Some(TaskType::Workflow),
        ("ACTIVITY", _) | (_, Some(2)) => Some(TaskType::Activity),
        ("NEXUS", _) | (_, Some(3)) => Some(TaskType::Nexus),
        _ => None,
    }
}

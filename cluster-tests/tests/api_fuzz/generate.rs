//! Generates requests from protobuf descriptors. Most fields get plausible values, so that the request passes
//! validation. One or two fields get extreme values.

use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::value::{Fields, Value};

/// Fields that requests usually need. The others are set by mutation.
const USUAL: &str = "action activity_id activity_options activity_type arguments commands data deployment_options \
    description encoding end_time endpoint execution failure identity input interval job_id key message meta metadata \
    name namespace options patch payloads query query_type reason request request_id result rule_id run_id \
    schedule schedule_id search_attributes seconds signal_name spec start_time start_to_close_timeout \
    start_to_fire_timeout start_workflow target task_queue task_queue_type task_token timer_id update_id update_mask \
    update_ref value visibility_query wait_policy worker_instance_key workflow_execution workflow_execution_retention_period \
    workflow_id workflow_task_finish_event_id workflow_type marker_name paths indexed_fields upserted_memo fields \
    id actions predicate workflow_execution_options url build_id deployment_name deployment_version operation \
    operation_id service fast_forward_id";
/// The maximum nesting depth of a plausible value.
const PLAUSIBLE_DEPTH: usize = 10;

/// Lengths near the limits for ids, keys, payloads and requests.
const LENGTHS: [usize; 9] = [
    0,
    255,
    1_000,
    1_001,
    17_000,
    70_000,
    600_000,
    (2 << 20) - 100,
    3_900_000,
];
const COUNTS: [usize; 8] = [2, 11, 101, 1_001, 2_001, 10_001, 50_000, 2_000_000];
/// Depths near the server's limit on failure causes and the decoder's recursion limit.
const DEPTHS: [usize; 9] = [20, 62, 63, 64, 90, 96, 98, 100, 1_000];
const NUMBERS: [i64; 12] = [
    -1,
    0,
    1_000_000,
    999_999_999,
    i32::MAX as i64,
    i32::MIN as i64,
    // In seconds: the largest time that fits in 64-bit nanoseconds, the end of the year 9999, and the longest protobuf
    // duration.
    9_223_372_036,
    253_402_300_799,
    315_576_000_000,
    -62_135_596_800,
    i64::MAX,
    i64::MIN,
];
const FLOATS: [f64; 7] = [
    f64::NAN,
    f64::INFINITY,
    f64::NEG_INFINITY,
    f64::MAX,
    f64::MIN_POSITIVE,
    -1.0,
    1e-30,
];
const PIECES: [&[u8]; 12] = [
    b"a",
    b"a",
    b"a",
    b"\0",
    b"\xff",
    "é😀".as_bytes(),
    b"(",
    b"[",
    b"word ",
    b"1,",
    b"WorkflowId = 'a' OR ",
    b"/../%2F'\"\n",
];
const QUERIES: [&str; 4] = [
    "WorkflowType = 'fuzzed'",
    "ExecutionStatus = 'Running'",
    "Note = 'a b' OR Tags IN ('a')",
    "ActivityType = 'fuzzed'",
];
const UPDATE_MESSAGES: [&str; 3] = [
    "type.googleapis.com/temporal.api.update.v1.Acceptance",
    "type.googleapis.com/temporal.api.update.v1.Rejection",
    "type.googleapis.com/temporal.api.update.v1.Response",
];

pub struct Generator<'a> {
    rng: &'a mut StdRng,
}

impl<'a> Generator<'a> {
    pub fn new(rng: &'a mut StdRng) -> Self {
        Self { rng }
    }

    /// Mutates `parent`, or creates a plausible request. `extreme` is the probability that a mutation is extreme.
    pub fn request(&mut self, message: &MessageDescriptor, parent: Option<Fields>, extreme: f64) -> Fields {
        let Some(mut fields) = parent else {
            return self.plausible_message(message, 0);
        };
        for _ in 0..self.rng.random_range(1..=2) {
            let extreme = self.rng.random_bool(extreme);
            self.mutate(message, &mut fields, extreme);
        }
        fields
    }

    /// Changes one field somewhere in the tree.
    fn mutate(&mut self, message: &MessageDescriptor, fields: &mut Fields, extreme: bool) {
        let existing = fields.0.iter().choose(self.rng).map(|(field, _)| field.clone());
        let chosen = if existing.is_some() && self.rng.random_bool(0.5) {
            existing
        } else {
            message.fields().choose(self.rng)
        };
        let Some(field) = chosen else {
            return;
        };
        let old = fields
            .0
            .iter()
            .position(|(known, _)| *known == field)
            .map(|at| fields.0.remove(at).1);
        if old.is_some() && self.rng.random_bool(0.1) {
            return;
        }
        let mut value = match old {
            Some(old) if extreme => old,
            _ => self.plausible(&field, 1),
        };
        if extreme {
            self.exaggerate(&field, &mut value);
        }
        set(fields, field, value);
    }

    fn exaggerate(&mut self, field: &FieldDescriptor, value: &mut Value) {
        if let Value::Repeated(element, _) = value {
            return self.exaggerate(field, element);
        }
        if field.cardinality() == Cardinality::Repeated && self.rng.random_bool(0.4) {
            let is_emptied = matches!(value, Value::Message(_)) && self.rng.random_bool(0.3);
            let element = if is_emptied {
                Value::Message(Fields::default())
            } else {
                distinct(value.clone())
            };
            *value = Value::Repeated(Box::new(element), self.pick(&COUNTS));
            return;
        }
        match (field.kind(), &mut *value) {
            (Kind::Message(message), Value::Message(fields)) => {
                let recursive = message
                    .fields()
                    .find(|inner| inner.kind().as_message() == Some(&message));
                match recursive {
                    Some(inner) if self.rng.random_bool(0.5) => {
                        let level = self.plausible_message(&message, PLAUSIBLE_DEPTH - 3);
                        set(fields, inner, Value::Nested(level, self.pick(&DEPTHS)));
                    }
                    _ => self.mutate(&message, fields, true),
                }
            }
            (Kind::Message(_), _) => {}
            (Kind::String | Kind::Bytes, _) => {
                let piece = self.pick(&PIECES);
                *value = Value::Text(piece, self.pick(&LENGTHS) / piece.len());
            }
            (Kind::Float | Kind::Double, _) => *value = float(field, self.pick(&FLOATS)),
            _ => *value = integer(field, self.pick(&NUMBERS)),
        }
    }

    fn plausible_message(&mut self, message: &MessageDescriptor, depth: usize) -> Fields {
        let mut fields = Fields::default();
        if message.full_name() == "google.protobuf.Any" {
            return self.update_message(message, depth);
        }
        if depth >= PLAUSIBLE_DEPTH {
            return fields;
        }
        for field in message.fields() {
            let is_usual = USUAL.split_whitespace().any(|name| name == field.name());
            if self.rng.random_bool(if is_usual { 0.99 } else { 0.02 }) {
                let value = self.plausible(&field, depth + 1);
                set(&mut fields, field, value);
            }
        }
        for oneof in message.oneofs().filter(|oneof| !oneof.is_synthetic()) {
            // Favor the first variant, which is the one that requests usually set.
            let variants = if self.rng.random_bool(0.4) { 1 } else { usize::MAX };
            let field = oneof
                .fields()
                .take(variants)
                .choose(self.rng)
                .expect("a oneof has fields");
            let value = self.plausible(&field, depth + 1);
            set(&mut fields, field, value);
        }
        // A multi-operation needs one operation of each kind, in order.
        if let Some(operations) = message.get_field_by_name("operations")
            && let Kind::Message(operation) = operations.kind()
        {
            for kind in operation.fields() {
                let value = self.plausible(&kind, depth + 2);
                fields
                    .0
                    .push((operations.clone(), Value::Message(Fields(vec![(kind, value)]))));
            }
        }
        fields
    }

    /// Returns an `Any` containing one of the messages that the server unpacks.
    fn update_message(&mut self, any: &MessageDescriptor, depth: usize) -> Fields {
        let url = self.pick(&UPDATE_MESSAGES);
        let name = url.rsplit('/').next().expect("the URL has a last segment");
        let packed = any
            .parent_pool()
            .get_message_by_name(name)
            .expect("the API defines the message");
        let values = [text(url), Value::Message(self.plausible_message(&packed, depth))];
        Fields(any.fields().zip(values).collect())
    }

    fn plausible(&mut self, field: &FieldDescriptor, depth: usize) -> Value {
        let owner = field.parent_message().name();
        match field.kind() {
            Kind::Message(message) => Value::Message(self.plausible_message(&message, depth)),
            Kind::Enum(values) => {
                let value = values
                    .values()
                    .skip(1)
                    .take(3)
                    .choose(self.rng)
                    .map_or(0, |value| value.number());
                integer(field, value.into())
            }
            Kind::Bool => Value::Varint(1),
            Kind::Float | Kind::Double => float(field, 2.0),
            Kind::String | Kind::Bytes => match (owner, field.name()) {
                ("DescribeNamespaceRequest", "id") => text(""),
                ("RegisterNamespaceRequest", "namespace") => Value::Unique,
                (_, "namespace") => Value::Named("namespace"),
                (_, "task_token") => Value::Named("task token"),
                ("TaskQueue", "name") | (_, "task_queue") => Value::Named("task queue"),
                ("StartWorkflowExecutionRequest", "workflow_id") => Value::Named(self.pick(&["new id", "id"])),
                (_, "request_id" | "job_id") => Value::Named("new id"),
                ("StartActivityExecutionRequest", "activity_id")
                | ("StartNexusOperationExecutionRequest", "operation_id") => Value::Named("new id"),
                ("CreateScheduleRequest", "schedule_id") => Value::Named("new id"),
                (_, "workflow_id" | "schedule_id" | "activity_id" | "operation_id") => Value::Named("id"),
                (_, "endpoint") => text(super::fixture::ENDPOINT),
                (_, "run_id" | "next_page_token") => text(""),
                (_, "query" | "visibility_query" | "predicate") => text(self.pick(&QUERIES)),
                (_, "cron_schedule" | "cron_string") => text("* * * * *"),
                (_, "paths") => text(self.pick(&["priority", "retry_policy", "start_to_close_timeout"])),
                (_, "url") => text("http://localhost/"),
                ("Payload", "data") => text("\"a b\""),
                ("MetadataEntry", "key") => text("encoding"),
                ("MetadataEntry", "value") => text("json/plain"),
                ("IndexedFieldsEntry", "key") => text(self.pick(&["Note", "Tag"])),
                _ => text("fuzzed"),
            },
            _ if field.name() == "seconds" => integer(field, self.pick(&[5, 90_000, 200_000])),
            _ => integer(field, self.pick(&[1, 2, 4, 4])),
        }
    }

    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        *values.choose(self.rng).expect("the list is not empty")
    }
}

/// Sets a field, clears the other variants of its oneof, and keeps a command's type consistent with its attributes.
fn set(fields: &mut Fields, field: FieldDescriptor, value: Value) {
    let oneof = field.containing_oneof();
    fields
        .0
        .retain(|(known, _)| *known != field && (oneof.is_none() || known.containing_oneof() != oneof));
    if let Some(command) = field.name().strip_suffix("_command_attributes")
        && let Some(type_field) = field.parent_message().get_field_by_name("command_type")
        && let Kind::Enum(types) = type_field.kind()
        && let Some(found) = types.get_value_by_name(&format!("COMMAND_TYPE_{}", command.to_uppercase()))
    {
        let number = integer(&type_field, found.number().into());
        set(fields, type_field, number);
    }
    fields.0.push((field, value));
}

/// Makes ids and map keys unique across repeated elements, because duplicates would be rejected or merged.
fn distinct(value: Value) -> Value {
    let Value::Message(fields) = value else {
        return if matches!(value, Value::Text(..)) {
            Value::Unique
        } else {
            value
        };
    };
    let fields = fields.0.into_iter().map(|(field, value)| {
        let is_id = field.kind() == Kind::String && (field.name() == "key" || field.name().ends_with("_id"));
        let value = match value {
            _ if is_id && field.name() != "run_id" => Value::Unique,
            Value::Message(_) if !field.is_map() => distinct(value),
            other => other,
        };
        (field, value)
    });
    Value::Message(Fields(fields.collect()))
}

fn text(text: &'static str) -> Value {
    Value::Text(text.as_bytes(), 1)
}

fn integer(field: &FieldDescriptor, value: i64) -> Value {
    match field.kind() {
        Kind::Fixed32 | Kind::Sfixed32 => Value::Fixed32(value as u32),
        Kind::Fixed64 | Kind::Sfixed64 => Value::Fixed64(value.cast_unsigned()),
        _ => Value::Varint(value.cast_unsigned()),
    }
}

fn float(field: &FieldDescriptor, value: f64) -> Value {
    match field.kind() {
        Kind::Float => Value::Fixed32((value as f32).to_bits()),
        _ => Value::Fixed64(value.to_bits()),
    }
}

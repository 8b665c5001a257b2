//! Keeps the process's recent warnings and errors in memory, without user data, for the support bundles that operators
//! collect with `bristlecone doctor`.
//!
//! # Contract
//! A record has only text from our own source code, numbers, and the fields on an allow-list. A message is cut at its
//! first placeholder. `cluster-tests/tidy` checks that no message of ours begins with a placeholder. The messages of
//! libraries are left out, because that check does not cover them.

use std::collections::VecDeque;
use std::fmt::{self, Debug, Write};
use std::sync::OnceLock;
use std::time::SystemTime;

use bristlecone_proto::diagnostics::LogRecord;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::OMITTED;

const RECORDS_MAX: usize = 256;
/// The most records of one log statement, so that a flood from one does not evict all others.
const RECORDS_PER_SOURCE_MAX: usize = 8;
const TEXT_CHARS_MAX: usize = 200;
/// The text fields whose values are namespaces, or come from our own source code.
const SHOWN: [&str; 9] = [
    "location",
    "namespace",
    "namespace_id",
    "operation",
    "port",
    "step",
    "table",
    "threshold",
    "took",
];

/// Set once the layer exists. A process has one log, which all of its nodes share.
static RECENT: OnceLock<Mutex<Ring>> = OnceLock::new();

/// The `tracing` layer that records warnings and errors.
#[derive(Debug)]
pub struct Recorder(&'static Mutex<Ring>);

impl Recorder {
    /// Returns the layer whose records [`recent`] returns.
    pub fn global() -> Self {
        Self(RECENT.get_or_init(Mutex::default))
    }
}

/// Returns the records, oldest first, or `None` if the process has no [`Recorder`].
pub fn recent() -> Option<Vec<LogRecord>> {
    RECENT.get().map(|ring| ring.lock().0.iter().cloned().collect())
}

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN {
            return;
        }
        let module = metadata.module_path().unwrap_or(metadata.target());
        let mut record = LogRecord {
            time: Some(SystemTime::now().into()),
            level: metadata.level().to_string(),
            source: format!("{module}:{}", metadata.line().unwrap_or_default()),
            message: OMITTED.to_string(),
            count: 1,
            ..LogRecord::default()
        };
        if module.starts_with("bristlecone") {
            event.record(&mut Fields(&mut record));
        }
        self.0.lock().push(record);
    }
}

#[derive(Debug, Default)]
struct Ring(VecDeque<LogRecord>);

impl Ring {
    /// Appends a record. It replaces an equal record, or else the oldest record of its log statement if that statement
    /// has too many. The replaced record's count is added to the new one.
    fn push(&mut self, mut record: LogRecord) {
        let of_source = || {
            self.0
                .iter()
                .enumerate()
                .filter(|(_, known)| known.source == record.source)
        };
        let equal = of_source().find(|(_, known)| known.fields == record.fields);
        let absorbed = match equal {
            None if of_source().count() >= RECORDS_PER_SOURCE_MAX => of_source().next(),
            equal => equal,
        };
        match absorbed.map(|(index, _)| index) {
            Some(index) => record.count += self.0.remove(index).map_or(0, |known| known.count),
            None if self.0.len() == RECORDS_MAX => drop(self.0.pop_front()),
            None => {}
        }
        self.0.push_back(record);
    }
}

/// Copies the allowed parts of an event into a record.
struct Fields<'a>(&'a mut LogRecord);

impl Fields<'_> {
    fn insert(&mut self, field: &Field, value: impl ToString) {
        self.0.fields.insert(
            field.name().to_string(),
            value.to_string().chars().take(TEXT_CHARS_MAX).collect(),
        );
    }

    fn insert_text(&mut self, field: &Field, text: impl fmt::Display) {
        if SHOWN.contains(&field.name()) {
            self.insert(field, text);
        } else {
            self.insert(field, OMITTED);
        }
    }
}

impl Visit for Fields<'_> {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert_text(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() != "message" {
            return self.insert_text(field, format_args!("{value:?}"));
        }
        let mut literal = FirstPiece::default();
        let is_cut = write!(literal, "{value:?}").is_err();
        self.0.message = literal.0.unwrap_or_default() + if is_cut { OMITTED } else { "" };
    }
}

/// Accepts only the first write. Formatting writes the literal text before the first placeholder in one piece.
#[derive(Default)]
struct FirstPiece(Option<String>);

impl Write for FirstPiece {
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        if self.0.is_some() {
            return Err(fmt::Error);
        }
        self.0 = Some(piece.to_string());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn recorded(log: impl FnOnce()) -> Vec<LogRecord> {
        let ring = &*Box::leak(Box::new(Mutex::<Ring>::default()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Recorder(ring)), log);
        ring.lock().0.iter().cloned().collect()
    }

    #[test]
    fn keeps_only_literal_text_numbers_and_allowed_fields() {
        let secret = String::from("canary");
        let records = recorded(|| {
            tracing::info!("not a warning");
            tracing::warn!(group = 3, namespace = "shop", workflow = secret, error = %secret, "a step failed");
            tracing::error!(cause = ?secret, "panic: {secret} and {secret}");
        });
        let messages: Vec<_> = records.iter().map(|record| record.message.as_str()).collect();
        assert_eq!(messages, ["a step failed", "panic: <omitted>"]);
        let fields: Vec<_> = records[0]
            .fields
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(
            fields,
            ["error=<omitted>", "group=3", "namespace=shop", "workflow=<omitted>"]
        );
        assert!(!format!("{records:?}").contains("canary"));
    }

    #[test]
    fn a_flood_is_counted_and_evicts_nothing_else() {
        let records = recorded(|| {
            tracing::warn!("the first cause");
            for number in 0..1_000 {
                tracing::warn!(number, "a flood");
            }
        });
        assert_eq!(
            (records.len(), records[0].message.as_str()),
            (1 + RECORDS_PER_SOURCE_MAX, "the first cause")
        );
        assert_eq!(records.iter().map(|record| record.count).sum::<u64>(), 1_001);
    }

    #[test]
    fn the_oldest_record_makes_room() {
        let mut ring = Ring::default();
        for line in 0..=RECORDS_MAX {
            ring.push(LogRecord {
                source: line.to_string(),
                ..LogRecord::default()
            });
        }
        assert_eq!((ring.0.len(), ring.0[0].source.as_str()), (RECORDS_MAX, "1"));
    }
}

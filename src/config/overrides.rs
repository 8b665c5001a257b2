//! Lists the settings that are in effect and differ from their defaults. `bristlecone doctor` compares these lists
//! between nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::file::{Constraints, Entry};
use super::{DynamicConfig, KEYS, Settings};

/// The value of one key, where its constraints apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// The key's name.
    pub key: &'static str,
    /// Where the value applies.
    pub constraints: Constraints,
    /// In the syntax of `--set`.
    pub value: String,
}

impl DynamicConfig {
    /// Returns the first `limit` overrides, whether they come from the command line or the file. Nodes with the same
    /// settings return the same list. It can take long with thousands of namespaces.
    pub fn overrides(&self, limit: usize) -> Vec<Override> {
        let current = Arc::clone(&self.current.read());
        let global = differences(&Settings::default(), &current.global, None);
        let namespaces: BTreeMap<_, _> = current.namespaces.iter().collect();
        let namespaces = namespaces
            .into_iter()
            .flat_map(|(name, settings)| differences(&current.global, settings, Some(name)));
        let queues: BTreeMap<_, _> = current.queues.iter().collect();
        let entries = queues
            .into_values()
            .flatten()
            .chain(&current.destinations)
            .map(of_entry);
        global
            .into_iter()
            .chain(namespaces)
            .chain(entries)
            .take(limit)
            .collect()
    }
}

fn differences(base: &Settings, settings: &Settings, namespace: Option<&String>) -> Vec<Override> {
    let constraints = Constraints {
        namespace: namespace.cloned(),
        ..Constraints::default()
    };
    let changed = KEYS.iter().filter(|key| key.value_in(base) != key.value_in(settings));
    changed
        .map(|key| Override {
            key: key.name,
            constraints: constraints.clone(),
            value: key.value_in(settings),
        })
        .collect()
}

fn of_entry(entry: &Entry) -> Override {
    let mut settings = Settings::default();
    entry.set(&mut settings);
    Override {
        key: entry.key.name,
        constraints: entry.constraints.clone(),
        value: entry.key.value_in(&settings),
    }
}

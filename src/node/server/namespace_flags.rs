//! Parses and validates the namespaces and search attributes that a node is asked to create at startup, as with
//! `--namespaces`.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, ensure};
use bristlecone_proto::temporal::api::enums::v1::IndexedValueType;
use bristlecone_proto::time::{Units, duration, parse_duration};

use crate::RequestedNamespace;
use bristlecone_api::frontend::{check_namespace_name, check_retention, check_search_attribute_name};
use bristlecone_config::Settings;
use bristlecone_engine::metadata::checks::attributes_max;
use bristlecone_query as query;

/// The search attributes that Temporal's test server has without registration, and that its auto-setup image
/// registers.
pub const SAMPLE_ATTRIBUTES: [&str; 7] = [
    "CustomStringField=Text",
    "CustomTextField=Text",
    "CustomKeywordField=Keyword",
    "CustomIntField=Int",
    "CustomDoubleField=Double",
    "CustomBoolField=Bool",
    "CustomDatetimeField=Datetime",
];

impl RequestedNamespace {
    /// Checks the name and the search attributes against the limits that the API applies.
    ///
    /// # Errors
    /// The API would refuse to register the namespace, or to add one of its search attributes.
    pub fn validate(&self, settings: &Settings) -> anyhow::Result<()> {
        check_namespace_name(&self.name, &settings.core)
            .map_err(|rejection| anyhow!(rejection.error_message().for_operator()))?;
        let mut added = BTreeMap::new();
        for (name, kind) in &self.search_attributes {
            check_search_attribute_name(name).map_err(|rejection| anyhow!(rejection.message))?;
            ensure!(!query::is_reserved(name), "the search attribute {name} is reserved");
            added.entry(name).or_insert(*kind);
            let limit = attributes_max(IndexedValueType::try_from(*kind).unwrap_or_default(), settings);
            let used = added.values().filter(|other| *other == kind).count();
            ensure!(
                used <= limit,
                "a namespace can have only {limit} search attributes of the type of {name}"
            );
        }
        Ok(())
    }
}

/// Returns the namespaces of a new cluster: `default`, or those that the variables of auto-setup have `chosen`.
pub(super) fn first_namespaces(
    chosen: Option<Vec<RequestedNamespace>>,
    settings: &Settings,
) -> anyhow::Result<Vec<RequestedNamespace>> {
    let Some(chosen) = chosen else {
        return Ok(vec![RequestedNamespace::named("default")]);
    };
    for namespace in &chosen {
        namespace.validate(settings).context("DEFAULT_NAMESPACE")?;
        ensure!(
            namespace.retention.is_none() || check_retention(namespace.retention, settings).is_ok(),
            "DEFAULT_NAMESPACE_RETENTION is below the cluster's minimum of {}s; raise it, or lower \
             system.namespaceMinRetentionLocal with --set",
            settings.frontend.retention_ms_min / 1000
        );
    }
    Ok(chosen)
}

/// Parses `NAME[:RETENTION][:ATTRIBUTE=TYPE]...`, with the limits that the API applies.
pub(super) fn namespace(text: &str, settings: &Settings) -> anyhow::Result<RequestedNamespace> {
    let mut parts = text.split(':').peekable();
    let mut namespace = RequestedNamespace::named(parts.next().unwrap_or_default());
    if let Some(part) = parts.next_if(|part| !part.contains('=')) {
        let retention = check_retention(parse_duration(part, Units::GoAndDays).map(duration), settings).ok();
        let minimum = settings.frontend.retention_ms_min / 1000;
        let hint = || {
            format!(
                "the retention must be like 7d, and at least the cluster's minimum of {minimum}s, \
             which system.namespaceMinRetentionLocal sets"
            )
        };
        namespace.retention = Some(retention.with_context(hint)?);
    }
    for part in parts {
        namespace
            .search_attributes
            .push(search_attribute(part).map_err(|message| anyhow!(message))?);
    }
    namespace.validate(settings)?;
    Ok(namespace)
}

/// Parses `NAME=TYPE` into a name and an `IndexedValueType`.
///
/// # Errors
/// The text has another form, or the type is unknown.
pub fn search_attribute(text: &str) -> Result<(String, i32), String> {
    let (name, kind) = text
        .split_once('=')
        .ok_or_else(|| format!("{text:?} is not NAME=TYPE"))?;
    let kind = match kind.to_ascii_lowercase().as_str() {
        "text" => IndexedValueType::Text,
        "keyword" => IndexedValueType::Keyword,
        "int" => IndexedValueType::Int,
        "double" => IndexedValueType::Double,
        "bool" => IndexedValueType::Bool,
        "datetime" => IndexedValueType::Datetime,
        "keywordlist" => IndexedValueType::KeywordList,
        _ => return Err(format!("{kind:?} is not a search attribute type")),
    };
    Ok((name.to_string(), kind.into()))
}

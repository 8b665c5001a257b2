//! The built-in search attributes, and the resolution of names in a query to attributes.

use std::collections::BTreeMap;

use bristlecone_proto::temporal::api::enums::v1::IndexedValueType as Kind;

use super::FilterError;

/// A search attribute that a filter refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attribute {
    /// The canonical name, after aliases are resolved.
    pub name: String,
    /// The type of the attribute's values.
    pub kind: Kind,
}

/// Attributes that the server derives from the execution itself. Users cannot set them.
pub const SYSTEM: [(&str, Kind); 16] = [
    ("WorkflowId", Kind::Keyword),
    ("RunId", Kind::Keyword),
    ("WorkflowType", Kind::Keyword),
    ("StartTime", Kind::Datetime),
    ("ExecutionTime", Kind::Datetime),
    ("CloseTime", Kind::Datetime),
    ("ExecutionStatus", Kind::Keyword),
    ("TaskQueue", Kind::Keyword),
    ("HistoryLength", Kind::Int),
    ("ExecutionDuration", Kind::Int),
    ("StateTransitionCount", Kind::Int),
    ("HistorySizeBytes", Kind::Int),
    ("ParentWorkflowId", Kind::Keyword),
    ("ParentRunId", Kind::Keyword),
    ("RootWorkflowId", Kind::Keyword),
    ("RootRunId", Kind::Keyword),
];

/// Attributes that the server or the SDKs define. They are stored with an execution's custom search attributes.
pub const PREDEFINED: [(&str, Kind); 17] = [
    ("TemporalChangeVersion", Kind::KeywordList),
    ("BinaryChecksums", Kind::KeywordList),
    ("BuildIds", Kind::KeywordList),
    ("BatcherNamespace", Kind::Keyword),
    ("BatcherUser", Kind::Keyword),
    ("TemporalScheduledStartTime", Kind::Datetime),
    ("TemporalScheduledById", Kind::Keyword),
    ("TemporalSchedulePaused", Kind::Bool),
    (NAMESPACE_DIVISION, Kind::Keyword),
    ("TemporalPauseInfo", Kind::KeywordList),
    ("TemporalReportedProblems", Kind::KeywordList),
    ("TemporalWorkerDeploymentVersion", Kind::Keyword),
    ("TemporalWorkflowVersioningBehavior", Kind::Keyword),
    ("TemporalWorkerDeployment", Kind::Keyword),
    ("TemporalUsedWorkerDeploymentVersions", Kind::KeywordList),
    ("TemporalExternalPayloadCount", Kind::Int),
    ("TemporalExternalPayloadSizeBytes", Kind::Int),
];

/// Attribute that marks internal executions, such as schedules and batch jobs. They are hidden from queries that do not
/// mention it.
pub const NAMESPACE_DIVISION: &str = "TemporalNamespaceDivision";

/// The name for the activity id in queries for standalone activities.
const ACTIVITY_ID: &str = "ActivityId";

const RESERVED_PREFIX: &str = "Temporal";
const RESERVED: [&str; 4] = ["NamespaceId", "MemoEncoding", "Memo", "VisibilityTaskKey"];

/// Returns the type of a built-in (system or predefined) attribute, or `None` for any other name.
pub fn type_of(name: &str) -> Option<Kind> {
    SYSTEM.iter().chain(&PREDEFINED).find(|(known, _)| *known == name).map(|(_, kind)| *kind)
}

/// Returns whether `name` is reserved, so that it cannot be used for a custom search attribute.
pub fn is_reserved(name: &str) -> bool {
    name.starts_with(RESERVED_PREFIX) || type_of(name).is_some() || RESERVED.contains(&name)
}

/// The rules for resolving attribute names in a query.
pub(super) enum Names<'a> {
    /// A user's query for workflows. The map holds the type of each custom attribute of the namespace.
    Namespace(&'a BTreeMap<String, i32>),
    /// A user's query for standalone activities, which may also use `ActivityId` and `ActivityType`.
    Activities(&'a BTreeMap<String, i32>),
    /// A printed filter, in which each custom attribute is prefixed with its type.
    Typed,
}

impl Names<'_> {
    /// Returns the attribute that `name` refers to.
    ///
    /// # Errors
    /// [`FilterError::Invalid`] if there is no such attribute.
    pub fn find(&self, name: &str) -> Result<Attribute, FilterError> {
        let found = match self {
            Self::Namespace(custom) => custom_attribute(custom, name).or_else(|| builtin_attribute(name)),
            Self::Activities(custom) => {
                let builtin = match name {
                    ACTIVITY_ID => "WorkflowId",
                    "ActivityType" => "WorkflowType",
                    name => name,
                };
                custom_attribute(custom, name).or_else(|| builtin_attribute(builtin))
            }
            Self::Typed => typed_attribute(name),
        };
        found.ok_or_else(|| FilterError::Invalid(format!("column name '{name}' is not a valid search attribute")))
    }
}

/// Returns the attribute's name in a printed filter: `TYPE:name` for a custom attribute, otherwise the plain name.
pub(super) fn typed_name(attribute: &Attribute) -> String {
    match type_of(&attribute.name) {
        Some(_) => attribute.name.clone(),
        None => format!("{}:{}", attribute.kind.as_str_name(), attribute.name),
    }
}

fn typed_attribute(name: &str) -> Option<Attribute> {
    if let Some(kind) = type_of(name) {
        return Some(Attribute { name: name.to_owned(), kind });
    }
    let (kind, name) = name.split_once(':')?;
    Some(Attribute { name: name.to_owned(), kind: Kind::from_str_name(kind)? })
}

fn custom_attribute(custom: &BTreeMap<String, i32>, name: &str) -> Option<Attribute> {
    if type_of(name).is_some() {
        return None;
    }
    let kind = Kind::try_from(*custom.get(name)?).ok()?;
    Some(Attribute { name: name.to_owned(), kind })
}

/// Resolves a built-in attribute or one of its aliases: `ScheduleId` means `WorkflowId`, and the `Temporal` prefix may
/// be added or omitted.
fn builtin_attribute(name: &str) -> Option<Attribute> {
    let stripped = name.strip_prefix(RESERVED_PREFIX);
    let candidates = [
        Some(name.to_owned()),
        (stripped.unwrap_or(name) == "ScheduleId").then(|| "WorkflowId".to_owned()),
        stripped.map(str::to_owned),
        stripped.is_none().then(|| format!("{RESERVED_PREFIX}{name}")),
    ];
    candidates.into_iter().flatten().find_map(|name| type_of(&name).map(|kind| Attribute { name, kind }))
}

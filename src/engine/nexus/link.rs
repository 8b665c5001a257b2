//! Converts between Temporal's links, Nexus links (a URL and a type), and the `Nexus-Link` header.
//!
//! Links only help people navigate, so a link that cannot be converted is dropped and does not fail the call.

use std::collections::BTreeMap;

use bristlecone_proto::camel;
use bristlecone_proto::temporal::api::common::v1::Link;
use bristlecone_proto::temporal::api::common::v1::link::workflow_event::{
    EventReference, Reference, RequestIdReference,
};
use bristlecone_proto::temporal::api::common::v1::link::{Activity, NexusOperation, Variant, Workflow, WorkflowEvent};
use bristlecone_proto::temporal::api::enums::v1::EventType;
use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::Url;

use super::{Malformed, NexusLink, header};

const HEADER: &str = "nexus-link";
const TYPE_PREFIX: &str = "temporal.api.common.v1.Link.";
const EVENT_TYPE_PREFIX: &str = "EVENT_TYPE_";
/// The characters that Go's `url.PathEscape` escapes.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b'=')
    .remove(b':')
    .remove(b'@');

/// Converts Temporal links to Nexus links. Links to batch jobs and callbacks have no URL, and are dropped.
pub fn from_temporal(links: &[Link]) -> Vec<NexusLink> {
    links
        .iter()
        .filter_map(|link| format_link(link.variant.as_ref()?))
        .collect()
}

/// Converts Nexus links to Temporal links. Links of other types and malformed links are dropped.
pub fn to_temporal(links: &[NexusLink]) -> Vec<Link> {
    links
        .iter()
        .filter_map(parse_link)
        .map(|variant| Link { variant: Some(variant) })
        .collect()
}

/// Decodes the `Nexus-Link` headers, each of which is a comma-separated list of `<url>; type="name"`.
///
/// # Errors
/// One of the links is malformed.
pub fn from_headers(headers: &HeaderMap) -> Result<Vec<NexusLink>, Malformed> {
    let values: Vec<String> = headers.get_all(HEADER).iter().map(header::lossy).collect();
    let links: Option<Vec<NexusLink>> = values.iter().flat_map(|value| value.split(',')).map(decode).collect();
    links.ok_or_else(|| Malformed(format!("invalid links header: {values:?}")))
}

/// Adds a `Nexus-Link` header for each link that a receiver can decode.
pub(super) fn to_headers(links: &[NexusLink], headers: &mut HeaderMap) {
    for link in links {
        let text = format!("<{}>; type=\"{}\"", link.url.replace(',', "%2C"), link.r#type);
        if decode(&text).is_some()
            && let Ok(value) = HeaderValue::from_bytes(text.as_bytes())
            && headers.try_append(HEADER, value).is_err()
        {
            return;
        }
    }
}

/// Decodes a percent-encoded path segment. Returns `None` if an escape is incomplete or the result is not UTF-8.
pub fn unescape(segment: &str) -> Option<String> {
    has_valid_escapes(segment)
        .then(|| percent_decode_str(segment).decode_utf8().ok())
        .flatten()
        .map(String::from)
}

/// Percent-encodes a path segment.
pub fn escape(segment: &str) -> String {
    utf8_percent_encode(segment, SEGMENT).to_string()
}

fn decode(text: &str) -> Option<NexusLink> {
    let (url, parameters) = text.trim().strip_prefix('<')?.split_once('>')?;
    let url = url.trim();
    let has_plain_semicolon = url.split_once('?').is_some_and(|(_, query)| query.contains(';'));
    if url.is_empty() || !has_valid_escapes(url) || has_plain_semicolon {
        return None;
    }
    let mut type_name = None;
    for parameter in parameters.trim_start().strip_prefix(';')?.split(';') {
        let (key, value) = parameter.split_once('=')?;
        let value = match value.trim().strip_prefix('"') {
            Some(quoted) => quoted.strip_suffix('"')?,
            None => value.trim(),
        };
        if key.trim() == "type" {
            type_name = Some(value);
        }
    }
    let is_valid =
        |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_./".contains(c));
    Some(NexusLink {
        url: url.to_owned(),
        r#type: type_name.filter(is_valid)?.to_owned(),
    })
}

/// Returns whether every `%` starts an escape. The decoder itself passes other `%` signs through.
fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

fn format_link(link: &Variant) -> Option<NexusLink> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let (type_name, [namespace, id, run_id], collection, page) = match link {
        Variant::WorkflowEvent(to) => {
            query.extend_pairs(to.reference.iter().flat_map(reference_parameters));
            (
                "WorkflowEvent",
                [&to.namespace, &to.workflow_id, &to.run_id],
                "workflows",
                "/history",
            )
        }
        Variant::Workflow(to) => {
            if !to.reason.is_empty() {
                query.append_pair("reason", &to.reason);
            }
            (
                "Workflow",
                [&to.namespace, &to.workflow_id, &to.run_id],
                "workflows",
                "",
            )
        }
        Variant::Activity(to) => (
            "Activity",
            [&to.namespace, &to.activity_id, &to.run_id],
            "activities",
            "/details",
        ),
        Variant::NexusOperation(to) => (
            "NexusOperation",
            [&to.namespace, &to.operation_id, &to.run_id],
            "nexus-operations",
            "/details",
        ),
        Variant::BatchJob(_) | Variant::Callback(_) => return None,
    };
    let namespace = escape(namespace);
    let id = escape(id);
    let run_id = escape(run_id);
    let query = query.finish();
    let separator = if query.is_empty() { "" } else { "?" };
    Some(NexusLink {
        url: format!("temporal:///namespaces/{namespace}/{collection}/{id}/{run_id}{page}{separator}{query}"),
        r#type: format!("{TYPE_PREFIX}{type_name}"),
    })
}

/// Returns the query parameters of a reference, sorted by name.
fn reference_parameters(reference: &Reference) -> BTreeMap<&'static str, String> {
    let (kind, event_type, id) = match reference {
        Reference::EventRef(to) => (
            "EventReference",
            to.event_type(),
            (to.event_id > 0).then(|| ("eventID", to.event_id.to_string())),
        ),
        Reference::RequestIdRef(to) => (
            "RequestIdReference",
            to.event_type(),
            Some(("requestID", to.request_id.clone())),
        ),
    };
    let name = event_type.as_str_name().trim_start_matches(EVENT_TYPE_PREFIX);
    let event_type = camel(name);
    [("referenceType", kind.to_owned()), ("eventType", event_type)]
        .into_iter()
        .chain(id)
        .collect()
}

fn parse_link(link: &NexusLink) -> Option<Variant> {
    let url = Url::parse(&link.url).ok().filter(|url| url.scheme() == "temporal")?;
    let segments: Vec<&str> = url.path_segments()?.collect();
    let ["namespaces", namespace, collection, id, run_id, page @ ..] = segments.as_slice() else {
        return None;
    };
    let namespace = unescape(namespace)?;
    let id = unescape(id)?;
    let run_id = unescape(run_id)?;
    if namespace.is_empty() || id.is_empty() {
        return None;
    }
    let parameter = |name: &str| {
        url.query_pairs()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    };
    Some(match (link.r#type.strip_prefix(TYPE_PREFIX)?, *collection, page) {
        ("WorkflowEvent", "workflows", ["history"]) if !run_id.is_empty() => {
            let reference = Some(parse_reference(parameter)?);
            Variant::WorkflowEvent(WorkflowEvent {
                namespace,
                workflow_id: id,
                run_id,
                reference,
            })
        }
        ("Workflow", "workflows", []) => {
            let reason = parameter("reason").unwrap_or_default();
            Variant::Workflow(Workflow {
                namespace,
                workflow_id: id,
                run_id,
                reason,
            })
        }
        ("Activity", "activities", ["details"]) => Variant::Activity(Activity {
            namespace,
            activity_id: id,
            run_id,
        }),
        ("NexusOperation", "nexus-operations", ["details"]) => Variant::NexusOperation(NexusOperation {
            namespace,
            operation_id: id,
            run_id,
        }),
        _ => return None,
    })
}

fn parse_reference(parameter: impl Fn(&str) -> Option<String>) -> Option<Reference> {
    let event_type = parse_event_type(&parameter("eventType")?)?.into();
    match parameter("referenceType")?.as_str() {
        "EventReference" => {
            let event_id = parameter("eventID")
                .filter(|id| !id.is_empty())
                .map_or(Some(0), |id| id.parse().ok())?;
            Some(Reference::EventRef(EventReference { event_id, event_type }))
        }
        "RequestIdReference" => {
            let request_id = parameter("requestID").unwrap_or_default();
            Some(Reference::RequestIdRef(RequestIdReference { request_id, event_type }))
        }
        _ => None,
    }
}

/// Parses `EVENT_TYPE_TIMER_FIRED` or `TimerFired`. SDKs write both forms.
fn parse_event_type(name: &str) -> Option<EventType> {
    EventType::from_str_name(name).or_else(|| {
        let mut full = EVENT_TYPE_PREFIX.trim_end_matches('_').to_owned();
        for c in name.chars() {
            full.extend(c.is_ascii_uppercase().then_some('_'));
            full.push(c.to_ascii_uppercase());
        }
        EventType::from_str_name(&full)
    })
}

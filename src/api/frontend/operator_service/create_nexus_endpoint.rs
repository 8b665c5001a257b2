//! `CreateNexusEndpoint` gives a task queue or URL an endpoint name. Every live node knows about the endpoint when the
//! call returns.

use bristlecone_config::Settings;
use bristlecone_machine::validate;
use bristlecone_proto::node::meta_call;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::Variant;
use bristlecone_proto::temporal::api::nexus::v1::{Endpoint, EndpointSpec};
use bristlecone_proto::temporal::api::operatorservice::v1::{CreateNexusEndpointRequest, CreateNexusEndpointResponse};
use bristlecone_proto::temporal::api::taskqueue::v1::TaskQueue;
use bristlecone_proto::{ErrorMessage, Message, over_limit};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: CreateNexusEndpointRequest,
) -> Result<CreateNexusEndpointResponse> {
    let spec = request.spec.unwrap_or_default();
    check(&spec, &frontend.settings())?;
    let endpoint = Endpoint {
        id: frontend.new_id(),
        spec: Some(spec),
        ..Endpoint::default()
    };
    let reply = frontend
        .metadata()
        .call(meta_call::Kind::CreateEndpoint(endpoint), call.work_deadline())
        .await?;
    Ok(CreateNexusEndpointResponse {
        endpoint: reply.endpoint,
    })
}

/// Validates a spec and reports all its problems in one error. The meta group checks that the namespace exists.
pub(super) fn check(spec: &EndpointSpec, settings: &Settings) -> Result<()> {
    let limits = &settings.frontend;
    let mut issues = name_issues(&spec.name, limits.endpoint_name_bytes_max);
    match spec.target.as_ref().and_then(|target| target.variant.as_ref()) {
        None => issues.push("empty target variant".into()),
        Some(Variant::Worker(worker)) => {
            if worker.namespace.is_empty() {
                issues.push("target namespace not set".into());
            }
            let queue = TaskQueue {
                name: worker.task_queue.clone(),
                ..TaskQueue::default()
            };
            let queue = Some(&queue).filter(|queue| !queue.name.is_empty());
            if let Err(issue) = validate::task_queue(queue, validate::NO_DEFAULT_NAME, &settings.core) {
                issues.push(issue.reword(|issue| format!("invalid target task queue: {issue:?}")));
            }
        }
        Some(Variant::External(external)) => issues.extend(url_issue(&external.url, limits.endpoint_url_bytes_max)),
    }
    let max = limits.endpoint_description_bytes_max;
    if spec.description.as_ref().map_or(0, Message::encoded_len) > max {
        issues.push(over_limit(
            "limit.endpointDescriptionMaxSize",
            format!("description size exceeds limit of {max}"),
        ));
    }
    if issues.is_empty() {
        return Ok(());
    }

    let texts: Vec<&str> = issues.iter().map(|issue| issue.text.as_str()).collect();
    let first_limit = issues.iter().find(|issue| !issue.setting.is_empty());
    let setting = first_limit.map_or("", |issue| &issue.setting);
    Err(reply::invalid_argument(over_limit(setting, texts.join(", "))))
}

fn name_issues(name: &str, bytes_max: usize) -> Vec<ErrorMessage> {
    let mut issues = Vec::new();
    if name.is_empty() {
        issues.push("endpoint name not set".into());
        return issues;
    }
    if name.len() > bytes_max {
        issues.push(over_limit(
            "limit.endpointNameMaxLength",
            format!("endpoint name exceeds length limit of {bytes_max}"),
        ));
    }
    let is_inner = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let is_well_formed = name.len() > 1
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.ends_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(is_inner);
    if !is_well_formed {
        issues.push(r#"endpoint name must match the regex: "^[a-zA-Z][a-zA-Z0-9\\-]*[a-zA-Z0-9]$""#.into());
    }
    issues
}

fn url_issue(url: &str, bytes_max: usize) -> Option<ErrorMessage> {
    if url.is_empty() {
        return Some("empty target URL".into());
    }
    if url.len() > bytes_max {
        return Some(over_limit(
            "limit.endpointExternalURLMaxLength",
            format!("target URL length exceeds limit of {bytes_max}"),
        ));
    }
    let is_scheme = |text: &&str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let scheme = url
        .split_once(':')
        .map(|(scheme, _)| scheme)
        .filter(is_scheme)
        .unwrap_or_default();
    if let Some(error) = syntax_error(url, scheme) {
        return Some(format!("invalid target URL: parse {url:?}: {error}").into());
    }
    let scheme = scheme.to_ascii_lowercase();
    if scheme != "http" && scheme != "https" {
        return Some(format!("invalid target URL scheme: {scheme:?}, expected http or https").into());
    }
    url.parse::<http::Uri>()
        .err()
        .map(|error| format!("invalid target URL: {error}").into())
}

/// Returns the syntax error in `url`, if it is one that Temporal reports before it checks the scheme. The messages are
/// those of Go's URL parser.
fn syntax_error(url: &str, scheme: &str) -> Option<String> {
    if url.chars().any(|c| c.is_ascii_control()) {
        return Some("net/url: invalid control character in URL".to_owned());
    }
    if url.starts_with(':') {
        return Some("missing protocol scheme".to_owned());
    }
    let first_segment = url.split(['/', '?', '#']).next().unwrap_or_default();
    if scheme.is_empty() {
        return first_segment
            .contains(':')
            .then(|| "first path segment in URL cannot contain colon".to_owned());
    }
    let host = url
        .strip_prefix(scheme)?
        .strip_prefix("://")?
        .split(['/', '?', '#'])
        .next()?;
    let invalid = host.chars().find(|c| " \\^`{|}".contains(*c))?;
    Some(format!("invalid character {:?} in host name", invalid.to_string()))
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::temporal::api::common::v1::Payload;
    use bristlecone_proto::temporal::api::nexus::v1::EndpointTarget;
    use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::{External, Worker};

    use super::*;

    const REGEX: &str = r#"endpoint name must match the regex: "^[a-zA-Z][a-zA-Z0-9\\-]*[a-zA-Z0-9]$""#;

    fn issues(name: &str, variant: Option<Variant>, description_bytes: usize) -> String {
        let data = vec![0; description_bytes].into();
        let spec = EndpointSpec {
            name: name.into(),
            description: Some(Payload {
                data,
                ..Payload::default()
            }),
            target: Some(EndpointTarget { variant }),
        };
        check(&spec, &Settings::default())
            .err()
            .map_or_default(|error| error.message)
    }

    fn external(url: &str) -> Option<Variant> {
        Some(Variant::External(External { url: url.into() }))
    }

    fn worker(namespace: &str, task_queue: &str) -> Option<Variant> {
        Some(Variant::Worker(Worker {
            namespace: namespace.into(),
            task_queue: task_queue.into(),
        }))
    }

    #[test]
    fn names_are_checked() {
        let of = |name: &str| issues(name, external("http://localhost"), 0);
        for good in ["pay", "Pay-2", "ab", "a--b", &"n".repeat(200)] {
            assert_eq!(of(good), "", "{good}");
        }
        assert_eq!(of(""), "endpoint name not set");
        for bad in ["a", "2pay", "-pay", "pay-", "pay_2", "pay 2", "päy", "pay\n"] {
            assert_eq!(of(bad), REGEX, "{bad:?}");
        }
        assert_eq!(of(&"n".repeat(201)), "endpoint name exceeds length limit of 200");
    }

    #[test]
    fn targets_are_checked() {
        let of = |target: Option<Variant>| issues("pay", target, 0);
        assert_eq!(of(None), "empty target variant");
        assert_eq!(of(worker("default", "q")), "");
        assert_eq!(
            of(worker("", "")),
            "target namespace not set, invalid target task queue: \"taskQueue is not set\""
        );
        assert_eq!(
            of(worker("default", "/_sys/q")),
            "invalid target task queue: \"task queue name cannot start with reserved prefix /_sys/\""
        );
        for good in ["http://localhost:8080/nexus?a=b", "HTTPS://example.com"] {
            assert_eq!(of(external(good)), "", "{good}");
        }
        assert_eq!(of(external("")), "empty target URL");
        assert_eq!(
            of(external(&"h".repeat(4097))),
            "target URL length exceeds limit of 4096"
        );
        for (bad, scheme) in [
            ("ftp://a", "ftp"),
            ("localhost:80", "localhost"),
            ("example.com", ""),
            ("a/b:c", ""),
        ] {
            let expected = format!("invalid target URL scheme: {scheme:?}, expected http or https");
            assert_eq!(of(external(bad)), expected, "{bad}");
        }
        for (bad, error) in [
            ("-http://a", "first path segment in URL cannot contain colon"),
            ("1:2", "first path segment in URL cannot contain colon"),
            ("://a", "missing protocol scheme"),
            ("ftp://a\n", "net/url: invalid control character in URL"),
            ("ftp://a b", "invalid character \" \" in host name"),
        ] {
            assert_eq!(of(external(bad)), format!("invalid target URL: parse {bad:?}: {error}"));
        }
        assert!(of(external("http://a b")).starts_with("invalid target URL: "));
    }

    #[test]
    fn reports_all_issues_together() {
        let expected = format!("{REGEX}, empty target URL, description size exceeds limit of 20000");
        assert_eq!(issues("-", external(""), 20_000), expected);
        assert_eq!(issues("pay", external("http://a"), 19_990), "");
    }
}

//! Reads a namespace's settings from Temporal, converts them to our namespace record, and reports the settings that
//! cannot be migrated.
//!
//! `Source` calls this when it is opened or refreshed. If an earlier migration has *locked* the namespace by
//! deprecating it in Temporal, the record shows the namespace as it was before the lock.

use std::collections::BTreeMap;

use bristlecone_proto::record::{self, SourceFinding};
use bristlecone_proto::temporal::api::enums::v1::{ArchivalState, NamespaceState};
use bristlecone_proto::temporal::api::namespace::v1::BadBinaryInfo;
use bristlecone_proto::temporal::api::operatorservice::v1::{
    ListSearchAttributesRequest, ListSearchAttributesResponse,
};
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeNamespaceRequest, DescribeNamespaceResponse, ListWorkflowRulesRequest, ListWorkflowRulesResponse,
};
use tonic::Code;

use super::unreadable::{self, Entity};
use super::{Error, Handover, Result, Settings, unless_unimplemented, warning};
use crate::blockers::Blocker;
use crate::temporal::{Client, WORKFLOW_SERVICE};

pub(super) async fn read(client: &Client) -> Result<Settings> {
    let name = client.namespace();
    let request = DescribeNamespaceRequest {
        namespace: name.to_owned(),
        ..DescribeNamespaceRequest::default()
    };
    let described: DescribeNamespaceResponse = match client.workflow("DescribeNamespace", &request).await {
        Err(status) if status.code() == Code::NotFound => return Err(missing(name)),
        outcome => outcome?,
    };
    let mut findings = findings(name, &described);
    let mut info = described.namespace_info.unwrap_or_default();
    let config = described.config.unwrap_or_default();
    if info.state() == NamespaceState::Deleted {
        return Err(missing(name));
    }
    let (handover, is_locked) = Handover::take(&mut info);
    if is_locked {
        let problem = "an earlier migration has locked it in Temporal, which starts no workflows or schedules in it";
        findings.push(warning(
            "locked",
            format_args!("namespace {name}"),
            problem,
            "they start again after the cutover",
        ));
    }
    let aliases = config.custom_search_attribute_aliases;
    let mut search_attributes = read_search_attributes(client, &aliases).await?;
    search_attributes.retain(|attribute, _| {
        let is_reserved = bristlecone_query::is_reserved(attribute);
        if is_reserved {
            let subject = format!("search attribute {attribute}");
            findings.push(Blocker::ReservedAttribute.finding(subject, "Bristlecone reserves this name"));
        }
        !is_reserved
    });
    let workflow_rules = match read_rules(client, &request).await {
        Err(Error::Refused(unreadable)) => {
            findings.push(unreadable);
            BTreeMap::new()
        }
        rules => rules?,
    };
    let bad_binary = |(checksum, info): (String, BadBinaryInfo)| {
        (
            checksum,
            record::BadBinary {
                reason: info.reason,
                operator: info.operator,
                created: info.create_time,
            },
        )
    };
    let record = record::Namespace {
        id: info.id,
        name: info.name,
        state: info.state,
        description: info.description,
        owner_email: info.owner_email,
        data: info.data,
        retention: config.workflow_execution_retention_ttl,
        history_archival_state: ArchivalState::Disabled.into(),
        visibility_archival_state: ArchivalState::Disabled.into(),
        search_attributes,
        bad_binaries: config
            .bad_binaries
            .unwrap_or_default()
            .binaries
            .into_iter()
            .map(bad_binary)
            .collect(),
        workflow_rules,
        ..record::Namespace::default()
    };
    Ok(Settings {
        record,
        aliases,
        findings,
        handover,
        is_locked,
    })
}

fn missing(name: &str) -> Error {
    Blocker::NamespaceMissing.refusal(format_args!("namespace {name}"), "Temporal has no such namespace")
}

fn findings(name: &str, described: &DescribeNamespaceResponse) -> Vec<SourceFinding> {
    let mut findings = Vec::new();
    let subject = format!("namespace {name}");
    if described
        .replication_config
        .as_ref()
        .is_some_and(|config| config.clusters.len() > 1)
    {
        findings.push(Blocker::ReplicatedNamespace.finding(
            &subject,
            "it is replicated to another Temporal cluster, which could become active",
        ));
    }
    let mut states = described
        .config
        .iter()
        .flat_map(|config| [config.history_archival_state(), config.visibility_archival_state()]);
    if states.any(|state| state == ArchivalState::Enabled) {
        findings.push(warning(
            "archival",
            &subject,
            "Temporal's archive has another format, so it does not move, and archival is off after the cutover",
            "turn archival on again right after the cutover, with a new URI",
        ));
    }
    findings
}

/// Returns the types of the custom search attributes by the names that clients use.
async fn read_search_attributes(client: &Client, aliases: &BTreeMap<String, String>) -> Result<BTreeMap<String, i32>> {
    let request = ListSearchAttributesRequest {
        namespace: client.namespace().to_owned(),
    };
    let listed: ListSearchAttributesResponse =
        unless_unimplemented(client.operator("ListSearchAttributes", &request).await)?.unwrap_or_default();
    // With Elasticsearch, the list has the fields of the whole cluster. A field without an alias in this namespace
    // keeps its own name.
    let named = |(field, kind): (String, i32)| (aliases.get(&field).cloned().unwrap_or(field), kind);
    Ok(listed.custom_attributes.into_iter().map(named).collect())
}

/// `probe` describes the namespace, in whose record Temporal stores the rules.
async fn read_rules(
    client: &Client,
    probe: &DescribeNamespaceRequest,
) -> Result<BTreeMap<String, record::WorkflowRule>> {
    let mut rules = BTreeMap::new();
    let mut request = ListWorkflowRulesRequest {
        namespace: client.namespace().to_owned(),
        ..Default::default()
    };
    loop {
        let read = unreadable::read(
            Entity::Rules(client.namespace()),
            || client.workflow("ListWorkflowRules", &request),
            || client.raw(WORKFLOW_SERVICE, "DescribeNamespace", probe),
        );
        let page: ListWorkflowRulesResponse = unless_unimplemented(read.await)?.unwrap_or_default();
        for rule in page.rules {
            let id = rule.spec.as_ref().map_or_default(|spec| spec.id.clone());
            rules.insert(
                id,
                record::WorkflowRule {
                    rule: Some(rule),
                    request_id: String::new(),
                },
            );
        }
        if page.next_page_token.is_empty() {
            return Ok(rules);
        }
        request.next_page_token = page.next_page_token;
    }
}

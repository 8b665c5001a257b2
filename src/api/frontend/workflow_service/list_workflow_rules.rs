//! `ListWorkflowRules` returns all rules of a namespace, ordered by id. There are few, so the list is not paginated.

use bristlecone_proto::temporal::api::workflowservice::v1::{ListWorkflowRulesRequest, ListWorkflowRulesResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _call: Call,
    request: ListWorkflowRulesRequest,
) -> Result<ListWorkflowRulesResponse> {
    frontend.check_workflow_rules(&request.namespace, "ListWorkflowRules")?;
    let namespace = frontend.namespace(&request.namespace)?;
    let rules = namespace
        .record
        .workflow_rules
        .values()
        .filter_map(|kept| kept.rule.clone())
        .collect();
    Ok(ListWorkflowRulesResponse {
        rules,
        ..ListWorkflowRulesResponse::default()
    })
}

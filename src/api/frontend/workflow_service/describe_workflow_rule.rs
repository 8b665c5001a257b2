//! `DescribeWorkflowRule` returns one workflow rule.

use bristlecone_engine::metadata::rules;
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    DescribeWorkflowRuleRequest, DescribeWorkflowRuleResponse,
};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    _call: Call,
    request: DescribeWorkflowRuleRequest,
) -> Result<DescribeWorkflowRuleResponse> {
    frontend.check_workflow_rules(&request.namespace, "DescribeWorkflowRule")?;
    let namespace = frontend.namespace(&request.namespace)?;
    if request.rule_id.is_empty() {
        return Err(reply::invalid_argument("Workflow Rule ID is not set."));
    }
    let kept = namespace
        .record
        .workflow_rules
        .get(&request.rule_id)
        .ok_or_else(rules::not_found)?;
    Ok(DescribeWorkflowRuleResponse {
        rule: kept.rule.clone(),
    })
}

//! `DeleteWorkflowRule` deletes a rule. Activities that it paused stay paused.

use bristlecone_proto::node::{DeleteRule, meta_call};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::workflowservice::v1::{DeleteWorkflowRuleRequest, DeleteWorkflowRuleResponse};

use crate::frontend::{Call, Frontend, Result};

pub async fn handle(
    frontend: Frontend,
    call: Call,
    request: DeleteWorkflowRuleRequest,
) -> Result<DeleteWorkflowRuleResponse> {
    frontend.check_workflow_rules(&request.namespace, "DeleteWorkflowRule")?;
    let namespace = frontend.namespace(&request.namespace)?;
    if request.rule_id.is_empty() {
        return Err(reply::invalid_argument("Workflow Rule ID is not set."));
    }
    let delete = DeleteRule {
        namespace_id: namespace.record.id.clone(),
        rule_id: request.rule_id,
    };
    frontend
        .metadata()
        .call(meta_call::Kind::DeleteRule(delete), call.work_deadline())
        .await?;
    Ok(DeleteWorkflowRuleResponse {})
}

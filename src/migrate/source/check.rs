//! Finds what cannot move in a namespace as a whole, without reading its runs.

use bristlecone_proto::EntityKind;
use bristlecone_proto::record::SourceFinding;
use bristlecone_proto::temporal::api::nexus::v1::endpoint_target::Variant;
use bristlecone_proto::temporal::api::operatorservice::v1::{ListNexusEndpointsRequest, ListNexusEndpointsResponse};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::temporal::api::workflowservice::v1::{
    CountActivityExecutionsRequest, CountActivityExecutionsResponse,
};
use bristlecone_query::NAMESPACE_DIVISION;
use bytes::Bytes;

use super::{Result, Source, TASK_QUEUES_MAX, blocker, is_denied, unless_unimplemented, warning};

/// The runs that listings hide, apart from those behind schedules and deployments.
const HIDDEN_RUNS: &str = "TemporalNamespaceDivision IS NOT NULL AND TemporalNamespaceDivision NOT IN \
                           ('TemporalScheduler', 'TemporalSchedulerSentinel', 'TemporalWorkerDeployment')";
/// The most runs of one kind that are named.
const NAMED_RUNS_MAX: usize = 20;

impl Source {
    /// Returns what prevents a cutover or changes with it, apart from single runs and schedules. It takes a few calls.
    ///
    /// # Errors
    /// A call failed.
    pub async fn check(&self) -> Result<Vec<SourceFinding>> {
        let mut findings = self.settings.findings.clone();
        if !self.has_admin {
            findings.push(warning(
                "public-api",
                "the public API",
                "it hides the request ids of signals and cancellations, so one that is retried across the cutover can \
                 arrive twice; and it hides buffered events, so the cutover must wait for all workflow tasks",
                "use credentials for Temporal's admin service if you can",
            ));
        }
        if self.task_queues.lock().len() > TASK_QUEUES_MAX {
            findings.push(warning(
                "many-task-queues",
                "task queues",
                format_args!(
                    "there are more than {TASK_QUEUES_MAX}, and the rate limits and weights of the others are not read"
                ),
                "set those again through this cluster's address",
            ));
        }
        findings.extend(self.check_standalone("CountActivityExecutions", "standalone activities").await?);
        findings.extend(self.check_standalone("CountNexusOperationExecutions", "standalone Nexus operations").await?);
        findings.extend(self.check_runs(format!("CloseTime IS NULL AND {HIDDEN_RUNS}"), hidden_run).await?);
        // Millions of closed standalone activities may match too, so only one page is read.
        let closed = self.list(format!("CloseTime IS NOT NULL AND {HIDDEN_RUNS}"), Bytes::new()).await?;
        findings.extend(closed.items.into_iter().filter_map(hidden_run).take(NAMED_RUNS_MAX));
        let reserved = [EntityKind::Activity, EntityKind::Schedule, EntityKind::NexusOperation];
        let reserved = reserved.map(|kind| format!("WorkflowId STARTS_WITH '{}'", kind.encode("")));
        findings.extend(self.check_runs(reserved.join(" OR "), reserved_id).await?);
        findings.extend(self.check_endpoints().await?);
        Ok(findings)
    }

    /// Counts standalone activities or Nexus operations. The two methods have wire-compatible messages.
    async fn check_standalone(&self, method: &str, subject: &str) -> Result<Option<SourceFinding>> {
        for (query, is_open) in [("ExecutionStatus = 'Running'", true), ("", false)] {
            let request = CountActivityExecutionsRequest { namespace: self.name(), query: query.to_owned() };
            let CountActivityExecutionsResponse { count, .. } =
                unless_unimplemented(self.client.workflow(method, &request).await)?.unwrap_or_default();
            if count > 0 && is_open {
                let problem = format!("they cannot move, and Temporal is running {count}");
                return Ok(Some(blocker("running-standalone", subject, problem, "let them finish before the cutover")));
            } else if count > 0 {
                let problem = format!("they cannot move, and Temporal keeps the results of {count}");
                return Ok(Some(warning("closed-standalone", subject, problem, "read those before the cutover")));
            }
        }
        Ok(None)
    }

    async fn check_runs(
        &self,
        query: String,
        finding: fn(WorkflowExecutionInfo) -> Option<SourceFinding>,
    ) -> Result<Vec<SourceFinding>> {
        let (mut findings, mut token) = (Vec::new(), Bytes::new());
        loop {
            let page = self.list(query.clone(), token).await?;
            findings.extend(page.items.into_iter().filter_map(finding));
            if page.next.is_empty() || findings.len() >= NAMED_RUNS_MAX {
                findings.truncate(NAMED_RUNS_MAX);
                return Ok(findings);
            }
            token = page.next;
        }
    }

    async fn check_endpoints(&self) -> Result<Vec<SourceFinding>> {
        const REMEDY: &str = "delete it there, and create it here or point it at this cluster's URL";
        let (mut findings, mut request) = (Vec::new(), ListNexusEndpointsRequest::default());
        loop {
            let page: ListNexusEndpointsResponse = match self.client.operator("ListNexusEndpoints", &request).await {
                Err(status) if is_denied(&status) => {
                    let problem = "they cannot be listed, and one that targets this namespace stops working";
                    return Ok(vec![warning("nexus-endpoints-unknown", "Nexus endpoints", problem, REMEDY)]);
                }
                outcome => outcome?,
            };
            for spec in page.endpoints.into_iter().filter_map(|endpoint| endpoint.spec) {
                if let Some(Variant::Worker(target)) = spec.target.and_then(|target| target.variant)
                    && target.namespace == self.client.namespace()
                {
                    let problem = "it targets this namespace, whose workers no longer poll Temporal after the cutover";
                    findings.push(blocker("nexus-endpoint", format!("Nexus endpoint {}", spec.name), problem, REMEDY));
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(findings);
            }
            request.next_page_token = page.next_page_token;
        }
    }
}

fn hidden_run(info: WorkflowExecutionInfo) -> Option<SourceFinding> {
    let division = info.search_attributes?.indexed_fields.remove(NAMESPACE_DIVISION)?;
    let division: String = serde_json::from_slice(&division.data).ok()?;
    let id = info.execution?.workflow_id;
    match division.as_str() {
        // These are not workflows, but CHASM schedules, standalone activities and standalone Nexus operations.
        number if number.parse::<u32>().is_ok() => None,
        _ if info.close_time.is_some() => Some(warning(
            "closed-hidden-workflow",
            format!("workflow {id}"),
            format_args!("it stays behind, because its {NAMESPACE_DIVISION} is {division}"),
            "read its result before the cutover",
        )),
        "TemporalBatcher" | "TemporalAdminBatcher" => {
            Some(blocker("batch-job", format!("batch job {id}"), "it is running", "let it finish, or stop it"))
        }
        _ => Some(blocker(
            "hidden-workflow",
            format!("workflow {id}"),
            format_args!("listings hide it, because its {NAMESPACE_DIVISION} is {division}"),
            "let it close before the cutover",
        )),
    }
}

fn reserved_id(info: WorkflowExecutionInfo) -> Option<SourceFinding> {
    let id = info.execution.map(|it| it.workflow_id).filter(|id| EntityKind::of(id) != EntityKind::Workflow)?;
    Some(blocker("reserved-id", format!("workflow {id}"), "its id has a prefix that is reserved here", "delete it"))
}

//! Shared code for the handlers of the schedule RPCs: addressing, queries and list entries. Visibility stores each
//! schedule as a hidden execution, so a list of schedules is a query on executions.

use std::sync::Arc;

use bristlecone_base::memory;
use bristlecone_engine::metadata::NamespaceEntry;
use bristlecone_machine::schedule::{self, LIST_INFO, NAMESPACE_DIVISION, WORKFLOW_TYPE, complete_ranges};
use bristlecone_machine::validate;
use bristlecone_proto::entity::{EntityId, Rejection};
use bristlecone_proto::reply;
use bristlecone_proto::temporal::api::common::v1::{Memo, SearchAttributes};
use bristlecone_proto::temporal::api::schedule::v1::{Schedule, ScheduleListEntry, ScheduleListInfo, schedule_action};
use bristlecone_proto::temporal::api::workflow::v1::WorkflowExecutionInfo;
use bristlecone_proto::{EntityKind, record};
use bristlecone_query as query;
use bristlecone_query::{Expr, Query};

use super::{Call, Frontend, Result, check, errors};

/// Search attributes that the server sets on a schedule and hides from list responses.
const INTERNAL_ATTRIBUTES: [&str; 6] = [
    "TemporalNamespaceDivision",
    "TemporalSchedulePaused",
    schedule::NEXT_ACTION_TIME,
    schedule::RUNNING_WORKFLOWS,
    schedule::BUFFERED_STARTS,
    schedule::PARTIAL_SPEC,
];
/// The name of [`schedule::IDLE_CLOSE_TIME`] in a list entry, which has no field for it.
const IDLE_CLOSE_TIME: &str = "ScheduleIdleCloseTime";

/// Returns the error for a request without a schedule id.
pub(super) fn empty_id() -> Rejection {
    reply::invalid_argument("ScheduleId is not set on request.")
}

impl Frontend {
    /// Validates a schedule id and returns the schedule's namespace and entity id.
    pub(super) fn schedule(&self, namespace: &str, schedule_id: &str) -> Result<(Arc<NamespaceEntry>, EntityId)> {
        let found = self.schedule_of_any_id(namespace, schedule_id)?;
        if schedule_id.is_empty() {
            Err(empty_id())
        } else {
            Ok(found)
        }
    }

    /// Like [`Self::schedule`], but accepts the empty id, so that a schedule with that id can be deleted. An import
    /// does not reject that id.
    pub(super) fn schedule_of_any_id(
        &self,
        namespace: &str,
        schedule_id: &str,
    ) -> Result<(Arc<NamespaceEntry>, EntityId)> {
        self.check_schedules(namespace)?;
        let namespace = self.namespace(namespace)?;
        let entity = EntityId::new(
            &namespace.record.id,
            &namespace.record.name,
            EntityKind::Schedule,
            schedule_id,
        );
        check::workflow_id_to_find(&entity.encoded_id, &self.settings().core)?;
        Ok((namespace, entity))
    }

    /// Checks the length of a request id.
    pub(super) fn check_request_id(&self, request_id: &str) -> Result<()> {
        validate::length(request_id, "RequestId", &self.settings().core).map_err(reply::invalid_argument)
    }
}

/// Adds the registered types to the search attributes of the workflows that a schedule starts.
pub(super) fn annotate_types(schedule: Option<&mut Schedule>, namespace: &record::Namespace) {
    let action = schedule.and_then(|schedule| schedule.action.as_mut()?.action.as_mut());
    if let Some(schedule_action::Action::StartWorkflow(workflow)) = action {
        check::annotate_types(workflow.search_attributes.as_mut(), namespace);
    }
}

/// Translates a query on schedules into a visibility query on executions.
pub(super) fn query(call: &Call, query: &str) -> Result<String> {
    // The workflow type is indexed, so naming it lets the search skip all other executions.
    let schedules = format!("WorkflowType = '{WORKFLOW_TYPE}' AND TemporalNamespaceDivision = '{NAMESPACE_DIVISION}'");
    if query.trim().is_empty() {
        return Ok(schedules);
    }
    let _parsing = memory::scratch(query::parsing_bytes(query))?;
    let parsed = Query::parse(query).map_err(|error| errors::bad_query(call, &error))?;
    let mut names = Vec::new();
    if let Some(condition) = &parsed.condition {
        collect_names(condition, &mut names);
    }
    names.extend(parsed.group_by.iter().map(String::as_str));
    names.extend(parsed.order_by.iter().map(|by| by.name.as_str()));
    match names
        .iter()
        .find(|name| query::is_reserved(name) && !["TemporalSchedulePaused", query::STUCK].contains(*name))
    {
        Some(name) => Err(reply::invalid_argument(format!(
            "invalid query filter for schedules: cannot filter on {name:?}"
        ))),
        None => Ok(format!("{schedules} AND ({query})")),
    }
}

fn collect_names<'a>(expr: &'a Expr, names: &mut Vec<&'a str>) {
    match expr {
        Expr::And(all) | Expr::Or(all) => all.iter().for_each(|one| collect_names(one, names)),
        Expr::Not(inner) => collect_names(inner, names),
        Expr::Test(test) => names.push(&test.name),
    }
}

/// Converts a schedule's visibility record into its list entry. `now` is in Unix nanoseconds.
pub(super) fn list_entry(record: WorkflowExecutionInfo, namespace_id: &str, now: i64) -> ScheduleListEntry {
    let workflow_id = record.execution.map_or_default(|execution| execution.workflow_id);
    let schedule_id = EntityKind::Schedule
        .business_id_in(&workflow_id)
        .unwrap_or(&workflow_id)
        .to_owned();
    let attributes = record.search_attributes.as_ref();
    let is_spec_partial = attributes.is_some_and(|all| all.indexed_fields.contains_key(schedule::PARTIAL_SPEC));
    let mut memo = record.memo.unwrap_or_default();
    let info = memo
        .fields
        .remove(LIST_INFO)
        .and_then(|info| memory::shape::decode_nested::<ScheduleListInfo>(info.data).ok());
    let info = info.map(|mut info| {
        schedule::refresh_listed_times(&mut info, (namespace_id, &schedule_id), is_spec_partial, now);
        if let Some(spec) = &mut info.spec {
            complete_ranges(spec);
        }
        info
    });
    ScheduleListEntry {
        schedule_id,
        memo: Some(memo).filter(|memo: &Memo| !memo.fields.is_empty()),
        search_attributes: record.search_attributes.and_then(without_internal),
        info,
    }
}

fn without_internal(mut attributes: SearchAttributes) -> Option<SearchAttributes> {
    attributes
        .indexed_fields
        .retain(|name, _| !INTERNAL_ATTRIBUTES.contains(&name.as_str()));
    if let Some(time) = attributes.indexed_fields.remove(schedule::IDLE_CLOSE_TIME) {
        attributes
            .indexed_fields
            .entry(IDLE_CLOSE_TIME.to_owned())
            .or_insert(time);
    }
    (!attributes.indexed_fields.is_empty()).then_some(attributes)
}

#[cfg(test)]
mod tests {
    use bristlecone_proto::Message;
    use bristlecone_proto::temporal::api::common::v1::{Payload, WorkflowExecution};
    use bristlecone_proto::temporal::api::schedule::v1::{Range, ScheduleSpec, StructuredCalendarSpec};

    use super::*;

    #[test]
    fn queries_are_restricted_to_schedules() {
        let base =
            "WorkflowType = 'temporal-sys-scheduler-workflow' AND TemporalNamespaceDivision = 'TemporalScheduler'";
        let query = |text: &str| query(&Call::internal(), text);
        assert_eq!(query(" "), Ok(base.to_owned()));
        let paused = "TemporalSchedulePaused = true OR ScheduleId = 'a'";
        assert_eq!(query(paused), Ok(format!("{base} AND ({paused})")));
        let rejected = |text: &str| query(text).map_err(|rejection| rejection.message);
        assert_eq!(
            rejected("NOT (Mine = 1 AND WorkflowId = 'a')"),
            Err("invalid query filter for schedules: cannot filter on \"WorkflowId\"".to_owned())
        );
        assert_eq!(
            rejected("GROUP BY ExecutionStatus"),
            Err("invalid query filter for schedules: cannot filter on \"ExecutionStatus\"".to_owned())
        );
        assert!(
            rejected("Mine =")
                .expect_err("the query is incomplete")
                .starts_with("invalid query: ")
        );
    }

    #[test]
    fn list_entry_hides_internal_fields() {
        let calendar = StructuredCalendarSpec {
            hour: vec![Range {
                start: 5,
                ..Range::default()
            }],
            ..Default::default()
        };
        let spec = ScheduleSpec {
            structured_calendar: vec![calendar],
            ..ScheduleSpec::default()
        };
        let info = ScheduleListInfo {
            spec: Some(spec),
            notes: "n".into(),
            ..ScheduleListInfo::default()
        };
        let payload = |data: Vec<u8>| Payload {
            data: data.into(),
            ..Payload::default()
        };
        let record = WorkflowExecutionInfo {
            execution: Some(WorkflowExecution {
                workflow_id: EntityKind::Schedule.encode("daily"),
                run_id: "r".into(),
            }),
            memo: Some(Memo {
                fields: [(LIST_INFO.to_owned(), payload(info.encode_to_vec()))].into(),
            }),
            search_attributes: Some(SearchAttributes {
                indexed_fields: [("TemporalSchedulePaused".to_owned(), payload(b"true".to_vec()))].into(),
            }),
            ..WorkflowExecutionInfo::default()
        };
        let entry = list_entry(record, "namespace-id", 0);
        assert_eq!(
            (entry.schedule_id.as_str(), entry.memo, entry.search_attributes),
            ("daily", None, None)
        );
        let info = entry.info.expect("the entry has info");
        let hours = info.spec.map(|spec| spec.structured_calendar[0].hour.clone());
        assert_eq!(
            (info.notes.as_str(), hours),
            (
                "n",
                Some(vec![Range {
                    start: 5,
                    end: 5,
                    step: 1
                }])
            )
        );
    }
}

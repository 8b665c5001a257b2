//! Accumulates the result of a count query. Also answers the counts that need no search plan, from the stored counters
//! (`index.rs`) or from the index of *stuck* runs, which are the runs that are marked as unable to make progress.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bristlecone_proto::node::ListPage;
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::common::v1::{Payload, SearchAttributes};
use bristlecone_proto::temporal::api::enums::v1::{IndexedValueType as Kind, WorkflowExecutionStatus as Status};
use bristlecone_query::{Filter, GroupBy, NAMESPACE_DIVISION, STUCK, Value, decode_payload, status_name};
use bristlecone_storage::state::keys::{self, IndexValue, Key, Slot, Text};
use bristlecone_storage::state::{Cursor, Direction};

use super::meter::{Meter, RECORD_COST, SEEK_COST};
use super::{SearchError, visit};
use crate::visibility::index;

/// Maximum number of groups in a count.
const GROUPS_MAX: usize = 1_000;

/// Adds to the count of a group. Only the first 1,000 groups by name are kept, so their counts stay exact however the
/// counts of shards are merged.
pub fn add_to_group(page: &mut ListPage, name: &str, runs: i64) {
    if let Some(count) = page.groups.get_mut(name) {
        *count += runs;
        return;
    }
    page.groups.insert(name.to_owned(), runs);
    if page.groups.len() > GROUPS_MAX {
        page.groups.pop_last();
    }
}

/// The matches that a search has counted so far.
#[derive(Debug, Default)]
pub(super) struct Counts {
    page: ListPage,
    /// The counts by status, indexed by the status's protobuf number.
    by_status: [i64; 16],
}

impl Counts {
    /// Counts matches. Their status must be known if the count is grouped by it.
    pub fn add(&mut self, status: Option<Status>, runs: i64) {
        self.page.count += runs;
        if let Some(count) = status.and_then(|status| self.by_status.get_mut(status as usize)) {
            *count += runs;
        }
    }

    pub fn add_record(&mut self, filter: &Filter, run: &Visibility) {
        self.add(Some(run.status()), 1);
        if filter.group_by != Some(GroupBy::Stuck) {
            return;
        }

        let fields = run
            .search_attributes
            .as_ref()
            .map(|attributes| &attributes.indexed_fields);
        let reasons = fields.and_then(|fields| fields.get(STUCK));
        for reason in reasons
            .map(|reasons| decode_payload(reasons, Kind::KeywordList))
            .unwrap_or_default()
        {
            if let Value::Text(reason) = reason {
                add_to_group(&mut self.page, &reason, 1);
            }
        }
    }

    /// Counts the matches in a slot from its counters.
    pub fn add_counters(
        &mut self,
        (cursor, meter): (&mut dyn Cursor, &mut Meter<'_>),
        (slot, namespace_id): (Slot, &str),
        filter: &Filter,
    ) -> Result<(), SearchError> {
        meter.spend(SEEK_COST)?;
        visit(
            cursor,
            &keys::run_counts(slot, namespace_id),
            Direction::Forward,
            &mut |key, value| {
                // A counter is charged as a quarter of a record read.
                meter.spend(RECORD_COST / 4)?;
                if let (
                    Ok((
                        _,
                        Key::RunCount {
                            division,
                            status,
                            workflow_type,
                            ..
                        },
                    )),
                    Ok(runs),
                ) = (Key::parse(key), value.try_into())
                {
                    let runs = i64::from_le_bytes(runs);
                    let run = counted(division, status, workflow_type);
                    if runs != 0 && filter.matches(&run) {
                        self.add(Some(run.status()), runs);
                    }
                }
                Ok(ControlFlow::Continue(()))
            },
        )
    }

    /// Counts a slot's stuck workflows by reason. Internal workflows are never stuck, so only the marked rows of other
    /// kinds of entity need skipping (see [`index::mark`]).
    pub fn add_stuck(
        &mut self,
        (cursor, meter): (&mut dyn Cursor, &mut Meter<'_>),
        (slot, namespace_id): (Slot, &str),
    ) -> Result<(), SearchError> {
        let mut runs = BTreeSet::new();
        meter.spend(SEEK_COST)?;
        visit(
            cursor,
            &keys::index(slot, namespace_id, &index::attribute(STUCK)),
            Direction::Forward,
            &mut |key, mark| {
                meter.spend(1)?;
                if mark.is_empty()
                    && let Ok((
                        _,
                        Key::Index {
                            value: IndexValue::Keyword { value },
                            run,
                            ..
                        },
                    )) = Key::parse(key)
                {
                    self.page.count += i64::from(runs.insert(run.into_owned()));
                    add_to_group(&mut self.page, &value, 1);
                }
                Ok(ControlFlow::Continue(()))
            },
        )
    }

    pub fn into_message(mut self, filter: &Filter) -> ListPage {
        if filter.group_by == Some(GroupBy::Status) {
            let statuses = (0..).map_while(|number: i32| Status::try_from(number).ok());
            let groups = statuses.zip(self.by_status).filter(|(_, runs)| *runs != 0);
            self.page.groups = groups.map(|(status, runs)| (status_name(status), runs)).collect();
        }
        self.page
    }
}

/// Builds a partial record from a counter's key, so that the filter can be evaluated on it.
fn counted(division: Option<Text<'_>>, status: u8, workflow_type: Text<'_>) -> Visibility {
    let attribute = |division: Text<'_>| {
        let data = serde_json::Value::from(&*division).to_string();
        (
            NAMESPACE_DIVISION.to_owned(),
            Payload {
                data: data.into(),
                ..Payload::default()
            },
        )
    };
    Visibility {
        workflow_type: workflow_type.into_owned(),
        status: status.into(),
        search_attributes: division.map(|division| SearchAttributes {
            indexed_fields: [attribute(division)].into_iter().collect(),
        }),
        ..Visibility::default()
    }
}

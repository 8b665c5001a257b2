//! Scans one shard for the targets of a batch job (one of Temporal's batch operations), ordered by slot and workflow
//! id.
//!
//! # Contract
//! A scan cannot use the default order, which is by close time: a run changes its position when it closes, so a job
//! that pages through the results would see the run twice. Slot and workflow id never change and are shared by all runs
//! of a workflow, so a scan visits each workflow once regardless of concurrent changes. Within a workflow, the open run
//! comes first, followed by the closed runs from latest to earliest.

use std::ops::Range;

use bristlecone_proto::node::{ListPage, Scan, ScanPosition, VisibilityQuery, list_page};
use bristlecone_proto::record::Visibility;
use bristlecone_proto::temporal::api::enums::v1::IndexedValueType as Kind;
use bristlecone_proto::time::nanos;
use bristlecone_query::{Attribute, Check, Filter, Order, Sort, Value};
use bristlecone_storage::state::keys::{self, Slot};
use bristlecone_storage::state::{Error, Read};
use bytes::Bytes;

use super::meter::Meter;
use super::page::Page;
use super::{Search, SearchError};
use crate::loader;
use crate::metadata::MetaView;
use crate::visibility::audit;

/// Returns one page of the scan, starting at the requested position. The page ends when it is full, when the shard's
/// slots or the scan's range are exhausted, or when this part of the search has used up its cost or time. If the
/// position is outside the shard's `slots`, returns an empty page without `next`.
pub(super) fn scan(
    rows: &dyn Read,
    slots: Range<Slot>,
    (filter, list): (&Filter, &VisibilityQuery),
    routing: Option<&MetaView>,
    scan: &Scan,
    meter: &mut Meter<'_>,
) -> Result<ListPage, SearchError> {
    let from = scan.from.clone().unwrap_or_default();
    let Some(first) = Slot::try_from(from.slot).ok().filter(|slot| slots.contains(slot)) else {
        return Ok(ListPage::default());
    };
    // A position in the middle of a slot adds a filter that is valid only for that slot, so the page must end there.
    let end = if from.workflow_id.is_empty() {
        Slot::try_from(scan.end_slot).unwrap_or(Slot::MAX)
    } else {
        first + 1
    };
    let end = end.clamp(first + 1, slots.end);
    let filter = rest_of_slot(filter, &from);
    let list = VisibilityQuery {
        namespace_id: list.namespace_id.clone(),
        page_size: list.page_size.max(1),
        after: from.sort_key,
        index_version: list.index_version,
        ..VisibilityQuery::default()
    };
    let page_size = usize::try_from(list.page_size).unwrap_or(usize::MAX);

    let mut cursor = rows.cursor(&keys::slot_range(first, end))?;
    let mut search = Search::new(rows, &filter, &list, routing, meter);
    let (plan, lookup) = search.choose(&(first..first + 1), &mut *cursor)?;
    let mut page = ListPage::default();
    for slot in first..end {
        search.found.page = Page::new(list.page_size);
        match search.slot(slot, &plan, &lookup, &mut *cursor) {
            Err(SearchError::TooLong) if slot > first => break,
            searched => searched?,
        }
        let found = std::mem::take(&mut search.found.page);
        let is_full = found.is_bounded();
        let slot_scan = SlotScan {
            rows,
            slot,
            namespace_id: &list.namespace_id,
            scan,
        };
        let last = slot_scan.select(found.into_rows(), &mut page)?;
        if is_full {
            page.next = Some(last);
            break;
        }
        page.next = Some(ScanPosition {
            slot: u32::from(slot) + 1,
            ..ScanPosition::default()
        });
        if page.rows.len() >= page_size || search.meter.is_slice_over() {
            break;
        }
    }
    Ok(page)
}

/// Returns the filter in scan order, excluding the workflows before `from`.
fn rest_of_slot(filter: &Filter, from: &ScanPosition) -> Filter {
    let attribute = Attribute {
        name: "WorkflowId".into(),
        kind: Kind::Keyword,
    };
    let order_by = vec![Sort {
        attribute,
        descending: false,
    }];
    let filter = Filter {
        condition: filter.condition.clone(),
        order_by,
        ..Filter::default()
    };
    if from.workflow_id.is_empty() {
        return filter;
    }
    let order = if from.sort_key.is_empty() {
        Order::Greater
    } else {
        Order::GreaterEqual
    };
    filter.and("WorkflowId", Check::Order(order, Value::Text(from.workflow_id.clone())))
}

struct SlotScan<'a> {
    rows: &'a dyn Read,
    slot: Slot,
    namespace_id: &'a str,
    scan: &'a Scan,
}

impl SlotScan<'_> {
    /// Adds the matches that qualify for the scan to the page, and returns the position after the last match.
    fn select(
        &self,
        matches: impl IntoIterator<Item = (Vec<u8>, Visibility)>,
        page: &mut ListPage,
    ) -> Result<ScanPosition, Error> {
        let mut at = ScanPosition {
            slot: self.slot.into(),
            ..ScanPosition::default()
        };
        for (sort_key, run) in matches {
            if at.workflow_id == run.workflow_id && at.sort_key.is_empty() {
                continue;
            }
            let is_selected = self.had_started(&run)?;
            at.workflow_id.clone_from(&run.workflow_id);
            at.sort_key = if is_selected && !self.scan.every_run {
                Bytes::new()
            } else {
                sort_key.into()
            };
            if is_selected {
                let Visibility {
                    workflow_id,
                    run_id,
                    status,
                    start_time,
                    ..
                } = run;
                let visibility = Visibility {
                    workflow_id,
                    run_id,
                    status,
                    start_time,
                    ..Visibility::default()
                };
                page.rows.push(list_page::Row {
                    sort_key: Bytes::new(),
                    visibility: Some(visibility),
                });
            }
        }
        Ok(at)
    }

    /// Returns whether the run, or the first run in its chain, started no later than `started_until`.
    fn had_started(&self, run: &Visibility) -> Result<bool, Error> {
        let in_time = |run: &Visibility| run.start_time.as_ref().map_or(0, nanos) <= self.scan.started_until;
        if in_time(run) {
            return Ok(true);
        }
        let entity = loader::record(
            self.rows,
            self.slot,
            &audit::entity_id(self.namespace_id, &run.workflow_id),
        )?;
        let Some(first_run_id) = entity.map(|entity| entity.first_run_id).filter(|id| !id.is_empty()) else {
            return Ok(false);
        };
        let first = audit::record(self.rows, self.slot, self.namespace_id, &first_run_id)?;
        // If the first run is missing, it has passed its retention or this job deleted it. In both cases it counts as
        // having started in time.
        Ok(first.as_ref().is_none_or(in_time))
    }
}

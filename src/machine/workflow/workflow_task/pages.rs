//! Assembles a workflow task completion that is too large for one request. `complete.rs` passes each page here.
//!
//! # Contract
//! The worker sends intermediate pages, which have only commands, and then the final page. Pages exist only in the
//! leader's memory, for as long as their task is in progress. If one is missing when the final page arrives, nothing
//! changes and the worker sends all of them again.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bristlecone_proto::Message;
use bristlecone_proto::entity::{Rejection, WorkflowTaskToken};
use bristlecone_proto::reply::{self, code};
use bristlecone_proto::temporal::api::command::v1::Command;
use bristlecone_proto::temporal::api::errordetails::v1::WorkflowTaskCompletionBufferLostFailure;
use bristlecone_proto::temporal::api::history::v1::HistoryEvent;
use bristlecone_proto::temporal::api::workflowservice::v1::RespondWorkflowTaskCompletedRequest as Request;

use crate::entity::Run;
use crate::workflow::command;

/// Maximum number of pages of one completion, as in Temporal.
const PAGES_MAX: i32 = 1_024;

/// The intermediate pages of a workflow task's completion.
#[derive(Debug, Clone, Default)]
pub struct CompletionPages {
    /// Identifies the start of the task.
    started_event: Option<HistoryEvent>,
    /// The commands by page number.
    pub commands: BTreeMap<i32, Arc<[Command]>>,
    encoded_bytes: usize,
}

/// Returns whether the request is one of several pages.
pub fn is_page(request: &Request) -> bool {
    request.intermediate_page || request.page_number > 0
}

/// Returns the run's pages with an intermediate page added, or `None` if they exceed `bytes_max`, where 0 is no limit.
///
/// # Errors
/// `INVALID_ARGUMENT` if the page is empty, its number is out of range, or there are too many commands.
pub(super) fn add(
    run: &Run,
    token: &WorkflowTaskToken,
    request: &Request,
    bytes_max: usize,
) -> Result<Option<CompletionPages>, Rejection> {
    check_number(request.page_number)?;
    if request.commands.is_empty() {
        return Err(reply::invalid_argument(
            "intermediate workflow task page must carry at least one command",
        ));
    }
    let first = || CompletionPages {
        started_event: token.started_event.clone(),
        ..CompletionPages::default()
    };
    let mut pages = of_task(run, token).cloned().unwrap_or_else(first);
    // If the worker sends a page again, the first copy is kept.
    pages.commands.entry(request.page_number).or_insert_with(|| {
        pages.encoded_bytes += request.commands.iter().map(Message::encoded_len).sum::<usize>();
        request.commands.as_slice().into()
    });
    let count = pages.commands.values().map(|commands| commands.len()).sum();
    command::check_counts(count, 0).map_err(reply::invalid_argument)?;
    Ok((bytes_max == 0 || pages.encoded_bytes <= bytes_max).then_some(pages))
}

/// Returns the final page, with the commands of all earlier pages before its own.
///
/// # Errors
/// `ABORTED` if a page is missing, and `INVALID_ARGUMENT` if the page number is out of range.
pub(super) fn merge(run: &Run, token: &WorkflowTaskToken, request: &Request) -> Result<Request, Rejection> {
    check_number(request.page_number)?;
    let lost = |reason| {
        let message = format!("workflow task completion buffer {reason}");
        reply::with_detail(code::ABORTED, message, &WorkflowTaskCompletionBufferLostFailure {})
    };
    let event = token.scheduled_event_id;
    let attempt = token.attempt;
    let last = request.page_number;
    let pages =
        of_task(run, token).ok_or_else(|| lost(format!("lost for scheduled event {event} attempt {attempt}")))?;
    let mut commands = Vec::new();
    for number in 0..last {
        let page = pages
            .commands
            .get(&number)
            .ok_or_else(|| lost(format!("missing page {number} of {last}")))?;
        commands.extend_from_slice(page);
    }
    let mut merged = request.clone();
    commands.append(&mut merged.commands);
    Ok(Request { commands, ..merged })
}

/// Drops the pages of a task that is no longer in progress. The run's soft start must have been persisted.
pub(crate) fn drop_stale(run: &mut Run) {
    let started = run
        .head
        .workflow_task
        .as_ref()
        .and_then(|task| task.started_event.as_ref());
    run.completion_pages
        .take_if(|pages| pages.started_event.as_ref() != started);
}

fn of_task<'a>(run: &'a Run, token: &WorkflowTaskToken) -> Option<&'a CompletionPages> {
    run.completion_pages
        .as_deref()
        .filter(|pages| pages.started_event == token.started_event)
}

fn check_number(number: i32) -> Result<(), Rejection> {
    let problem = match number {
        ..0 => "page number must be non-negative".into(),
        PAGES_MAX.. => format!("supports at most {PAGES_MAX} pages"),
        _ => return Ok(()),
    };
    Err(reply::invalid_argument(format!(
        "workflow task completion pagination {problem}"
    )))
}

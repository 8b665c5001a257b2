//! Attaches the request id, callbacks and links of a start request to a run that is already open.

use alloc::format;

use bristlecone_proto::entity::{Rejection, Reply};
use bristlecone_proto::record;
use bristlecone_proto::temporal::api::common::v1::{Callback, Link, OnConflictOptions};
use bristlecone_proto::temporal::api::enums::v1::EventType;

use super::SCHEDULED_EVENT_ID;
use crate::callback::{self, Subject};
use crate::entity::Run;
use crate::entity::draft::Draft;
use crate::time::timestamp;
use crate::{Step, reply};

/// Maximum number of request ids, and of attached links, per run. Requests that attach callbacks are limited by those.
const ATTACHED_MAX: usize = 100;

/// The parts of a request to start a standalone activity or Nexus operation that can be attached to a run.
#[derive(Clone, Copy)]
pub(crate) struct Attachment<'a> {
    pub options: OnConflictOptions,
    pub request_id: &'a str,
    pub links: &'a [Link],
    pub callbacks: &'a [Callback],
    pub subject: Subject,
}

/// Applies the request's on-conflict options to the open run, and responds with `reply`. Once a request id is attached,
/// a retry of the request returns the same run, even after the run has closed.
pub(crate) fn attach(mut draft: Draft<'_>, run_id: &str, request: Attachment<'_>, reply: Reply) -> Step {
    let options = request.options;
    let run = draft.run(run_id);
    let stored = links(run);
    let mut new_links = request.links.to_vec();
    new_links.retain(|link| options.attach_links && !run.links.contains(link) && !stored.contains(link));
    if !options.attach_request_id && new_links.is_empty() {
        return draft.unchanged(reply);
    }
    let callbacks = if options.attach_completion_callbacks { request.callbacks } else { &[] };
    if !callbacks.is_empty()
        && let Err(rejection) = callback::check_room(run, callbacks, request.subject, draft.ctx().limits)
    {
        return draft.reject(rejection);
    }
    if options.attach_request_id && callbacks.is_empty() && run.head.request_ids.len() >= ATTACHED_MAX {
        return draft.reject(limit_exceeded("request IDs"));
    }
    if stored.len() + new_links.len() > ATTACHED_MAX {
        return draft.reject(limit_exceeded("links"));
    }
    draft.begin_transition(run_id);
    let now = Some(timestamp(draft.now()));
    callback::attach_to_close(draft.run_mut(run_id), request.request_id, now, callbacks);
    let head = &mut draft.run_mut(run_id).head;
    if options.attach_request_id {
        let event_type = EventType::WorkflowExecutionOptionsUpdated.into();
        head.request_ids.insert(
            request.request_id.into(),
            record::RequestIdInfo { event_type, event_id: SCHEDULED_EVENT_ID, ..Default::default() },
        );
    }
    head.standalone.get_or_insert_default().attached_links.extend(new_links);
    draft.finish(reply)
}

/// Returns the links that were attached to the run after it started.
pub(super) fn links(run: &Run) -> &[Link] {
    run.head.standalone.as_ref().map_or(&[], |stored| &stored.attached_links)
}

fn limit_exceeded(what: &str) -> Rejection {
    reply::failed_precondition(format!("cannot attach more than {ATTACHED_MAX} {what} to an execution"))
}

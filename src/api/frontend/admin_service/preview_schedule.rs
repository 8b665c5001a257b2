//! `PreviewSchedule` returns the next times of a spec, with the parser and the time zones that a schedule would use.

use bristlecone_machine::schedule;
use bristlecone_proto::admin::{PreviewScheduleRequest, PreviewScheduleResponse};
use bristlecone_proto::time::timestamp;

use super::{Admin, Frontend, Result};

pub(crate) async fn preview_schedule(
    _: &Admin,
    frontend: &Frontend,
    request: PreviewScheduleRequest,
) -> Result<PreviewScheduleResponse> {
    // Check that the namespace is usable, and admit the call to it.
    frontend.namespace(&request.namespace)?;
    let (times, is_incomplete) = schedule::preview(request.spec, frontend.query_time(&[]))?;
    Ok(PreviewScheduleResponse {
        times: times.into_iter().map(timestamp).collect(),
        is_incomplete,
    })
}

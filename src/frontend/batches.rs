//! Checks that all RPCs of batch operations make.

use bristlecone_machine::reply::invalid_argument;

use super::{Result, errors};

pub(super) fn check_request(job_id: &str, namespace: &str) -> Result<()> {
    if namespace.is_empty() {
        return Err(errors::namespace_not_set());
    }
    if job_id.is_empty() {
        return Err(invalid_argument("JobId is not set on request."));
    }
    Ok(())
}

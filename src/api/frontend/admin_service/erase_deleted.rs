//! `EraseDeleted` makes every member remove the bytes of deleted data from its disk, and reports how far each is. The
//! client repeats the call with the same id until all have finished.

use bristlecone_proto::admin::{EraseDeletedRequest, EraseDeletedResponse};
use bristlecone_proto::reply;

use super::{Admin, Result};

pub(crate) async fn erase_deleted(admin: &Admin, request: EraseDeletedRequest) -> Result<EraseDeletedResponse> {
    if request.erasure_id == 0 {
        return Err(reply::invalid_argument(
            "erasure_id is not set; choose a random number, and repeat it until all members have finished",
        ));
    }
    // A stale list of members could leave one out.
    admin.meta.catch_up().await?;
    Ok(admin.control.erase_deleted(request.erasure_id).await)
}

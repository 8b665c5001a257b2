//! `ListTaskQueues` returns a page of the task queues that have waiting tasks or recent pollers.

use bristlecone_proto::Message;
use bristlecone_proto::admin::{ListTaskQueuesRequest, ListTaskQueuesResponse};
use bristlecone_proto::node::QueueSelection;
use bristlecone_proto::reply;
use bristlecone_proto::time::timestamp;
use tokio::time::Instant;

use super::super::{Result, errors};
use super::{Admin, Frontend};

const PAGE_SIZE_DEFAULT: u32 = 100;
const PAGE_SIZE_MAX: u32 = 1_000;
/// The longest name prefix or page token. It leaves room for the longest name of a task queue, and is limited because
/// the request is copied for every shard.
const SELECTION_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn list_task_queues(
    admin: &Admin,
    frontend: &Frontend,
    request: ListTaskQueuesRequest,
    deadline: Instant,
) -> Result<ListTaskQueuesResponse> {
    let ListTaskQueuesRequest {
        namespace,
        page_size,
        next_page_token,
        name_prefix,
    } = request;
    if name_prefix.len().max(next_page_token.len()) > SELECTION_BYTES_MAX {
        return Err(reply::invalid_argument(format!(
            "the name prefix or the page token exceeds {SELECTION_BYTES_MAX} bytes"
        )));
    }
    let namespace_id = frontend.namespace(&namespace)?.record.id.clone();
    // A page token is the encoded `QueueSelection` of the next page. It needs no signature, because only its position
    // is used, and its other fields are replaced below.
    let is_first = next_page_token.is_empty();
    let next = QueueSelection::decode(next_page_token)
        .ok()
        .filter(|selection| is_first || selection.namespace_id == namespace_id);
    let limit = if page_size == 0 {
        PAGE_SIZE_DEFAULT
    } else {
        page_size.min(PAGE_SIZE_MAX)
    };
    let selection = QueueSelection {
        namespace_id,
        name_prefix,
        limit,
        ..next.ok_or_else(errors::bad_list_token)?
    };
    let (queues, next) = admin.namespace_data.task_queues(selection, deadline).await?;
    let next_page_token = next.map_or_default(|next| next.encode_to_vec().into());
    Ok(ListTaskQueuesResponse {
        queues,
        next_page_token,
        time: Some(timestamp(admin.clock.wall())),
    })
}

//! `ListNamespaces` lists namespaces in name order.

use bristlecone_proto::Message;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use bristlecone_proto::temporal::api::workflowservice::v1::{ListNamespacesRequest, ListNamespacesResponse};

use crate::frontend::{Call, Frontend, Result};

const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 1_000;

pub async fn handle(frontend: Frontend, _: Call, request: ListNamespacesRequest) -> Result<ListNamespacesResponse> {
    let after = frontend.page_after(&request.next_page_token)?;
    let size = usize::try_from(request.page_size)
        .ok()
        .filter(|size| *size > 0)
        .unwrap_or(PAGE_SIZE_DEFAULT);
    let size = size.min(PAGE_SIZE_MAX);
    let with_deleted = request.namespace_filter.is_some_and(|filter| filter.include_deleted);
    let meta = frontend.meta();
    let rest = meta
        .namespaces()
        .filter(|namespace| namespace.record.name > after)
        .filter(|namespace| with_deleted || namespace.record.state() != NamespaceState::Deleted);
    let (page, next_page_token) = frontend.page(
        rest,
        size,
        |namespace| &namespace.record.name,
        |namespace| namespace.record.encoded_len(),
    );
    let namespaces = page
        .into_iter()
        .map(|namespace| frontend.describe_namespace(&namespace.record))
        .collect();
    Ok(ListNamespacesResponse {
        namespaces,
        next_page_token,
    })
}

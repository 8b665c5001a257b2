//! Limits the size of the metadata, all of which every node keeps in memory.

use bristlecone_machine::reply;
use bristlecone_proto::entity::Rejection;
use bristlecone_proto::node::MetaReply;
use bristlecone_proto::temporal::api::enums::v1::NamespaceState;
use prost::Message;

use super::view::MetaView;
use crate::memory::weigh;

/// Largest in-memory size of one namespace, Nexus endpoint or task queue configuration.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// Largest total size of those records. Records up to [`ORDINARY_BYTES`] do not count towards it, because the limits
/// on the number of records already bound their total size.
const TOTAL_BYTES_MAX: usize = 16 << 20;
const ORDINARY_BYTES: usize = 4 << 10;

/// Checks the size of the record that a change produces. A namespace that does not grow always passes.
///
/// # Errors
/// - `INVALID_ARGUMENT`: the record is too large.
/// - `RESOURCE_EXHAUSTED`: the metadata as a whole is too large.
pub(super) fn check(view: &MetaView, changed: &MetaReply) -> Result<(), Rejection> {
    // How much a deleted namespace may grow, to cover its new version, state and name.
    const SLACK_BYTES: usize = 256;
    let (what, weight) = match changed {
        MetaReply { namespace: Some(namespace), .. } => {
            let before = view.namespace_by_id(&namespace.id).map_or(0, |known| known.record.encoded_len());
            let is_deleted = namespace.state() == NamespaceState::Deleted;
            if namespace.encoded_len() <= before + if is_deleted { SLACK_BYTES + 2 * namespace.name.len() } else { 0 } {
                return Ok(());
            }
            ("namespace, with its data, search attributes and rules,", weigh(namespace))
        }
        MetaReply { endpoint: Some(endpoint), .. } => ("Nexus endpoint", weigh(endpoint)),
        MetaReply { concurrency_limit: Some(limit), .. } => ("concurrency limit", weigh(limit)),
        MetaReply { queue_config: Some(config), .. } => ("task queue configuration", weigh(config)),
        _ => return Ok(()),
    };
    if weight > RECORD_BYTES_MAX {
        return Err(reply::invalid_argument(format!(
            "the {what} would take {weight} bytes of memory; the limit is {RECORD_BYTES_MAX}"
        )));
    }
    if weight > ORDINARY_BYTES && total_bytes(view) + weight > TOTAL_BYTES_MAX {
        let text = format!("the cluster's metadata has reached its limit of {TOTAL_BYTES_MAX} bytes");
        return Err(reply::plain(reply::code::RESOURCE_EXHAUSTED, text));
    }
    Ok(())
}

/// Returns the total in-memory size of the records that exceed [`ORDINARY_BYTES`].
fn total_bytes(view: &MetaView) -> usize {
    let namespaces = view.namespaces().map(|entry| weigh(&entry.record));
    let endpoints = view.endpoints().values().map(|endpoint| weigh(&**endpoint));
    let configs = view.queue_configs().values().map(|config| weigh(&**config));
    let limits = view.concurrency_limits().iter().map(|(.., limit)| weigh(&**limit));
    namespaces.chain(limits).chain(endpoints).chain(configs).filter(|bytes| *bytes > ORDINARY_BYTES).sum()
}

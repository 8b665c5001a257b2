//! `RelocateArchive` replaces a prefix in the archival URIs of all namespaces.
//!
//! # Contract
//! The old URI is never contacted. Namespaces change one at a time, and a repeated call changes those that remain.
//! A run that is still in the cluster, but missing from the new location, is uploaded there when its retention ends.

use std::collections::BTreeMap;

use bristlecone_objects::BlobUri;
use bristlecone_proto::admin::{RelocateArchiveRequest, RelocateArchiveResponse};
use bristlecone_proto::node::meta_call;
use bristlecone_proto::record::Namespace;
use bristlecone_proto::reply;
use tokio::time::Instant;

use super::super::archival_settings::parse;
use super::archive_status::settings;
use super::{Admin, Result};

pub(crate) async fn relocate_archive(
    admin: &Admin,
    request: RelocateArchiveRequest,
    deadline: Instant,
) -> Result<RelocateArchiveResponse> {
    let from = parse(&request.from_uri)?;
    let to = parse(&request.to_uri)?;
    if from != to && (to.is_within(&from) || from.is_within(&to)) {
        return Err(reply::invalid_argument(
            "cannot relocate the archive: one URI is inside the other, so a retry could relocate a namespace twice",
        ));
    }
    admin.meta.catch_up().await?;
    let view = admin.meta.view();
    let mut changes = view
        .namespaces()
        .map(|entry| relocate(&entry.record, &from, &to))
        .collect::<Result<Vec<_>>>()?;
    changes.retain(|(_, uris)| !uris.is_empty());
    if changes.is_empty() {
        return Err(reply::not_found(format!(
            "no namespace archives to {from}; see: bristlecone archive status"
        )));
    }
    if !request.allow_empty {
        require_copies(admin, &changes).await?;
    }
    let mut namespaces = Vec::new();
    for (namespace, uris) in changes {
        for uri in uris {
            admin.control.archives().prepare(&uri, &namespace.id, deadline).await?;
        }
        namespaces.push(settings(&namespace));
        admin
            .meta
            .call(meta_call::Kind::PutNamespace(namespace), deadline)
            .await?;
    }
    Ok(RelocateArchiveResponse { namespaces })
}

/// Returns the namespace's new record, and those of its URIs that are relocated.
fn relocate(namespace: &Namespace, from: &BlobUri, to: &BlobUri) -> Result<(Namespace, Vec<BlobUri>)> {
    let mut namespace = namespace.clone();
    let mut uris = Vec::new();
    for text in [
        &mut namespace.history_archival_uri,
        &mut namespace.visibility_archival_uri,
    ] {
        if let Ok(uri) = parse(text)
            && let Some(uri) = uri
                .relocated(from, to)
                .map_err(|error| reply::invalid_argument(error.to_string()))?
        {
            *text = uri.to_string();
            uris.push(uri);
        }
    }
    uris.dedup();
    Ok((namespace, uris))
}

/// Checks that each new URI has objects of at least one namespace that uses it. One is enough, because the other
/// namespaces may never have archived a run.
async fn require_copies(admin: &Admin, changes: &[(Namespace, Vec<BlobUri>)]) -> Result<()> {
    let mut has_copy = BTreeMap::new();
    for (namespace, uris) in changes {
        for uri in uris {
            let found = has_copy.entry(uri).or_insert(false);
            *found = *found || admin.control.archives().has_objects(uri, &namespace.id).await?;
        }
    }
    match has_copy.into_iter().find(|(_, found)| !found) {
        None => Ok(()),
        Some((uri, _)) => Err(reply::failed_precondition(format!(
            "{uri} has no copy of the archive, so purged runs could no longer be read; copy it there or, if it is lost \
             or empty, add --allow-empty"
        ))),
    }
}

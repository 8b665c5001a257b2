//! Checks a backup destination from every member, before it is stored in the metadata.
//!
//! # Contract
//! Each member must be able to write, read and delete, and must see an object that this node wrote. A member that is
//! down is only noted, because a degraded cluster needs its backups most.

use std::collections::BTreeMap;

use bristlecone_machine::reply;
use bristlecone_proto::backup::{NodeReport, Probe, Target, call};
use bristlecone_proto::entity::Rejection;
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::BackupAgent;
use super::status::{current_key, describe_keys};
use crate::blob::{self, BlobUri, Scheme};
use crate::metadata;
use crate::routing::Result;
use crate::routing::errors::unavailable;

const UNENCRYPTED: &str = "backups are not encrypted, and they contain all payloads and the key that signs task \
                           tokens; start the nodes with --backup-key-file to encrypt them";

impl BackupAgent {
    /// Checks `destination`, or the current one if it is empty. Returns the target, and notes for the operator.
    ///
    /// # Errors
    /// - `INVALID_ARGUMENT`: the URI is malformed or missing.
    /// - `FAILED_PRECONDITION`: a member cannot use the destination, the members have different keys, or the feature
    ///   level is too low.
    /// - `UNAVAILABLE`: the metadata has no leader, or the check timed out.
    pub async fn check_destination(&self, destination: &str, deadline: Instant) -> Result<(Target, Vec<String>)> {
        self.ctx.meta.catch_up().await?;
        let view = self.ctx.meta.view();
        metadata::backup::check_level(&view)?;
        let uri = match (destination, &view.backup.target) {
            ("", Some(current)) => current.uri.clone(),
            ("", None) => return Err(reply::invalid_argument("the cluster has no backup destination; pass --to URI")),
            (given, _) => given.parse::<BlobUri>().map_err(|e| reply::invalid_argument(e.to_string()))?.to_string(),
        };
        let (reports, mut notes) = self.probe_members(&uri, deadline).await?;
        let key_id = reports.values().next().map(current_key).unwrap_or_default().to_string();
        if reports.values().any(|report| current_key(report) != key_id) {
            return Err(reply::failed_precondition(format!(
                "the nodes have different backup keys ({}); start all of them with the same --backup-key-file",
                describe_keys(&reports)
            )));
        }
        notes.extend(key_id.is_empty().then(|| UNENCRYPTED.to_string()));
        Ok((Target { uri, key_id }, notes))
    }

    /// Checks that this node can use a destination, and that it is the same one that the caller wrote to.
    pub(super) async fn probe(&self, probe: &Probe) -> Result<()> {
        let store = self.open_store(&probe.uri)?;
        match store.get(&probe.marker).await {
            Ok(_) => store.probe().await.map_err(unusable),
            Err(blob::Error::NotFound(_)) => Err(reply::failed_precondition(format!(
                "it does not see the files that another node writes to {}. Every node stores a part of each backup, so \
                 {}",
                probe.uri,
                if store.uri().scheme() == Scheme::File {
                    "the directory must be shared storage, such as NFS, at the same path on all nodes"
                } else {
                    "all nodes need the same endpoint and account"
                }
            ))),
            Err(error) => Err(unusable(error)),
        }
    }

    /// Returns the reports of the members that passed, and a note for each that does not respond.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if a member cannot use the destination, or `UNAVAILABLE` if the check times out.
    pub async fn probe_members(
        &self,
        uri: &str,
        deadline: Instant,
    ) -> Result<(BTreeMap<u64, NodeReport>, Vec<String>)> {
        let store = self.open_store(uri)?;
        let marker = format!("probe-{:032x}", self.ctx.entropy.next());
        // The probe goes first, because some servers report a write to a missing bucket as a lack of permission.
        let write = async {
            store.probe().await?;
            store.put(&marker, Bytes::from_static(b"probe")).await
        };
        let written = timeout_at(deadline, write).await;
        written.map_err(|_| unavailable(&format!("{uri} did not respond in time")))?.map_err(unusable)?;
        let probes = self.members().into_iter().map(|node| {
            let probe = call::Kind::Probe(Probe { uri: uri.to_string(), marker: marker.clone() });
            async move { (node, self.ask(node, probe, deadline).await) }
        });
        let outcomes = join_all(probes).await;
        // The probes have tested deleting, so a failure here only leaves a small object behind.
        drop(timeout_at(deadline, store.delete(&marker)).await);
        let (mut reports, mut notes) = (BTreeMap::new(), Vec::new());
        for (node, outcome) in outcomes {
            match outcome {
                Ok(reply) => drop(reports.insert(node, reply.report.unwrap_or_default())),
                Err(rejection) if rejection.code == reply::code::UNAVAILABLE && node != self.ctx.me => {
                    notes.push(format!("the destination was not checked from {}", rejection.message));
                }
                Err(rejection) => return Err(rejection),
            }
        }
        Ok((reports, notes))
    }
}

fn unusable(error: blob::Error) -> Rejection {
    reply::failed_precondition(format!("cannot use the backup destination: {error}"))
}

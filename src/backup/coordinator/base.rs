//! The backup coordinator's loop that stores a new *base*, which is a full copy of all rows. It asks a replica of each
//! group to upload the group's rows in chunks, and then stores the *manifest* that lists those chunks.

use bristlecone_engine::metadata::backup::saved_chunks;
use bristlecone_proto::backup::{Base, BaseProgress, CopyChunk, GroupBase, Reply, State, call};
use bristlecone_proto::time::timestamp;
use futures::StreamExt;
use futures::stream;

use super::catalog::Catalog;
use super::{Attempt, RETRY, Session, Step};

/// The groups that are copied at once. Each node also limits its own uploads.
const CONCURRENT_GROUPS: usize = 16;

impl Session<'_> {
    pub(super) async fn upload_bases(&self) {
        loop {
            self.until(Catalog::is_uploading).await;
            let Some(upload) = self.read(|catalog| catalog.progress().upload.clone()) else {
                continue;
            };
            tokio::select! {
                biased;
                () = self.until(|catalog| catalog.upload(&upload.id).is_none()) => {}
                () = self.upload_base(&upload) => {}
            }
        }
    }

    async fn upload_base(&self, upload: &BaseProgress) {
        // A node may have joined since the destination was checked, and might write its chunks to a place that the
        // others do not see. So check the members again.
        let mut retries = RETRY.begin();
        while !self.note(Step::Base, self.check_members().await) {
            retries.pause().await;
        }
        let groups: Vec<u64> = upload.groups.keys().copied().collect();
        stream::iter(groups)
            .for_each_concurrent(CONCURRENT_GROUPS, |group| self.copy_group(&upload.id, group))
            .await;
        // The manifest is built from the saved chunks, which include those of earlier coordinators. So wait until the
        // metadata lists all chunks.
        self.until_state(|state| is_copied(state, &upload.id)).await;
        while self.read(Catalog::is_uploading) {
            let outcome = self.store_manifest(upload).await;
            self.note_upload(Step::Base, outcome).await;
        }
    }

    /// Copies a group's remaining chunks. It retries on its own, so that one group's failure does not delay the others.
    async fn copy_group(&self, base_id: &str, group_id: u64) {
        let progress = || self.read(|catalog| catalog.upload(base_id)?.groups.get(&group_id).cloned());
        while let Some(progress) = progress().filter(|progress| !progress.is_complete) {
            let target = Some(self.target.clone());
            let progress = Some(progress);
            let outcome = self
                .copy_chunk(CopyChunk {
                    target,
                    base_id: base_id.to_string(),
                    group_id,
                    progress,
                })
                .await;
            self.note_upload(Step::Base, outcome).await;
        }
    }

    async fn copy_chunk(&self, copy: CopyChunk) -> Attempt {
        let base_id = copy.base_id.clone();
        let group_id = copy.group_id;
        let accept = |reply: Reply| reply.copied.filter(|copied| copied.chunk.is_some());
        let copied = self.upload(group_id, call::Kind::CopyChunk(copy), accept).await?;
        let copied = copied.ok_or("a replica sent an unexpected response")?;
        self.update(|catalog| catalog.add_chunk(&base_id, group_id, copied));
        Ok(())
    }

    async fn store_manifest(&self, upload: &BaseProgress) -> Attempt {
        let chunks = self.agent.context().store.read(saved_chunks).await;
        let mut chunks = chunks.map_err(|error| format!("cannot read the list of chunks: {error:#}"))?;
        let groups = (upload.groups.iter())
            .map(|(id, group)| GroupBase {
                start: group.start,
                chunks: chunks.remove(id).unwrap_or_default(),
            })
            .collect();
        let base = Base {
            id: upload.id.clone(),
            started: upload.started,
            finished: Some(timestamp(self.now())),
            groups,
        };
        let repository = self.repository().await?;
        let manifest_id = repository.put_base(&base).await.map_err(|error| error.to_string())?;
        self.update(|catalog| catalog.finish_upload(&upload.id, manifest_id, &self.state(), self.now()));
        Ok(())
    }
}

fn is_copied(state: &State, base_id: &str) -> bool {
    let upload = state.progress.as_ref().and_then(|progress| progress.upload.as_ref());
    upload.is_some_and(|upload| upload.id == base_id && upload.groups.values().all(|group| group.is_complete))
}

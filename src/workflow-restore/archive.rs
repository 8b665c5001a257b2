//! Restores closed runs from an archive into a running cluster, for `bristlecone workflow restore`.

use std::cmp::Reverse;

use bristlecone_archive::{Archive, Error, Run};
use bristlecone_proto::entity::RunState;

use super::{NotRestored, Restorer, Upload};

impl Restorer<'_> {
    /// Restores archived runs. If a workflow id has no current run in the cluster, its run that closed last becomes the
    /// current run.
    ///
    /// # Errors
    /// The object store or the cluster failed.
    pub async fn restore_archived(&self, archive: &Archive, mut runs: Vec<Run>) -> anyhow::Result<()> {
        runs.sort_by_key(|run| Reverse(run.close_time));
        let read = async |upload: &mut Upload<'_>, run: Run| -> Result<RunState, NotRestored> {
            // A run that closed again after a restore of its cluster has two archived histories, so look up the later
            // one.
            let latest = archive.find_run(&run.workflow_id, &run.run_id).await?.unwrap_or(run);
            let missing = || NotRestored::Failed("its history is not in the archive".into());
            let history = archive.open_history(&latest).await?.ok_or_else(missing)?;
            for index in 0..history.blocks() {
                for batch in history.block(index).await? {
                    upload.push_encoded(batch.events).await?;
                }
            }
            Ok(upload.state_of_history())
        };
        self.restore_runs(
            runs.into_iter()
                .map(|run| (run.workflow_id.clone(), run.run_id.clone(), run)),
            read,
        )
        .await
    }
}

impl From<Error> for NotRestored {
    fn from(error: Error) -> Self {
        match error {
            Error::Store(_) | Error::Key { .. } => Self::Fatal(error.into()),
            Error::Corrupt { .. } | Error::NewerFormat { .. } | Error::Invalid(_) | Error::Exhausted(_) => {
                Self::Failed(error.to_string())
            }
        }
    }
}

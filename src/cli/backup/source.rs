//! The flags and the progress bar of the commands that read backups without a cluster.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::bail;
use bristlecone_storage::runtime::Tasks;
use indicatif::{ProgressBar, ProgressStyle};

use crate::backup::{Error, Keys, PointSelector, Progress, Repository, format_time};
use crate::blob::{BlobUri, Store, Stores};
use crate::node::SystemEntropy;

/// Where the backups are, and how to decrypt them.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Source {
    /// Where the backups are: s3://, gs://, az:// or file://, as given to `backup run --to`.
    #[arg(long, value_name = "URI")]
    pub(in crate::cli) from: BlobUri,
    /// The id of the cluster that was backed up. Needed only if the URI has backups of several clusters.
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// The file with the keys that the backups are encrypted with.
    #[arg(long, env = "BRISTLECONE_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Source {
    /// Opens the backups of the one cluster that the flags select.
    pub(in crate::cli) async fn open(&self) -> anyhow::Result<Repository> {
        match self.open_all().await?.as_slice() {
            [only] => Ok(only.clone()),
            [] => bail!("there are no backups in {}; pass the URI that was given to `backup run --to`", self.from),
            several => {
                let choices = describe_choices(several).await?;
                bail!("{} has backups of several clusters; choose one with --cluster:{choices}", self.from)
            }
        }
    }

    /// Opens the backups of the cluster that `--cluster` names, or of all clusters.
    pub(in crate::cli) async fn open_all(&self) -> anyhow::Result<Vec<Repository>> {
        let keys = self.key_file.as_deref().map(Keys::load).transpose()?;
        let root = Stores::system().open(&self.from)?;
        let open = |id: &String| Repository::new(&root, id, keys.clone(), Tasks::threaded(), Arc::new(SystemEntropy));
        Ok(self.cluster_ids(&root).await?.iter().map(open).collect())
    }

    async fn cluster_ids(&self, root: &Store) -> anyhow::Result<Vec<String>> {
        let ids = Repository::clusters(root).await?;
        match &self.cluster {
            None => Ok(ids),
            Some(id) if ids.contains(id) => Ok(vec![id.clone()]),
            Some(id) => bail!("{} has no backups of cluster {id}; `bristlecone backup list` shows the ids", self.from),
        }
    }
}

/// Creates a bar that counts bytes, and the callback that advances it. It is drawn only on a terminal.
pub(in crate::cli) fn byte_progress(total: Option<u64>) -> anyhow::Result<(ProgressBar, Progress)> {
    let (bar, template) = match total {
        Some(total) => (ProgressBar::new(total), "{bar:40} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left {msg}"),
        None => (ProgressBar::no_length(), "{spinner} {bytes} {msg}"),
    };
    let bar = bar.with_style(ProgressStyle::with_template(template)?);
    let advanced = bar.clone();
    Ok((bar, Arc::new(move |bytes| advanced.inc(bytes))))
}

/// Returns a line for each cluster, the most recent first. An id alone does not tell a cluster from its predecessors.
async fn describe_choices(repositories: &[Repository]) -> Result<String, Error> {
    let mut choices = Vec::new();
    for repository in repositories {
        let newest = match repository.find_point(&PointSelector::Latest).await {
            Ok(point) => Some(point.time),
            Err(Error::NoMatch(_)) => None,
            Err(error) => return Err(error),
        };
        choices.push((newest, repository.cluster_id()));
    }
    choices.sort_unstable();
    let lines = choices.into_iter().rev().map(|(newest, id)| match newest {
        Some(time) => format!("\n  {id}  newest point: {}", format_time(time)),
        None => format!("\n  {id}  no restore point"),
    });
    Ok(lines.collect())
}

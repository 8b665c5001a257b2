//! The flags and the progress bar of the commands that read backups without a cluster.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use bristlecone_backup::{Error, OwnerLog, PointRef, PointSelector, Progress, Repository, format_time};
use bristlecone_node::SystemEntropy;
use bristlecone_objects as objects;
use bristlecone_objects::{BlobUri, Keys, OutageRetry, Store, Stores};
use bristlecone_proto::backup::ClusterDescription;
use bristlecone_runtime::{Tasks, UnixNanos};
use clap::error::ErrorKind;
use clap::{ArgMatches, Command};
use indicatif::{ProgressBar, ProgressStyle};

use crate::local_node::LocalNode;
use crate::output;

/// Where the backups are, and how to decrypt them.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) from: BlobUri,
    pub(crate) cluster_id: Option<String>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) retry: Retry,
}

/// The flags from which a [`Source`] is made.
#[derive(Debug, clap::Args)]
struct SourceFlags {
    /// Where the backups are: an absolute path, or an s3://, gs:// or az:// URI [default: the --backup-to of the node on
    /// this machine].
    #[arg(long, env = "BRISTLECONE_BACKUP_TO", value_name = "URI")]
    from: Option<BlobUri>,
    /// The id of the cluster that was backed up. The default is the cluster that owns the workflows, or the one that
    /// --at or --point refers to.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
    /// The file with the keys that the backups are encrypted with [default: without --from, the node's
    /// --backup-key-file].
    #[arg(long, env = "BRISTLECONE_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    retry: Retry,
}

/// How long to wait for an object store.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Retry {
    /// While the object store is unavailable, retry each request for this long.
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = crate::duration::parse)]
    retry_for: Duration,
}

impl Retry {
    /// Opens a store whose requests retry during an outage, and report each retry on standard error.
    pub(crate) fn open(&self, uri: &BlobUri) -> Result<Store, objects::Error> {
        let retry = OutageRetry::new(self.retry_for, |error, left| {
            output::note(format_args!(
                "the object store is unavailable; retrying for {} s: {error}",
                left.as_secs()
            ));
        });
        Ok(Stores::system().open(uri)?.with_outage_retry(retry))
    }
}

impl SourceFlags {
    /// Fills in the settings of the node on this machine, if there is no `--from`.
    ///
    /// # Errors
    /// Neither names a location.
    fn resolve(&self) -> anyhow::Result<Source> {
        let mut key_file = self.key_file.clone();
        let from = match &self.from {
            Some(from) => from.clone(),
            None => {
                let missing = "pass --from with the location of the backups";
                let node = LocalNode::find().context(missing)?;
                key_file = key_file.or_else(|| node.setting("backup-key-file").map(PathBuf::from));
                node.setting("backup-to").context(missing)?.parse()?
            }
        };
        Ok(Source {
            from,
            cluster_id: self.cluster_id.clone(),
            key_file,
            retry: self.retry,
        })
    }
}

impl clap::FromArgMatches for Source {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let source = SourceFlags::from_arg_matches(matches)?.resolve();
        source.map_err(|error| clap::Error::raw(ErrorKind::MissingRequiredArgument, format!("{error:#}\n")))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for Source {
    fn augment_args(command: Command) -> Command {
        SourceFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        SourceFlags::augment_args_for_update(command)
    }
}

impl Source {
    /// Opens the backups of the one cluster that the flags select.
    pub(crate) async fn open(&self) -> anyhow::Result<Repository> {
        self.open_for(None, None).await
    }

    /// Like [`Self::open`], for a command with `--at` or `--point`, which may refer to a former owner.
    pub(crate) async fn open_for(&self, at: Option<UnixNanos>, point_id: Option<&str>) -> anyhow::Result<Repository> {
        match self.open_all().await?.as_slice() {
            [only] => Ok(only.clone()),
            [] => bail!(
                "there are no backups in {}; pass the URI that was given to `backup run --to`",
                self.from
            ),
            several => {
                if let Some(id) = point_id {
                    return self.holder_of(several, id).await;
                }
                self.check_log_names_newest(several).await?;
                if let Some(time) = at
                    && let Some(owner) = self.owner_at_time(several, time).await?
                {
                    return Ok(owner);
                }
                if let Some(owner) = self.owner_among(several).await? {
                    return Ok(owner.clone());
                }
                let choices = describe_choices(several).await?;
                bail!(
                    "{} has backups of several clusters; choose one with --cluster-id:{choices}",
                    self.from
                )
            }
        }
    }

    /// Opens the backups of the cluster that `--cluster-id` names, or of all clusters.
    pub(crate) async fn open_all(&self) -> anyhow::Result<Vec<Repository>> {
        let keys = self.key_file.as_deref().map(Keys::load).transpose()?;
        let root = self.retry.open(&self.from)?;
        let open = |id: &String| Repository::new(&root, id, keys.clone(), Tasks::threaded(), Arc::new(SystemEntropy));
        Ok(self.cluster_ids(&root).await?.iter().map(open).collect())
    }

    /// Returns the backups that have the point with this id.
    async fn holder_of(&self, repositories: &[Repository], id: &str) -> anyhow::Result<Repository> {
        for repository in repositories {
            match point_or_newest(repository, Some(id)).await {
                Ok(_) => {
                    output::note(format_args!("point {id} is of cluster {}", repository.cluster_id()));
                    return Ok(repository.clone());
                }
                Err(Error::NoMatch(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        bail!(
            "{} has no restore point with the id {id:?}; `bristlecone backup list` shows the ids",
            self.from
        )
    }

    /// Fails if the owner log does not know the cluster with the newest restore point. Choosing by that log would
    /// silently skip this cluster's workflows.
    async fn check_log_names_newest(&self, repositories: &[Repository]) -> anyhow::Result<()> {
        let choices = choices(repositories).await?;
        let Some(newest) = choices
            .iter()
            .find(|choice| !choice.is_clone && choice.newest.is_some())
        else {
            return Ok(());
        };
        if self.owner_log()?.omits_at(&self.from.to_string(), newest.id).await? {
            bail!(
                "{} has backups of several clusters, and the newest are from cluster {}, which has not taken over from \
                 the others; choose one with --cluster-id:{}",
                self.from,
                newest.id,
                describe_choices(repositories).await?
            );
        }
        Ok(())
    }

    /// Returns the backups of the cluster that owned the workflows at `time`, if the owner log tells.
    async fn owner_at_time(&self, repositories: &[Repository], time: UnixNanos) -> anyhow::Result<Option<Repository>> {
        let when = format_time(time);
        let id = match self.owner_log()?.owner_at_time(&self.from.to_string(), time).await {
            Ok(Some(id)) => id,
            Ok(None) => return Ok(None),
            Err(error) => {
                let choices = describe_choices(repositories).await?;
                bail!(
                    "cannot tell which cluster owned the workflows at {when}: {error}. Choose one with \
                     --cluster-id:{choices}"
                )
            }
        };
        let Some(owner) = repositories.iter().find(|repository| repository.cluster_id() == id) else {
            let choices = describe_choices(repositories).await?;
            bail!(
                "cluster {id} owned the workflows at {when}, but has no backups here. Choose another with \
                 --cluster-id:{choices}"
            )
        };
        output::note(format_args!(
            "using the backups of cluster {id}, which owned the workflows at {when}"
        ));
        Ok(Some(owner.clone()))
    }

    fn owner_log(&self) -> anyhow::Result<OwnerLog> {
        Ok(OwnerLog {
            blobs: Stores::system(),
            keys: self.key_file.as_deref().map(Keys::load).transpose()?,
            tasks: Tasks::threaded(),
            entropy: Arc::new(SystemEntropy),
        })
    }

    /// Returns the backups of the last owner that has a point, if the owner log is readable.
    async fn owner_among<'a>(&self, repositories: &'a [Repository]) -> anyhow::Result<Option<&'a Repository>> {
        let owners = match self.owner_log()?.owners_at(&self.from.to_string()).await {
            Ok(Some(owners)) => owners,
            Ok(None) => return Ok(None),
            Err(error) => {
                output::warn(format_args!("cannot tell which cluster owns the workflows: {error}"));
                return Ok(None);
            }
        };
        let Some(id) = owners.backed_up else {
            return Ok(None);
        };
        if id != owners.current {
            output::warn(format_args!(
                "cluster {} owns the workflows, but has no restore point; using the backups of cluster {id}, which it \
                 replaced",
                owners.current
            ));
        }
        Ok(repositories.iter().find(|repository| repository.cluster_id() == id))
    }

    async fn cluster_ids(&self, root: &Store) -> anyhow::Result<Vec<String>> {
        let ids = Repository::clusters(root).await?;
        match &self.cluster_id {
            None => Ok(ids),
            Some(id) if ids.contains(id) => Ok(vec![id.clone()]),
            Some(id) => bail!(
                "{} has no backups of cluster {id}; `bristlecone backup list` shows the ids",
                self.from
            ),
        }
    }
}

/// Creates a bar that counts bytes, and the callback that advances it. The bar is drawn only on a terminal.
pub(crate) fn byte_progress(total: Option<u64>) -> anyhow::Result<(ProgressBar, Progress)> {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{bar:40} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left {msg}",
        ),
        None => (ProgressBar::no_length(), "{spinner} {bytes} {msg}"),
    };
    let bar = bar.with_style(ProgressStyle::with_template(template)?);
    let advanced = bar.clone();
    Ok((bar, Arc::new(move |bytes| advanced.inc(bytes))))
}

/// Returns the description of the cluster in `point`, or `None` if the point is unreadable or has none.
pub(super) async fn description(repository: &Repository, point: Option<&PointRef>) -> Option<ClusterDescription> {
    repository.read_point(point?).await.ok()?.cluster
}

/// Formats a cluster's name and origin.
pub(super) fn describe_origin(cluster: Option<&ClusterDescription>) -> String {
    let Some(ClusterDescription {
        name,
        source_cluster_id: source,
        source_point_id: point,
        is_clone,
    }) = cluster
    else {
        return "name and origin unknown".to_string();
    };
    match is_clone {
        true => format!("{name:?}, a clone for testing, of cluster {source} at point {point}"),
        false if source.is_empty() => format!("{name:?}, an original"),
        false => format!("{name:?}, restored from cluster {source} at point {point}"),
    }
}

/// Finds the point with this id, or else the newest.
pub(crate) async fn point_or_newest(repository: &Repository, id: Option<&str>) -> Result<PointRef, Error> {
    match id {
        Some(id) => repository.find_point(&PointSelector::Id(id.into())).await,
        None => repository.find_point(&PointSelector::Latest).await,
    }
}

/// A cluster that has backups in a location.
struct Choice<'a> {
    id: &'a str,
    /// The time of its newest restore point.
    newest: Option<UnixNanos>,
    is_clone: bool,
    origin: String,
}

/// Returns the clusters, starting with the one that has the newest restore point. Clones for testing come last.
async fn choices(repositories: &[Repository]) -> Result<Vec<Choice<'_>>, Error> {
    let mut choices = Vec::new();
    for repository in repositories {
        let newest = match repository.find_point(&PointSelector::Latest).await {
            Ok(point) => Some(point),
            Err(Error::NoMatch(_)) => None,
            Err(error) => return Err(error),
        };
        let cluster = description(repository, newest.as_ref()).await;
        choices.push(Choice {
            id: repository.cluster_id(),
            newest: newest.map(|point| point.time),
            origin: describe_origin(cluster.as_ref()),
            is_clone: cluster.is_some_and(|cluster| cluster.is_clone),
        });
    }
    choices.sort_unstable_by_key(|choice| (choice.is_clone, Reverse((choice.newest, choice.id))));
    Ok(choices)
}

/// Returns a line for each of the [`choices`].
async fn describe_choices(repositories: &[Repository]) -> Result<String, Error> {
    let line = |Choice { id, newest, origin, .. }: Choice<'_>| match newest {
        Some(time) => format!("\n  {id}  newest point: {}  {origin}", format_time(time)),
        None => format!("\n  {id}  no restore point"),
    };
    Ok(choices(repositories).await?.into_iter().map(line).collect())
}

//! `bristlecone archive export`: writes archived histories as the JSON that the SDKs' replayers read.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bristlecone_archive as archive;
use bristlecone_archive::{Archive, Run};
use bristlecone_base::proto_json;
use bristlecone_proto::temporal::api::history::v1::History;
use futures::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};

use super::source::{RUNS_MAX, Source};
use crate::Outcome;
use crate::output::{self, print_line};

/// How many runs are exported at a time. Each holds one history in memory.
const CONCURRENT_EXPORTS: usize = 8;
/// Maximum characters of the workflow id in a file name.
const NAME_CHARS_MAX: usize = 100;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// The namespace's name or id.
    #[arg(
        long,
        short,
        env = "TEMPORAL_NAMESPACE",
        default_value = "default",
        value_name = "NAME"
    )]
    namespace: String,
    /// Export this workflow. With --dir, all of its runs are exported. Otherwise only the run that closed last is.
    #[arg(
        long,
        short,
        value_name = "ID",
        required_unless_present = "query",
        conflicts_with = "query"
    )]
    workflow_id: Option<String>,
    /// Export only this run of the workflow.
    #[arg(long, short, value_name = "ID", requires = "workflow_id", conflicts_with = "query")]
    run_id: Option<String>,
    /// Export the runs that match this visibility query. An empty query matches all runs except batch jobs.
    #[arg(long, short, value_name = "QUERY", requires = "dir")]
    query: Option<String>,
    /// Write one file per run to this directory, and print the paths [default: print the history].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// Writes histories to a directory, and counts them.
struct Exporter<'a> {
    archive: &'a Archive,
    dir: &'a Path,
    bar: ProgressBar,
    exported: u64,
    failed: u64,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let namespace = args.source.open()?.namespace(&args.namespace).await?;
    let archive = &namespace.histories;
    let workflow_id = args.workflow_id.unwrap_or_default();
    let run_id = args.run_id.unwrap_or_default();
    let runs = match (&args.query, &args.dir) {
        (Some(_), _) => Vec::new(),
        (None, Some(_)) if run_id.is_empty() => archive.find_runs(&workflow_id, RUNS_MAX).await?,
        (None, _) => Vec::from_iter(archive.find_run(&workflow_id, &run_id).await?),
    };
    if runs.is_empty() && args.query.is_none() {
        bail!("the archive has no such run of workflow {workflow_id:?}; check the ids and the namespace");
    }
    let Some(dir) = &args.dir else {
        for run in &runs {
            print_line(history_json(archive, run).await?);
        }
        return Ok(Outcome::Done);
    };
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} histories found so far")?;
    let mut exporter = Exporter {
        archive,
        dir,
        bar: ProgressBar::new(0).with_style(style),
        exported: 0,
        failed: 0,
    };
    match &args.query {
        Some(query) => {
            namespace
                .search(query, async |runs| exporter.export(runs).await)
                .await?;
        }
        None => exporter.export(runs).await?,
    }
    exporter.bar.finish_and_clear();
    if exporter.failed > 0 {
        output::error(format_args!(
            "exported {} histories, and failed to export {}",
            exporter.exported, exporter.failed
        ));
        return Ok(Outcome::Unhealthy);
    }
    Ok(Outcome::Done)
}

impl Exporter<'_> {
    /// Exports runs. A run that is corrupt or missing is reported, and does not stop the others.
    async fn export(&mut self, runs: Vec<Run>) -> anyhow::Result<()> {
        self.bar.inc_length(runs.len() as u64);
        let archive = self.archive;
        let read = |run: Run| async move { (latest_history_json(archive, &run).await, run) };
        let mut exports = stream::iter(runs).map(read).buffered(CONCURRENT_EXPORTS);
        while let Some((json, run)) = exports.next().await {
            match json {
                Ok(json) => {
                    let path = self.dir.join(file_name(&run));
                    write_whole(&path, &json).with_context(|| format!("cannot write {}", path.display()))?;
                    self.bar.suspend(|| print_line(path.display()));
                    self.exported += 1;
                }
                Err(error) if matches!(error.downcast_ref(), Some(archive::Error::Store(_))) => return Err(error),
                Err(error) => {
                    let Run {
                        workflow_id, run_id, ..
                    } = &run;
                    self.bar
                        .suspend(|| output::error(format_args!("workflow {workflow_id:?}, run {run_id}: {error:#}")));
                    self.failed += 1;
                }
            }
            self.bar.inc(1);
        }
        Ok(())
    }
}

/// Returns the run's latest history as JSON. A run that closed again after a restore of its cluster has two visibility
/// records, and both must yield the later history.
async fn latest_history_json(archive: &Archive, run: &Run) -> anyhow::Result<String> {
    let latest = archive.find_run(&run.workflow_id, &run.run_id).await?;
    history_json(archive, latest.as_ref().unwrap_or(run)).await
}

async fn history_json(archive: &Archive, run: &Run) -> anyhow::Result<String> {
    let history = archive
        .open_history(run)
        .await?
        .context("its history is not in the archive at --from")?;
    // Each event batch is an encoded `History`, and concatenating protobuf messages merges them into one.
    let mut encoded = Vec::new();
    for index in 0..history.blocks() {
        for batch in history.block(index).await? {
            encoded.extend_from_slice(&batch.events);
        }
    }
    let convert = move || -> anyhow::Result<String> {
        Ok(serde_json::to_string_pretty(&proto_json::from_encoded::<History>(
            encoded.into(),
        )?)?)
    };
    tokio::task::spawn_blocking(convert)
        .await?
        .context("cannot convert the history to JSON")
}

/// Returns a name that is safe in any file system and shell. The run id, which is a UUID, makes it unique.
fn file_name(run: &Run) -> String {
    let safe = |(at, c): (usize, char)| {
        if c.is_ascii_alphanumeric() || (c == '-' && at > 0) {
            c
        } else {
            '_'
        }
    };
    let workflow: String = run
        .workflow_id
        .chars()
        .take(NAME_CHARS_MAX)
        .enumerate()
        .map(safe)
        .collect();
    format!("{workflow}_{}.json", run.run_id)
}

/// Writes a file atomically. Only its owner can read it, because histories hold payloads.
fn write_whole(path: &Path, json: &str) -> std::io::Result<()> {
    let partial = path.with_extension(format!("{}.partial", std::process::id()));
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)?;
    let written = writeln!(file, "{json}").and_then(|()| fs::rename(&partial, path));
    written.inspect_err(|_| drop(fs::remove_file(&partial)))
}

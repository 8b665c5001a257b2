//! `bristlecone archive verify`: reads every object of an archive, and reports those that are corrupt or missing.

use bristlecone_archive::{Archive, Error, Verified};
use futures::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;

use super::source::Source;
use crate::Outcome;
use crate::cluster::{Output, table};
use crate::output::{print_json, print_line};

const LIST_OBJECTS: usize = 1_000;
const CONCURRENT_OBJECTS: usize = 16;
/// The most problems that are printed for one namespace. All problems are counted.
const PROBLEMS_SHOWN_MAX: usize = 1_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// Verify only the namespace with this name or id [default: all namespaces].
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// The findings in one namespace.
#[derive(Debug, Default, Serialize)]
struct Report {
    name: String,
    id: String,
    bytes: u64,
    histories: u64,
    events: u64,
    records: u64,
    /// Visibility records whose history could not be checked, because it is stored under a URI that was not given.
    unchecked: u64,
    /// Objects with names that an archive does not use.
    ignored: u64,
    corrupt: u64,
    missing: u64,
    problems: Vec<String>,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    let location = args.source.open()?;
    let namespaces = match &args.namespace {
        Some(name) => vec![location.namespace(name).await?],
        None => location.namespaces().await?,
    };
    let style = ProgressStyle::with_template("{spinner} {msg}: {human_pos} objects verified in {elapsed}")?;
    let bar = ProgressBar::new_spinner().with_style(style);
    let mut reports = Vec::new();
    for namespace in namespaces {
        bar.set_message(namespace.name.clone());
        let mut report = Report {
            name: namespace.name.clone(),
            id: namespace.id().to_owned(),
            ..Report::default()
        };
        verify(&namespace.histories, None, &mut report, &bar).await?;
        if let Some(records) = &namespace.records {
            verify(records, Some(&namespace.histories), &mut report, &bar).await?;
        }
        reports.push(report);
    }
    bar.finish_and_clear();
    let is_intact = reports.iter().all(|report| report.corrupt + report.missing == 0);
    match args.output {
        Output::Json => print_json(&json!({ "intact": is_intact, "namespaces": reports })),
        Output::Table => print_table(&reports),
    }
    Ok(if is_intact { Outcome::Done } else { Outcome::Unhealthy })
}

/// Verifies every object of `archive`. `elsewhere` is the archive that has the histories, if `archive` has only the
/// visibility records.
async fn verify(
    archive: &Archive,
    elsewhere: Option<&Archive>,
    report: &mut Report,
    bar: &ProgressBar,
) -> anyhow::Result<()> {
    let mut after: Option<String> = None;
    loop {
        let objects = archive.objects(after.as_deref(), LIST_OBJECTS).await?;
        let checks = objects.iter().map(|object| archive.verify(object, elsewhere));
        let mut outcomes = stream::iter(checks).buffered(CONCURRENT_OBJECTS);
        while let Some(outcome) = outcomes.next().await {
            match outcome {
                Ok(verified) => report.add(verified),
                Err(error @ Error::Corrupt { .. }) => {
                    report.corrupt += 1;
                    report.note(error.to_string());
                }
                // An object that could not be read is not known to be damaged, so fail the command instead of reporting
                // the object as corrupt.
                Err(error) => return Err(error.into()),
            }
            bar.inc(1);
        }
        report.bytes += objects.iter().map(|object| object.bytes).sum::<u64>();
        if objects.len() < LIST_OBJECTS {
            return Ok(());
        }
        after = objects.last().map(|object| object.key.clone());
    }
}

impl Report {
    fn add(&mut self, verified: Verified) {
        self.histories += verified.histories;
        self.events += verified.events;
        self.records += verified.records;
        self.unchecked += verified.unchecked;
        self.ignored += u64::from(verified.is_foreign);
        for (key, run) in verified.missing {
            self.missing += 1;
            self.note(format!(
                "run {} of workflow {:?} has a visibility record, but its history {key} is missing",
                run.run_id, run.workflow_id
            ));
        }
    }

    fn note(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_SHOWN_MAX {
            self.problems.push(problem);
        }
    }
}

fn print_table(reports: &[Report]) {
    let mut rows = table(&[
        "NAMESPACE",
        "ID",
        "HISTORIES",
        "EVENTS",
        "RECORDS",
        "CORRUPT",
        "MISSING",
    ]);
    for report in reports {
        let counts = [
            report.histories,
            report.events,
            report.records,
            report.corrupt,
            report.missing,
        ];
        let names = [report.name.clone(), report.id.clone()];
        rows.add_row(
            names
                .into_iter()
                .chain(counts.map(|count| count.to_string()))
                .collect::<Vec<_>>(),
        );
    }
    print_line(&rows);
    for Report {
        name,
        unchecked,
        ignored,
        problems,
        ..
    } in reports
    {
        problems.iter().for_each(print_line);
        if *unchecked > 0 {
            print_line(format_args!(
                "{name}: the histories of {unchecked} records are below another URI; to check them, pass that URI to \
                 --from and the URI of the records to --visibility-from"
            ));
        }
        if *ignored > 0 {
            print_line(format_args!(
                "{name}: ignored {ignored} objects that are not part of the archive"
            ));
        }
    }
}

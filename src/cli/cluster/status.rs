//! `bristlecone cluster status`: shows nodes, Raft groups, leaders and problems.

use std::time::Duration;

use bristlecone_diagnostics::cluster_status::{ClusterView, Criteria};

use super::super::Outcome;
use super::client::Target;
use super::view::render;
use super::{Output, health, watch};
use crate::output::{print_line, print_text};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    criteria: Criteria,
    /// Refresh the status until interrupted, and add throughput and latency. If the node fails, the command switches to
    /// another member.
    #[arg(long)]
    watch: bool,
    /// Time between refreshes, such as 5s. A node collects new reports about once a second.
    #[arg(long, requires = "watch", default_value = "1s", value_parser = parse_interval, value_name = "DURATION")]
    interval: Duration,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    if args.watch {
        return watch::run(&args.target, args.criteria, args.interval).await;
    }
    let status = args.target.status().await?;
    let view = ClusterView::judged(&status, args.criteria);
    match args.target.output {
        Output::Json => print_line(serde_json::to_string_pretty(&view)?),
        Output::Table => print_text(render(&view)),
    }
    Ok(health::outcome(&view))
}

/// Parses `--interval`. A number without a unit is in seconds, as for `watch -n`.
fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    let interval = crate::duration::parse(text)
        .or_else(|_| crate::duration::parse(&format!("{text}s")))
        .ok();
    let interval = interval.filter(|interval| (INTERVAL_MIN..=INTERVAL_MAX).contains(interval));
    interval.ok_or("expected a duration from 100ms to 1h, such as 5s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_intervals() {
        let millis = |text| parse_interval(text).ok().map(|interval| interval.as_millis());
        assert_eq!(
            ["2", "0.5", "250ms", "1m"].map(millis),
            [2_000, 500, 250, 60_000].map(Some)
        );
        assert_eq!(["0", "-1s", "1ms", "2h", "soon", ""].map(millis), [None; 6]);
    }
}

//! `bristlecone cluster status`: shows nodes, Raft groups, leaders and problems.

use std::time::Duration;

use super::super::Outcome;
use super::Output;
use super::client::{self, REQUEST_TIMEOUT, Target};
use super::health;
use super::view::{group_table, node_table};
use crate::cli::output::{print_line, print_text};
use crate::overview::{ClusterView, Criteria};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    criteria: Criteria,
    /// Refresh the status every second until interrupted.
    #[arg(long)]
    watch: bool,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    if args.watch {
        watch(&args).await;
    }
    let view = fetch_view(&args).await?;
    match args.target.output {
        Output::Json => print_line(serde_json::to_string_pretty(&view)?),
        Output::Table => print_text(render(&view)),
    }
    Ok(health::outcome(&view))
}

/// Redraws the status until the process is interrupted.
async fn watch(args: &Args) -> ! {
    loop {
        let text = match fetch_view(args).await {
            Ok(view) => render(&view),
            Err(error) => format!("{error:#}\n"),
        };
        // Clear the screen and move the cursor to the top.
        print_text(format_args!("\x1b[2J\x1b[H{text}"));
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn fetch_view(args: &Args) -> anyhow::Result<ClusterView> {
    let status = client::status(&mut args.target.connect(REQUEST_TIMEOUT).await?).await?;
    Ok(ClusterView::judged(status, args.criteria))
}

fn render(view: &ClusterView) -> String {
    let mut text = format!("cluster {} ({})\n\n", view.name, view.cluster_id);
    text += &format!("{}\n\n{}\n", node_table(view), group_table(view));
    for problem in &view.problems {
        text += &format!("\n! {problem}");
    }
    if view.healthy {
        text += "\nhealthy";
    }
    text += &format!("\n{}\n", health::notes(view).join("\n"));
    text
}

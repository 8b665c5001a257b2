//! `bristlecone cluster status`: shows nodes, Raft groups, leaders and problems.

use std::time::Duration;

use super::super::Outcome;
use super::Output;
use super::client::{self, REQUEST_TIMEOUT, Target};
use super::health;
use super::view::ClusterView;
use crate::cli::output::{print_line, print_text};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    target: Target,
    /// Refresh the status every second until interrupted.
    #[arg(long)]
    watch: bool,
}

pub(super) async fn run(args: Args) -> anyhow::Result<Outcome> {
    if args.watch {
        watch(&args.target).await;
    }
    let view = fetch_view(&args.target).await?;
    match args.target.output {
        Output::Json => print_line(serde_json::to_string_pretty(&view)?),
        Output::Table => print_text(render(&view)),
    }
    Ok(health::outcome(&view))
}

/// Redraws the status until the process is interrupted.
async fn watch(target: &Target) -> ! {
    loop {
        let text = match fetch_view(target).await {
            Ok(view) => render(&view),
            Err(error) => format!("{error:#}\n"),
        };
        // Clear the screen and move the cursor to the top.
        print_text(format_args!("\x1b[2J\x1b[H{text}"));
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn fetch_view(target: &Target) -> anyhow::Result<ClusterView> {
    Ok(ClusterView::new(client::status(&mut target.connect(REQUEST_TIMEOUT).await?).await?))
}

fn render(view: &ClusterView) -> String {
    let mut text = format!("cluster {} ({})\n\n", view.name, view.cluster_id);
    text += &format!("{}\n\n{}\n", view.node_table(), view.group_table());
    for problem in &view.problems {
        text += &format!("\n! {problem}");
    }
    if let Some(warning) = health::warning(view) {
        text += &format!("\n{warning}");
    }
    text += if view.healthy { "\nhealthy\n" } else { "\n" };
    text
}

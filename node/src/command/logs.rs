//! `kodiak logs`, from the node's memory.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;

use super::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::output::complain;
use crate::output::redirect::{self, Event};
use crate::recent_log;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "Examples:
  kodiak logs -f -n 20
  kodiak logs | grep REQUEST_ID
  kodiak logs --node n2
  sudo kodiak logs --data /var/lib/kodiak    the packaged service's journal
On the node's machine, this reads the whole log file or journal, even while the node is stopped. Otherwise, and with
--node or --json, it prints the last 2 MiB that the running node has logged.";

/// Print a node's log.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Logs {
    /// Keep printing new lines.
    #[arg(short, long)]
    follow: bool,
    /// Print only the last lines. Default: all.
    #[arg(short = 'n', long, value_name = "COUNT")]
    lines: Option<u32>,
}

impl Command for Logs {
    const NAME: &'static str = "logs";
    const NEEDS: Needs = Needs::Node;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let node = &context.runner()?.node;
        let mut log = recent_log::read(0);
        let unwanted = self.lines.map_or(0, |count| log.lines.len().saturating_sub(count as usize));
        log.lines.drain(..unwanted);

        loop {
            for line in log.lines {
                redirect::send(|| Event::Item { list: "lines".into(), value: line.into(), text: None });
            }
            if !self.follow {
                return Outcome::of(json!({ "node": node, "lines": [] }));
            }
            redirect::pause(POLL_INTERVAL)?;
            log = recent_log::read(log.next);
            if log.lost > 0 {
                complain(format_args!(
                    "Warning: skipped {} lines, because the node logs too fast.",
                    log.lost
                ));
            }
        }
    }
}

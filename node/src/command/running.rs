//! `kodiak admin commands` and `kodiak admin cancel`: the commands that nodes are running.

use anyhow::Result;
use clap::Args;

use super::runner::Running;
use super::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::output::{complain, say};
use crate::text::{age, table};

/// List the commands that the nodes are running, including those whose caller has left.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak admin commands")]
pub struct List {}

impl Command for List {
    const NAME: &'static str = "admin commands";
    const NEEDS: Needs = Needs::Node;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let runner = context.runner()?;
        let (mut running, failures) = runner.runtime.block_on(runner.running_everywhere());
        failures.iter().for_each(|failure| complain(format_args!("Warning: {failure}.")));
        running.retain(|it| it.command != Self::NAME);

        let row = |it: &Running| {
            let caller = if it.attached { it.user.clone() } else { format!("{} (left)", it.user) };
            [it.node.clone(), it.id.to_string(), age(it.seconds).to_string(), caller, it.command.clone()]
        };
        if running.is_empty() {
            say!("No command is running.");
        } else {
            say!("{}", table(["NODE", "ID", "AGE", "CALLER", "COMMAND"], running.iter().map(row)));
        }
        Outcome::of(running)
    }
}

/// Stop a command that a node is running, or dismiss one that has failed.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak admin cancel 7 --node n2
The steps that the command has begun continue. To take back a move of data, run `kodiak cluster undo`.")]
pub struct Cancel {
    /// The command's ID in `kodiak admin commands` or `kodiak status`.
    id: u64,
}

impl Command for Cancel {
    const NAME: &'static str = "admin cancel";
    const NEEDS: Needs = Needs::Node;
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        say!("{}", context.runner()?.cancel(self.id)?);
        Ok(Outcome::default())
    }
}

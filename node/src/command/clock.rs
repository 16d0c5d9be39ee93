//! `kodiak clock`.

use anyhow::{Context as _, Result, bail};
use clap::Args;

use crate::command::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::local::{self, NOT_RUNNING, Request};
use crate::output::say;

/// Tell the running node that the system clock is right, so that objects expire and retentions end by it.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak clock confirm --data /srv/kodiak

Check the time with `date` first. In a cluster, a majority of the nodes overrules this command.")]
pub struct Confirm {}

impl Command for Confirm {
    const NAME: &'static str = "clock confirm";
    const NEEDS: Needs = Needs::Settings;
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let problem = local::ask::<Option<String>>(&context.settings()?, &Request::ConfirmClock)?;
        if let Some(problem) = problem.context(NOT_RUNNING)? {
            bail!(problem);
        }
        say!("The clock is confirmed.");
        Ok(Outcome::default())
    }
}

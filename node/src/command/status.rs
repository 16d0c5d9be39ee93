//! `kodiak status`: the health of the store on one screen.

use anyhow::Result;
use clap::Args;

use crate::command::{Command, Context, Effect, Needs, Outcome};
use crate::config::layers::salvage;
use crate::config::running;
use crate::config::settings::Settings;
use crate::health::{Health, MAX_USED_PERCENT, Summary, gather};
use crate::output::{complain, say, with_causes};

const EXAMPLES: &str = "Examples:
  kodiak status --data /srv/kodiak
  kodiak status --json

Exit codes:
  0  healthy, or unprotected: everything works, but one failed disk would lose data
  1  the command failed
  2  degraded: something is being repaired, or needs attention
  3  critical: some data is unavailable or lost

Each finding names its procedure in the manual. The package installs that in /usr/share/doc/kodiak.";

/// Start here: show the whole store's health, what may fail, and what to do next.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Status {
    /// A disk that is fuller than this needs attention.
    #[arg(long, value_name = "PERCENT", default_value_t = MAX_USED_PERCENT, value_parser = clap::value_parser!(u64).range(..=100))]
    max_used: u64,
}

impl Command for Status {
    const NAME: &'static str = "status";
    const NEEDS: Needs = Needs::Settings;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let folder = context.folder();
        crate::checkpoint::restore::check_complete(folder)?;
        let (settings, mistake) = load_settings(context)?;
        let (placement, nodes) = gather(folder, &settings)?;
        let mut summary = Summary::assess(folder, &settings, &placement, &nodes, self.max_used)?;
        if let Some(mistake) = mistake {
            summary.add_invalid_settings(&settings.cluster.node, &mistake);
        }

        say!("{summary}");
        let exit_code = match summary.health {
            Health::Healthy | Health::Unprotected => 0,
            Health::Degraded => 2,
            Health::Critical => 3,
        };
        Outcome::with_code(exit_code, summary)
    }
}

/// A running node serves despite an invalid drop-in file, so that mistake is returned beside the other settings.
fn load_settings(context: &Context) -> Result<(Settings, Option<String>)> {
    let error = match context.settings() {
        Ok(settings) => return Ok((settings, None)),
        Err(error) => error,
    };
    let mistake = with_causes(&error);
    let folder = context.folder();
    let settings = running::endpoints(folder).and_then(|_| salvage::settings(folder)).ok_or(error)?;
    complain(format_args!("Warning: this report is made without the invalid settings: {mistake}"));
    Ok((settings, Some(mistake)))
}

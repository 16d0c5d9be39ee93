//! `kodiak cluster undo`.

use std::path::Path;

use anyhow::{Result, ensure};
use clap::Args;

use super::protect;
use crate::command::device::change_running;
use crate::command::node::watch_hint;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::data;
use crate::config::settings::Settings;
use crate::local;
use crate::local::DeviceChange;
use crate::operator::Operator;
use crate::output::say;

const EXAMPLES: &str = "Example: kodiak cluster undo --data /srv/kodiak
Use this when `policy add`, `set-replicas` or `bucket move` has filled a device with more replicas. On a standalone
node it also takes back `device remove`. Steps that have finished stay, and every node and device must be working.
Requests can return 503 until repair has compared the remaining replicas. In a cluster, that can affect all requests.";

/// Take back a raise of replicas or a removal of a device that has run out of space.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Undo {}

impl Command for Undo {
    const NAME: &'static str = "cluster undo";

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        undo(context.folder()).map(Outcome::from)
    }
}

fn undo(folder: &Path) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    if settings.cluster.folder.is_some() {
        return undo_in_cluster(folder);
    }
    ensure!(change_running(folder, &settings, DeviceChange::Undo)?, local::NOT_RUNNING);

    say!("Took back the unfinished step. Its copies are being deleted.");
    protect::report(folder)?;
    say!("{}", watch_hint(folder));
    Ok(())
}

fn undo_in_cluster(folder: &Path) -> Result<()> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let before = operator.map().clone();
    operator.undo_raise()?;
    let after = operator.map();

    say!("Took back the unfinished step. Its copies are being deleted.");
    for ((name, _, old), (_, _, new)) in before.rings().zip(after.rings()) {
        if new < old {
            say!("  {name} ring: {old} -> {new} replicas");
        }
    }
    if after.cuts() != before.cuts() {
        say!("Requests can return 503 until repair has compared the remaining replicas. Keep every node up.");
    }
    protect::report(folder)
}

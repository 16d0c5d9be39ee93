//! `kodiak cluster rebalance`.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use kodiak_cluster::Change;

use crate::command::node::watch_hint;
use crate::command::space::SpaceCheck;
use crate::command::{Command, Context, Effect, Outcome};
use crate::operator::Operator;
use crate::output::say;

const EXAMPLES: &str = "Example: kodiak cluster rebalance --data /srv/kodiak
Partitions move automatically after a topology change. This corrects the last few percent of imbalance.";

/// Rebalance the rings. Each run moves at most one replica of each partition.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Rebalance {
    #[command(flatten)]
    space: SpaceCheck,
}

impl Command for Rebalance {
    const NAME: &'static str = "cluster rebalance";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        rebalance(context.folder(), &self.space).map(Outcome::from)
    }
}

fn rebalance(folder: &Path, space: &SpaceCheck) -> Result<()> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let before = operator.map().epoch;
    space.before_change(folder, &Change::Rebalance)?;
    operator.change(Change::Rebalance)?;
    let map = operator.map();
    if map.epoch == before {
        say!("Map {before}: no partitions moved.");
        return Ok(());
    }
    for (name, file, _) in map.rings() {
        say!("Map {}: the {name} ring has a balance of {:.2}%.", map.epoch, file.builder()?.balance());
    }
    say!("{}", watch_hint(folder));
    Ok(())
}

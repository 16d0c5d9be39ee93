//! `kodiak cluster increase-part-power`.

use anyhow::Result;
use clap::Args;
use kodiak_cluster::Change;

use crate::command::{Command, Context, Effect, Outcome};
use crate::operator::Operator;
use crate::output::say;

const EXAMPLES: &str = "Example: kodiak cluster increase-part-power 12 --data /srv/kodiak
Safe to run under load. More partitions let later rebalances distribute data more evenly.";

/// Increase the partition power of the rings. No data moves.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct IncreasePartPower {
    /// New partition power: smaller rings grow to 2^N partitions. Aim for about 100 per device.
    part_power: u8,
}

impl Command for IncreasePartPower {
    const NAME: &'static str = "cluster increase-part-power";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        increase(Operator::open(context.folder())?, self.part_power).map(Outcome::from)
    }
}

/// Grows the rings once all members take part in it.
fn increase(mut operator: Operator, power: u8) -> Result<()> {
    operator.refresh()?;
    let before = operator.map().epoch;
    operator.change(Change::IncreasePartPower { power })?;
    let map = operator.map();
    if map.epoch == before {
        say!("Map {before}: all rings already have at least that many partitions.");
        return Ok(());
    }
    for (name, file, _) in map.rings() {
        say!("Map {}: the {name} ring has {} partitions.", map.epoch, file.builder()?.partitions());
    }
    Ok(())
}

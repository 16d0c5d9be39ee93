//! `kodiak cluster increase-part-power`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use kodiak_cluster::Change;
use kodiak_node::config::data;
use kodiak_node::operator::Operator;
use kodiak_node::output::say;

pub const EXAMPLES: &str = "Example: kodiak cluster increase-part-power 12 --data /srv/kodiak
Safe to run under load. More partitions let later rebalances distribute data more evenly.";

/// See [`super::ClusterCommand::IncreasePartPower`].
#[derive(Args, Debug)]
pub struct IncreasePartPower {
    /// New partition power: smaller rings grow to 2^N partitions. Aim for about 100 per device.
    part_power: u8,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Grows the rings once all members take part in it.
pub fn run(arguments: IncreasePartPower) -> Result<()> {
    let mut operator = Operator::open(&arguments.data.unwrap_or_else(data::default_folder))?;
    operator.refresh()?;
    let before = operator.map().epoch;
    operator.change(Change::IncreasePartPower { power: arguments.part_power })?;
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

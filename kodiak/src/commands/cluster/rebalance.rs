//! `kodiak cluster rebalance`.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use kodiak_cluster::Change;
use kodiak_node::config::data;
use kodiak_node::operator::Operator;
use kodiak_node::output::say;

use crate::commands::node::watch_hint;
use crate::commands::space::SpaceCheck;

pub const EXAMPLES: &str = "Example: kodiak cluster rebalance --data /srv/kodiak
Partitions move automatically after a topology change. This corrects the last few percent of imbalance.";

/// See [`super::ClusterCommand::Rebalance`].
#[derive(Args, Debug)]
pub struct Rebalance {
    #[command(flatten)]
    space: SpaceCheck,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Rebalances all rings once.
pub fn run(arguments: Rebalance) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    let mut operator = Operator::open(&folder)?;
    operator.refresh()?;
    let before = operator.map().epoch;
    arguments.space.before_change(&folder, &Change::Rebalance)?;
    operator.change(Change::Rebalance)?;
    let map = operator.map();
    if map.epoch == before {
        say!("Map {before}: no partitions moved.");
        return Ok(());
    }
    for (name, file, _) in map.rings() {
        say!("Map {}: the {name} ring has a balance of {:.2}%.", map.epoch, file.builder()?.balance());
    }
    say!("{}", watch_hint(&folder));
    Ok(())
}

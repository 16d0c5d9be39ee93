//! `kodiak node abandon`: restores the quorum of a cluster that has lost half or more of its voters.
//!
//! No majority is left to decide on a map. The command computes the next one itself and announces it as decided. That is
//! safe only if the named nodes never run again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use kodiak_cluster::change::{self, Standings};
use kodiak_cluster::message::MapBytes;
use kodiak_cluster::{ChangeError, ClusterMap, Home, Request, Response};
use kodiak_node::command::node::{knew, watch_hint};
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;
use kodiak_node::health::UnlistedLoss;
use kodiak_node::operator::Operator;
use kodiak_node::output::{complain, say};

pub const EXAMPLES: &str = "Example: kodiak node abandon n2 --force --data /srv/kodiak
Use this when `kodiak node remove --force` fails with \"no quorum\", as in a cluster of two that has lost one node.
Name every lost node, and run the command once, on one remaining node. All other nodes must be up.
Writes that only the lost nodes had are lost. If those nodes are merely cut off, the cluster splits in two.
With an erasure-coded policy, the remaining nodes need one device for each fragment.";

/// See [`super::NodeCommand::Abandon`].
#[derive(Args, Debug)]
pub struct Abandon {
    /// Names of the lost nodes.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Confirm that the nodes will never run again. Without this, the command only checks.
    #[arg(long)]
    force: bool,
    /// Data directory of the local node. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Takes lost nodes out of the cluster, whether or not the others are a quorum.
pub fn remove_lost(folder: &Path, names: &[String]) -> Result<()> {
    let map = Operator::open(folder)?.map().clone();
    if map.voters().filter(|voter| !names.contains(&voter.name)).count() < map.majority() {
        return run(Abandon { names: names.to_vec(), force: true, data: Some(folder.to_owned()) });
    }
    names.iter().try_for_each(|name| kodiak_node::command::node::remove_lost(folder, name))
}

/// Announces a map without the named nodes. Once one node has it, heartbeats carry it to the rest.
pub fn run(arguments: Abandon) -> Result<()> {
    let Abandon { mut names, force, data } = arguments;
    names.sort();
    names.dedup();
    let folder = data.unwrap_or_else(data::default_folder);
    let mut operator = Operator::open(&folder)?;
    ensure!(
        !names.contains(&operator.node),
        "{} is this node: run the command on another one",
        operator.node
    );
    operator.refresh()?;
    let standings = survey(&operator, &names)?;
    let base = possibly_decided(&folder, operator.map())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let next = change::abandon(&base, &names, now, &standings)?;
    let lost = names.join(", ");
    ensure!(
        force,
        "this would remove {lost} without a quorum, and lose the writes that no other node has. Make sure that \
         {lost} can never run again, then repeat the command with --force"
    );
    let loss = UnlistedLoss::predict_for_nodes(&folder, &Settings::load(&folder.join(data::CONFIG))?, &names);
    UnlistedLoss::record_with(loss, || announce(&operator, &next))?;
    say!("Map {}: removed {lost}. The cluster has a quorum again.{}", next.epoch, knew(&folder));
    say!("{}", watch_hint(&folder));
    Ok(())
}

fn announce(operator: &Operator, next: &ClusterMap) -> Result<()> {
    let (request, mut adopted) = (Request::Announce(MapBytes::of(next)?), false);
    for member in next.members.iter().filter(|member| member.has_started()) {
        let problem = match operator.call(member, request.clone()) {
            Ok(Response::Done(_)) => {
                adopted = true;
                continue;
            }
            Ok(Response::Refused(refusal)) => refusal.to_string(),
            Ok(_) => "unexpected response".to_owned(),
            Err(error) => error.to_string(),
        };
        complain(format_args!("Warning: {} did not confirm map {}: {problem}", member.name, next.epoch));
    }
    ensure!(adopted, "no node confirmed the new map: check `kodiak cluster status` before retrying");
    Ok(())
}

/// Verifies that exactly the named nodes are down, that the others agree on the map, and that they are no quorum.
fn survey(operator: &Operator, lost: &[String]) -> Result<Standings> {
    let map = operator.map();
    if let Some(name) = lost.iter().find(|name| map.member(name).is_none()) {
        return Err(ChangeError::NoMember { name: name.clone() }.into());
    }
    let mut standings = Standings::default();
    for member in map.members.iter().filter(|member| member.has_started()) {
        let name = &member.name;
        match (operator.call(member, Request::Status), lost.contains(name)) {
            (Err(_), true) => {}
            (Ok(_), true) => bail!("{name} is running, so it is not lost: see `kodiak cluster status`"),
            (Err(error), false) => {
                bail!("{name} is unreachable ({error}): start it, or name it too if it is lost")
            }
            (Ok(Response::Status(status)), false) if status.epoch == map.epoch => {
                standings.is_up(map, name, &status);
            }
            (Ok(Response::Refused(refusal)), false) => bail!("{name} rejects this node: {refusal}"),
            (Ok(_), false) => bail!("{name} does not have map {}: try again in a few seconds", map.epoch),
        }
    }
    let remaining = map.voters().filter(|voter| !lost.contains(&voter.name)).count();
    ensure!(
        remaining < map.majority(),
        "the cluster still has a quorum: remove each lost node with `kodiak node remove NAME --force`"
    );
    Ok(standings)
}

/// The map that this node has voted for, if any. The lost nodes may have completed that vote and acted on it.
fn possibly_decided(folder: &Path, newest: &Arc<ClusterMap>) -> Result<Arc<ClusterMap>> {
    let cluster = Settings::load(&folder.join(data::CONFIG))?.cluster;
    let home = Home::new(&cluster.folder.context("this node is not in a cluster")?);
    let stored = home.open(&cluster.node)?.stored;
    let accepted = stored.register().accepted().map(|accepted| &accepted.map);
    Ok(accepted.filter(|map| map.epoch > newest.epoch).unwrap_or(newest).clone())
}

//! `kodiak node`: machines that leave a cluster.

pub mod may_stop;

use std::path::Path;

use anyhow::{Result, ensure};
use clap::Args;
use kodiak_cluster::{Change, ClusterMap, Member, MemberState, change};

use super::space::SpaceCheck;
use crate::command::{Command, Context, Effect, Outcome};
use crate::config::data;
use crate::config::endpoints::data_option;
use crate::config::settings::Settings;
use crate::control_plane::managed;
use crate::health::UnlistedLoss;
use crate::object_plane::last_copy::{Departure, FORCE};
use crate::operator::Operator;
use crate::output::say;

const DRAIN: &str = "Example: kodiak node drain n2 --data /srv/kodiak
Sets the weight of the node's devices to 0. When `kodiak cluster watch` has finished,
run `kodiak node remove n2`.";
const REMOVE: &str = "Examples:
  kodiak node remove n2 --data /srv/kodiak            a drained node
  kodiak node remove n2 --data /srv/kodiak --force    a lost node; its data is rebuilt from other replicas";
const REPLACE: &str = "Example: kodiak node replace n2 n4 --data /srv/kodiak
n4 must have joined already. It replaces n2 immediately, or at its first start if it has never run.
If n2 has failed, and other nodes have its data, it is removed. Otherwise it is drained:
run `kodiak node remove n2` afterwards.
If n2 has lost all its disks, `kodiak node replace n2 n2` lets an empty node join under the same name.";

/// Move all data off a node.
#[derive(Args, Debug)]
#[command(after_help = DRAIN)]
pub struct Drain {
    /// Node name.
    name: String,
    #[command(flatten)]
    space: SpaceCheck,
}

/// Remove a node from the cluster and revoke its certificate.
#[derive(Args, Debug)]
#[command(after_help = REMOVE)]
pub struct Remove {
    /// Node name.
    name: String,
    #[command(flatten)]
    space: SpaceCheck,
    /// Remove the node even if it still holds partitions. Its replicas are lost.
    #[arg(long)]
    force: bool,
}

/// Replace a node with another node.
#[derive(Args, Debug)]
#[command(after_help = REPLACE)]
pub struct Replace {
    /// Name of the node to replace.
    old: String,
    /// Name of the replacement node.
    new: String,
    /// Give up a node that is down even if it may hold the only copy of some data.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    space: SpaceCheck,
}

impl Command for Drain {
    const NAME: &'static str = "node drain";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let change = Change::Drain { name: self.name.clone() };
        apply(context.folder(), change, &self.space, &self.name, Some(&self.name))
    }
}

impl Command for Remove {
    const NAME: &'static str = "node remove";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn leaving_node(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let change = Change::Remove { name: self.name.clone(), force: self.force };
        apply(context.folder(), change, &self.space, &self.name, None)
    }
}

impl Command for Replace {
    const NAME: &'static str = "node replace";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn leaving_node(&self) -> Option<&str> {
        Some(&self.old)
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let Replace { old, new, force, space } = &self;
        let change = match force {
            true if old == new => Change::vacate(old),
            true => Change::Replace { old: old.clone(), new: new.clone() },
            false => checked_replacement(context.folder(), old, new)?,
        };
        apply(context.folder(), change, space, new, Some(old))
    }
}

/// Removes a node that is lost, as `kodiak node remove --force` does.
pub fn remove_lost(folder: &Path, name: &str) -> Result<()> {
    let change = Change::Remove { name: name.to_owned(), force: true };
    apply(folder, change, &SpaceCheck::default(), name, None).map(drop)
}

/// Makes the change, and says what has become of the node `name`, and what to do with the `leaving` one.
fn apply(
    folder: &Path,
    change: Change,
    space: &SpaceCheck,
    name: &str,
    leaving: Option<&str>,
) -> Result<Outcome> {
    let mut operator = Operator::open(folder)?;
    space.before_change(folder, &change)?;
    if let Change::Remove { name, force: false } = &change {
        managed::check_departure(&operator, name)?;
    }

    let loss = unlisted_loss(folder, &change)?;
    let is_own_departure = leaving.unwrap_or(name) == operator.node;
    ensure!(
        loss.is_none() || !is_own_departure,
        "node {} may have the last copy of some data, and cannot report that loss after it has left. \
         Run this command on another member",
        operator.node
    );

    let is_own_removal = is_own_departure && matches!(change, Change::Remove { .. });
    let epoch = UnlistedLoss::record_with(loss, || operator.commit(change))?;
    if is_own_removal {
        // The members no longer respond to this node.
        say!("Map {epoch}: {name} was removed from the cluster.{}", knew(folder));
        say!("Run further commands, such as `kodiak cluster watch`, on another member.");
        return Ok(Outcome::default());
    }

    operator.fetch_map(epoch)?;
    let map = operator.map();
    let held = change::partitions_of(map, name)?;
    match map.member(name) {
        Some(_) => say!("Map {}: {name} is assigned {held} partitions.", map.epoch),
        None => say!("Map {}: {name} was removed from the cluster.{}", map.epoch, knew(folder)),
    }
    if leaving == Some(name) {
        warn_of_shared_replicas(map);
    }
    match leaving.and_then(|old| map.member(old)) {
        Some(old) if old.is_vacant() && old.name == name => {
            say!("An empty node can now join as {name}, with the same number of devices.");
        }
        Some(Member { name: old, state: MemberState::Draining, .. }) if is_down(&operator, old) => {
            say!(
                "{old} is down, and `kodiak cluster watch` will wait for it. Start it if you can.\n\
                 If it is permanently lost, run `kodiak node remove {old}`, which succeeds once the other nodes have its data."
            );
        }
        Some(Member { name: old, state: MemberState::Draining, .. }) => {
            say!(
                "Keep {old} running until `kodiak node remove {old}` succeeds, which confirms that its data \
             has been copied."
            );
        }
        Some(old) if old.is_stateless() && old.name == name => {
            say!("{name} has no devices, so `kodiak node remove {name}` can run now.");
        }
        Some(Member { name: old, .. }) => {
            say!("Now start {name}. {old} will then be drained, or removed if it has failed.")
        }
        None => {}
    }
    say!("{}", watch_hint(folder));
    Ok(Outcome::default())
}

fn is_down(operator: &Operator, name: &str) -> bool {
    let mut statuses = operator.map().members.iter().zip(operator.statuses());
    statuses.any(|(member, status)| member.name == name && status.is_err())
}

fn unlisted_loss(folder: &Path, change: &Change) -> Result<Option<UnlistedLoss>> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    Ok(match change {
        Change::Remove { name, force: true } => UnlistedLoss::predict_for_removal(folder, &settings, name),
        Change::Replace { old, new } => {
            let old = if *change == Change::vacate(new) { new } else { old };
            UnlistedLoss::predict_for_nodes(folder, &settings, std::slice::from_ref(old))
        }
        _ => None,
    })
}

/// The cluster drains a node that works, but drops any other at once.
fn checked_replacement(folder: &Path, old: &str, new: &str) -> Result<Change> {
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let statuses = operator.statuses();
    let has_failed = |name: &str| {
        operator.map().members.iter().zip(&statuses).any(|(member, status)| {
            let works = status.as_ref().is_ok_and(|it| it.devices.iter().any(|device| !device.failed));
            member.name == name && !member.devices.is_empty() && !works
        })
    };

    let has_started = |name: &str| operator.map().member(name).map(Member::has_started);
    let is_swapped = has_started(old) == Some(false) && has_started(new) == Some(true) && has_failed(new);
    ensure!(
        !is_swapped,
        "{old} has never run, and {new} is down. Name the old node first: kodiak node replace {new} {old}"
    );
    if has_failed(old) {
        managed::check_departure(&operator, old)?;
        Departure::of_node(old).check_from_command(&Settings::load(&folder.join(data::CONFIG))?, FORCE)?;
    }
    if old == new {
        return Ok(Change::vacate(old));
    }
    let map = operator.map();
    let has_devices = map.member(old).is_some_and(|member| !member.devices.is_empty());
    Ok(match has_devices && map.member(new).is_some_and(|member| !member.has_started()) {
        true => Change::replace_after_check(old, new),
        false => Change::Replace { old: old.to_owned(), new: new.to_owned() },
    })
}

fn warn_of_shared_replicas(map: &ClusterMap) {
    let stays = |member: &&Member| member.state != MemberState::Draining && !member.is_stateless();
    let nodes = map.active().filter(stays).count();
    let replicas = map.rings().map(|(_, _, replicas)| usize::from(replicas)).max().unwrap_or_default();
    // Three nodes keep a majority of five or more replicas.
    if nodes < replicas.min(3) {
        say!(
            "Warning: fewer nodes ({nodes}) than replicas ({replicas}) remain, so losing one node can end a quorum. \
             Add a node."
        );
    }
}

/// The last line of a command that starts moving data.
pub fn watch_hint(folder: &Path) -> String {
    format!("Follow the progress with: kodiak cluster watch{}", data_option(folder))
}

/// What a machine that has left may still know, and what to do about it.
pub fn knew(folder: &Path) -> String {
    let config = folder.join(data::CONFIG);
    match Settings::load(&config) {
        Ok(settings) if crate::config::managed::is_used(&settings) => format!(
            "\nThe node had the token encryption keys and the keys of the database. If you no longer control it,\n\
             keep it off this network, and run: kodiak identity rotate{}",
            data_option(folder)
        ),
        Ok(Settings { identity: Some(_), .. }) => format!(
            "\nThe node had the token encryption keys and the identity database password. If you no longer \
             control it,\nchange that password, then run: kodiak identity rotate{}",
            data_option(folder)
        ),
        _ => String::new(),
    }
}

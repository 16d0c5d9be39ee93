//! `kodiak device`: the devices of a node.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kodiak_cluster::disk::Slot;
use kodiak_cluster::message::NodeStatus;
use kodiak_cluster::{Change, ChangeError, ClusterMap, Home, Member, Refusal};
use kodiak_storage_node::DeviceSettings;

use crate::classes::{self, proposed};
use crate::command::cluster::watch::wait_for_cluster;
use crate::command::context::own_node;
use crate::command::node::watch_hint;
use crate::command::space::SpaceCheck;
use crate::command::{Command, Context, Effect, NodeOption, Outcome};
use crate::config::data;
use crate::config::settings::Settings;
use crate::disks;
use crate::health::UnlistedLoss;
use crate::local::{self, DeviceChange, Request};
use crate::object_plane::devices::{self, configuration};
use crate::object_plane::last_copy::{Departure, FORCE};
use crate::object_plane::{ring_files, standalone};
use crate::operator::Operator;
use crate::output::redirect::{self, pause};
use crate::output::{complain, say};
use crate::placement;
use crate::progress::Progress;
use crate::review::new_devices;

const ADD: &str = "Example: kodiak device add d5 /disks/e --data /srv/kodiak
The path is on the node that gets the device. Data moves to it in the background, and is served meanwhile.";
const REMOVE: &str = "Example: kodiak device remove d5 --data /srv/kodiak
On a standalone node the command ends when the disk can be unmounted. If it is interrupted, the node continues: run it
again to wait for that. In a cluster, wait for `kodiak cluster watch`.";
const REPLACE: &str = "Examples:
  kodiak device replace d2             an empty disk is mounted in the place of the failed one
  kodiak device replace d2 /disks/new

A failed device is backfilled from the other replicas. A working one is drained and removed, and the new disk gets a
new name. The command erases nothing.";
const WEIGHT: &str = "Example: kodiak device set-weight d5 930 --node n2 --data /srv/kodiak
The default weight is the file system's size in GiB, divided among the devices that share it.";
const ACCEPT: &str = "Example: kodiak device accept d2 --data /srv/kodiak
Use this only if the replicas that could backfill the device are lost. Objects that were written, overwritten or
deleted after the snapshot can return to their earlier state. The node must be running.";

/// How long a running node may take to store a map that the cluster has decided.
const MAP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Add a device to a node.
#[derive(Args, Debug)]
#[command(after_help = ADD)]
pub struct Add {
    /// Device name.
    name: String,
    /// Path to an empty directory.
    path: PathBuf,
    /// Device class. Default: ssd or hdd, as the kernel reports.
    #[arg(long)]
    class: Option<String>,
}

/// Let a disk that was restored from a snapshot serve its data as it is.
#[derive(Args, Debug)]
#[command(after_help = ACCEPT)]
pub struct Accept {
    /// Device name.
    name: String,
}

/// Drain a device of a node and remove it from the rings.
#[derive(Args, Debug)]
#[command(after_help = REMOVE)]
pub struct Remove {
    /// Device name.
    name: String,
    /// Remove the disk even if it may hold the only copy of some data.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    space: SpaceCheck,
}

/// Replace a failed or working disk of a node with an empty one.
#[derive(Args, Debug)]
#[command(after_help = REPLACE)]
pub struct Replace {
    /// Device name.
    name: String,
    /// Path to an empty directory. Default: the device's path.
    path: Option<PathBuf>,
    /// Give up a failed disk even if it may hold the only copy of some data.
    #[arg(long)]
    force: bool,
}

/// Set a device's weight, which determines its share of the data.
#[derive(Args, Debug)]
#[command(after_help = WEIGHT)]
pub struct SetWeight {
    /// Device name.
    name: String,
    /// New weight, 0 to 1000000000. A weight of 0 drains the device.
    weight: f64,
    /// Node that has the device. Default: this node.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    space: SpaceCheck,
}

impl Command for Add {
    const NAME: &'static str = "device add";
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        add(context.folder(), self).map(Outcome::from)
    }
}

impl Command for Replace {
    const NAME: &'static str = "device replace";
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        self.path.iter().try_for_each(|path| refuse_mistyped_path(context.folder(), path))?;
        let loss = predict_loss(context.folder(), &self.name, self.force)?;
        UnlistedLoss::record_with(loss, || replace(context.folder(), self)).map(Outcome::from)
    }
}

impl Command for Remove {
    const NAME: &'static str = "device remove";
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::MovesData
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let loss = predict_loss(context.folder(), &self.name, self.force)?;
        UnlistedLoss::record_with(loss, || remove(context.folder(), self)).map(Outcome::from)
    }
}

impl Command for SetWeight {
    const NAME: &'static str = "device set-weight";

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let SetWeight { name: device, weight, node, space } = self;
        ensure!((0.0..=1e9).contains(&weight), "weight must be 0 to 1000000000, got {weight}");
        let folder = context.folder();
        let mut operator = Operator::open(folder)?;
        let node = match node {
            Some(node) => node,
            None => own_node(&context.settings()?, "--node")?.to_owned(),
        };
        let change =
            Change::SetWeight { node, device: device.clone(), weight: (weight * 1000.0).round() as u64 };
        space.before_change(folder, &change)?;
        operator.change(change)?;
        say!("Map {}: {device} now has weight {weight}.", operator.map().epoch);
        say!("{}", watch_hint(folder));
        Ok(Outcome::default())
    }
}

impl Command for Accept {
    const NAME: &'static str = "device accept";
    const NODE: NodeOption = NodeOption::Required;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let change = DeviceChange::Accept(self.name.clone());
        ensure!(change_running(context.folder(), &context.settings()?, change)?, local::NOT_RUNNING);
        say!("Accepted {} as it is. Run `kodiak check` to look for lost objects.", self.name);
        Ok(Outcome::default())
    }
}

/// The listings that are lost if the device is given up with `--force`.
fn predict_loss(folder: &Path, device: &str, force: bool) -> Result<Option<UnlistedLoss>> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    settings.layers.require_editable(&["storage.devices"])?;
    Ok(force.then(|| UnlistedLoss::predict(folder, &settings, device)).flatten())
}

/// Has the running node make a change, and shows the moves that it waits for. Returns false if no node runs.
pub fn change_running(folder: &Path, settings: &Settings, change: DeviceChange) -> Result<bool> {
    let (request, progress) =
        (Request::Device(std::path::absolute(folder)?, change), Progress::new("Partition moves", 0));
    let Some(remaining) = local::ask::<u64>(settings, &request)? else { return Ok(false) };
    let poll = || {
        pause(POLL_INTERVAL)?;
        local::ask(settings, &request)?.context("the node has stopped. Start it, and run this command again")
    };
    follow_moves(remaining, poll, |done, total| progress.set(done, total))?;
    if remaining > 0 {
        progress.finish();
    }
    Ok(true)
}

/// Polls the number of remaining moves until it is 0. It rises when the node begins a further step, which adds to the
/// total and leaves the moves that are done.
fn follow_moves(
    mut remaining: u64,
    mut poll: impl FnMut() -> Result<u64>,
    mut show: impl FnMut(u64, u64),
) -> Result<()> {
    let mut done = 0;
    while remaining > 0 {
        show(done, done + remaining);
        let next = poll()?;
        done += remaining.saturating_sub(next);
        remaining = next;
    }
    Ok(())
}

/// Leaves out the removed devices that a cluster member still has open.
fn warn_if_taken(new: &Slot, status: &local::Status) {
    let mut staying = status.report.disks.clone();
    staying.retain(|name, _| !status.report.leaving.contains(name));
    disks::warn_if_taken(new, &staying);
}

/// A caller on another computer cannot see that a typo would create the directory on the node's system disk.
fn refuse_mistyped_path(folder: &Path, path: &Path) -> Result<()> {
    if !redirect::is_remote() || path.exists() || path.starts_with(std::path::absolute(folder)?) {
        return Ok(());
    }
    let file_system = |path: &Path| path.metadata().ok().map(|it| it.dev());
    ensure!(
        path.ancestors().find_map(file_system) != file_system(Path::new("/")),
        "{} does not exist on the node, and would be on its system disk. Correct the path, or mount the disk there",
        path.display()
    );
    Ok(())
}

fn add(folder: &Path, arguments: Add) -> Result<()> {
    disks::refuse_pattern(&arguments.path)?;
    let device = DeviceSettings { name: arguments.name, path: std::path::absolute(arguments.path)? };
    let (slot, settings) = (devices::slot(&device), Settings::load(&folder.join(data::CONFIG))?);
    settings.layers.require_editable(&["storage.devices"])?;
    if settings.storage.devices.is_empty() {
        settings.layers.require_editable(&["roles"])?;
    }
    // The rings decide which names are valid.
    kodiak_ring::RingBuilder::new(data::PART_POWER, 1.0, 0, 0)?.add_device(kodiak_ring::NewDevice::new(
        1,
        1,
        "node",
        &device.name,
    ))?;
    refuse_mistyped_path(folder, &device.path)?;
    choose_class(&settings, &slot, arguments.class.as_deref())?;
    if !device.path.exists() && !device.path.starts_with(std::path::absolute(folder)?) {
        complain(format_args!(
            "Warning: creating {}, which does not exist. Is its disk mounted?",
            device.path.display()
        ));
    }
    if let Ok(Some(status)) = local::ask::<local::Status>(&settings, &Request::Status) {
        warn_if_taken(&slot, &status);
        new_devices::warn_if_too_small(folder, std::slice::from_ref(&slot));
    }
    // The first device turns on the storage role, which takes a restart.
    if !settings.storage.devices.is_empty() && change_running(folder, &settings, DeviceChange::Add(device))? {
        match unused_class(&settings, &slot)? {
            Some(class) => say!(
                "Added {}. It gets no data, because no policy uses its class {class}. See `kodiak cluster class --help`.",
                slot.device
            ),
            None => say!("Added {}. Data is moving to it.\n{}", slot.device, watch_hint(folder)),
        }
        return Ok(());
    }
    if settings.cluster.folder.is_none() {
        return add_to_standalone(folder, &settings, &slot);
    }
    let mut disks = standalone::disks(&settings)?;
    if !configuration::contains(&settings, &slot)? {
        // An interrupted command may have initialized the disk already.
        if !disks.holds(&slot) || slot.has_data() {
            disks.set_up(&slot)?;
        }
        configuration::set(folder, &slot)?;
    }
    say!("Added {}. Restart the node to use it: kodiak down, kodiak up.", slot.device);
    Ok(())
}

fn assigned_class(settings: &Settings, device: &str) -> Result<Option<String>> {
    let placement = placement::placement(settings)?;
    Ok(classes::assigned(&placement)
        .get(&(settings.cluster.node.as_str(), device))
        .map(|it| (*it).to_owned()))
}

/// A new device's class, if every ring is limited to another one.
fn unused_class(settings: &Settings, new: &Slot) -> Result<Option<String>> {
    let placement = placement::placement(settings)?;
    let class = assigned_class(settings, &new.device)?.or(proposed::of_device(settings, new)?);
    Ok(class.filter(|class| !classes::is_used(&placement, Some(class.as_str()))))
}

/// Records the class with which a new device enters the rings.
fn choose_class(settings: &Settings, new: &Slot, given: Option<&str>) -> Result<()> {
    let name = &new.device;
    given.map(kodiak_ring::check_class).transpose()?;
    // Fails if another device has this name.
    configuration::contains(settings, new)?;
    if let Some(own) = assigned_class(settings, name)? {
        ensure!(
            given.is_none_or(|class| class == own),
            "device {name} has the class {own}. Change it with `kodiak cluster class set`"
        );
        return Ok(());
    }

    if placement::placement(settings)?.has_classes() {
        let unknown = || {
            format!(
                "the kernel does not report the kind of {}. Give its class with --class",
                new.path.display()
            )
        };
        let class = given.or_else(|| proposed::by_kernel(&new.path)).with_context(unknown)?;
        say!("Device {name} gets the class {class}.");
    } else if let Some(class) = given {
        say!(
            "This store uses no classes yet. Device {name} gets the class {class} with `kodiak cluster class set`."
        );
    }
    proposed::record(&settings.cluster.placement_key, name, given)
}

/// Writes the configuration before the rings, because a node does not start if a ring names an unknown device.
fn add_to_standalone(folder: &Path, settings: &Settings, slot: &Slot) -> Result<()> {
    let _lock = lock_stopped(folder)?;
    let is_new = !configuration::contains(settings, slot)?;
    if is_new {
        slot.create_empty()?;
    }
    standalone::prepare_for_ring_change(settings)?;
    let rings = ring_files::with_device(settings, slot)?;
    if is_new {
        configuration::set(folder, slot)?;
    }
    // Initializes the disk, so that it counts as missing if it is not mounted at the next start.
    standalone::prepare_for_ring_change(&Settings::load(&folder.join(data::CONFIG))?)?;
    rings.iter().try_for_each(ring_files::RingFile::save)?;
    say!("Added {}. Data moves to it after `kodiak up`.", slot.device);
    say!("{}", watch_hint(folder));
    Ok(())
}

fn replace(folder: &Path, Replace { name, path, force }: Replace) -> Result<()> {
    path.as_deref().map(disks::refuse_pattern).transpose()?;
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let configured = &settings.storage.devices;
    let old = configured
        .iter()
        .find(|it| it.name == name)
        .with_context(|| format!("this node has no device {name}"))?;
    let device =
        DeviceSettings { name: name.clone(), path: std::path::absolute(path.as_ref().unwrap_or(&old.path))? };
    match local::ask::<local::Status>(&settings, &Request::Status)? {
        None => replace_stopped(folder, &settings, &devices::slot(&device), force)?,
        Some(status) if status.report.failures.contains_key(&name) => {
            let slot = devices::slot(&device);
            ensure!(
                change_running(folder, &settings, DeviceChange::Replace { device, force })?,
                local::NOT_RUNNING
            );
            warn_if_taken(&slot, &status);
            disks::warn_if_unmounted(&slot.path, folder);
        }
        Some(status) => {
            let is_there = |it: &&DeviceSettings| data::resolve(&it.path) == data::resolve(&device.path);
            match configured.iter().find(is_there).map(|it| &it.name) {
                Some(other) if *other == name => {
                    bail!("device {name} works. Mount the new disk at another path, and give that path")
                }
                Some(other) => bail!(
                    "{} is device {other}. If that is the replacement, run `kodiak device remove {name}`",
                    device.path.display()
                ),
                None => {}
            }
            let mut names = (1..u32::MAX).map(|number| format!("d{number}"));
            let new = names
                .find(|new| status.devices.iter().all(|it| it.name != *new))
                .context("no device name is free")?;
            let class = assigned_class(&settings, &name)?;
            add(folder, Add { name: new, path: device.path, class })?;
            if settings.cluster.folder.is_some() {
                wait_for_cluster(folder)?;
            }
            return remove(folder, Remove { name: name.clone(), force: false, space: SpaceCheck::default() })
                .with_context(|| format!("added the new disk, but `kodiak device remove {name}` failed"));
        }
    }
    say!("Replaced {name}. Keep the old disk until the backfill is complete.\n{}", watch_hint(folder));
    Ok(())
}

fn replace_stopped(folder: &Path, settings: &Settings, new: &Slot, force: bool) -> Result<()> {
    let (_lock, disks, name) = (lock_stopped(folder)?, standalone::disks(settings)?, &new.device);
    if !force {
        ensure!(
            data::slots(settings).iter().any(|slot| slot.device == *name && disks.problem(slot).is_some()),
            "device {name} may still work. Start the node, and run this command again"
        );
        Departure::of_device(&settings.cluster.node, name).check_from_command(settings, FORCE)?;
    }
    disks::warn_if_unmounted(&new.path, folder);
    devices::initialize_replacement(folder, settings, new)
}

/// Drains the device first if it has only replicas.
fn remove_from_map(folder: &Path, operator: &mut Operator, device: &str) -> Result<()> {
    let (node, device) = (operator.node.clone(), device.to_owned());
    let removal = Change::RemoveDevice { node: node.clone(), device: device.clone() };
    // Only replicas move only while every device responds.
    let is_working = |(member, status): (&Member, Result<NodeStatus, String>)| {
        status.map_or(member.devices.is_empty(), |status| status.devices.iter().all(|device| !device.failed))
    };
    let can_drain = operator.map().members.iter().zip(operator.statuses()).all(is_working);
    match operator.change(removal.clone()) {
        Err(error)
            if can_drain
                && matches!(error.downcast_ref(), Some(Refusal::Change(ChangeError::OnlyReplica { .. }))) =>
        {
            operator.change(Change::SetWeight { node, device, weight: 0 })?;
            wait_for_cluster(folder)?;
            operator.change(removal)
        }
        removed => removed,
    }
}

fn remove(folder: &Path, Remove { name, force, space }: Remove) -> Result<()> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let removal = DeviceChange::Remove { name: name.clone(), force };
    let Some(home) = &settings.cluster.folder else {
        space.before_drain(folder, &settings, &name)?;
        if change_running(folder, &settings, removal)? {
            say!("Removed {name}. Its disk can be unmounted.");
            return Ok(());
        }
        let _lock = lock_stopped(folder)?;
        standalone::remove(&settings, &name, force)?;
        configuration::remove(folder, &name)?;
        say!("Removed {name}.");
        return Ok(());
    };
    let mut operator = Operator::open(folder)?;
    operator.refresh()?;
    let node = operator.node.clone();
    let in_map = operator.map().member(&node).is_some_and(|own| own.devices.iter().any(|it| it.name == name));
    if in_map && !force {
        let departure = Departure::of_device(&node, &name);
        let departure = if has_failed(&operator, &name) { departure } else { departure.fragments_only() };
        departure.check_from_command(&settings, FORCE)?;
    }
    // A device that is only in the configuration was never started, or its removal was interrupted.
    if in_map || !settings.storage.devices.iter().any(|device| device.name == name) {
        // The same data moves as in a drain, which is possible even for an only replica.
        space.before_change(
            folder,
            &Change::SetWeight { node: node.clone(), device: name.clone(), weight: 0 },
        )?;
        remove_from_map(folder, &mut operator, &name)?;
    }
    store_map(folder, &Home::new(home), &node, operator.map())?;
    configuration::remove(folder, &name)?;
    let next = if change_running(folder, &settings, removal)? { "Unmount it" } else { "Restart this node" };
    say!("Map {}: removing {name}. {next} once the device's data has been copied.", operator.map().epoch);
    say!("{}", watch_hint(folder));
    Ok(())
}

/// The cluster lets such a device go even if no other has its data.
fn has_failed(operator: &Operator, name: &str) -> bool {
    let own = operator.statuses().into_iter().flatten().filter(|status| status.name == operator.node);
    own.flat_map(|status| status.devices).any(|device| device.name == name && device.failed)
}

/// Makes sure that the node's next start uses `map` or a newer one. It would not start with rings that name a device
/// which its configuration lacks.
fn store_map(folder: &Path, home: &Home, node: &str, map: &Arc<ClusterMap>) -> Result<()> {
    let deadline = Instant::now() + MAP_TIMEOUT;
    loop {
        let lock = data::lock(folder)?;
        let mut stored = home.open(node)?.stored;
        if stored.register().map().epoch >= map.epoch {
            return Ok(());
        }
        if lock.is_some() {
            stored.update(|register| register.learn(map.clone()))??;
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "this node has not received map {}: stop it with `kodiak down`, then run this command again",
            map.epoch
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Takes the data directory of a node that must not be running.
pub fn lock_stopped(folder: &Path) -> Result<data::Lock> {
    data::lock(folder)?.context("the node is running: run `kodiak down` first")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_step_does_not_undo_the_moves_so_far() {
        let mut polls = [40, 90, 10, 0].into_iter();
        let mut shown = Vec::new();

        follow_moves(100, || Ok(polls.next().unwrap()), |done, total| shown.push((done, total))).unwrap();

        assert_eq!(shown, [(0, 100), (60, 100), (60, 150), (140, 150)]);
    }
}

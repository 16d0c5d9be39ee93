//! `kodiak device`: the devices of a node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use kodiak_cluster::disk::{Disks, Slot};
use kodiak_cluster::{Change, ClusterMap, Home};

use crate::commands::node::watch_hint;
use crate::data;
use crate::object_plane::{member, ring_files, standalone};
use crate::operator::Operator;
use crate::output::say;
use crate::serve;
use crate::settings::Settings;

const ADD: &str = "Example: kodiak device add d5 /disks/e --data /srv/kodiak
Run this on the node that has the device. Stop a standalone node first; restart a cluster member afterwards.
Data moves after the next start, and is served meanwhile.";
const REMOVE: &str = "Example: kodiak device remove d5 --data /srv/kodiak
Run this on the node that has the device. Once its data has been copied, restart the node to release it.
Stop a standalone node first. Unless the disk is missing, also drain the device with `kodiak ring`.";
const WEIGHT: &str = "Example: kodiak device set-weight d5 930 --node n2 --data /srv/kodiak
The default weight is the file system's size in GiB, divided among the devices that share it.";
const RESET: &str = "Example: kodiak device reset d5 --data /srv/kodiak
Deletes all data on the device, which is then backfilled from the other replicas. Stop the node first.";

/// How long a running node may take to store a map that the cluster has decided.
const MAP_TIMEOUT: Duration = Duration::from_secs(30);

/// See `kodiak device --help`.
#[derive(Subcommand, Debug)]
pub enum DeviceCommand {
    /// Add a device to this node.
    #[command(after_help = ADD)]
    Add(Add),
    /// Drain a device on this node and remove it from the rings.
    #[command(after_help = REMOVE)]
    Remove(Remove),
    /// Set a device's weight, which determines its share of the data.
    #[command(after_help = WEIGHT)]
    SetWeight(SetWeight),
    /// Erase a device on this node and initialize it as a new disk.
    #[command(after_help = RESET)]
    Reset(Named),
}

/// See [`DeviceCommand::Add`].
#[derive(Args, Debug)]
pub struct Add {
    /// Device name.
    name: String,
    /// Path to an empty directory.
    path: PathBuf,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// A device of this machine.
#[derive(Args, Debug)]
pub struct Named {
    /// Device name.
    name: String,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// See [`DeviceCommand::Remove`].
#[derive(Args, Debug)]
pub struct Remove {
    #[command(flatten)]
    device: Named,
    /// Remove a missing disk even if it holds the only copy of some data.
    #[arg(long)]
    force: bool,
}

/// See [`DeviceCommand::SetWeight`].
#[derive(Args, Debug)]
pub struct SetWeight {
    /// Device name.
    name: String,
    /// New weight, 0 to 1000000000. A weight of 0 drains the device.
    weight: f64,
    /// Node that has the device. Default: this node.
    #[arg(long)]
    node: Option<String>,
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

/// Runs the command.
pub fn run(command: DeviceCommand) -> Result<()> {
    match command {
        DeviceCommand::Add(arguments) => add(arguments),
        DeviceCommand::Remove(arguments) => remove(arguments),
        DeviceCommand::SetWeight(arguments) => set_weight(arguments),
        DeviceCommand::Reset(arguments) => reset(arguments),
    }
}

fn folder(data: Option<PathBuf>) -> PathBuf {
    data.unwrap_or_else(data::default_folder)
}

/// This machine's settings and the notes about its disks.
fn disks(folder: &Path) -> Result<(Settings, Disks)> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let home = settings.cluster.folder.as_ref();
    let home = Home::new(
        home.with_context(|| format!("the store in {} is not part of a cluster", folder.display()))?,
    );
    let cluster = home.open(&settings.cluster.node)?.stored.register().map().cluster;
    let disks = home.disks(cluster, &settings.cluster.node)?;
    Ok((settings, disks))
}

fn add(arguments: Add) -> Result<()> {
    let folder = folder(arguments.data);
    let slot = Slot { device: arguments.name, path: std::path::absolute(arguments.path)? };
    if let Some(settings) = standalone_settings(&folder)? {
        return add_to_standalone(&folder, &settings, &slot);
    }
    let (settings, mut disks) = disks(&folder)?;
    if !is_configured(&settings, &slot)? {
        // An interrupted command may have initialized the disk already.
        if !disks.holds(&slot) || slot.has_data() {
            disks.set_up(&slot)?;
        }
        add_to_configuration(&folder, &slot)?;
    }
    say!("Added {}. Restart the node to use it: kodiak down, kodiak up.", slot.device);
    Ok(())
}

/// Writes the configuration before the rings, because a node does not start if a ring names an unknown device.
fn add_to_standalone(folder: &Path, settings: &Settings, slot: &Slot) -> Result<()> {
    let _lock = lock_stopped(folder)?;
    let is_new = !is_configured(settings, slot)?;
    if is_new {
        slot.create_empty()?;
    }
    standalone::prepare_for_ring_change(settings)?;
    let rings = ring_files::with_device(settings, slot)?;
    if is_new {
        add_to_configuration(folder, slot)?;
    }
    // Initializes the disk, so that it counts as missing if it is not mounted at the next start.
    standalone::prepare_for_ring_change(&Settings::load(&folder.join(data::CONFIG))?)?;
    rings.iter().try_for_each(ring_files::RingFile::save)?;
    say!("Added {}. Data moves to it after `kodiak up`.", slot.device);
    say!("{}", watch_hint(folder));
    Ok(())
}

/// Whether the configuration has this very device. Fails if another one has its name or overlaps its folder.
fn is_configured(settings: &Settings, new: &Slot) -> Result<bool> {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path));
    let (name, path) = (&new.device, resolve(&new.path)?);
    for other in member::slots(settings) {
        let taken = resolve(&other.path)?;
        if other.device == *name {
            ensure!(taken == path, "this node already has a device {name}: choose another name");
            return Ok(true);
        }
        ensure!(
            !path.starts_with(&taken) && !taken.starts_with(&path),
            "{} overlaps device {} at {}: choose another directory",
            path.display(),
            other.device,
            taken.display()
        );
    }
    Ok(false)
}

fn remove(arguments: Remove) -> Result<()> {
    let Remove { device: Named { name, data }, force } = arguments;
    let folder = folder(data);
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    let Some(home) = &settings.cluster.folder else {
        let _lock = lock_stopped(&folder)?;
        standalone::remove(&settings, &name, force)?;
        remove_from_configuration(&folder, &name)?;
        say!("Removed {name}.");
        return Ok(());
    };
    let mut operator = Operator::open(&folder)?;
    operator.refresh()?;
    let node = operator.node.clone();
    if !force && has_failed(&operator, &name) {
        let placement = operator.map().placement(serve::key(&settings)?)?;
        ensure!(!standalone::has_single_copies(&placement), standalone::last_copy_error(&name));
    }
    let in_map = operator.map().member(&node).is_some_and(|own| own.devices.iter().any(|it| it.name == name));
    // A device that is only in the configuration was never started, or its removal was interrupted.
    if in_map || !settings.storage.devices.iter().any(|device| device.name == name) {
        operator.change(Change::RemoveDevice { node: node.clone(), device: name.clone() })?;
    }
    store_map(&folder, &Home::new(home), &node, operator.map())?;
    remove_from_configuration(&folder, &name)?;
    say!(
        "Map {}: removing {name}. Restart this node once the device's data has been copied.",
        operator.map().epoch
    );
    say!("{}", watch_hint(&folder));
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

fn set_weight(arguments: SetWeight) -> Result<()> {
    let weight = arguments.weight;
    ensure!((0.0..=1e9).contains(&weight), "weight must be 0 to 1000000000, got {weight}");
    let folder = folder(arguments.data);
    let mut operator = Operator::open(&folder)?;
    let node = arguments.node.unwrap_or_else(|| operator.node.clone());
    let device = arguments.name;
    operator.change(Change::SetWeight {
        node,
        device: device.clone(),
        weight: (weight * 1000.0).round() as u64,
    })?;
    say!("Map {}: {device} now has weight {weight}.", operator.map().epoch);
    say!("{}", watch_hint(&folder));
    Ok(())
}

fn reset(arguments: Named) -> Result<()> {
    let folder = folder(arguments.data);
    let lock = lock_stopped(&folder)?;
    if let Some(settings) = standalone_settings(&folder)? {
        standalone::reset(&settings, &arguments.name)?;
        say!("Initialized {}. The next start backfills it with what the other devices hold.", arguments.name);
        return Ok(());
    }
    let (settings, mut disks) = disks(&folder)?;
    let slot = member::slots(&settings).into_iter().find(|slot| slot.device == arguments.name);
    let slot = slot.with_context(|| format!("this node has no device {}", arguments.name))?;
    standalone::check_erasable(&settings, &slot)?;
    disks.reset(&slot)?;
    drop(lock);
    say!("Erased {}. It will be backfilled when the node starts.", slot.device);
    Ok(())
}

fn standalone_settings(folder: &Path) -> Result<Option<Settings>> {
    let settings = Settings::load(&folder.join(data::CONFIG))?;
    Ok(settings.cluster.folder.is_none().then_some(settings))
}

fn lock_stopped(folder: &Path) -> Result<data::Lock> {
    data::lock(folder)?.context("the node is running: run `kodiak down` first")
}

fn add_to_configuration(folder: &Path, slot: &Slot) -> Result<()> {
    let path = slot.path.to_str().with_context(|| format!("{} is not valid UTF-8", slot.path.display()))?;
    // A folder inside the data directory moves with it.
    let path =
        Path::new(path).strip_prefix(std::path::absolute(folder)?).map_or(path.into(), Path::to_string_lossy);
    edit(folder, |devices| {
        let mut table = toml_edit::Table::new();
        table.insert("name", toml_edit::value(slot.device.as_str()));
        table.insert("path", toml_edit::value(path.as_ref()));
        devices.push(table);
    })
}

fn remove_from_configuration(folder: &Path, name: &str) -> Result<()> {
    edit(folder, |devices| {
        devices.retain(|table| table.get("name").and_then(toml_edit::Item::as_str) != Some(name));
    })
}

/// Changes the list of devices in the configuration, and leaves the rest as a person wrote it.
fn edit(folder: &Path, change: impl FnOnce(&mut toml_edit::ArrayOfTables)) -> Result<()> {
    let path = folder.join(data::CONFIG);
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut document: toml_edit::DocumentMut = text.parse()?;
    let devices = &mut document.entry("storage").or_insert(toml_edit::table())["devices"];
    // A node without the storage role has an empty list, or none.
    let mut tables = std::mem::take(devices).into_array_of_tables().unwrap_or_default();
    change(&mut tables);
    let has_devices = !tables.is_empty();
    *devices = toml_edit::Item::ArrayOfTables(tables);
    crate::roles::follow_devices(&mut document, has_devices)?;
    data::write_secret(&path, document.to_string().as_bytes())
}

//! The devices of a standalone node: identity checks, addition, removal and reset.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use kodiak_cluster::disk::{DiskError, Disks, IDENTITY, Slot};
use kodiak_cluster::{DiskId, Home};
use kodiak_proxy::store::Placement;
use kodiak_ring::Ring;
use kodiak_storage_api::Clock;
use kodiak_storage_node::FailedDevice;

use crate::config::data;
use crate::config::data::OPENRC;
use crate::config::settings::Settings;
use crate::mirror;
use crate::object_plane::last_copy::{Departure, FORCE};
use crate::object_plane::{assignments, member, open, ring_files, verify};
use crate::placement;
use crate::placement::device_list;

/// The configured devices, and the list of which disk belongs in each.
struct Devices {
    slots: Vec<Slot>,
    disks: Disks,
    list: PathBuf,
}

impl Devices {
    fn load(settings: &Settings) -> Result<Devices> {
        let (store, list) = device_list(settings)?;
        let node = &settings.cluster.node;
        let disks = if is_writable(&list) {
            Disks::load(&list, store, node).context(
                "cannot read the list of disks. If the file is damaged, delete it: the next start lists the disks again",
            )?
        } else {
            Disks::in_memory(store, node)
        };
        Ok(Devices { slots: data::slots(settings), disks, list })
    }

    /// Like [`Devices::load`], and starts the list of a store that has data but no list.
    fn load_for_update(settings: &Settings) -> Result<Devices> {
        let mut devices = Devices::load(settings)?;
        devices.disks.forget_if_replaced(&devices.slots);
        // Release 54fd64a kept no list. Its credentials show that it has run, even if every disk is unmounted.
        let has_run =
            is_writable(&devices.list) && !devices.list.exists() && settings.state_file(OPENRC).exists();
        if (has_run || devices.slots.iter().any(Slot::has_data)) && devices.disks.devices().next().is_none() {
            devices.disks.expect(&devices.slots)?;
        }
        Ok(devices)
    }

    fn slot(&self, name: &str) -> Result<Slot> {
        let slot = self.slots.iter().find(|slot| slot.device == name);
        slot.cloned().with_context(|| format!("this node has no device {name}"))
    }

    /// Listed devices that the configuration no longer names.
    fn unconfigured(&self) -> Vec<String> {
        let is_configured = |name: &str| self.slots.iter().any(|slot| slot.device == name);
        self.disks.devices().filter(|name| !is_configured(name)).map(str::to_owned).collect()
    }
}

/// Whether the list of disks is absent. The operator deletes it to accept a disk that was restored from a backup.
pub fn is_list_deleted(settings: &Settings) -> Result<bool> {
    let (_, list) = device_list(settings)?;
    Ok(is_writable(&list) && !list.exists())
}

/// The list of disks, of a cluster member too.
pub fn disks(settings: &Settings) -> Result<Disks> {
    let (Some(home), node) = (&settings.cluster.folder, &settings.cluster.node) else {
        return Ok(Devices::load(settings)?.disks);
    };
    Ok(Home::new(home).disks(placement::stored_map(home, node)?.cluster, node)?)
}

/// Whether the file can be replaced. `kodiak run` may read its configuration from a read-only folder.
fn is_writable(file: &Path) -> bool {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    rustix::fs::access(folder, rustix::fs::Access::WRITE_OK).is_ok()
}

fn rings(placement: &Placement) -> impl Iterator<Item = &Ring> {
    let objects = placement.objects.iter().map(|policy| &policy.ring);
    [&placement.accounts, &placement.containers].into_iter().chain(objects)
}

/// Whether a device may hold the only copy of something.
pub fn has_single_copies(placement: &Placement) -> bool {
    rings(placement).any(|ring| ring.replicas() == 1)
}

/// Adds the way to keep a disk's data, since `kodiak device reset` may have no replica to backfill from.
fn explain(error: &DiskError, list: &Path) -> String {
    let holds_data = match error {
        DiskError::Past { .. } | DiskError::OtherDisk { .. } => true,
        DiskError::Missing { device, path } => Slot { device: device.clone(), path: path.clone() }.has_data(),
        _ => false,
    };
    let text = member::explain(error);
    if holds_data {
        format!(
            "{text}. Only if no other disk has newer data, delete {} and restart to accept this one",
            list.display()
        )
    } else {
        text
    }
}

fn failed(slot: &Slot, error: &DiskError, list: &Path) -> FailedDevice {
    member::failed_device(slot, &explain(error, list))
}

/// A device that is out because of its disk, of a cluster member too.
pub fn failed_device(settings: &Settings, slot: &Slot, error: &DiskError) -> Result<FailedDevice> {
    Ok(match settings.cluster.folder {
        Some(_) => member::failed_device(slot, &member::explain(error)),
        None => failed(slot, error, &device_list(settings)?.1),
    })
}

/// Verifies each disk's identity and records this start. Returns the devices that are missing, unreadable or wrong.
///
/// # Errors
/// When the data directory is older than a disk, or the configuration has dropped a device that was not drained.
pub fn check_devices(settings: &Settings) -> Result<Vec<FailedDevice>> {
    check_key_before_adoption(settings)?;
    let mut devices = Devices::load_for_update(settings)?;
    for name in devices.unconfigured() {
        check_unconfigured(settings, &name)?;
        devices.disks.unlist(&name)?;
    }
    let Devices { mut slots, mut disks, list } = devices;
    let (mut listed, mut excluded) = (Vec::new(), super::devices::probe::take_hung(&mut slots));
    super::devices::probe::require_unused(&slots)?;
    mirror::check_replacements(settings, &disks, &slots)?;
    for slot in slots {
        match disks.adopt(&slot) {
            Ok(()) => listed.push(slot),
            Err(error) => excluded.push(failed(&slot, &error, &list)),
        }
    }
    let opened = disks.open_matching(&listed).map_err(|error| anyhow!(explain(&error, &list)))?;
    excluded
        .extend(listed.iter().zip(opened).filter_map(|(slot, disk)| Some(failed(slot, &disk.err()?, &list))));
    Ok(excluded)
}

/// An identity file ties a disk to the placement key. Disks with data get their first ones only if the key fits that data.
fn check_key_before_adoption(settings: &Settings) -> Result<()> {
    let mut slots = data::slots(settings);
    if device_list(settings)?.1.exists() {
        return Ok(());
    }
    let mut excluded = super::devices::probe::take_hung(&mut slots);
    if slots.iter().any(|slot| slot.path.join(IDENTITY).exists()) || !slots.iter().any(Slot::has_data) {
        return Ok(());
    }

    let placement = placement::placement(settings)?;
    let empty = slots.iter().filter(|slot| !slot.has_data());
    excluded.extend(empty.map(|slot| member::failed_device(slot, "it is empty")));
    let node = open::open_node(settings, Arc::new(Clock::system(open::CLOCK)), &excluded)?;

    let check = verify::key::check_against_devices(&settings.cluster.placement_key, &placement, &node);
    let checked = crate::operator::runtime().and_then(|runtime| runtime.block_on(check));
    node.shutdown();
    checked
}

fn check_unconfigured(settings: &Settings, name: &str) -> Result<()> {
    ensure!(
        !has_single_copies(&placement::placement(settings)?),
        "device {name} is no longer in storage.devices, but may hold the only copy of some data. Add it back and \
         drain it, then run `kodiak device remove {name}`"
    );
    Ok(())
}

/// What [`check_devices`] would return or refuse. Changes nothing, and works while the node runs.
pub fn verify_devices(settings: &Settings) -> Result<Vec<FailedDevice>> {
    let mut devices = Devices::load(settings)?;
    devices.disks.forget_if_replaced(&devices.slots);
    devices.unconfigured().iter().try_for_each(|name| check_unconfigured(settings, name))?;
    let Devices { slots, disks, list } = devices;
    mirror::check_replacements(settings, &disks, &slots)?;
    let classify = |(slot, error): (&Slot, DiskError)| {
        ensure!(!error.stops_node(), explain(&error, &list));
        Ok(failed(slot, &error, &list))
    };
    slots.iter().filter_map(|slot| Some((slot, disks.problem(slot)?))).map(classify).collect()
}

/// The devices whose disks are missing, unreadable or wrong now. Works while the node runs.
pub fn inspect_devices(settings: &Settings) -> Result<Vec<FailedDevice>> {
    let Devices { slots, disks, list } = Devices::load(settings)?;
    Ok(slots.iter().filter_map(|slot| Some(failed(slot, &disks.problem(slot)?, &list))).collect())
}

/// Opens the stopped store once and requires all its disks. Each device then has a record of the partitions that it
/// holds, which release 54fd64a did not keep. Without it, new rings would not know what needs a backfill.
pub fn prepare_for_ring_change(settings: &Settings) -> Result<()> {
    if let Some(FailedDevice { name, reason }) = check_devices(settings)?.first() {
        bail!("device {name} is unavailable: {reason}. Mount, reset or remove it first");
    }
    open::offline(settings, async |_| Ok(()))
}

/// Lists the disks in `member` too, and returns their ids in the order of the configuration.
pub fn hand_over_disks(settings: &Settings, member: &mut Disks) -> Result<Vec<DiskId>> {
    let Devices { slots, mut disks, .. } = Devices::load(settings)?;
    slots.iter().try_for_each(|slot| disks.adopt(slot))?;
    let ids = disks.open(&slots)?;
    disks.hand_over(member)?;
    Ok(ids)
}

/// Erases a device and initializes it as a new disk. The node must be stopped.
pub fn reset(settings: &Settings, name: &str) -> Result<()> {
    let mut devices = Devices::load_for_update(settings)?;
    let slot = devices.slot(name)?;
    check_erasable(settings, &slot)?;
    devices.disks.reset(&slot)?;
    Ok(())
}

/// Refuses to erase a device, also of a cluster member, that may hold the only copy of some data.
pub fn check_erasable(settings: &Settings, slot: &Slot) -> Result<()> {
    const CONSENT: &str = "empty the directory or mount a new disk, then run this command again";
    if !slot.has_data() {
        return Ok(());
    }
    ensure!(
        !has_single_copies(&placement::placement(settings)?),
        "{} holds data, and this store keeps only one replica. To discard that data, {CONSENT}",
        slot.path.display()
    );
    Departure::of_device(&settings.cluster.node, &slot.device).check_from_command(settings, CONSENT)
}

/// Removes a device that is drained or whose disk is missing. The node must be stopped. With `force`, a missing disk
/// may hold the only copy of some data.
pub fn remove(settings: &Settings, name: &str, force: bool) -> Result<()> {
    let slot = Devices::load(settings)?.slot(name)?;
    let placement = placement::placement(settings)?;
    let failed = check_devices(settings)?;
    if failed.iter().any(|device| device.name == name) {
        if !force {
            Departure::of_device(&settings.cluster.node, name).check_from_command(settings, FORCE)?;
        }
        ring_files::without_device(settings, name)?.iter().try_for_each(ring_files::RingFile::save)?;
        return Ok(Devices::load(settings)?.disks.unlist(name)?);
    }
    ensure!(
        rings(&placement).all(|ring| ring.devices().all(|device| device.name != name)),
        "device {name} is still in a ring. Start the node and run this command again, which then drains it"
    );
    if (!force || has_single_copies(&placement)) && handoff_partitions(settings, &placement, &slot)? > 0 {
        bail!(
            "device {name} still holds data. Start the node and wait until `kodiak cluster status` shows no handoffs"
        );
    }
    Ok(Devices::load(settings)?.disks.unlist(name)?)
}

fn handoff_partitions(settings: &Settings, placement: &Placement, slot: &Slot) -> Result<u64> {
    let clock = Arc::new(Clock::system(open::CLOCK));
    let node = super::open::open_node(settings, clock, &check_devices(settings)?)?;
    let count = || {
        if let Some(failed) = node.failed_devices().iter().find(|failed| failed.name == slot.device) {
            bail!("cannot verify that device {} is empty: {}", failed.name, failed.reason);
        }
        ensure!(node.is_assigned(), "start and stop the node once before removing a device");
        assignments::adopt(&node, &settings.cluster.node, placement)?;
        let own = node.holdings()?.into_iter().filter(|holding| holding.device == slot.device);
        Ok(own.map(|holding| holding.for_others).sum())
    };
    let count = count();
    node.shutdown();
    count
}

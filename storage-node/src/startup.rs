//! Opening devices: at start-up, and again after an index has stopped accepting writes.

mod hang;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kodiak_storage_api::{Clock, Tree};
use parking_lot::Mutex;

use crate::engine::device::{Context, Device, Found, Lasting};
use crate::engine::devices::{Devices, Slot};
use crate::engine::disk::Disk;
use crate::engine::folder::Folder;
use crate::engine::health::Failure;
use crate::engine::index::{self, IndexMemory};
use crate::engine::recover::bad_sectors::{self, BadSectors};
use crate::engine::rows;
use crate::engine::writer::Shared;
use crate::node::{DeviceSettings, NodeSettings, OpenError};
use crate::parallel;

/// What start-up does with a device that cannot be opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// The node does not start.
    Refuse,
    /// The device is taken out.
    TakeOut,
}

/// What start-up found in the logs.
#[derive(Default)]
pub struct Started {
    /// Log records replayed.
    pub needles: u64,
    /// Damaged log records were skipped, so an object's record may be missing.
    pub damaged: bool,
}

/// Opens the devices of one node.
pub struct Opener {
    /// What every device needs.
    pub context: Context,
    /// Counts changes to the set of running devices. It is never locked during I/O.
    changes: Mutex<u64>,
}

impl Opener {
    /// An opener with an empty slot for each configured device.
    pub fn new(settings: NodeSettings, clock: Arc<Clock>) -> Opener {
        let memory = IndexMemory::new(settings.index_cache, settings.index_buffers);
        let devices = Arc::new(Devices::new(&settings.devices));
        Opener {
            context: Context { settings, index: Default::default(), memory, clock, devices },
            changes: Mutex::new(0),
        }
    }

    /// Opens every device that is not marked as out, replays its log and starts its writer. A disk that hangs
    /// counts as a failure, so the watchdog must be running.
    pub fn start(
        self: &Arc<Self>,
        disk: &Arc<dyn Disk>,
        on_failure: OnFailure,
    ) -> Result<Started, OpenError> {
        let slots: Vec<&Slot> = self.context.devices.slots().collect();
        index::provide_threads(slots.len());
        let mut failures = Failures { slots: &slots, on_failure, first: None };
        let mut folders = Vec::new();
        for (number, slot) in failures.slots.iter().enumerate().filter(|(_, slot)| slot.health.is_ok()) {
            match hang::open_folder(slot, disk.clone()) {
                Ok(folder) => folders.push((number, Arc::new(folder))),
                Err(error) => failures.add(number, error)?,
            }
        }
        let mut recovered = self.recover(&folders);
        // An index whose damage showed only during the replay is rebuilt by a second attempt.
        if folders.iter().any(|(_, folder)| hang::has_damaged_index(folder)) {
            drop(recovered);
            recovered = self.recover(&folders);
        }
        let mut started = Started::default();
        for ((number, folder), found) in folders.iter().zip(recovered) {
            let device = found.and_then(|found| {
                started.needles += found.replayed.needles;
                started.damaged |= found.replayed.damaged + found.replayed.lost > 0;
                let opener = self.clone();
                hang::unless_hung(std::slice::from_ref(folder), move || opener.start_found(found))?
            });
            match device {
                Ok(device) => failures.slots[*number].install(device),
                Err(error) => failures.add(*number, error)?,
            }
        }
        self.backfill_lost_listings();
        failures.finish().map(|()| started)
    }

    fn start_found(&self, found: Found) -> Result<Device, OpenError> {
        let lasting = found.lasting()?;
        let device = found.start(&self.context, lasting)?;
        // The start has gone on without it, and its writer would keep the index locked.
        if device.folder.health.failure() == Some(Failure::Out) {
            device.stop();
        }
        Ok(device)
    }

    fn recover(self: &Arc<Self>, folders: &[(usize, Arc<Folder>)]) -> Vec<Result<Found, OpenError>> {
        let mut found = parallel::map(folders, |(number, folder)| {
            let (opener, number, own) = (self.clone(), *number, folder.clone());
            hang::unless_hung(std::slice::from_ref(folder), move || opener.find(number, &own))?
        });
        let mut failures = hang::exchange_rows(folders, &mut found);
        let checked = found.into_iter().map(|found| {
            let found = found?;
            match failures.remove(&found.shared.number) {
                None => Ok(found),
                Some(error) => Err(OpenError::index(&found.shared.name, &error)),
            }
        });
        checked.collect()
    }

    fn find(&self, number: usize, folder: &Arc<Folder>) -> Result<Found, OpenError> {
        *folder.health.bad_sectors.lock() = BadSectors::default();
        let mut found = catch_unwind(AssertUnwindSafe(|| Found::open(number, folder, &self.context)))
            .unwrap_or_else(|_| Err(OpenError::index(&folder.name, &"panic during open")))?;

        let skipped = bad_sectors::confirm(&found.shared, folder);
        found.replayed.lost += skipped.map_err(|error| OpenError::index(&folder.name, &error))?;
        Ok(found)
    }

    /// A device serves no listings while it waits for entries in another device's log. If that log has a bad sector, it
    /// would wait for ever, so it gets them by backfill instead. After an error it keeps waiting.
    fn backfill_lost_listings(&self) {
        let devices: Vec<_> = self.context.devices.slots().filter_map(Slot::responsive).collect();
        for source in &devices {
            let number = source.shared.number;
            for target in &devices {
                if target.shared.sources.awaits(number)
                    && bad_sectors::is_replicated(&target.shared)
                    && bad_sectors::confirm(&source.shared, &source.folder).is_ok_and(|count| count > 0)
                    && target.held.doubt_tree(Tree::Containers).is_ok()
                {
                    tracing::error!(
                        device = target.shared.name,
                        source = source.shared.name,
                        "listing entries in another device's log were lost: the containers need backfill"
                    );
                    target.shared.sources.replayed(number);
                }
            }
        }
    }

    /// Opens a device again while the others keep serving. Its old index must be closed.
    pub fn reopen(&self, slot: &Slot, lasting: Lasting) -> Result<(), OpenError> {
        let found = self.find(slot.index.0.into(), &lasting.folder)?;
        self.join(slot, found, lasting)?;
        slot.health.reopened();
        Ok(())
    }

    /// Gives a device a new, staged slot, and retires the one that had its name.
    pub fn add_slot(&self, settings: &DeviceSettings) -> Result<&Slot, OpenError> {
        let (mut changes, devices) = (self.changes.lock(), &self.context.devices);
        *changes += 1;
        let old = devices.named(&settings.name);
        let full = || OpenError::index(&settings.name, &"too many devices were attached: restart the node");
        let slot = devices.push(settings, true).ok_or_else(full)?;
        old.inspect(|old| old.is_retired.store(true, Ordering::Release));
        let has_thread =
            |slot: &&Slot| !slot.is_retired.load(Ordering::Acquire) || slot.health.deadline.is_hung();
        index::provide_threads(devices.numbered().filter(has_thread).count());
        Ok(slot)
    }

    /// Opens the device of a new slot while the others keep serving.
    pub fn open_slot(&self, slot: &Slot, disk: Arc<dyn Disk>) -> Result<(), OpenError> {
        let folder = Arc::new(Folder::open(&slot.settings, disk, slot.health.clone())?);
        let found = self.find(slot.index.0.into(), &folder)?;
        let lasting = found.lasting()?;
        self.join(slot, found, lasting)
    }

    fn join(&self, slot: &Slot, found: Found, lasting: Lasting) -> Result<(), OpenError> {
        let device = found.start(&self.context, lasting)?;
        self.catch_up(Some(&device.shared.clone()), || slot.install(device))?;
        self.backfill_lost_listings();
        Ok(())
    }

    /// Tells the running devices of those that came or went. Then `admit` puts the device `own` into service.
    /// The work is repeated if the devices change meanwhile.
    pub fn catch_up(&self, own: Option<&Shared>, admit: impl FnOnce()) -> Result<(), OpenError> {
        loop {
            let seen = *self.changes.lock();
            self.exchange(own)?;
            let mut changes = self.changes.lock();
            if *changes == seen {
                *changes += 1;
                admit();
                return Ok(());
            }
        }
    }

    /// Replays listing entries between the running devices and one more. Fails if that one cannot store them.
    fn exchange(&self, own: Option<&Shared>) -> Result<(), OpenError> {
        let devices = &self.context.devices;
        let others: Vec<_> = devices.slots().filter_map(Slot::responsive).collect();
        let all: Vec<&Shared> = others.iter().map(|other| &*other.shared).chain(own).collect();
        all.iter().for_each(|shared| shared.sources.follow(|| devices.names()));
        let mut failures = rows::exchange(&all);
        let failure = own.and_then(|own| Some(OpenError::index(&own.name, &failures.remove(&own.number)?)));
        failure.map_or(Ok(()), Err)
    }
}

/// The devices that failed to open.
struct Failures<'a> {
    slots: &'a [&'a Slot],
    on_failure: OnFailure,
    first: Option<OpenError>,
}

impl Failures<'_> {
    /// Takes a device out, or returns the error if the node must not start.
    fn add(&mut self, number: usize, error: OpenError) -> Result<(), OpenError> {
        let cause = match &error {
            OpenError::InUse { .. } => return Err(error),
            _ if self.on_failure == OnFailure::Refuse => return Err(error),
            OpenError::Io { source, .. } => source.to_string(),
            OpenError::Index { message, .. } => message.clone(),
        };
        let reason = match self.slots[number].health.deadline.is_hung() {
            true => hang::REASON.to_owned(),
            false => format!("cannot be opened ({cause}). {}", crate::engine::advice_for(&cause)),
        };
        self.slots[number].health.fail(Failure::Out, reason);
        self.first.get_or_insert(error);
        Ok(())
    }

    /// Fails if devices are configured and none is usable.
    fn finish(self) -> Result<(), OpenError> {
        let none_usable = self.slots.iter().all(|slot| slot.device().is_none());
        let Some(slot) = self.slots.first().filter(|_| none_usable) else { return Ok(()) };

        let mut reasons = vec![slot.health.reason().unwrap_or_default()];
        for other in &self.slots[1..] {
            reasons.extend(
                other.health.reason().map(|reason| format!("device {}: {reason}", other.settings.name)),
            );
        }
        Err(self.first.unwrap_or_else(|| OpenError::Io {
            device: slot.settings.name.clone(),
            source: std::io::Error::other(reasons.join("\n")),
        }))
    }
}

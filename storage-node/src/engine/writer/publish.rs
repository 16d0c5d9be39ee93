//! Applies a synced group to the index and the listings, and responds to its requests.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use kodiak_storage_api::{
    DeviceIndex, DirectoryInfo, DirectoryKey, ItemKey, NodeError, ObjectWrite, Row, RowTarget,
};

use super::{Guards, Shared, Writer};
use crate::account_container::directories::{Directories, Fence};
use crate::engine::apply::NewVersion;
use crate::engine::compact;
use crate::engine::deadline::Deadline;
use crate::engine::devices::Slot;
use crate::engine::group::Item;
use crate::engine::index::{WriteBatch, without_waiting};
use crate::replica::forget;

impl Writer {
    /// Shows the group in the index, then in the listings, then to those who wait. Returns whether the index took it.
    pub(super) fn apply(&mut self, mut guards: Guards<'_>) -> bool {
        let mut batch = WriteBatch::default();
        let items: Vec<Item> = std::mem::take(&mut self.group.items);
        let mut errors: Vec<Option<NodeError>> = Vec::with_capacity(items.len());
        for item in &items {
            errors.push(prepare(&self.shared, item, &mut batch).err());
        }
        if self.group.metadata > 0 {
            let applier = &self.shared.applier;
            applier.count_metadata(&mut batch, self.tail.position().0, self.group.metadata);
            // A copy turns no other record into garbage.
            if !self.group.moves {
                applier.new_metadata.fetch_add(self.group.metadata, Ordering::Relaxed);
            }
        }
        if let Err(error) = self.shared.applier.index.write(batch) {
            self.shared.health.stall(&error);
            items.into_iter().for_each(|item| item.fail(error.clone()));
            self.group.stored.drain(..).for_each(|(_, done)| drop(done.send(Err(error.clone()))));
            return false;
        }
        let infos = self.apply_directories(&items, &mut guards);
        drop(guards);
        for item in &items {
            if let Item::Object { write, old, .. } = item {
                self.votes.accepted(&write.key, old.map(|old| old.stamp), write.stamp);
            }
        }
        self.apply_rows(&items, &mut errors);
        self.queue_rows(&items, &mut errors);
        self.answer_stored();
        for ((item, error), info) in items.into_iter().zip(errors).zip(infos) {
            answer(item, error, info);
        }
        true
    }

    /// A version that came twice: its row may have been refused the first time.
    pub(super) fn answer_stored(&mut self) {
        for (write, done) in std::mem::take(&mut self.group.stored) {
            let row = write.version.row(&write.path, write.key.policy, write.stamp.ballot);
            let put = write.row.map_or(Ok(()), |target| self.put_rows(target, std::iter::once(&row)));
            drop(done.send(put));
        }
    }

    /// Puts the listing entries of objects in this device's log into their container, on any device of the node.
    /// If that device fails, the objects are stored all the same. [`NodeError::NoVote`] tells the coordinator so,
    /// and it sends the entries to the container's replicas itself.
    fn put_rows<'r>(
        &self,
        target: RowTarget,
        rows: impl Iterator<Item = &'r Row> + Clone,
    ) -> Result<(), NodeError> {
        if usize::from(target.device.0) == self.shared.number {
            return self.shared.directories.put_rows(&target.directory, rows, Fence::Up);
        }
        let device = self.node.slot(target.device).ok().and_then(Slot::writable).ok_or(NodeError::NoVote)?;
        let (other, source) = (&device.shared, self.shared.number);
        // This thread must not wait for the other device's disk, which may hang.
        let put = match without_waiting(|| {
            other.directories.put_rows(&target.directory, rows.clone(), Fence::Up)
        }) {
            Ok(()) if other.sources.received_in_memory(source) => Ok(()),
            Ok(()) | Err(NodeError::Overloaded) => {
                let (shared, rows) = (other.clone(), rows.cloned().collect::<Vec<Row>>());
                other.health.detached_until(Deadline::is_slow, move || {
                    shared.directories.put_rows(&target.directory, rows.iter(), Fence::Up)?;
                    shared.sources.received(source).map_err(|_| NodeError::NoVote)
                })
            }
            Err(error) => Err(error),
        };
        match put {
            Ok(()) => Ok(()),
            Err(error @ (NodeError::NoDirectory | NodeError::Moved)) => Err(error),
            Err(_) => Err(NodeError::NoVote),
        }
    }

    /// Puts rows together, and one by one if not all were taken, to tell whose fault it is.
    fn put_each(&self, target: RowTarget, rows: &[(usize, Row)], errors: &mut [Option<NodeError>]) {
        if self.put_rows(target, rows.iter().map(|(_, row)| row)).is_ok() {
            return;
        }
        for (i, row) in rows {
            if let Err(error) = self.put_rows(target, std::iter::once(row)) {
                errors[*i] = Some(error);
            }
        }
    }

    fn apply_directories(
        &self,
        items: &[Item],
        guards: &mut Guards<'_>,
    ) -> Vec<Option<Result<DirectoryInfo, NodeError>>> {
        let directories = &self.shared.directories;
        let put = |item: &Item| {
            let Item::Directory { key, checked, location, .. } = item else {
                forget_directories(directories, item, guards);
                return None;
            };
            let guard = guards.get_mut(&directories.shard_of(key))?;
            Some(directories.put(guard, key, checked.directory.clone(), *location))
        };
        items.iter().map(put).collect()
    }

    /// Notes which versions have no row on this node: whoever writes them may die before a listing has it. What was
    /// learned is in its listing, or on its way there from where it was written.
    fn queue_rows(&self, items: &[Item], errors: &mut [Option<NodeError>]) {
        let applier = &self.shared.applier;
        let mut batch = WriteBatch::default();
        for (item, error) in items.iter().zip(errors.iter_mut()) {
            match item {
                Item::Object { write, learned: false, .. }
                    if write.row.is_none()
                        || matches!(
                            error,
                            Some(NodeError::NoDirectory | NodeError::Moved | NodeError::NoVote)
                        ) =>
                {
                    applier.queue_row(&mut batch, &write.key, &write.path, write.stamp.ballot);
                }
                Item::Rows { key, rows, fence, .. } if *fence != Fence::Up && error.is_none() => {
                    *error = self.queue_copied(&mut batch, key, rows, *fence).err();
                }
                _ => {}
            }
        }
        if !batch.is_empty()
            && let Err(failure) = applier.index.write(batch)
        {
            errors.iter_mut().for_each(|error| *error = Some(failure.clone()));
        }
    }

    /// Rows that came from another replica are looked at. An account's may be older than its time says, for its writer's
    /// clock was ahead; a container's may be of a write that never took effect, if no majority has it.
    fn queue_copied(
        &self,
        batch: &mut WriteBatch,
        key: &DirectoryKey,
        rows: &[Row],
        fence: Fence,
    ) -> Result<(), NodeError> {
        let Some(stored) = self.shared.directories.stored(key)? else { return Ok(()) };
        let (applier, now) = (&self.shared.applier, self.shared.clock.now());
        for row in rows {
            if stored.directory.name.contains('/') {
                if fence == Fence::Down {
                    applier.queue_copied(batch, &stored.directory, row, now);
                }
            } else {
                let path = format!("{}/{}", stored.directory.name, row.name);
                applier.queue_container(batch, path, row.timestamp);
            }
        }
        Ok(())
    }

    fn apply_rows(&self, items: &[Item], errors: &mut [Option<NodeError>]) {
        let mut targets: HashMap<(DeviceIndex, DirectoryKey), Vec<(usize, Row)>> = HashMap::new();
        for (i, item) in items.iter().enumerate() {
            match item {
                Item::Object { write, .. } => {
                    // A version that the index did not take must not be reported as stored.
                    let Some(target) = write.row.filter(|_| errors[i].is_none()) else { continue };
                    let rows = targets.entry((target.device, target.directory)).or_default();
                    rows.push((i, write.version.row(&write.path, write.key.policy, write.stamp.ballot)));
                }
                Item::Rows { key, rows, fence, .. } => {
                    if let Err(error) = self.shared.directories.put_rows(key, rows.iter(), *fence) {
                        errors[i] = Some(error);
                    }
                }
                Item::Forget { forgotten, .. } => {
                    if let Err(error) = forget::rows(&self.shared, forgotten, false) {
                        errors[i] = Some(error);
                    }
                }
                _ => {}
            }
        }
        for ((device, directory), rows) in targets {
            self.put_each(RowTarget { directory, device }, &rows, errors);
        }
    }
}

fn forget_directories(directories: &Directories, item: &Item, guards: &mut Guards<'_>) {
    let Item::Forget { forgotten, .. } = item else { return };
    for item in &forgotten.items {
        let ItemKey::Directory(key) = &item.key else { continue };
        let Some(guard) = guards.get_mut(&directories.shard_of(key)) else { continue };
        if let Err(error) = directories.forget(guard, key) {
            tracing::error!(%error, "failed to remove a relocated account or container replica");
        }
    }
}

/// Puts what an item changes in the index into the batch.
fn prepare(shared: &Shared, item: &Item, batch: &mut WriteBatch) -> Result<(), NodeError> {
    let applier = &shared.applier;
    match item {
        Item::Object { write, location, old, .. } => {
            let ObjectWrite { key, path, version, stamp, .. } = &**write;
            let (stamp, location, old) = (*stamp, *location, *old);
            applier.put_object(batch, &NewVersion { key, path, version, stamp, location, old })
        }
        Item::Block { key, location, old, .. } => {
            applier.put_block(batch, key, *location, *old);
            Ok(())
        }
        Item::DeleteBlocks { keys, .. } => applier.delete_blocks(batch, keys),
        Item::Move { moved, location, .. } => compact::apply_move(shared, moved, *location, batch),
        Item::Forget { forgotten, .. } => forget::objects_and_blocks(shared, forgotten, batch),
        Item::Quarantine { damage, .. } => damage.apply(shared, batch),
        // Directories go in under their guards, rows under theirs.
        Item::Directory { .. } | Item::Rows { .. } => Ok(()),
    }
}

fn answer(item: Item, error: Option<NodeError>, info: Option<Result<DirectoryInfo, NodeError>>) {
    if let Some(error) = error {
        return item.fail(error);
    }
    match item {
        Item::Directory { done, checked, .. } => {
            let info = info.unwrap_or(Err(NodeError::NoDirectory));
            drop(done.send(info.map(|info| (info, checked.created))));
        }
        Item::Forget { forgotten, done } => drop(done.send(Ok(forgotten.items.len()))),
        Item::Object { done, .. }
        | Item::Block { done, .. }
        | Item::DeleteBlocks { done, .. }
        | Item::Rows { done, .. }
        | Item::Move { done, .. }
        | Item::Quarantine { done, .. } => drop(done.send(Ok(()))),
    }
}

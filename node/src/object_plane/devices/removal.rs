//! Drains a device, and closes it when it holds nothing.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use kodiak_storage_api::StorageNode;

use super::{Current, Devices, blocking, configuration};
use crate::object_plane::{readiness, ring_files, standalone};

impl Devices<'_> {
    /// Takes the next step. A member's device is closed later, by [`Devices::release_drained`].
    pub(super) async fn remove(
        &self,
        current: &mut Current,
        folder: PathBuf,
        name: String,
        force: bool,
    ) -> Result<usize> {
        if self.member.is_some() {
            current.settings.storage.devices.retain(|device| device.name != name);
            current.unregistered.retain(|device| device.name != name);
            self.inventory.lock().leaving.push(name);
            return Ok(0);
        }
        if self.has_failed(&name) {
            if !force {
                self.check_last_copy(current, &name).await?;
            }
        } else if let waiting @ 1.. = self.drain(current, &name).await? {
            return Ok(waiting);
        } else if let Some(device) =
            self.node.device(&name).filter(|_| !force && standalone::has_single_copies(&current.placement))
        {
            let damaged = self.node.quarantined(device, std::time::Duration::ZERO).await?;
            ensure!(
                damaged == 0,
                "device {name} is drained, but for {damaged} damaged items that have no other copy. List the objects with \
                 `kodiak check`, then give them up with `kodiak device remove {name} --force`"
            );
        }
        let [removed, unlisted] = [name.clone(), name.clone()];
        self.change_rings(current, move |settings| ring_files::without_device(settings, &removed)).await?;
        current
            .with(move |settings| {
                standalone::disks(settings)?.unlist(&unlisted)?;
                configuration::remove(&folder, &unlisted)
            })
            .await?;
        current.settings.storage.devices.retain(|device| device.name != name);
        self.detach(name).await.map(|()| 0)
    }

    /// Returns the partitions that still have to move.
    async fn drain(&self, current: &mut Current, name: &str) -> Result<usize> {
        loop {
            let stalled = self.node.stalled_devices();
            let waiting = match stalled.first() {
                None => self.handoffs(name).await? + self.backfilling()?,
                Some(_) if stalled.iter().any(|it| it == name) => self.backfilling()?,
                Some(other) => bail!(self.inventory.lock().stalled_error(other)),
            };
            if waiting > 0 {
                return Ok(waiting);
            }
            let drained = name.to_owned();
            if !self.begin_step(current, move |settings| ring_files::drained(settings, &drained)).await? {
                return self.handoffs(name).await;
            }
        }
    }

    /// The partitions that a device holds although the rings place them elsewhere. Fails if it cannot tell.
    async fn handoffs(&self, name: &str) -> Result<usize> {
        let node = self.node.clone();
        let mut holdings = blocking(move || Ok(node.holdings()?)).await?;
        holdings.retain(|holding| holding.device == name);
        ensure!(!holdings.is_empty(), "this node has no working device {name}");
        Ok(holdings.iter().map(|holding| holding.for_others as usize).sum())
    }

    /// Closes a member's removed devices that have failed or are empty.
    pub(super) async fn release_drained(&self) -> Result<()> {
        let (leaving, map) = (self.inventory.lock().leaving.clone(), self.store.current_map());
        for name in leaving {
            let index = self.node.device(&name);
            let mut placed = map.trees().into_iter().flat_map(|tree| map.devices(tree).into_iter().flatten());
            let is_placed =
                index.is_some_and(|index| placed.any(|replica| readiness::is_local(replica, index)));
            if !is_placed && (index.is_none() || self.has_failed(&name) || self.handoffs(&name).await? == 0) {
                self.detach(name.clone()).await?;
                self.inventory.lock().leaving.retain(|other| *other != name);
            }
        }
        Ok(())
    }

    async fn detach(&self, name: String) -> Result<()> {
        let (node, detached) = (self.node.clone(), name.clone());
        blocking(move || Ok(node.detach(&detached)?)).await?;
        tracing::info!(device = name, "device removed: its disk can be unmounted");
        self.inventory.lock().file_systems.remove(&name);
        self.inventory.lock().locations.remove(&name);
        self.inventory.lock().removed.push(name);
        self.save_mirror().await
    }
}

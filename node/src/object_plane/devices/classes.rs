//! Changes the device classes of a running standalone node, and moves its data one replica at a time.

use anyhow::{Result, bail, ensure};
use kodiak_cluster::change::ClassChange;
use kodiak_ring::Ring;

use super::{Current, Devices};
use crate::config::running::ring_digest;
use crate::config::settings::Settings;
use crate::object_plane::ring_files::{self, RingFile};

impl Current {
    fn outside_class(&self) -> usize {
        self.placement.rings().map(Ring::outside_class).sum()
    }
}

impl Devices<'_> {
    /// Returns the number of partitions that still have to move.
    pub(super) async fn set_classes(&self, current: &mut Current, change: ClassChange) -> Result<usize> {
        ensure!(self.member.is_none(), "this node is a cluster member");
        // Fails while a device is out.
        self.backfilling()?;
        self.edit_rings(current, move |position, file| file.set_classes(position, &change)).await?;
        self.step(current).await
    }

    /// Continues a move without its command, also after a restart.
    pub(super) async fn resume_class_move(&self, current: &mut Current) -> Result<()> {
        if self.member.is_some() || current.outside_class() == 0 {
            return Ok(());
        }
        let rings = current.with(|settings| Ok(ring_digest(settings))).await?;
        ensure!(rings == self.inventory.lock().rings, "the ring files have changed");
        self.step(current).await.map(drop)
    }

    async fn step(&self, current: &mut Current) -> Result<usize> {
        // Read once: a device that stalled or recovered between two readings could pass for complete.
        let full = self.node.stalled_devices();
        let is_filling =
            self.node.status().iter().any(|it| it.failed || it.missing > 0 && !full.contains(&it.name));
        let first_full = full.first().cloned();
        if is_filling || self.edit_rings(current, move |_, file| file.step(&full)).await? {
            return Ok((self.backfilling()? + current.outside_class()).max(1));
        }
        if let Some(name) = first_full {
            bail!(self.inventory.lock().stalled_error(&name));
        }
        ensure!(
            current.outside_class() == 0,
            "some replicas cannot move to their class. Add devices of that class"
        );
        Ok(0)
    }

    /// Saves and applies the rings for which `edit` returns true. Returns whether there were any.
    async fn edit_rings(
        &self,
        current: &mut Current,
        edit: impl Fn(usize, &mut RingFile) -> Result<bool> + Send + 'static,
    ) -> Result<bool> {
        let edit_all = move |settings: &Settings| {
            let mut changed = Vec::new();
            for (position, mut file) in ring_files::load(settings)?.into_iter().enumerate() {
                if edit(position, &mut file)? {
                    changed.push(file);
                }
            }
            Ok(changed)
        };
        let changed = current.with(edit_all).await?;
        Ok(!changed.is_empty() && self.change_rings(current, |_| Ok(changed)).await?)
    }
}

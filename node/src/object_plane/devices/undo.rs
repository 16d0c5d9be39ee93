//! Takes back the unfinished step of a raise or a drain on a standalone node.
//!
//! "Taking back a step" in docs/design/rings.md argues why no acknowledged write is missed afterwards.

mod last_step;
mod votes;

use std::time::Duration;

use anyhow::{Result, ensure};
use kodiak_adapters::fenced;
use kodiak_storage_api::{Holding, Placement};

use super::{Current, Devices, blocking};
use crate::config::settings::Settings;
use crate::object_plane::assignments;
use crate::object_plane::ring_files::RingFile;
pub(super) use last_step::LastStep;

const NOTHING: &str = "there is no unfinished raise of replicas or removal of a device to take back";

impl Devices<'_> {
    /// Like [`Devices::change_rings`], for a step that can be taken back until its backfill has ended.
    pub(super) async fn begin_step(
        &self,
        current: &mut Current,
        step: impl FnOnce(&Settings) -> Result<Vec<RingFile>> + Send + 'static,
    ) -> Result<bool> {
        let recorded = |settings: &Settings| {
            let changed = step(settings)?;
            if !changed.is_empty() {
                LastStep::record(settings, &changed)?;
            }
            Ok(changed)
        };
        self.change_rings(current, recorded).await
    }

    /// A finished step is protection that the data has, so it can no longer be taken back.
    pub(super) async fn forget_finished_step(&self, current: &Current) -> Result<()> {
        let can_undo = self.inventory.lock().can_undo;
        if can_undo && self.node.status().iter().all(|it| !it.failed && it.missing == 0) {
            current.with(LastStep::forget).await?;
            self.inventory.lock().can_undo = false;
        }
        Ok(())
    }

    pub(super) async fn undo(&self, current: &mut Current) -> Result<()> {
        ensure!(self.member.is_none(), "this node is a cluster member");
        self.forget_finished_step(current).await?;
        let files = current.with(LastStep::previous_rings).await?;
        ensure!(!files.is_empty(), NOTHING);
        self.check_undamaged().await?;

        let mut previous = current.placement.clone();
        let policies = previous.objects.iter_mut().map(|policy| &mut policy.ring);
        let rings = [&mut previous.accounts, &mut previous.containers].into_iter().chain(policies);
        for (position, ring) in rings.enumerate() {
            if let Some(file) = files.get(&position) {
                *ring = file.ring.ring()?;
            }
        }

        // The devices come before the files. A start with the old files then only begins the step again.
        self.switch_back(current, &previous).await?;
        current.placement = previous;
        self.change_rings(current, |_| Ok(files.into_values().collect())).await?;
        current.with(LastStep::forget).await
    }

    /// A digest leaves out damaged items, so it could hide that a replica lacks a write.
    async fn check_undamaged(&self) -> Result<()> {
        // Fails while a device is out.
        self.backfilling()?;
        for device in self.node.local_devices() {
            let damaged = self.node.quarantined(device.index, Duration::ZERO).await?;
            ensure!(
                damaged == 0,
                "device {} has {damaged} damaged items. Wait for their repair, or delete the objects that \
                 `kodiak check` lists",
                device.name
            );
        }
        Ok(())
    }

    /// No call runs between the comparison of the replicas and the change of the rings.
    async fn switch_back(&self, current: &Current, previous: &Placement) -> Result<()> {
        let node = self.node;
        let name = &current.settings.cluster.node;
        let epoch = self.gate.epoch() + 1;
        let adopt = |holdings: &[Holding]| {
            // A device lacks a partition that it has lost and regained.
            let proven = votes::Proven::of(&current.placement, previous, holdings);
            for device in node.local_devices() {
                let mut kept = previous.assignments(name, &device.name, |_| true);
                kept.iter_mut().for_each(|assignment| proven.restrict(&device.name, assignment));
                node.adopt(device.index, &kept)?;
            }
            // A device that has failed since the comparison may not have recorded that.
            self.backfilling()?;

            assignments::adopt(node, name, previous)?;
            anyhow::Ok(
                self.store.set_placement(previous.clone(), &fenced::nodes(name, node, self.gate, epoch))?,
            )
        };
        let switch = async || {
            let own = node.clone();
            let holdings = blocking(move || Ok(own.holdings()?)).await?;
            // After a failure the present rings stay in force, and each device must again know what it lacks of them.
            adopt(&holdings)
                .or_else(|error| assignments::adopt(node, name, &current.placement).and(Err(error)))
        };
        self.gate.adopt(epoch, switch).await
    }
}

//! Warns of a new device that is too small for its share of the data.
//!
//! It is not refused, because a new device is the cure for a full store, and even a small one can help.

use std::path::Path;

use anyhow::{Context, Result};
use bytesize::ByteSize;
use kodiak_cluster::disk::Slot;
use kodiak_cluster::{Change, DiskId, MemberDevice};
use kodiak_storage_api::Placement;

use super::Review;
use crate::disks;
use crate::output::complain;
use crate::review::forecast;

/// Prints a warning for each of this node's `new` devices whose share may not fit. Blocks.
pub fn warn_if_too_small(folder: &Path, new: &[Slot]) {
    if new.is_empty() {
        return;
    }
    // Without an estimate, such as on a stopped node, there is nothing to say.
    let warnings = Review::gather(folder).and_then(|mut review| review.too_small(new));
    for warning in warnings.unwrap_or_default() {
        complain(format_args!("Warning: {warning}"));
    }
}

impl Review {
    fn too_small(&mut self, new: &[Slot]) -> Result<Vec<String>> {
        // The forecast reads the size of every disk, and a failed one could hang.
        self.check_devices_work()?;
        let after = self.forecast_with(new)?;
        let incoming = self.incoming(&after);

        let warning = |Slot { device, .. }: &Slot| {
            let share = *incoming.get(&(self.settings.cluster.node.clone(), device.clone()))?;
            let capacity = disks::capacity(new, device, self.settings.storage.reserve);
            (share > capacity).then(|| {
                format!(
                    "device {device} is too small for its share of the data. It would receive about {}, and holds {}. \
                     Use a larger disk, or add more disks to this node",
                    ByteSize(share),
                    ByteSize(capacity)
                )
            })
        };
        Ok(new.iter().filter_map(warning).collect())
    }

    fn forecast_with(&mut self, new: &[Slot]) -> Result<Placement> {
        let name = self.settings.cluster.node.clone();
        let Some(map) = &self.map else {
            return forecast::after_addition(&self.settings, new.first().context("there is no new device")?);
        };
        let address = map.member(&name).context("this node is not a member")?.address;

        // The default weight, in thousandths of a GiB.
        let device = |slot: &Slot| MemberDevice {
            name: slot.device.clone(),
            disk: DiskId([0; 16]),
            weight: (disks::size(new, &slot.device).saturating_mul(1000) >> 30).max(1),
        };
        self.assume(&Change::Present { name, address, devices: new.iter().map(device).collect() })?;
        self.forecast_settled()
    }
}

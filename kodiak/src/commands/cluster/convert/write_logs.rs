//! A standalone node may hold a volume's flushed writes in a local log only. Other members would serve the volume
//! without them, so the store must be able to take them before the node gets peers.

use std::io;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kodiak_node::config::data;
use kodiak_node::config::settings::Settings;

/// Fails if there are write logs, and a device may be too full for them.
pub(super) fn ensure_they_fit(settings: &Settings) -> Result<()> {
    let Some(folder) = settings.volume.as_ref().map(|volume| &volume.exports).filter(|it| it.exists()) else {
        return Ok(());
    };
    let logged = logged_bytes(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    if logged == 0 {
        return Ok(());
    }

    for slot in data::slots(settings) {
        // The conversion reports a missing disk later.
        let Ok(space) = rustix::fs::statvfs(&slot.path) else { continue };
        // The default reserve depends on the index, which is closed. This is a generous estimate.
        let reserve = settings
            .storage
            .reserve
            .unwrap_or((space.f_blocks * space.f_frsize / 10).clamp(32 << 20, 3 << 30));
        ensure!(
            space.f_bavail * space.f_frsize > reserve.saturating_add(logged),
            "{} MiB of volume writes are only in {}, and device {} is too full for them. Start the node, delete \
             objects or add a disk, and convert it a minute later",
            logged.div_ceil(1 << 20),
            folder.display(),
            slot.device
        );
    }
    Ok(())
}

fn logged_bytes(folder: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "unflushed") {
            bytes += entry.metadata()?.len();
        }
    }
    Ok(bytes)
}

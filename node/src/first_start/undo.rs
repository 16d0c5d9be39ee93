//! Removes what a failed first start has created, so that the next start is a first start again.
//!
//! A file is removed only if all of these hold:
//!
//! - It did not exist when the start began.
//! - It has a name that Kodiak uses, or is on a device that carries this store's ID.
//! - The node has not accepted a client. A marker file says so, because `kodiak up -d` serves in another process.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use kodiak_cluster::disk::{IDENTITY, Identity, Slot};

use super::{Shape, check_unused};
use crate::config::data::{self, CONFIG};
use crate::config::settings::Settings;
use crate::control_plane::binding::history;
use crate::disks::locations;
use crate::operator;
use crate::placement;

/// Exists from the beginning of a first start until the node accepts clients.
pub(crate) const MARKER: &str = "first-start";
/// What a start creates in the data directory, besides its devices, its lock and its log.
const NAMES: [&str; 8] =
    [CONFIG, data::PLACEMENT_KEY, data::IDENTITY_KEY, "rings", "tls", "openrc", "clouds.yaml", "database.id"];
const PREFIXES: [&str; 6] =
    ["admin-keys", locations::FILE, "control.db", history::FILE, "devices-", "positions-"];

/// A first start that is in progress.
pub struct FirstStart {
    folder: PathBuf,
    /// The device directories that held no data.
    devices: Vec<PathBuf>,
    /// The entries of all these directories before the start.
    existing: BTreeSet<PathBuf>,
}

impl FirstStart {
    /// Returns `None` if the folder already has a configuration. The caller holds the folder's lock.
    pub fn begin(folder: &Path, shape: &Shape) -> Result<Option<FirstStart>> {
        if folder.join(CONFIG).exists() {
            return Ok(None);
        }
        check_unused(folder)?;
        shape.check()?;

        let mut devices = shape.storage.device.clone();
        if devices.is_empty() {
            let names = data::device_names(shape.storage.device_count().try_into()?);
            devices.extend(names.iter().map(|name| folder.join(name)));
        }
        devices.retain(|path| !Slot { device: String::new(), path: path.clone() }.has_data());

        let mut existing = BTreeSet::from_iter(entries(folder)?);
        for device in devices.iter().filter(|path| path.is_dir()) {
            existing.extend(entries(device)?);
        }

        data::write_secret(&folder.join(MARKER), b"")?;
        Ok(Some(FirstStart { folder: folder.to_owned(), devices, existing }))
    }

    /// Returns whether the start was undone. The caller has released the folder's lock.
    pub fn undo(self) -> Result<bool> {
        let Some(_lock) = data::lock(&self.folder)? else { return Ok(false) };
        let marker = self.folder.join(MARKER);
        if !marker.exists() {
            return Ok(false);
        }

        // No device is opened without a valid configuration.
        if let Ok(settings) = Settings::load(&self.folder.join(CONFIG)) {
            self.clear_devices(&settings)?;
        }
        for path in self.new_entries(&self.folder)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if NAMES.contains(&&*name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                remove(&path)?;
            }
        }

        remove(&marker)?;

        let folder = self.folder.canonicalize()?;
        let released = operator::runtime()?.block_on(kodiak_volume::release_usual_group(&folder));
        released.context("cannot remove this deployment's tag from the LVM volume group")?;
        Ok(true)
    }

    fn clear_devices(&self, settings: &Settings) -> Result<()> {
        let (store, _) = placement::device_list(settings)?;
        for device in &self.devices {
            // Another store may have taken the same empty disk meanwhile.
            let text = fs::read(device.join(IDENTITY)).unwrap_or_default();
            if !serde_json::from_slice::<Identity>(&text).is_ok_and(|identity| identity.cluster == store) {
                continue;
            }

            self.new_entries(device)?.iter().try_for_each(|path| remove(path))?;
            if device.parent() == Some(&self.folder) && !self.existing.contains(device) {
                remove(device)?;
            }
        }
        Ok(())
    }

    fn new_entries(&self, folder: &Path) -> Result<Vec<PathBuf>> {
        let mut paths = entries(folder)?;
        paths.retain(|path| !self.existing.contains(path));
        Ok(paths)
    }
}

/// Makes a first start final. The server calls it before it accepts clients.
pub(crate) fn confirm(settings: &Settings) -> Result<()> {
    let marker = settings.state_file(MARKER);
    // The folder of a later start may be read-only.
    if marker.exists() { remove(&marker) } else { Ok(()) }
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.with_context(|| format!("cannot list {}", folder.display()))
}

fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.with_context(|| format!("cannot remove {}", path.display()))
}

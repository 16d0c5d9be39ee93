//! The list of devices in `kodiak.toml`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kodiak_cluster::disk::Slot;

use crate::config::data;
use crate::config::settings::Settings;

/// Whether the configuration has this very device. Fails if another one has its name or overlaps its folder.
pub fn contains(settings: &Settings, new: &Slot) -> Result<bool> {
    let (name, path) = (&new.device, data::resolve(&new.path));
    for other in data::slots(settings) {
        let taken = data::resolve(&other.path);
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

/// Adds a device, or changes its path.
pub fn set(folder: &Path, slot: &Slot) -> Result<()> {
    let path = slot.path.to_str().with_context(|| format!("{} is not valid UTF-8", slot.path.display()))?;
    // A folder inside the data directory moves with it.
    let path =
        Path::new(path).strip_prefix(std::path::absolute(folder)?).map_or(path.into(), Path::to_string_lossy);
    edit(folder, |devices| {
        if let Some(table) = devices
            .iter_mut()
            .find(|table| table.get("name").and_then(toml_edit::Item::as_str) == Some(&slot.device))
        {
            table.insert("path", toml_edit::value(path.as_ref()));
            return;
        }
        let mut table = toml_edit::Table::new();
        table.insert("name", toml_edit::value(slot.device.as_str()));
        table.insert("path", toml_edit::value(path.as_ref()));
        devices.push(table);
    })
}

pub fn remove(folder: &Path, name: &str) -> Result<()> {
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
    crate::config::roles::follow_devices(&mut document, &path, has_devices)?;
    data::write_secret(&path, document.to_string().as_bytes())
}

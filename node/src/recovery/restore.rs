//! Builds a data folder from a kit and the mirrors on the disks. It writes nothing to the disks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use kodiak_cluster::disk::{IDENTITY, Identity};
use toml_edit::{Array, ArrayOfTables, DocumentMut, Table, value};

use super::cloud_kit;
use super::kit::{HOME, Kit};
use crate::config::data::{self, CONFIG, PLACEMENT_KEY};
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::{FOLDERS, RECOVERED};
use crate::config::settings::Settings;
use crate::mirror::{NodeState, disk_list};
use crate::object_plane::devices::probe;
use crate::object_plane::standalone;
use crate::output::{complain, say};

/// The configuration until the folder is complete.
pub const DRAFT: &str = "kodiak.toml.restoring";

/// Disks by device name.
type Disks = BTreeMap<String, PathBuf>;

/// Returns the devices whose disks were not given. The caller holds the folder's lock.
pub fn rebuild(folder: &Path, kit: &Kit, paths: &[PathBuf]) -> Result<Vec<String>> {
    let own = cloud_kit::find(kit, paths);
    let kit = own.as_ref().unwrap_or(kit);
    let mut document: DocumentMut = kit.configuration.parse()?;
    let disks = identify(paths, document["cluster"]["node"].as_str().unwrap_or_default())?;
    let state = newest_state(kit, &disks)?;
    if let Some((name, path)) = disks.iter().find(|(name, _)| !state.devices.contains(name)) {
        bail!("{} is device {name}, which was removed from the node. Leave it out", path.display());
    }
    for (name, content) in &kit.files {
        let path = folder.join(name);
        ensure!(
            !path.exists() || std::fs::read(&path)? == *content,
            "{} differs from the kit's. Use a new --data directory",
            path.display()
        );
    }
    let mut files = kit.files.clone();
    let note = place_overrides(folder, &mut files);
    match &state.register {
        Some(register) => _ = files.insert(Path::new(HOME).join("register"), register.clone()),
        None => files.extend(configure_rings(&mut document, &state)?),
    }
    configure_devices(&mut document, &state, &disks)?;
    data::write_secret(&folder.join(DRAFT), document.to_string().as_bytes())?;
    for (name, content) in files {
        let path = folder.join(name);
        data::make_folder(path.parent().unwrap_or(folder))?;
        data::write_secret(&path, &content)?;
    }

    let settings = Settings::load(&folder.join(DRAFT))?;
    if let Some(list) = &state.disks {
        data::write_secret(&disk_list(&settings)?, list)?;
    }
    SharedFile::of(&settings).write(&SharedFile::read_newest(&settings)?)?;
    let mut listed = standalone::disks(&settings)?;
    let (given, missing): (Vec<_>, Vec<_>) =
        data::slots(&settings).into_iter().partition(|slot| disks.contains_key(&slot.device));
    for slot in given {
        listed.catch_up(&slot).with_context(|| {
            format!("leave out {}, which is not the node's current disk", slot.path.display())
        })?;
    }
    if state.disks.is_none() {
        listed.expect(&missing)?;
    }
    data::write_secret(&folder.join(CONFIG), document.to_string().as_bytes())?;
    std::fs::remove_file(folder.join(DRAFT))?;
    if let Some(note) = note {
        say!("{note}");
    }
    complain(format_args!(
        "Warning: the root key pair is the one in the kit. If you have changed it since then, change it again."
    ));
    Ok(missing.into_iter().map(|slot| slot.device).collect())
}

/// Where the overrides are supplied again, the kit's must stay off: they would bring back a removed user or issuer.
fn place_overrides(folder: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) -> Option<String> {
    let content = files.remove(Path::new(RECOVERED))?;
    let (name, advice) = if std::env::var_os(FOLDERS).is_some_and(|list| !list.is_empty()) {
        (format!("{RECOVERED}.disabled"), format!("It is not read, because {FOLDERS} is set."))
    } else {
        (RECOVERED.to_owned(), "Delete it if you supply them again.".to_owned())
    };
    let path = folder.join(&name);
    files.insert(name.into(), content);
    Some(format!("The settings from drop-in files and variables are in {}. {advice}", path.display()))
}

fn identify(paths: &[PathBuf], node: &str) -> Result<Disks> {
    let mut disks = Disks::new();
    for path in paths {
        let (shown, path) = (path.display(), std::path::absolute(path)?);
        ensure!(
            path.join(IDENTITY).try_exists().unwrap_or(true),
            "{shown} is not a device's directory, or is not mounted"
        );
        let identity = std::fs::read(path.join(IDENTITY))
            .and_then(|text| Ok(kodiak_storage_api::checked_json::from_slice::<Identity>(&text)?));
        let identity = identity.with_context(|| format!("cannot read the identity of {shown}"))?;
        ensure!(
            identity.node == node,
            "{shown} is a disk of node {}, but the kit is of node {node}",
            identity.node
        );
        ensure!(!probe::is_in_use(&path), "{shown} is in use by a running node");
        if let Some(other) = disks.insert(identity.device.clone(), path) {
            bail!(
                "{shown} and {} are both device {}. Give only the current disk",
                other.display(),
                identity.device
            );
        }
    }
    Ok(disks)
}

fn newest_state(kit: &Kit, disks: &Disks) -> Result<NodeState> {
    let mut key = [0; 32];
    hex::decode_to_slice(
        kit.files.get(Path::new(PLACEMENT_KEY)).context("the kit has no placement key")?.trim_ascii(),
        &mut key,
    )?;
    let state =
        disks.values().filter_map(|disk| NodeState::read(disk, &key)).max_by_key(|state| state.written);
    let state = state.context("none of these disks belongs to the store that the kit was made for")?;
    let is_member = kit.files.keys().any(|name| name.starts_with(HOME));
    ensure!(
        is_member == state.register.is_some(),
        "the kit and the disks are from before and after `kodiak cluster convert`"
    );
    Ok(state)
}

/// Returns the ring files.
fn configure_rings(document: &mut DocumentMut, state: &NodeState) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let objects: Vec<String> =
        (2..state.rings.len()).map(|index| format!("rings/object-{}.ring", index - 2)).collect();
    let (directories, policies) =
        (["rings/account.ring", "rings/container.ring"], state.policies.parse::<DocumentMut>()?);
    let cluster = &mut document["cluster"];
    (cluster["account_ring"], cluster["container_ring"]) = directories.map(value).into();
    cluster["object_rings"] = value(Array::from_iter(&objects));
    (cluster["protection"], cluster["mode"]) = (policies["protection"].clone(), policies["mode"].clone());
    cluster["default_policy"] = policies.get("default_policy").cloned().unwrap_or_default();
    document["proxy"]["swift"]["policies"] = policies["policies"].clone();
    Ok(directories
        .map(String::from)
        .into_iter()
        .chain(objects)
        .map(PathBuf::from)
        .zip(state.rings.clone())
        .collect())
}

fn configure_devices(document: &mut DocumentMut, state: &NodeState, disks: &Disks) -> Result<()> {
    let mut tables = ArrayOfTables::new();
    for name in &state.devices {
        let path = disks.get(name).cloned().unwrap_or_else(|| Path::new("missing").join(name));
        let path = path.to_str().with_context(|| format!("{} is not valid UTF-8", path.display()))?;
        tables.push(Table::from_iter([("name", name.as_str()), ("path", path)]));
    }
    document.entry("storage").or_insert(toml_edit::table())["devices"] = tables.into();
    Ok(())
}

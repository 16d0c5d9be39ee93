//! Restores the damaged files in a member's `cluster` folder at a start, so that the node need not join again.

use std::path::Path;

use anyhow::{Result, ensure};
use kodiak_cluster::Home;
use kodiak_cluster::disk::{IDENTITY, Identity, Slot, unless_hung};
use kodiak_storage_api::checked_json;

use crate::config::settings::Settings;
use crate::mirror::NodeState;
use crate::placement;

/// `slots` are the devices that respond.
pub fn restore(settings: &Settings, folder: &Path, slots: &[Slot]) -> Result<()> {
    ensure!(
        folder.is_dir(),
        "cannot find the directory {}. Put it back, correct cluster.folder in kodiak.toml, or run `kodiak recovery restore`",
        folder.display()
    );
    let home = Home::new(folder);
    let node = &settings.cluster.node;
    let state = own_state(settings, folder, slots)?;

    if let Some(copy) = state.as_ref().and_then(|state| state.register.as_ref())
        && home.restore_register(copy)?
    {
        report(folder, "register", "restored it from its last copy");
    }
    if home.restore_certificate(node)? {
        report(folder, "node.pem", "issued a new certificate");
    }
    if let Some(copy) = state.as_ref().and_then(|state| state.disks.as_ref()) {
        let cluster = home.open(node)?.stored.register().map().cluster;
        if home.restore_disks(copy, cluster, node, slots)? {
            report(folder, "devices.json", "restored it from its last copy");
        }
    }
    Ok(())
}

fn report(folder: &Path, name: &str, action: &str) {
    tracing::warn!("{} was missing, damaged or not this node's: {action}", folder.join(name).display());
}

/// The newest copy of this node's state. Another node's disk has that node's votes, so it does not count.
fn own_state(settings: &Settings, folder: &Path, slots: &[Slot]) -> Result<Option<NodeState>> {
    let key = placement::key_bytes(settings)?;
    if settings.storage.devices.is_empty() {
        return Ok(NodeState::read(folder, &key));
    }

    let is_own = |slot: &&Slot| {
        let path = slot.path.join(IDENTITY);
        let text = unless_hung(&slot.path, move || std::fs::read(path)).unwrap_or_default();
        checked_json::from_slice::<Identity>(&text).is_ok_and(|disk| disk.node == settings.cluster.node)
    };
    let own: Vec<Slot> = slots.iter().filter(is_own).cloned().collect();
    Ok(NodeState::newest(&own, &key))
}

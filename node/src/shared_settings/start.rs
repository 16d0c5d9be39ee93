//! Brings a node's copy up to date before it uses its settings, so that one restart applies every change.

use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use kodiak_cluster::{Home, TlsPeers};

use super::members::Members;
use crate::config::layers::shared::file::{FILE, SharedFile};
use crate::config::layers::shared::history::History;
use crate::config::settings::Settings;
use crate::{operator, placement};

/// How long a hung disk can delay the start here.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns `settings` with the newest shared settings of the node's file, its devices and the other members. Blocks.
pub fn catch_up(settings: Settings) -> Result<Settings> {
    let file = SharedFile::of(&settings);
    let shared = settings.layers.shared();
    let mut history = shared.history.clone();
    from_devices(&settings, &file).for_each(|copy| history.merge(copy));
    // The start reports a wrong key or a damaged cluster folder itself.
    if let Ok(Some(members)) = members(&settings) {
        (history, _) = operator::runtime()?.block_on(members.fetch(history));
    }

    if let Some(damage) = &shared.damage {
        if history.is_empty() {
            bail!(
                "{damage}. {}. If only {FILE} is damaged and you have no copy, delete it to start without the \
                 settings of `kodiak config set`",
                placement::CURE
            );
        }
        tracing::warn!("{damage}. Restored the shared settings from another copy");
    }
    // The running node tries again, and reports it.
    if let Err(error) = file.write(&history) {
        tracing::warn!("failed to save the shared settings: {error:#}");
    }
    file.remove_unused_files(&history);
    if history == shared.history {
        return Ok(settings);
    }

    tracing::info!(revision = history.revision(), "caught up on the shared settings");
    let mut newer = settings.without_shared()?.with_shared(history)?;
    keep_addresses(&settings, &mut newer);
    Ok(newer)
}

/// The copy of a stopped node, with what its devices add to it. Blocks.
pub fn newest_local_copy(settings: &Settings) -> Result<History> {
    let file = SharedFile::of(settings);
    let read = file.read();
    let mut history = read.as_ref().ok().cloned().unwrap_or_default();
    from_devices(settings, &file).for_each(|copy| history.merge(copy));
    if history.is_empty() { read } else { Ok(history) }
}

fn from_devices(settings: &Settings, file: &SharedFile) -> impl Iterator<Item = History> + use<> {
    let (sender, copies) = channel();
    for device in &settings.storage.devices {
        let (sender, file, path) = (sender.clone(), file.clone(), device.path.join(FILE));
        std::thread::spawn(move || {
            file.read_copy(&path).ok().flatten().map(|copy| sender.send(copy).is_ok())
        });
    }
    let begun = Instant::now();
    std::iter::from_fn(move || copies.recv_timeout(DISK_TIMEOUT.saturating_sub(begun.elapsed())).ok())
}

fn members(settings: &Settings) -> Result<Option<Members>> {
    let cluster = &settings.cluster;
    let Some(folder) = &cluster.folder else { return Ok(None) };
    let opened = Home::new(folder).open(&cluster.node)?;
    let map = opened.stored.register().map().clone();
    placement::member_key(settings, &map)?;
    let peers = TlsPeers::with_addresses(map.cluster, opened.credentials.client()?, cluster.peers.clone());
    Ok(Some(Members { node: cluster.node.clone(), map, peers }))
}

/// The command line can override these.
fn keep_addresses(old: &Settings, new: &mut Settings) {
    (new.proxy.listen, new.metrics.listen) = (old.proxy.listen, old.metrics.listen);
    if let Some((new, old)) = new.identity.as_mut().zip(old.identity.as_ref()) {
        new.listen = old.listen;
    }
    for (service, address) in crate::control_plane::descriptor::enabled(old) {
        (service.set_listen)(new, address.listen);
    }
}

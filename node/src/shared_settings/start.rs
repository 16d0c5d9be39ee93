//! Brings a node's copy up to date before it uses its settings, so that one restart applies every change.

use anyhow::{Result, bail};
use kodiak_cluster::{Home, TlsPeers};

use super::members::Members;
use crate::config::layers::shared::file::{FILE, SharedFile};
use crate::config::layers::shared::history::History;
use crate::config::settings::Settings;
use crate::{operator, placement};

/// Returns `settings` with the newest shared settings of the node's file, its devices and the other members. Blocks.
pub fn catch_up(settings: Settings) -> Result<Settings> {
    let file = SharedFile::of(&settings);
    let shared = settings.layers.shared();
    let mut history = shared.history.clone();
    history.merge(file.read_devices(&settings));
    let history = with_peers(&settings, history)?;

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

/// Adds the changes that the other members have, if they respond. Blocks.
pub(super) fn with_peers(settings: &Settings, history: History) -> Result<History> {
    // A start reports a wrong key or a damaged cluster folder itself.
    let Ok(Some(members)) = members(settings) else { return Ok(history) };
    Ok(operator::runtime()?.block_on(members.fetch(history)).0)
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

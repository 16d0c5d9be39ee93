//! Wires the volume service: its listener, and what it works with.

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_service::context::Verifier;
use kodiak_service::serve;
use kodiak_service::vault::Vault;
use kodiak_volume::{BackendSettings, Dependencies, Glance};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_plane::containers::Accounts;
use crate::control_plane::control::Control;
use crate::control_plane::services::Bound;
use crate::operator;
use crate::settings::Settings;

/// What the configuration of a new cloud says of volumes, and the same for a person. They are kept by LVM if this machine has a
/// volume group for that. A cloud on free ports is there for a while, as those of tests are, and leaves the machine's disks alone.
pub fn begin(data: &Path, listen: SocketAddr) -> Result<(kodiak_volume::Settings, String)> {
    let mut settings = kodiak_volume::Settings { listen, ..Default::default() };
    let data = data.canonicalize().with_context(|| format!("cannot use {}", data.display()))?;
    let is_to_stay = listen.port() != 0;
    let take = async { if is_to_stay { kodiak_volume::take_usual_group(&data).await } else { Ok(None) } };
    let told = match operator::runtime()?.block_on(take) {
        Ok(None) => "Volumes are stored as files in the data directory.".into(),
        Ok(Some((group, pool))) => {
            let thin = pool.as_ref().map_or("no thin pool".into(), |pool| format!("thin pool {pool}"));
            let told = format!("Volumes are stored in LVM volume group {group}, with {thin}.");
            settings.backends = [("lvm".into(), BackendSettings::Lvm { group, pool })].into();
            told
        }
        Err(error) => {
            let why = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            format!("Volumes are stored as files because the LVM volume group cannot be used ({why}).")
        }
    };
    Ok((settings, told))
}

/// Serves volumes to those whom `verifier` knows.
pub async fn serve(
    bound: Bound,
    settings: &Settings,
    (control, verifier, images): (&Control, Arc<dyn Verifier>, Option<Glance>),
    stopped: &watch::Receiver<bool>,
) -> Result<JoinSet<()>> {
    let own = settings.volume.clone().context("the configuration has no section [volume]")?;
    let server = own.server.clone();
    let Control { database, queue, chunks, log, store, .. } = control;
    // Identity has been started, and made its key if there was none.
    let vault = settings.identity.as_ref().map(|identity| Vault::open(&identity.master_key, false));
    let vault = vault.transpose().context("cannot read identity.master_key")?;
    let (db, queue, chunks, log) = (database.clone(), queue.clone(), chunks.clone(), log.clone());
    let containers = Arc::new(Accounts(store.clone()));
    let dependencies = Dependencies { db, queue, chunks, containers, images, vault, log };
    let volumes = kodiak_volume::open(own, dependencies).await.context("cannot open the volume service")?;
    let (router, stop) = (volumes.router(verifier)?, stopped.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { serve::run(bound.listener, router, &server, stop).await });
    tasks.spawn(volumes.background(stopped.clone()));
    tracing::info!(url = bound.url, "volume service started");
    Ok(tasks)
}

//! Wires the volume service: its listener, and what it works with.

use std::error::Error;
use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_service::serve;
use kodiak_volume::{BackendSettings, Dependencies, Glance};

use crate::control_plane::containers::Accounts;
use crate::control_plane::control::Control;
use crate::control_plane::descriptor::{Address, Descriptor, Entry, NewService};
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{compute, image};
use crate::object_plane::users::admin_account;
use crate::operator;
use crate::settings::Settings;

/// Cinder.
pub const SERVICE: Descriptor = Descriptor {
    name: "volume",
    help: "Listen address for the volume service. Default on first start: the --listen IP, port 8776. With port 0 \
           on first start, volumes are stored as files even if an LVM volume group is available",
    port: 8776,
    catalog: &[
        Entry { kind: "block-storage", name: "cinder", path: "/v3" },
        // For clients that know it by this name, and want the project in the path.
        Entry { kind: "volumev3", name: "cinderv3", path: "/v3/$(project_id)s" },
    ],
    address: |settings| settings.volume.as_ref().map(|own| Address::new(own.listen, &own.public_url)),
    set_listen: |settings, listen| settings.volume.iter_mut().for_each(|own| own.listen = listen),
    enable,
    resolve_paths: |settings, folder| settings.volume.iter_mut().for_each(|own| own.place_in(folder)),
    hint: |url, _| format!("Volumes  {url}\n  openstack volume create --size 1 data"),
    start: |bound, wiring| Box::pin(start(bound, wiring)),
};

/// What the configuration of a new cloud says of volumes, and the same for a person. They are kept by LVM if this machine has a
/// volume group for that. A cloud on free ports is there for a while, as those of tests are, and leaves the machine's disks alone.
fn enable(all: &mut Settings, NewService { folder: data, listen }: NewService<'_>) -> Result<Option<String>> {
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
    all.volume = Some(settings);
    Ok(Some(told))
}

async fn start(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let own = wiring.settings.volume.clone().context("the configuration has no section [volume]")?;
    let server = own.server.clone();
    let Control { database, queue, chunks, log, store, .. } = wiring.control;
    let (db, queue, chunks, log) = (database.clone(), queue.clone(), chunks.clone(), log.clone());
    let admin = wiring.admin_project.clone().zip(admin_account(wiring.settings));
    let containers = Arc::new(Accounts { store: store.clone(), admin });
    let images = wiring.peer(&image::SERVICE)?.map(Glance::from);
    let dependencies = Dependencies { db, queue, chunks, containers, images, vault: wiring.vault()?, log };
    let volumes = kodiak_volume::open(own, dependencies).await?;
    if let Some(compute) = wiring.peer(&compute::SERVICE)? {
        volumes.send_events_to(compute);
    }
    let (router, stop) = (volumes.router(wiring.verifier.clone())?, wiring.stopped.clone());
    wiring.tasks.spawn(async move { serve::run_on(bound.listener, router, &server, stop).await });
    wiring.tasks.spawn(volumes.background(wiring.stopped.clone()));
    Ok(())
}

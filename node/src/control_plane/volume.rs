//! Wires the volume service: its listener, and what it works with.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use kodiak_volume::{BackendSettings, Dependencies, Deployment, Glance, Role, Volumes};

use crate::config::ports;
use crate::config::settings::{Settings, VolumePlacement};
use crate::config::shared_volumes::{SHARED_CAPACITY, cluster_wide, is_shared};
use crate::control_plane::containers::Accounts;
use crate::control_plane::control::Control;
use crate::control_plane::descriptor::{Descriptor, Entry, NewService};
use crate::control_plane::free_space::Gauge;
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{compute, image};
use crate::object_plane::users::admin_account;
use crate::operator;
use crate::placement::placement;

/// Cinder.
pub const SERVICE: Descriptor = Descriptor {
    name: "volume",
    help: "Listen address for the volume service. Default on first start: the --listen IP, port 8776. With port 0 \
           on first start, an available LVM volume group is not used",
    port: ports::VOLUME,
    catalog: &[
        Entry { kind: "block-storage", name: "cinder", path: "/v3" },
        // For clients that know it by this name, and want the project in the path.
        Entry { kind: "volumev3", name: "cinderv3", path: "/v3/$(project_id)s" },
    ],
    set_listen: |settings, listen| settings.volume.iter_mut().for_each(|own| own.listen = listen),
    enable,
    hint: |url, _| format!("Volumes  {url}\n  openstack volume create --size 1 data"),
    start: |bound, wiring| Box::pin(start(Role::All, bound, wiring)),
};

/// What the configuration of a new cloud says of volumes, and the same for a person. They are kept by LVM if this machine has a
/// volume group for that. A cloud on free ports is there for a while, as those of tests are, and leaves the machine's disks alone.
fn enable(all: &mut Settings, NewService { folder: data, listen }: NewService<'_>) -> Result<Option<String>> {
    let mut settings = kodiak_volume::Settings { listen, ..Default::default() };
    if all.volume_defaults.is_default() {
        all.volume_defaults.placement = VolumePlacement::Auto;
    }
    if all.cluster.folder.is_some() {
        let host = all.cluster.node.clone();
        all.volume = Some(kodiak_volume::Settings { host, ..cluster_wide(&settings) });
        return Ok(Some("Volumes are stored in the object store.".into()));
    }
    let data = data.canonicalize().with_context(|| format!("cannot use {}", data.display()))?;
    let is_to_stay = listen.port() != 0;
    let take = async { if is_to_stay { kodiak_volume::take_usual_group(&data).await } else { Ok(None) } };
    let local = match operator::runtime()?.block_on(take) {
        Ok(None) => "as files in the data directory.".into(),
        Ok(Some((group, pool))) => {
            let thin = pool.as_ref().map_or("no thin pool".into(), |pool| format!("thin pool {pool}"));
            let told = format!("in LVM volume group {group}, with {thin}.");
            settings.backends = [("lvm".into(), BackendSettings::Lvm { group, pool })].into();
            told
        }
        Err(error) => {
            let why = error.source().map_or_else(|| error.to_string(), ToString::to_string);
            format!("as files because the LVM volume group cannot be used ({why}).")
        }
    };
    settings.backends.insert("store".into(), BackendSettings::Object { capacity: SHARED_CAPACITY });
    all.volume = Some(settings);
    Ok(Some(format!(
        "New volumes go to the object store if it survives a failed disk. Otherwise they are stored {local}"
    )))
}

/// Checks `[volume_storage_policy]`, and returns the index of each backend's storage policy.
pub fn backend_policies(settings: &Settings) -> Result<BTreeMap<String, u16>> {
    let mut policies = BTreeMap::new();
    let Some(volume) = settings.volume.as_ref().filter(|_| !settings.volume_storage_policy.is_empty()) else {
        return Ok(policies);
    };
    let placement = placement(settings)?;
    // A map with classes keeps out the releases that would miss the journals of these volumes.
    ensure!(
        settings.cluster.folder.is_none() || placement.has_classes(),
        "in a cluster, [volume_storage_policy] needs device classes. Run `kodiak cluster class set` first"
    );

    for (backend, name) in &settings.volume_storage_policy {
        ensure!(
            volume.backends.get(backend).is_some_and(is_shared),
            "volume_storage_policy.{backend}: there is no [volume.backend.{backend}] with the object driver"
        );
        let index = placement.find_policy(name).map(|(index, _)| index.0);
        let index = index.with_context(|| {
            format!("volume_storage_policy.{backend}: there is no policy {name:?}. See `kodiak cluster policy list`")
        })?;
        policies.insert(backend.clone(), index);
    }
    Ok(policies)
}

/// Starts the API and the scheduler, without back ends.
pub async fn start_api(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    start(Role::Api, bound, wiring).await
}

/// Starts the back ends, without a listener.
pub async fn start_worker(wiring: &mut Wiring<'_>) -> Result<()> {
    let volumes = open(Role::Worker, wiring).await?;
    wiring.tasks.spawn(volumes.background(wiring.stopped.clone()));
    Ok(())
}

async fn start(role: Role, bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let volumes = open(role, wiring).await?;
    let server = section(wiring.settings)?.server.clone();
    let (router, stop) = (volumes.router(wiring.verifier.clone())?, wiring.stopped.clone());
    let router = wiring.lifecycle.close_when_stopping(router);
    wiring.tasks.spawn(bound.listener.serve(router, &server, stop));
    wiring.tasks.spawn(volumes.background(wiring.stopped.clone()));
    Ok(())
}

fn section(settings: &Settings) -> Result<&kodiak_volume::Settings> {
    settings.volume.as_ref().context("the configuration has no section [volume]")
}

async fn open(role: Role, wiring: &mut Wiring<'_>) -> Result<Volumes> {
    let own = section(wiring.settings)?.clone();
    let Control { database, queue, chunks, log, store, .. } = wiring.control;
    let (db, queue, chunks, log) = (database.clone(), queue.clone(), chunks.clone(), log.clone());
    let admin = wiring.admin_project.clone().zip(admin_account(wiring.settings));
    let containers = Arc::new(Accounts { store: store.clone(), admin });
    let mut images = wiring.peer(&image::SERVICE)?.map(Glance::from);
    if let (Some(client), Some(service)) = (&mut images, wiring.images.clone()) {
        client.find_manifests_with(move |image| {
            let service = service.clone();
            Box::pin(async move { service.manifest(&image).await })
        });
    }
    let dependencies = Dependencies { db, queue, chunks, containers, images, vault: wiring.vault()?, log };
    let deployment = Deployment::new(role, wiring.settings.database.url.is_some());
    let policies = backend_policies(wiring.settings)?;
    let volumes = kodiak_volume::open_as(deployment, own, dependencies).await?;
    for (backend, policy) in &policies {
        volumes.set_backend_policy(backend, *policy);
    }
    if let Some(compute) = wiring.peer(&compute::SERVICE)? {
        volumes.send_events_to(compute);
    }
    if role != Role::Api && section(wiring.settings)?.backends.values().any(is_shared) {
        let node = wiring.settings.cluster.node.clone();
        let gauge = Gauge {
            node,
            store: store.clone(),
            settings: Arc::new(wiring.settings.clone()),
            cluster: wiring.cluster.clone(),
            own_report: wiring.own_report.clone(),
            chunks: wiring.control.chunks.clone(),
            policies: policies.into_values().collect(),
        };
        if wiring.settings.cluster.folder.is_none() {
            // The first request must find the default. A member would have to wait for its peers.
            gauge.report(&volumes).await;
        }
        // An upgrade must not open a backend that the operator has limited to private types.
        if !wiring.settings.volume_defaults.is_default() {
            volumes.ensure_store_type().await?;
        }
        wiring.tasks.spawn(gauge.keep_reporting(volumes.clone(), wiring.stopped.clone()));
    }
    wiring.volumes = Some(volumes.clone());
    Ok(volumes)
}

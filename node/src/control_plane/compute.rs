//! Wires the compute service and its console proxy.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use async_trait::async_trait;
use kodiak_compute::{Compute, Dependencies, Driver, ImageManifests, NetworkFeed, Node, ProcessRole};
use kodiak_image::Images;
use kodiak_service::vault::Vault;
use tokio::net::TcpListener;

use crate::config::endpoints::{Endpoints, shell_word};
use crate::config::ports::{self, port_or_free};
use crate::config::settings::Settings;
use crate::config::settings::services::Address;
use crate::control_plane::control::Control;
use crate::control_plane::descriptor::{Descriptor, Entry, NewService};
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{image, network, volume};
use crate::operator;

/// Nova.
pub const SERVICE: Descriptor = Descriptor {
    name: "compute",
    help: "Listen address for the compute service. Default on first start: the --listen IP, port 8774",
    port: ports::COMPUTE,
    catalog: &[Entry { kind: "compute", name: "nova", path: "/v2.1" }],
    set_listen: |settings, listen| settings.compute.iter_mut().for_each(|own| own.listen = listen),
    enable,
    hint,
    start: |bound, wiring| Box::pin(start(bound, wiring)),
};

fn enable(settings: &mut Settings, new: NewService<'_>) -> Result<Option<String>> {
    if !cfg!(feature = "libvirt") {
        return Ok(Some(
            "The compute service is unavailable, because this build has no libvirt support.".into(),
        ));
    }
    let mut own = kodiak_compute::Settings { listen: new.listen, ..Default::default() };
    own.console.listen = port_or_free(new.listen, own.console.listen.port());
    if settings.cluster.folder.is_some() {
        // Each member with a hypervisor would also start an OVN of its own.
        own.roles.remove(&ProcessRole::Compute);
        own.host.clone_from(&settings.cluster.node);
        settings.compute = Some(own);
        return Ok(Some("This node runs no guests. To let hosts join, set compute.hosts.listen.".into()));
    }
    let (driver, note) = match operator::runtime()?.block_on(kodiak_host::probe_kvm()) {
        true => (Driver::Kvm, "Servers use KVM."),
        false => (Driver::Qemu, why_not_kvm()),
    };
    own.hypervisor.driver = driver;
    settings.compute = Some(own);
    Ok(Some(note.into()))
}

/// Explains a failed KVM probe.
pub fn why_not_kvm() -> &'static str {
    match std::fs::File::options().read(true).write(true).open("/dev/kvm") {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            "Servers use an emulated CPU, because this user cannot open /dev/kvm. Run `sudo adduser $USER kvm` and \
             log in again. If `kodiak doctor` then finds KVM, set compute.hypervisor.driver = \"kvm\"."
        }
        _ => "Servers use an emulated CPU, because KVM does not work here.",
    }
}

fn hint(url: &str, endpoints: &Endpoints) -> String {
    let owner = endpoints.other_owner();
    let sudo = owner.as_ref().map(|owner| format!("sudo -u {owner} ")).unwrap_or_default();
    let program = std::env::current_exe().map_or("kodiak".into(), shell_word);
    // Another user logs in with the OS_* variables. With `sudo`, the server would get the wrong ssh key.
    let folder = endpoints.data.as_ref().filter(|_| owner.is_none() && endpoints.identity.is_some());
    let data = folder.map(|folder| format!(" --data {}", shell_word(folder))).unwrap_or_default();
    let missing = match kodiak_host::prerequisites().iter().all(|check| check.ok) {
        true => String::new(),
        false => format!("\n  Servers cannot start on this machine yet. To see why: {sudo}{program} doctor"),
    };
    format!(
        "Servers  {url}{missing}
  {program} launch{data} debian web
  {program} ssh{data} web
  {program} server list{data}
  To reach servers from other computers, see: kodiak lan enable --help"
    )
}

/// Lets compute read an image's chunks directly, without a download.
struct Manifests(Images);

#[async_trait]
impl ImageManifests for Manifests {
    async fn manifest(&self, image: &str) -> kodiak_service::Result<Option<String>> {
        self.0.manifest(image).await
    }
}

/// Without identity in this process, compute keeps a key of its own.
fn vault(wiring: &Wiring<'_>, folder: &Path) -> Result<Vault> {
    if let Some(vault) = wiring.vault()? {
        return Ok(vault);
    }
    crate::config::data::make_folder(folder)?;
    let file = folder.join("compute.key");
    Vault::open(&file, true).with_context(|| format!("cannot use {}", file.display()))
}

fn section(settings: &Settings) -> Result<kodiak_compute::Settings> {
    settings.compute.clone().context("the configuration has no section [compute]")
}

async fn start(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let own = section(wiring.settings)?;
    let server = own.server.clone();
    let console =
        Bound::new("compute.console", Address::new(own.console.listen, &own.console.public_url), wiring)
            .await?;
    wiring.endpoints.services.insert("console".into(), console.url.clone());
    let compute = run(own, console.url, wiring).await?;
    let (router, stop) = (compute.router(wiring.verifier.clone())?, wiring.stopped.clone());
    let router = wiring.lifecycle.close_when_stopping(router);
    wiring.tasks.spawn(bound.listener.serve(router, &server, stop));
    let serve_console = move |listener, stop| compute.clone().serve_console_on(listener, stop);
    wiring.tasks.spawn(console.listener.serve_with(wiring.stopped.clone(), serve_console));
    Ok(())
}

/// Starts the roles of a process whose `compute.roles` lacks the API.
pub async fn start_workers(wiring: &mut Wiring<'_>) -> Result<()> {
    run(section(wiring.settings)?, String::new(), wiring).await?;
    tracing::info!("compute workers started");
    Ok(())
}

/// Starts only the gateway, through which hosts reach the volumes of a node without the api role.
pub async fn start_gateway(wiring: &mut Wiring<'_>) -> Result<()> {
    let own = kodiak_compute::Settings { roles: BTreeSet::new(), ..section(wiring.settings)? };
    run(own, String::new(), wiring).await.map(drop)
}

fn let_volumes_follow(volumes: &kodiak_volume::Volumes, compute: &Compute) {
    let locate = compute.locator();
    volumes.find_servers_with(move |servers| {
        let located = locate(servers);
        Box::pin(async move {
            let hosts = located.await?.into_iter();
            Ok(hosts.map(|it| (it.server, kodiak_volume::ServerHost::new(it.host, it.is_idle))).collect())
        })
    });
}

/// Opens the service, and spawns its gateway and its roles other than the API.
async fn run(own: kodiak_compute::Settings, console_url: String, wiring: &mut Wiring<'_>) -> Result<Compute> {
    let Control { database, queue, chunks, .. } = wiring.control;
    let cluster = &wiring.settings.cluster;
    let feed = |networks: kodiak_network::Networks| -> NetworkFeed {
        Arc::new(move |host, stream| networks.serve_host(host, stream))
    };
    let dependencies = Dependencies {
        db: database.clone(),
        queue: queue.clone(),
        chunks: chunks.clone(),
        vault: vault(wiring, &own.hypervisor.folder)?,
        host: wiring.host.clone(),
        image: wiring.peer(&image::SERVICE)?.context("[compute] requires [image] or [proxy.keystone]")?,
        volume: wiring.peer(&volume::SERVICE)?,
        network: wiring.peer(&network::SERVICE)?,
        manifests: wiring.images.clone().map(|images| Arc::new(Manifests(images)) as Arc<dyn ImageManifests>),
        console_url,
        node: Node { name: cluster.node.clone(), is_member: cluster.folder.is_some() },
        network_feed: wiring.networks.clone().map(feed),
    };
    let gateway = own.hosts.clone();
    let volume_host = wiring.settings.volume.as_ref().map_or(&own.host, |volume| &volume.host).clone();
    let compute = kodiak_compute::open_with_volume_host(own, dependencies, volume_host).await?;
    if let Some(volumes) = wiring.volumes.clone() {
        let watched = volumes.clone();
        compute.find_exports_with(
            move |attachment| volumes.resume_attachment(attachment),
            move || watched.isolation(),
        );
    }
    if let Some(address) = gateway.listen {
        let listener = TcpListener::bind(address).await;
        let listener =
            listener.with_context(|| format!("cannot listen on {address} (compute.hosts.listen)"))?;
        let address = gateway.address(listener.local_addr()?);
        wiring.tasks.spawn(compute.serve_hosts(listener, wiring.stopped.clone()).await?);
        tracing::info!(address, "gateway for hosts started");
        wiring.endpoints.services.insert("hosts".into(), address);
        wiring.volumes.iter().for_each(|volumes| let_volumes_follow(volumes, &compute));
    }
    wiring.tasks.spawn(compute.clone().background(wiring.stopped.clone()));
    wiring.compute = Some(compute.clone());
    Ok(compute)
}

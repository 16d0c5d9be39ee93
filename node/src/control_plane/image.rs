//! Wires the image service: its listener, and what it works with.

use anyhow::{Context, Result};
use kodiak_image::{Dependencies, Images, Regions};
use kodiak_service::vault::Vault;
use tokio::net::TcpListener;

use crate::config::ports;
use crate::config::public_name::published;
use crate::control_plane::control::Control;
use crate::control_plane::descriptor::{Descriptor, Entry};
use crate::control_plane::wiring::{Bound, Wiring};

/// Glance.
pub const SERVICE: Descriptor = Descriptor {
    name: "image",
    help: "Listen address for the image service. Default on first start: the --listen IP, port 9292",
    port: ports::IMAGE,
    catalog: &[Entry { kind: "image", name: "glance", path: "" }],
    set_listen: |settings, listen| settings.image.iter_mut().for_each(|own| own.listen = listen),
    enable: |settings, new| {
        settings.image = Some(kodiak_image::Settings { listen: new.listen, ..Default::default() });
        Ok(None)
    },
    hint: |url, _| format!("Images  {url}\n  openstack image create --disk-format raw --file disk.raw disk"),
    start: |bound, wiring| Box::pin(start(bound, wiring)),
};

/// The client for the catalog that lists the image services of other regions.
fn regions(wiring: &Wiring<'_>) -> Result<Regions> {
    let (url, ca_file) = match (&wiring.settings.proxy.keystone, wiring.local_urls.get("identity")) {
        (Some(external), _) => (external.url.clone(), external.ca_file.as_deref()),
        (None, own) => (format!("{}/v3", own.map_or("", String::as_str)), None),
    };
    let regions = match wiring.https_client.clone() {
        Some(client) => Ok(Regions::with_client(&url, client)),
        None => Regions::new(&url, ca_file),
    };
    regions.context("cannot create the client for cross-region image import")
}

/// Opens the service and serves its API.
async fn serve_api(bound: Bound, wiring: &mut Wiring<'_>) -> Result<Images> {
    let own = wiring.settings.image.clone().context("the configuration has no section [image]")?;
    let server = own.server.clone();
    let Control { database, queue, chunks, .. } = wiring.control;
    // Without identity's key, what is encrypted can be read until this process ends.
    let vault = wiring.vault()?.unwrap_or_else(|| Vault::new(&rand::random()));
    let (db, queue, chunks) = (database.clone(), queue.clone(), chunks.clone());
    let dependencies = Dependencies { db, queue, chunks, vault, regions: regions(wiring)? };
    let images = kodiak_image::open(own, dependencies).await?;
    images.offer(wiring.settings.image_catalogue.clone().unwrap_or_default().load()?);
    let (router, stop) = (images.router(wiring.verifier.clone())?, wiring.stopped.clone());
    let router = wiring.lifecycle.close_when_stopping(router);
    wiring.tasks.spawn(bound.listener.serve(router, &server, stop));
    Ok(images)
}

/// Serves images to a volume worker in this process. It takes no jobs and exports nothing.
pub async fn start_private(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    serve_api(bound, wiring).await.map(drop)
}

async fn start(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let images = serve_api(bound, wiring).await?;
    let nbd = wiring.settings.image.as_ref().and_then(|own| own.nbd);
    if let Some(address) = nbd {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address} (image.nbd)"))?;
        let address = listener.local_addr()?;
        wiring.endpoints.services.insert("nbd".into(), published(wiring.settings, address));
        tracing::info!(%address, "image NBD server started");
        let serving = images.clone().serve_nbd(listener, wiring.verifier.clone(), wiring.stopped.clone());
        wiring.tasks.spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "image NBD server failed");
            }
        });
    }
    wiring.tasks.spawn(images.clone().background(wiring.stopped.clone()));
    wiring.images = Some(images);
    Ok(())
}

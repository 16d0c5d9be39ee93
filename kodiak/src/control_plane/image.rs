//! Wires the image service: its listener, and what it works with.

use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_image::{Dependencies, Regions};
use kodiak_service::context::Verifier;
use kodiak_service::serve;
use kodiak_service::vault::Vault;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_plane::control::Control;
use crate::control_plane::services::Bound;
use crate::settings::Settings;

/// Listens for those who read images as block devices, if the configuration says where.
pub async fn listen_for_nbd(settings: &Settings) -> Result<Option<TcpListener>> {
    let Some(address) = settings.image.as_ref().and_then(|own| own.nbd) else { return Ok(None) };
    let listener = TcpListener::bind(address).await;
    Ok(Some(listener.with_context(|| format!("cannot listen on {address} (image.nbd)"))?))
}

/// The catalog that says where other regions have their images: of whoever knows the users, which is identity at this URL if it
/// is nobody elsewhere.
pub fn regions(settings: &Settings, identity: Option<&str>) -> Result<Regions> {
    let regions = match (&settings.proxy.keystone, identity) {
        (Some(elsewhere), _) => Regions::new(&elsewhere.url, elsewhere.ca_file.as_deref()),
        (None, identity) => Regions::new(&format!("{}/v3", identity.unwrap_or_default()), None),
    };
    regions.context("cannot create the client for cross-region image import")
}

/// Serves images to those whom `verifier` knows.
pub async fn serve(
    (bound, nbd): (Bound, Option<TcpListener>),
    settings: &Settings,
    (control, (verifier, regions)): (&Control, (Arc<dyn Verifier>, Regions)),
    stopped: &watch::Receiver<bool>,
) -> Result<JoinSet<()>> {
    let own = settings.image.clone().context("the configuration has no section [image]")?;
    let server = own.server.clone();
    let Control { database, queue, chunks, .. } = control;
    let vault = match &settings.identity {
        // Identity has been started, and made its key if there was none.
        Some(identity) => {
            Vault::open(&identity.master_key, false).context("cannot read identity.master_key")?
        }
        // What is sealed opens until this process ends.
        None => Vault::new(&rand::random()),
    };
    let (db, queue, chunks) = (database.clone(), queue.clone(), chunks.clone());
    let dependencies = Dependencies { db, queue, chunks, vault, regions };
    let images = kodiak_image::open(own, dependencies).await.context("cannot open the image service")?;
    let (router, stop) = (images.router(verifier.clone())?, stopped.clone());
    let mut tasks = JoinSet::new();
    if let Some(listener) = nbd {
        tracing::info!(address = %listener.local_addr()?, "image NBD server started");
        let (images, stop) = (images.clone(), stopped.clone());
        tasks.spawn(async move {
            if let Err(error) = images.serve_nbd(listener, verifier, stop).await {
                tracing::error!(%error, "image NBD server failed");
            }
        });
    }
    tasks.spawn(async move { serve::run(bound.listener, router, &server, stop).await });
    tasks.spawn(images.background(stopped.clone()));
    tracing::info!(url = bound.url, "image service started");
    Ok(tasks)
}

//! Starts the services of the control plane that the configuration has, one after the other: who needs another one comes later.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_service::context::Verifier;
use kodiak_service::keystone::Keystone;
use kodiak_volume::Glance;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_plane::control::Control;
use crate::control_plane::identity::{self, Others};
use crate::control_plane::insiders::Insiders;
use crate::control_plane::{image, volume};
use crate::endpoints::Endpoints;
use crate::settings::Settings;

/// Services while they serve.
#[derive(Default)]
pub struct Services {
    /// Knows the users: identity in this process, or a Keystone elsewhere.
    pub verifier: Option<Arc<dyn Verifier>>,
    identity: Option<identity::Serving>,
    others: Vec<JoinSet<()>>,
}

/// A service's listener, which has an address before anybody is served: the catalog names it.
pub struct Bound {
    /// Where its clients come in.
    pub listener: TcpListener,
    /// Where they reach it.
    pub url: String,
}

impl Bound {
    /// Listens where the section says.
    async fn new(section: &str, (listen, public_url): (SocketAddr, &Option<String>)) -> Result<Bound> {
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {listen} ({section}.listen)"))?;
        let url = public_url.clone().unwrap_or(format!("http://{}", listener.local_addr()?));
        Ok(Bound { listener, url })
    }
}

/// Starts them, and says in `endpoints` where they are. In a `folder` of `kodiak up` identity gets its administrator.
pub async fn start(
    settings: &Settings,
    (folder, control): (Option<&Path>, Option<&Control>),
    endpoints: &mut Endpoints,
    stopped: &watch::Receiver<bool>,
) -> Result<Services> {
    let elsewhere = match &settings.proxy.keystone {
        Some(elsewhere) => Some(Arc::new(Keystone::new(elsewhere.clone())?) as Arc<dyn Verifier>),
        None => None,
    };
    let Some(control) = control else { return Ok(Services { verifier: elsewhere, ..Services::default() }) };
    let image = match &settings.image {
        Some(own) => Some(Bound::new("image", (own.listen, &own.public_url)).await?),
        None => None,
    };
    let nbd = image::listen_for_nbd(settings).await?;
    let volume = match &settings.volume {
        Some(own) => Some(Bound::new("volume", (own.listen, &own.public_url)).await?),
        None => None,
    };
    endpoints.image = image.as_ref().map(|image| image.url.clone());
    endpoints.volume = volume.as_ref().map(|volume| volume.url.clone());
    endpoints.nbd = nbd.as_ref().and_then(|listener| listener.local_addr().ok());
    let others = Others {
        store: &endpoints.s3.url,
        image: endpoints.image.as_deref(),
        volume: endpoints.volume.as_deref(),
    };
    let identity =
        identity::Serving::start(settings, control.database.clone(), (folder, others), stopped).await?;
    endpoints.identity = identity.as_ref().and_then(|identity| identity.login.clone());
    let own = identity.as_ref().map(|identity| identity.verifier.clone());
    let verifier = elsewhere.or(own);
    let (mut others, mut images) = (Vec::new(), None);
    if let Some(bound) = image {
        let insiders =
            Insiders::new(verifier.clone().context("[image] requires [identity] or [proxy.keystone]")?);
        images = Some(Glance::new(&format!("http://{}", bound.listener.local_addr()?), insiders.token())?);
        let regions = image::regions(settings, identity.as_ref().map(|identity| &*identity.own_url))?;
        let known = (Arc::new(insiders) as Arc<dyn Verifier>, regions);
        others.push(image::serve((bound, nbd), settings, (control, known), stopped).await?);
    }
    if let Some(bound) = volume {
        let verifier = verifier.clone().context("[volume] requires [identity] or [proxy.keystone]")?;
        others.push(volume::serve(bound, settings, (control, verifier, images), stopped).await?);
    }
    Ok(Services { verifier, identity, others })
}

impl Services {
    /// Waits until requests under way are answered.
    pub async fn end(self) {
        for other in self.others {
            other.join_all().await;
        }
        if let Some(identity) = self.identity {
            identity.end().await;
        }
    }
}

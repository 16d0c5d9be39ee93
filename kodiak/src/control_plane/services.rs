//! Starts the services that the configuration enables.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use kodiak_listener::Transport;
use kodiak_service::context::Verifier;
use kodiak_service::keystone::Keystone;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_plane::control::Control;
use crate::control_plane::insiders::Insiders;
use crate::control_plane::wiring::{Bound, Wiring};
use crate::control_plane::{descriptor, identity};
use crate::endpoints::Endpoints;
use crate::metrics::Sources;
use crate::settings::Settings;

/// Services while they serve.
#[derive(Default)]
pub struct Services {
    /// Knows the users: identity in this process, or a Keystone elsewhere.
    pub verifier: Option<Arc<dyn Verifier>>,
    identity: Option<identity::Serving>,
    compute: Option<kodiak_compute::Compute>,
    tasks: JoinSet<()>,
}

/// Starts them, and says in `endpoints` where they are. In a `folder` of `kodiak up` identity gets its administrator.
pub async fn start(
    settings: &Settings,
    (folder, control): (Option<&Path>, Option<&Control>),
    sources: Arc<Sources>,
    transport: Transport,
    endpoints: &mut Endpoints,
    stopped: &watch::Receiver<bool>,
) -> Result<Services> {
    let keystone = settings.proxy.keystone.clone().map(Keystone::new).transpose()?.map(Arc::new);
    let external = keystone.clone().map(|keystone| keystone as Arc<dyn Verifier>);
    let Some(control) = control else { return Ok(Services { verifier: external, ..Services::default() }) };
    let mut local_urls = BTreeMap::from([("proxy", endpoints.s3.url.clone())]);
    let mut listeners = Vec::new();
    for (service, address) in descriptor::enabled(settings) {
        let bound = Bound::new(service.name, address, &transport).await?;
        local_urls.insert(service.name, bound.listener.url()?);
        endpoints.services.insert(service.name.into(), bound.url.clone());
        listeners.push((service, bound));
    }
    let identity = identity::Serving::start(
        settings,
        control.database.clone(),
        (folder, &local_urls),
        &transport,
        stopped,
    )
    .await?;
    endpoints.identity = identity.as_ref().and_then(|identity| identity.login.clone());
    local_urls.extend(identity.as_ref().map(|identity| ("identity", identity.own_url.clone())));
    let users = external.or(identity.as_ref().map(|identity| identity.verifier.clone()));
    let users = users.context("the services require [identity] or [proxy.keystone]")?;
    let insiders = Insiders::new(users.clone());
    let mut wiring = Wiring {
        settings,
        control,
        https_client: crate::https::service_client(settings, &transport)?,
        transport,
        sources,
        stopped,
        token: insiders.token(),
        verifier: Arc::new(insiders),
        keystone,
        local_urls,
        admin_project: identity.as_ref().and_then(|identity| identity.admin_project.clone()),
        host: kodiak_host::Host::new(settings.host.clone()),
        images: None,
        compute: None,
        endpoints,
        tasks: JoinSet::new(),
    };
    for (service, bound) in listeners {
        let url = bound.url.clone();
        let started = (service.start)(bound, &mut wiring).await;
        started.with_context(|| format!("cannot open the {} service", service.name))?;
        tracing::info!(url, "{} service started", service.name);
    }
    if settings.network.is_some() || settings.compute.is_some() {
        let (host, stop) = (wiring.host.clone(), stopped.clone());
        wiring.tasks.spawn(async move { host.supervise(stop).await });
    }
    Ok(Services { verifier: Some(users), identity, compute: wiring.compute, tasks: wiring.tasks })
}

impl Services {
    /// Shuts the guests down. Their images and volumes must still be served.
    pub async fn shut_down_guests(&self) {
        if let Some(compute) = &self.compute {
            tracing::info!("shutting down guests");
            if let Err(error) = compute.shut_down_guests().await {
                tracing::warn!(?error, "failed to shut down all guests; the rest are powered off");
            }
        }
    }

    /// Waits until requests under way are answered.
    pub async fn end(self) {
        self.tasks.join_all().await;
        if let Some(identity) = self.identity {
            identity.end().await;
        }
    }
}

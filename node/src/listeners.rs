//! Binds every client listener of the node's roles, before anything is served.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use kodiak_listener::{Listener, Transport};

use crate::address::listener::{ClientListener, Sockets};
use crate::config::endpoints::{Endpoints, IDENTITY_URL, Login};
use crate::config::public_name::{for_clients, published};
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::control_plane::descriptor::SERVICES;
use crate::control_plane::listeners::{IDENTITY, Listeners};
use crate::https;
use crate::placement::key_bytes;
use crate::profile::pin;
use crate::proxy;

/// A role that is off has no listener.
pub struct ClientListeners {
    pub proxy: Option<ClientListener>,
    pub metrics: Option<Listener>,
    pub control_plane: Listeners,
}

impl ClientListeners {
    pub async fn bind(settings: &Settings, transport: &Transport) -> Result<ClientListeners> {
        let pinned = pin::server(&key_bytes(settings)?)?;
        let proxy = match settings.roles.has(Role::Proxy) {
            true => {
                let sockets = Sockets::bind(settings, "proxy", settings.proxy.listen).await?;
                Some(sockets.open(transport, Some(&pinned))?)
            }
            false => None,
        };
        let metrics = match settings.metrics.listen {
            Some(address) => Some(https::bind("metrics", address, transport).await?),
            None => None,
        };
        Ok(ClientListeners {
            proxy,
            metrics,
            control_plane: Listeners::bind(settings, transport, pinned).await?,
        })
    }

    /// What `endpoints.json` can say before the control plane runs.
    pub fn endpoints(&self, settings: &Settings, folder: Option<&Path>) -> Result<Endpoints> {
        let logins = self.proxy.as_ref().map(|listener| proxy::logins(settings, listener));
        let (swift, s3) = logins.transpose()?.unzip();
        let mut services = BTreeMap::new();
        // A volume worker's image listener is private.
        for service in
            SERVICES.iter().filter(|_| settings.roles.has(Role::Api) || settings.has_key_dashboard())
        {
            services
                .extend(self.control_plane.url(service.name).map(|url| (service.name.into(), url.into())));
        }
        let identity = self.control_plane.url(IDENTITY);
        services.extend(identity.map(|url| (IDENTITY_URL.to_owned(), format!("{url}/v3"))));
        let mut listen = self.control_plane.renamed();
        let proxy = self.proxy.as_ref().map(ClientListener::local_addr).transpose()?;
        let renamed = proxy.filter(|bound| for_clients(settings, *bound) != bound.to_string());
        listen.extend(renamed.map(|bound| ("proxy".to_owned(), bound)));
        let metrics = self.metrics.as_ref().map(Listener::local_addr).transpose()?;
        let renamed = metrics.filter(|bound| published(settings, *bound) != bound.to_string());
        listen.extend(renamed.map(|bound| ("metrics".to_owned(), bound)));
        Ok(Endpoints {
            swift,
            s3,
            control_plane: None,
            identity: folder.zip(identity).and_then(|(folder, url)| Login::stored(settings, folder, url)),
            services,
            metrics: metrics
                .map(|bound| format!("{}://{}/metrics", settings.scheme(), published(settings, bound))),
            ca_file: settings.ca_file().map(Path::to_owned),
            cluster: None,
            listen,
            pid: std::process::id(),
            data: folder.map(Path::to_owned),
        })
    }
}

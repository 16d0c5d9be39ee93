//! Wires the dashboard of a node without a Keystone. It runs with the proxy, and uses no database.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use axum::routing::any_service;
use kodiak_dashboard::{KeyLogins, Node, Upstream};
use kodiak_service::serve::ServerSettings;
use tokio::sync::watch;

use super::Proxy;
use super::backend::Backend;
use crate::address::listener::ClientListener;
use crate::admin::signed;
use crate::config::public_name::{for_clients, local};
use crate::config::settings::Settings;
use crate::control_plane::dashboard::{ADMIN_PREFIX, sso_providers};
use crate::placement::key_bytes;
use crate::running_node::RunningNode;

/// How long the proxy's shutdown waits for the dashboard's requests, which may still need to call it.
const HEAD_START: Duration = Duration::from_secs(3);

/// A dashboard that is ready to accept connections.
pub struct KeyDashboard {
    listener: ClientListener,
    router: Router,
    server: ServerSettings,
    capacity: Arc<signed::Capacity>,
    running: Arc<RunningNode>,
}

impl KeyDashboard {
    pub fn new(
        settings: &Settings,
        listener: ClientListener,
        proxy: &Proxy,
        running: &Arc<RunningNode>,
        https_client: Option<reqwest::Client>,
    ) -> Result<KeyDashboard> {
        let mut own = settings.dashboard.clone().context("the configuration has no section [dashboard]")?;
        own.listen = listener.local_addr()?;
        let server = own.server.clone();
        let upstream = Upstream {
            identity: String::new(),
            ca_file: None,
            admin: format!("{}://{}{}", settings.scheme(), local(own.listen), ADMIN_PREFIX),
            s3_region: settings.proxy.s3.region.clone(),
        };

        let bound = proxy.listener.local_addr()?;
        let local_url = format!("{}://{}", settings.scheme(), local(bound));
        let public_url = match &settings.proxy.public_url {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => format!("{}://{}", settings.proxy_scheme(), for_clients(settings, bound)),
        };
        let backend = Box::new(Backend::new(running.losses.store.clone(), proxy.s3.clone()));
        let mut node = Node::default();
        node.sso = sso_providers(settings)?;
        node.https_client = https_client;
        node.key_logins =
            Some(Arc::new(KeyLogins::new(backend, &key_bytes(settings)?, local_url, public_url)));

        let capacity = signed::Capacity::open(settings);
        let admin_api = signed::router(settings, running.clone(), capacity.clone(), proxy.s3.clone());
        let pages = kodiak_dashboard::node_router(own, upstream, node).map_err(anyhow::Error::msg)?;
        let router = pages.route(&format!("{}/{{*path}}", ADMIN_PREFIX), any_service(admin_api));
        let router = running.lifecycle.close_when_stopping(router);
        Ok(KeyDashboard { listener, router, server, capacity, running: running.clone() })
    }

    /// Serves until `stopped` changes, and then tells the proxy when to stop.
    pub async fn serve(self, mut stopped: watch::Receiver<bool>, stop_proxy: &watch::Sender<bool>) {
        tokio::spawn(self.capacity.record(self.running, stopped.clone()));
        let serving = self.listener.serve(self.router, &self.server, stopped.clone());
        let deadline = async {
            let _ = stopped.changed().await;
            tokio::time::sleep(HEAD_START).await;
            stop_proxy.send_replace(true);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = serving => {}
            () = deadline => {}
        }
        stop_proxy.send_if_modified(|stop| !std::mem::replace(stop, true));
    }
}

//! The proxy role: the Swift and S3 front ends and their listener.

mod backend;
mod dashboard;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::FutureExt;
use kodiak_adapters::users::Users;
use kodiak_auth::{ClusterSecret, FixedUsers, TokenLife};
use kodiak_proxy::rate_limits::RateLimits;
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::server::{self, Fronts, ServerSettings};
use kodiak_proxy::store::Store;
use kodiak_proxy::swift::SwiftFront;
use kodiak_service::context::Verifier;
use tokio::sync::watch;

use self::dashboard::KeyDashboard;
use crate::address::listener::ClientListener;
use crate::admin::commands::Commands;
use crate::config::endpoints::{S3, Swift};
use crate::config::public_name::for_clients;
use crate::config::settings::Settings;
use crate::object_plane::users::admin_account;
use crate::placement::key_bytes;
use crate::running_node::RunningNode;

/// A proxy that is ready to accept connections.
pub struct Proxy {
    listener: ClientListener,
    dashboard: Option<KeyDashboard>,
    swift: Arc<SwiftFront>,
    s3: Arc<S3Front>,
    server: ServerSettings,
    rate_limits: Arc<RateLimits>,
}

impl Proxy {
    /// It serves the users of the configuration, and those that `keystone` knows.
    pub fn new(
        settings: &Settings,
        listener: ClientListener,
        store: &Arc<Store>,
        keystone: Option<Arc<dyn Verifier>>,
        running: Arc<RunningNode>,
    ) -> Result<Proxy> {
        let (proxy, key) = (&settings.proxy, key_bytes(settings)?);
        for (_, policy) in store.policies().iter() {
            if let Some(warning) = crate::layout::archive_class_warning(&policy.name) {
                tracing::warn!("{warning}");
            }
        }
        let users = Arc::new(Users {
            fixed: running.root_key.authenticator.clone(),
            keystone,
            roles: proxy.roles.clone(),
            admin_account: admin_account(settings),
            projects: Default::default(),
        });
        let swift = SwiftFront::new(store.clone(), users.clone(), proxy.swift.clone());
        let s3 = S3Front::new(store.clone(), users, proxy.s3.front());
        s3.enable_limited_keys(&key);
        s3.reserve_access_keys(settings.users.iter().filter_map(|user| user.access_key.clone()).collect());
        s3.trust_issuers(running.reloader.issuers.clone());
        s3.serve_websites(proxy.website.front());
        s3.serve_website_hosts(proxy.website.hosts.clone());
        let rate_limits = running.reloader.rate_limits.clone();
        s3.serve_observer(running.observer.clone());
        s3.serve_admin_api(Arc::new(Commands::new(settings, running.clone())));
        s3.serve_health(running);
        if !proxy.s3.check_region {
            s3.accept_any_region();
        }
        Ok(Proxy { listener, dashboard: None, swift, s3, server: proxy.server.clone(), rate_limits })
    }

    /// Runs the dashboard of a node without a Keystone with this proxy.
    pub fn add_dashboard(
        &mut self,
        settings: &Settings,
        listener: ClientListener,
        running: &Arc<RunningNode>,
        https_client: Option<reqwest::Client>,
    ) -> Result<()> {
        self.dashboard = Some(KeyDashboard::new(settings, listener, self, running, https_client)?);
        Ok(())
    }

    /// Serves until `stopped` changes, then drains the connections.
    pub async fn serve(self, stopped: watch::Receiver<bool>) {
        let fronts =
            Fronts { swift: self.rate_limits.enforce(self.swift), s3: self.rate_limits.enforce(self.s3) };
        let serve_until = |stop: watch::Receiver<bool>| {
            self.listener.serve_with(stop, move |listener, stop| {
                let fronts = Fronts { swift: fronts.swift.clone(), s3: fronts.s3.clone() };
                server::serve_on(listener, fronts, self.server.clone(), stop).boxed()
            })
        };
        let Some(dashboard) = self.dashboard else { return serve_until(stopped).await };
        let stop = watch::Sender::new(false);
        let proxy = serve_until(stop.subscribe());
        tokio::join!(proxy, dashboard.serve(stopped, &stop));
    }
}

/// The front that imports and commands use. A node without the proxy role gets one that no client reaches.
pub fn transfer_front(
    proxy: Option<&Proxy>,
    settings: &Settings,
    store: &Arc<Store>,
) -> Result<Arc<S3Front>> {
    if let Some(proxy) = proxy {
        return Ok(proxy.s3.clone());
    }
    let users =
        FixedUsers::new(&settings.users, TokenLife(Duration::ZERO), &ClusterSecret::new(rand::random()));
    let front = S3Front::new(store.clone(), Arc::new(users), settings.proxy.s3.front());
    front.enable_limited_keys(&key_bytes(settings)?);
    Ok(front)
}

/// How the first configured user reaches the proxy on `listener`.
pub fn logins(settings: &Settings, listener: &ClientListener) -> Result<(Swift, S3)> {
    let user = settings.users.first().context("the configuration has no [[user]] entry")?;
    let url = format!("{}://{}", settings.proxy_scheme(), for_clients(settings, listener.local_addr()?));
    let name = format!("{}:{}", user.account, user.name);
    let key = user.key.expose().to_owned();
    let swift = Swift { auth_url: format!("{url}/auth/v1.0"), user: name.clone(), key: key.clone() };
    let access_key = user.access_key.clone().unwrap_or(name);
    Ok((swift, S3 { url, access_key, secret_key: key, region: settings.proxy.s3.region.clone() }))
}

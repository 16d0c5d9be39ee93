//! Wires the dashboard, and the admin API that shares its listener.

use anyhow::{Context, Result, ensure};
use axum::routing::any_service;
use kodiak_dashboard::{Node, SsoProvider, Upstream};
use kodiak_service::vault::Vault;

use crate::config::endpoints::{Endpoints, IDENTITY_URL};
use crate::config::ports;
use crate::config::public_name;
use crate::config::settings::Settings;
use crate::control_plane::descriptor::Descriptor;
use crate::control_plane::wiring::{Bound, Wiring};
use crate::placement::key_bytes;

/// What the admin API's paths begin with.
pub const ADMIN_PREFIX: &str = "/admin/v1";

/// The web dashboard.
pub const SERVICE: Descriptor = Descriptor {
    name: "dashboard",
    help: "Listen address for the web dashboard. Default on first start: the --listen IP, port 8088",
    port: ports::DASHBOARD,
    catalog: &[],
    set_listen: |settings, listen| settings.dashboard.iter_mut().for_each(|own| own.listen = listen),
    enable: |settings, new| {
        settings.dashboard = Some(kodiak_dashboard::Settings { listen: new.listen, ..Default::default() });
        Ok(None)
    },
    hint,
    start: |bound, wiring| Box::pin(start(bound, wiring)),
};

fn hint(url: &str, endpoints: &Endpoints) -> String {
    match &endpoints.identity {
        Some(login) => {
            format!("Dashboard  {url}\n  Log in as {} with the password {}", login.user, login.password)
        }
        None if endpoints.services.contains_key(IDENTITY_URL) => {
            format!("Dashboard  {url}\n  Log in with a Keystone user name and password")
        }
        None => format!(
            "Dashboard  {url}\n  Log in with an S3 key, or as a Keystone user if [proxy.keystone] is set"
        ),
    }
}

/// Joins each `[sso.NAME]` with its `[identity.openid.NAME]`. Nothing is contacted yet.
pub fn sso_providers(settings: &Settings) -> Result<Vec<SsoProvider>> {
    let mut providers = Vec::new();
    for (name, sso) in &settings.sso {
        ensure!(
            settings.proxy.keystone.is_none(),
            "remove [sso.{name}]: it does not work with [proxy.keystone]"
        );
        let openid = settings.identity.as_ref().and_then(|identity| identity.openid.get(name));
        let openid =
            openid.with_context(|| format!("[sso.{name}] requires [identity.openid.{name}]: add it"))?;
        let client = kodiak_service::client::client(openid.ca_file.as_deref())
            .with_context(|| format!("cannot set up sso.{name}"))?;
        let provider = SsoProvider::new(name, sso.clone(), &openid.issuer, &openid.audience, client);
        providers.push(provider.map_err(anyhow::Error::msg)?);
    }
    Ok(providers)
}

/// Identity's master key is the better one, because storage-only nodes do not have it.
fn login_vault(wiring: &Wiring<'_>) -> Result<Vault> {
    match wiring.vault()? {
        Some(vault) => Ok(vault),
        None => Ok(Vault::new(&blake3::derive_key("kodiak dashboard login", &key_bytes(wiring.settings)?))),
    }
}

async fn start(bound: Bound, wiring: &mut Wiring<'_>) -> Result<()> {
    let mut own =
        wiring.settings.dashboard.clone().context("the configuration has no section [dashboard]")?;
    own.listen = bound.listener.local_addr()?;
    let (identity, ca_file) = match (&wiring.settings.proxy.keystone, wiring.local_urls.get("identity")) {
        (Some(external), _) => (external.url.trim_end_matches('/').to_owned(), external.ca_file.clone()),
        (None, own) => (format!("{}/v3", own.map_or("", String::as_str)), None),
    };
    let local = public_name::local(own.listen);
    let admin = format!("{}://{local}{}", wiring.settings.scheme(), ADMIN_PREFIX);
    let upstream = Upstream { identity, ca_file, admin, s3_region: wiring.settings.proxy.s3.region.clone() };
    let server = own.server.clone();
    let mut node = Node::default();
    node.sso = sso_providers(wiring.settings)?;
    node.https_client.clone_from(&wiring.https_client);
    if let (Some(identity), None) = (wiring.identity.clone(), &wiring.keystone) {
        node.renew_token = Some(Box::new(move |token| {
            let identity = identity.clone();
            Box::pin(async move { identity.renew(token.expose()).await.ok().map(kodiak_auth::Secret::new) })
        }));
    }
    if wiring.settings.cluster.address.is_some() {
        node.share_logins(login_vault(wiring)?);
    }
    for bound in wiring.endpoints.listen.values() {
        let published = public_name::for_clients(wiring.settings, *bound);
        node.listeners.push((published, public_name::local(*bound).to_string()));
    }
    // A `public_url` for consoles names a reverse proxy that passes WebSockets. The dashboard's may not.
    let has_own_url = wiring.settings.compute.as_ref().is_some_and(|own| own.console.public_url.is_some());
    if let (Some(compute), Some(url), false) =
        (&wiring.compute, wiring.endpoints.services.get("console"), has_own_url)
    {
        node.console = Some((url.clone(), compute.console_router(wiring.stopped.clone())));
    }
    let pages = kodiak_dashboard::node_router(own, upstream, node).map_err(anyhow::Error::msg)?;
    let admin_api = (wiring.start_admin_api)(wiring)?;
    let router = pages.route(&format!("{}/{{*path}}", ADMIN_PREFIX), any_service(admin_api));
    let stop = wiring.stopped.clone();
    let router = wiring.lifecycle.close_when_stopping(router);
    wiring.tasks.spawn(bound.listener.serve(router, &server, stop));
    Ok(())
}

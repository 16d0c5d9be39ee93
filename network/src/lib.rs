//! Neutron v2: networks, subnets, ports, routers, floating IPs and security groups.
//!
//! A request passes through `api` (routes, lists, views), `manager` (validation and changes) and `store` (SQL). `model` has
//! the types and the address arithmetic. Every change also records which resource changed, in the same transaction. `tasks`
//! hands those resources to a mechanism driver in `drivers`, which applies them to OVN or another back end.
//!
//! The database is the source of truth, and the API works while the back end is not running. This crate knows no other service.

mod api;
mod drivers;
mod manager;
mod model;
mod settings;
mod store;
mod tasks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::{Json, Router};
use futures_util::future::BoxFuture;
use http::Method;
use kodiak_host::Host;
use kodiak_service::context::{Gate, Verifier};
use kodiak_service::db::Database;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::policy::{Policy, PolicyError};
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result, Routes, error, openapi};
use tokio::sync::{Notify, watch};

pub use drivers::netconf::Switch;
pub use model::IdRange;
pub use settings::{Driver, PhysicalNetwork, Settings};

/// The service's schema, for a copy of the database.
pub const MIGRATIONS: &[kodiak_service::db::Migration] = store::MIGRATIONS;

/// The shared handles that the service needs.
pub struct Dependencies {
    /// The control plane's database.
    pub db: Database,
    /// The control plane's queue. The OVN driver has a change log of its own and sends no jobs.
    pub queue: Queue,
    /// Runs the back end on this machine.
    pub host: Host,
}

/// The network service. Clones share their state.
#[derive(Clone)]
pub struct Networks {
    settings: Arc<Settings>,
    db: Database,
    host: Host,
    /// Wakes the driver after a commit in this process.
    changed: Arc<Notify>,
    feeds: Arc<drivers::linuxbridge::Feeds>,
    tunnels: Arc<api::Tunnels>,
    lost_nodes: kodiak_service::heartbeat::LostNodes,
}

/// Migrates the database and opens the service. [`Networks::background`] must run as well.
pub fn open(mut settings: Settings, given: Dependencies) -> BoxFuture<'static, Result<Networks>> {
    Box::pin(async move {
        settings.check()?;
        let (driver, backend) = (settings.primary(), given.host.backend_name());
        if driver.name() != backend {
            return Err(Error::invalid(format!(
                "[network] drivers starts with \"{driver}\", but [host] backend is \"{backend}\". Make them equal."
            )));
        }
        if driver == Driver::Ovn && given.host.settings().ovn.is_none() {
            settings.physical_networks.entry(kodiak_host::LAN_PHYSICAL_NETWORK.into()).or_default();
        }
        given.db.migrate("network", store::MIGRATIONS).await?;
        let db = given.db.with_own_lock("network");
        let mut transaction = db.write().await?;
        manager::support::adopt_database(&mut transaction, &settings).await?;
        transaction.commit().await?;
        let (settings, host) = (Arc::new(settings), given.host);
        Ok(Networks {
            settings,
            db,
            host,
            changed: Arc::default(),
            feeds: Arc::default(),
            tunnels: Arc::default(),
            lost_nodes: Default::default(),
        })
    })
}

/// All routes with their policy rules.
pub fn routes() -> Routes<Networks> {
    api::routes()
}

/// The default policy with the given overrides.
pub fn policy(replaced: &BTreeMap<String, String>) -> Result<Policy, PolicyError> {
    Policy::new(include_str!("policy.toml"), replaced)
}

impl Networks {
    /// The HTTP API. `verifier` validates tokens.
    pub fn router(&self, verifier: Arc<dyn Verifier>) -> Result<Router> {
        let settings = &self.settings;
        let policy = policy(&settings.policy).map_err(Error::internal)?;
        let gate = Gate { service: "network", verifier, policy: Arc::new(policy) };
        let frame = Frame {
            api: "network",
            errors: error::neutron,
            public_url: settings.public_url.clone(),
            body_limit: settings.server.max_body,
            time_limit: Duration::from_secs(settings.server.request_timeout),
        };
        let routes = routes();
        let table = routes.table().to_vec();
        let document = async move || Json(openapi::document("Network", "2.0", &table));
        let routes = routes.open(Method::GET, "/openapi.json", document);
        let unseen = api::Unseen { service: self.clone(), gate: gate.clone() };
        let router = routes
            .into_router(self.clone(), gate)
            .layer(axum::middleware::from_fn_with_state(unseen, api::hide_unseen))
            .layer(axum::middleware::from_fn(api::refuse_nul));
        Ok(framed(router, frame))
    }

    /// Keeps the back ends in step with the database, until `stop` is set.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(tasks::run(self, stop))
    }

    /// Creates the default networks of the primary driver, once per cloud.
    pub fn bootstrap<'a>(&'a self, admin_project_id: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut db = self.db.write().await?;
            manager::bootstrap(&mut db, &self.settings, admin_project_id).await?;
            self.commit(db).await
        })
    }

    /// Makes new floating IPs addresses of this LAN, or of the built-in provider network again.
    pub fn set_lan<'a>(&'a self, lan: Option<&'a kodiak_host::Lan>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut db = self.db.write().await?;
            manager::set_lan(&mut db, &self.settings, lan).await?;
            self.commit(db).await
        })
    }

    /// Creates the network on which servers are directly on the LAN, unless it exists. Returns its name.
    pub fn ensure_lan_network<'a>(
        &'a self,
        facts: &'a kodiak_host::LanFacts,
    ) -> BoxFuture<'a, Result<String>> {
        Box::pin(async move {
            let mut db = self.db.write().await?;
            let name = manager::lan_network::ensure(&mut db, &self.settings, facts).await?;
            self.commit(db).await.map(|()| name)
        })
    }

    /// Whether the service has learnt that this machine is attached to the LAN, and so binds the LAN's ports to it.
    pub fn knows_host_on_lan(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let own =
                self.host.settings().tunnel_address.unwrap_or(std::net::Ipv4Addr::LOCALHOST).to_string();
            let agents = store::agents(&mut *self.db.read().await?).await?;
            let mut own = agents.iter().filter(|agent| agent.details.tunnel_address.as_ref() == Some(&own));
            Ok(own.any(|agent| agent.details.bridge_mappings.contains_key(kodiak_host::LAN_PHYSICAL_NETWORK)))
        })
    }

    async fn commit(&self, db: kodiak_service::db::Write) -> Result<()> {
        db.commit().await?;
        self.changed.notify_one();
        Ok(())
    }
}

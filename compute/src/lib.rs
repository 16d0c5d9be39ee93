//! Nova v2.1: servers on libvirt that boot from the object store.
//!
//! It imports no other service and reaches images, volumes and networks through their public APIs (`clients`).
//!
//! 1. `api` validates a request and adds an action to the server. `model::plan` lists the action's steps.
//! 2. `manager::workflow` runs the steps as a chain of jobs, each on the queue of one role:
//!    - `scheduler` chooses a host;
//!    - `conductor` works with the other services;
//!    - `agent`, the compute role, gives commands to the `hypervisor`.
//! 3. `manager::guests` compares each hypervisor with the database and repairs the differences.
//!
//! `consoleauth` and `cert` are the other two roles. `metadata` is the service that guests ask about themselves.
//! `machine_usage` measures the machine itself, also for nodes that run no guests.
//!
//! A joined host runs a [`HostAgent`] and has no database. It connects to a gateway (`remote`), through which its guests'
//! images, volumes and consoles travel (`tunnel`).

mod agent;
mod api;
mod cert;
mod clients;
mod conductor;
mod consoleauth;
mod hypervisor;
mod machine_usage;
mod manager;
mod metadata;
mod model;
mod remote;
mod scheduler;
mod settings;
mod store;
#[cfg(test)]
#[cfg(feature = "libvirt")]
mod tests;
mod tunnel;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::{Json, Router, middleware};
use futures_util::future::BoxFuture;
use http::Method;
use kodiak_service::context::{Gate, Verifier};
use kodiak_service::frame::{Frame, framed};
use kodiak_service::microversion::negotiate;
use kodiak_service::policy::{Policy, PolicyError};
use kodiak_service::{Error, Result, Routes, error, openapi};

pub use agent::HostAgent;
pub use api::action_rules;
pub use conductor::images::ImageManifests;
pub use hypervisor::{Driver, HypervisorSettings, probe_guest};
pub use machine_usage::{MachineMonitor, MachineUsage};
pub use manager::availability::{Availability, NeededHost, ServerProblem, availability};
pub use manager::drain::{DrainEvent, DrainOptions, DrainReport, Remaining, drain_host};
pub use manager::restore::Relocation;
pub use manager::risks::{Risks, risks};
pub use manager::{Compute, Dependencies, Node};
pub use model::metrics::Period as UsagePeriod;
pub use remote::{
    Client as HostClient, GatewaySettings, HostStatus, HostSummary, HostToken, Hosts, join as join_host,
};
pub use settings::{ConsoleSettings, HostSettings, ProcessRole, Settings};
pub use store::servers::Placed;
pub use tunnel::{ByteStream, Duplex, NetworkFeed};

/// The service's schema, for a copy of the database.
pub const MIGRATIONS: &[kodiak_service::db::Migration] = store::MIGRATIONS;

/// Migrates the service's tables and registers this host. It starts no daemon.
pub fn open(settings: Settings, dependencies: Dependencies) -> BoxFuture<'static, Result<Compute>> {
    let volume_host = settings.host.clone();
    open_with_volume_host(settings, dependencies, volume_host)
}

/// [`open`] on a node whose volume service has the given host name.
pub fn open_with_volume_host(
    settings: Settings,
    dependencies: Dependencies,
    volume_host: String,
) -> BoxFuture<'static, Result<Compute>> {
    Box::pin(Compute::open(settings, dependencies, volume_host))
}

/// Every route with its policy rule.
pub fn routes() -> Routes<Compute> {
    api::routes()
}

/// The default policy with these overrides.
pub fn policy(overrides: &BTreeMap<String, String>) -> Result<Policy, PolicyError> {
    Policy::new(include_str!("policy.toml"), overrides)
}

impl Compute {
    /// The API, for the users that `verifier` accepts.
    pub fn router(&self, verifier: Arc<dyn Verifier>) -> Result<Router> {
        let settings = &self.settings;
        let policy = policy(&settings.policy).map_err(Error::internal)?;
        let gate = Gate { service: "compute", verifier, policy: Arc::new(policy) };
        let frame = Frame {
            api: "compute",
            errors: error::cinder,
            public_url: settings.public_url.clone(),
            body_limit: settings.server.max_body,
            time_limit: Duration::from_secs(settings.server.request_timeout),
        };
        let routes = routes();
        let table = routes.table().to_vec();
        let document =
            async move || Json(openapi::document("Compute", &api::versions::SERVED.most.to_string(), &table));
        let routes = routes.open(Method::GET, "/openapi.json", document);
        let unseen = api::unseen::Unseen { compute: self.clone(), gate: gate.clone() };
        let router = Router::new()
            .fallback_service(routes.into_router(self.clone(), gate))
            .layer(middleware::from_fn_with_state(unseen, api::unseen::hide))
            .layer(middleware::from_fn_with_state(api::versions::SERVED, negotiate))
            .layer(middleware::from_fn(api::call::normalize));
        Ok(framed(router, frame))
    }
}

//! Cinder v3: volumes, snapshots, attachments and backups.
//!
//! A request goes through `api` (paths, bodies, what each microversion knows), `manager` (what happens), `store` (SQL) and
//! `model` (what it is all about). What takes longer than a request is a task of `tasks`, on the queue of the back end that
//! has the bytes: `drivers` keep them and serve them; `clients` asks Glance for images. `policy.toml` says who may do what. Knows no other service.
//!
//! # Adding a back end
//!
//! 1. `drivers/`: a file with an `impl Driver`.
//! 2. `settings::BackendSettings`: what the configuration says of it, and in `manager/mod.rs` how that becomes the driver.
//! 3. `tasks/tests.rs` has each task stand killed workers with it.

mod api;
mod clients;
mod deployment;
mod drivers;
mod manager;
mod model;
mod settings;
mod store;
mod tasks;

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

pub use api::actions;
pub use clients::Glance;
pub use deployment::{Deployment, Role};
pub use drivers::{exports_in_use, release_usual_group, stop_idle_exports, take_usual_group};
pub use manager::{Dependencies, PinnedVolume, Risks, ServerHost, Volumes, risks};
pub use model::{StoreRank, Survives};
pub use settings::{BackendSettings, IscsiSettings, Settings};
pub use tasks::settle_disks;

/// The service's schema, for a copy of the database.
pub const MIGRATIONS: &[kodiak_service::db::Migration] = store::MIGRATIONS;

/// Opens it with what it needs of others.
pub fn open(settings: Settings, given: Dependencies) -> BoxFuture<'static, Result<Volumes>> {
    Box::pin(Volumes::open(settings, given))
}

/// Like [`open`], for a process that is one of several or that runs only a part of the service.
pub fn open_as(
    deployment: Deployment,
    settings: Settings,
    given: Dependencies,
) -> BoxFuture<'static, Result<Volumes>> {
    Box::pin(Volumes::open_as(deployment, settings, given))
}

/// All routes with their rules.
pub fn routes() -> Routes<Volumes> {
    api::routes()
}

/// The rules, with some in the places of others.
pub fn policy(replaced: &BTreeMap<String, String>) -> Result<Policy, PolicyError> {
    Policy::new(include_str!("policy.toml"), replaced)
}

impl Volumes {
    /// What [`kodiak_service::serve::run`] serves, to those whom `verifier` knows.
    pub fn router(&self, verifier: Arc<dyn Verifier>) -> Result<Router> {
        let settings = &self.settings;
        let policy = policy(&settings.policy).map_err(Error::internal)?;
        let gate = Gate { service: "volume", verifier: verifier.clone(), policy: Arc::new(policy) };
        let frame = Frame {
            api: "volume",
            errors: error::cinder,
            public_url: settings.public_url.clone(),
            body_limit: settings.server.max_body,
            time_limit: Duration::from_secs(settings.server.request_timeout),
        };
        let routes = routes();
        let table = routes.table().to_vec();
        let document =
            async move || Json(openapi::document("Volume", &api::call::VERSIONS.most.to_string(), &table));
        let routes = routes.open(Method::GET, "/openapi.json", document);
        let unseen = api::unseen::Unseen { volumes: self.clone(), gate: gate.clone() };
        let routes = routes.into_router(self.clone(), gate);
        let routes = routes.layer(middleware::from_fn_with_state(unseen, api::unseen::hide));
        let routes =
            routes.layer(middleware::map_response_with_state(self.clone(), api::protection::replicate));
        // The path is put right before the routes look at it.
        let router = Router::new()
            .fallback_service(routes)
            .layer(middleware::from_fn(api::call::without_project))
            .layer(middleware::from_fn_with_state(verifier, api::service_token::verify))
            .layer(middleware::from_fn_with_state(api::call::VERSIONS, negotiate))
            .layer(middleware::map_request(api::call::resolve_version_alias));
        Ok(framed(router, frame))
    }
}

//! Keystone v3: users, projects, roles, tokens and the catalog.
//!
//! A request goes through `api` (paths and bodies), `manager` (what happens), `store` (SQL) and `model` (what it is
//! all about). `drivers` are the ways to prove who one is, `directory` the
//! domains that LDAP keeps, `federation` the users that others vouch for; `tokens` makes what is shown afterwards. `policy.toml` says who
//! may do what. Knows nothing of the object store, and no other service.
//!
//! # Adding a resource
//!
//! Regions are the example; each step is a few lines.
//!
//! 1. `migrations/`: a new file with its table, listed in `store::MIGRATIONS`. `TEXT` and `BIGINT` only.
//! 2. `model/`: a [`kodiak_service::record!`] with its columns. By serde it is also the JSON that clients see.
//! 3. `manager/`: `impl Resource`: its names, filters, checks, and what goes with it when it is deleted. If it gives or takes
//!    rights, `touches` says whose: then it takes effect at once, everywhere.
//! 4. `policy.toml`: a rule for each verb, with Keystone's names.
//! 5. `api/`: its routes, each with its rule and `crud`'s handler for the verb, or one of its own; and a line in
//!    `api/mod.rs`.
//! 6. `tests/api/routes.rs` tries the new routes by itself, and says so if one lets anybody in who has no right.
//!
//! A way to log in is a file in `drivers`. Secrets that have to be read again (EC2 keys, TOTP seeds) are sealed by the
//! vault: `identity.vault.seal("credential ID", …)`.

mod api;
mod directory;
mod drivers;
mod federation;
mod manager;
mod model;
mod settings;
mod store;
mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::{Json, Router};
use futures_util::future::BoxFuture;
use http::Method;
use kodiak_service::context::Gate;
use kodiak_service::db::Database;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::policy::{Policy, PolicyError};
use kodiak_service::{Error, Result, Routes, error, openapi};

pub use directory::DirectorySettings;
pub use federation::{Issuer, OpenIdSettings, TokenError};
pub use manager::{Identity, OperatorUser};
pub use settings::{Bootstrap, CatalogEntry, PasswordPolicy, PasswordSettings, Settings};

/// The service's schema, for a copy of the database.
pub const MIGRATIONS: &[kodiak_service::db::Migration] = store::MIGRATIONS;

/// Opens identity over the database of the control plane.
pub fn open(settings: Settings, db: Database) -> BoxFuture<'static, Result<Identity>> {
    Box::pin(Identity::open(settings, db))
}

/// All routes with their rules.
pub fn routes() -> Routes<Identity> {
    api::routes()
}

/// The rules, with some in the places of others.
pub fn policy(replaced: &BTreeMap<String, String>) -> Result<Policy, PolicyError> {
    Policy::new(include_str!("policy.toml"), replaced)
}

impl Identity {
    /// What [`kodiak_service::serve::run`] serves.
    pub fn router(&self) -> Result<Router> {
        let settings = &self.settings;
        let policy = policy(&settings.policy).map_err(Error::internal)?;
        let gate = Gate { service: "identity", verifier: Arc::new(self.clone()), policy: Arc::new(policy) };
        let frame = Frame {
            api: "identity",
            errors: error::keystone,
            public_url: settings.public_url.clone(),
            body_limit: settings.server.max_body,
            time_limit: Duration::from_secs(settings.server.request_timeout),
        };
        let routes = routes();
        let table = routes.table().to_vec();
        let document = async move || Json(openapi::document("Identity", "3.14", &table));
        let routes = routes.open(Method::GET, "/openapi.json", document);
        Ok(framed(routes.into_router(self.clone(), gate), frame))
    }
}

//! Glance v2: images, whose bytes are chunks in the object store.
//!
//! A request goes through `api` (paths and bodies), `manager` (what happens), `store` (SQL) and `model` (what it is all
//! about). `inspect` looks at what bytes really are, and refuses what a host must not open; `digests` adds them up while
//! they go by; `drivers` fetch images from elsewhere, `convert` makes raw ones of them; `nbd` serves them as block devices.
//! `policy.toml` says who may do what. Knows no other service: tokens are checked by whoever it is given, and the object
//! store is [`kodiak_service::chunks`]. Only images of other regions are asked for where Keystone's catalog says.

mod api;
mod catalogue;
mod checksum;
mod convert;
mod digests;
mod drivers;
#[doc(hidden)]
pub mod fuzzing;
mod inspect;
mod manager;
mod model;
mod nbd;
mod packing;
mod settings;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{OriginalUri, Request};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use futures_util::future::BoxFuture;
use http::Method;
use kodiak_service::context::{Gate, Verifier};
use kodiak_service::db::Record;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::policy::{Policy, PolicyError};
use kodiak_service::{Error, Result, Routes, error, openapi};
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use catalogue::{Catalogue, CatalogueSettings};
pub use digests::Algorithm;
pub use drivers::regions::Regions;
pub use manager::{Dependencies, Images};
pub use settings::{CacheSettings, ImportSettings, Protected, QuotaSettings, Settings};

/// The service's schema, for a copy of the database.
pub const MIGRATIONS: &[kodiak_service::db::Migration] = store::MIGRATIONS;

/// Opens the service over the database of the control plane.
pub fn open(settings: Settings, dependencies: Dependencies) -> BoxFuture<'static, Result<Images>> {
    Box::pin(Images::open(settings, dependencies))
}

/// `/v2/images/` is an image without an id, of which there is none, and not the list. The frame sees no difference.
async fn named(OriginalUri(uri): OriginalUri, request: Request, next: Next) -> Response {
    if uri.path().len() > "/v2/".len() && uri.path().ends_with('/') {
        return Error::NoRoute.into_response();
    }
    next.run(request).await
}

/// All routes with their rules.
pub fn routes() -> Routes<Images> {
    api::routes()
}

/// The rules, with some in the places of others.
pub fn policy(replaced: &BTreeMap<String, String>) -> Result<Policy, PolicyError> {
    Policy::new(include_str!("policy.toml"), replaced)
}

impl Images {
    /// What [`kodiak_service::serve::run`] serves; `verifier` checks tokens.
    pub fn router(&self, verifier: Arc<dyn Verifier>) -> Result<Router> {
        let (settings, gate) = (&self.settings, self.gate(verifier)?);
        let frame = Frame {
            api: "image",
            errors: error::glance,
            public_url: settings.public_url.clone(),
            body_limit: settings.server.max_body,
            time_limit: Duration::from_secs(settings.server.request_timeout),
        };
        let routes = routes();
        let table = routes.table().to_vec();
        let document = async move || Json(openapi::document("Image", "2.17", &table));
        let routes = routes.open(Method::GET, "/openapi.json", document);
        let unseen = api::Unseen { images: self.clone(), gate: gate.clone() };
        let router = routes
            .into_router(self.clone(), gate)
            .layer(middleware::from_fn_with_state(unseen, api::hide))
            .layer(middleware::from_fn(named));
        Ok(framed(router, frame))
    }

    /// Sets the catalogue, which is empty until then. Only the first call has an effect.
    pub fn offer(&self, catalogue: Catalogue) {
        let _ = self.catalogue.set(catalogue);
    }

    /// Serves images as block devices, until `stop` changes.
    pub fn serve_nbd(
        self,
        listener: TcpListener,
        verifier: Arc<dyn Verifier>,
        stop: watch::Receiver<bool>,
    ) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            let gate = self.gate(verifier)?;
            nbd::run(listener, self, gate, stop).await;
            Ok(())
        })
    }

    /// The id of the chunk manifest that holds an image's data. `None` if the image is not active, or its data is not in
    /// chunks. No permission is checked.
    pub fn manifest<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Result<Option<String>>> {
        Box::pin(async move {
            let image = model::Image::get(&mut *self.db.read().await?, image).await?;
            Ok(image.filter(|image| image.status == model::Status::Active).and_then(|image| image.manifest))
        })
    }

    fn gate(&self, verifier: Arc<dyn Verifier>) -> Result<Gate> {
        let policy = policy(&self.settings.policy).map_err(Error::internal)?;
        Ok(Gate { service: "image", verifier, policy: Arc::new(policy) })
    }
}

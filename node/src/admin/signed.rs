//! The admin API of a node without a Keystone. An administrator's S3 key signs its requests.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use kodiak_auth::AuthError;
use kodiak_proxy::s3::S3Front;
use kodiak_service::frame::{Frame, framed};
use kodiak_service::{Error, Result};

pub use super::capacity::Capacity;
use super::{Admin, REQUEST_TIMEOUT, assess, keys, pools, status, usage};
use crate::config::settings::Settings;
use crate::running_node::RunningNode;

pub fn router(
    settings: &Settings,
    running: Arc<RunningNode>,
    capacity: Arc<Capacity>,
    s3: Arc<S3Front>,
) -> Router {
    let admin = Admin { settings: settings.clone(), running, control_plane: None, capacity };
    let router = Router::new()
        .route("/admin/v1/status", get(status))
        .route("/admin/v1/health", get(assess))
        .route("/admin/v1/keys", get(keys))
        .route("/admin/v1/capacity", get(pools))
        .route("/admin/v1/nodes/{name}/usage", get(usage::show))
        .layer(middleware::from_fn_with_state(s3, authorize))
        .with_state(Arc::new(admin));
    let errors = kodiak_service::error::keystone;
    framed(
        router,
        Frame { api: "admin", errors, public_url: None, body_limit: 0, time_limit: REQUEST_TIMEOUT },
    )
}

async fn authorize(State(s3): State<Arc<S3Front>>, request: Request, next: Next) -> Result<Response> {
    let (parts, body) = request.into_parts();
    match s3.identify(parts.clone()).await {
        Ok(caller) if caller.is_admin() => Ok(next.run(Request::from_parts(parts, body)).await),
        Ok(_) => Err(Error::Refused("This requires the key of a [[user]] with reseller_admin.".into())),
        Err(AuthError::Invalid) => Err(Error::Unauthenticated),
        Err(error) => Err(Error::store_unavailable(error)),
    }
}

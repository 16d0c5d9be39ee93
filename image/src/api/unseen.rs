//! Responds with 404 on every route of an image or namespace that the caller cannot see.
//!
//! A route's policy rule and its body are checked before its handler looks the image up. This layer replaces those
//! refusals, so a successful request costs nothing extra.

use axum::RequestExt;
use axum::extract::{RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method};
use kodiak_service::context::Gate;
use kodiak_service::{Error, Result};

use super::locations::service_viewer;
use super::viewer;
use crate::Images;

/// The statuses that can precede the lookup.
const EARLY_REFUSALS: [u16; 4] = [400, 403, 413, 415];

/// The state of [`hide`].
#[derive(Clone)]
pub struct Unseen {
    pub images: Images,
    pub gate: Gate,
}

/// What a route's path names.
enum Subject {
    Image(String),
    Namespace(String),
}

/// The middleware.
pub async fn hide(State(unseen): State<Unseen>, mut request: Request, next: Next) -> Response {
    let Some(subject) = subject(&mut request).await else { return next.run(request).await };
    let (method, uri, headers) = (request.method().clone(), request.uri().clone(), request.headers().clone());
    let response = next.run(request).await;
    if !EARLY_REFUSALS.contains(&response.status().as_u16()) {
        return response;
    }
    match unseen.find(&subject, (&method, uri.path()), &headers).await {
        Err(error @ Error::NotFound { .. }) => error.into_response(),
        // This includes a caller without the permission to read at all, who gets 403 for every id.
        _ => response,
    }
}

async fn subject(request: &mut Request) -> Option<Subject> {
    let parameters = request.extract_parts::<RawPathParams>().await.ok()?;
    parameters.iter().find_map(|(name, value)| match name {
        "image" => Some(Subject::Image(value.to_owned())),
        "namespace" => Some(Subject::Namespace(value.to_owned())),
        _ => None,
    })
}

impl Unseen {
    async fn find(&self, subject: &Subject, call: (&Method, &str), headers: &HeaderMap) -> Result<()> {
        match subject {
            Subject::Image(id) => {
                let context = self.gate.admit("get_image", call, headers).await?;
                let is_locations = call.1.strip_suffix("/locations").is_some_and(|path| path.ends_with(id));
                let viewer = if is_locations { service_viewer(&context) } else { viewer(&context) };
                self.images.find(&viewer, id).await.map(drop)
            }
            Subject::Namespace(name) => {
                let context = self.gate.admit("get_metadef_namespace", call, headers).await?;
                self.images.namespace(&viewer(&context), name).await.map(drop)
            }
        }
    }
}

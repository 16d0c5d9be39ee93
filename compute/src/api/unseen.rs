//! Responds with 404 on every route of a server or server group that the caller cannot see.
//!
//! A route's policy rule refuses a caller without the role before the handler looks the resource up. This layer
//! replaces that refusal, so a successful request costs nothing extra.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode};
use kodiak_service::call::of;
use kodiak_service::context::Gate;
use kodiak_service::routes::AskedPath;
use kodiak_service::{Error, Result};

use crate::model::project::ServerGroup;
use crate::{Compute, store};

/// The state of [`hide`].
#[derive(Clone)]
pub struct Unseen {
    pub compute: Compute,
    pub gate: Gate,
}

/// What a route's path names.
enum Subject {
    Server(String),
    Group(String),
}

fn subject(path: &str) -> Option<Subject> {
    let mut segments = path.split('/').skip(2);
    match (segments.next()?, segments.next()?) {
        ("servers", id) if id != "detail" => Some(Subject::Server(id.into())),
        ("os-server-groups", id) => Some(Subject::Group(id.into())),
        _ => None,
    }
}

/// The middleware.
pub async fn hide(State(unseen): State<Unseen>, request: Request, next: Next) -> Response {
    let Some(subject) = subject(request.uri().path()) else { return next.run(request).await };
    let path =
        request.extensions().get::<AskedPath>().map_or(request.uri().path(), |asked| &asked.0).to_owned();
    let (method, headers) = (request.method().clone(), request.headers().clone());
    let response = next.run(request).await;
    if response.status() != StatusCode::FORBIDDEN {
        return response;
    }
    match unseen.find(&subject, (&method, &path), &headers).await {
        Err(error @ Error::NotFound { .. }) => error.into_response(),
        // This includes a caller without the permission to read at all, who gets 403 for every id.
        _ => response,
    }
}

impl Unseen {
    async fn find(&self, subject: &Subject, call: (&Method, &str), headers: &HeaderMap) -> Result<()> {
        let context = self.gate.admit("reader", call, headers).await?;
        let mut db = self.compute.db.read().await?;
        let (kind, id, project) = match subject {
            Subject::Server(id) => {
                ("server", id, store::servers::get(&mut db, &id.as_str().into()).await?.project_id)
            }
            Subject::Group(id) => {
                ("server group", id, store::get::<ServerGroup>(&mut db, "server group", id).await?.project_id)
            }
        };
        if context.passes("reader", &of(&project)) { Ok(()) } else { Err(Error::not_found(kind, id)) }
    }
}

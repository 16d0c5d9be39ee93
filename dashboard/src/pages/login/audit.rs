//! Records logins. The identity service misses those that fail at a provider or use an external Keystone.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderMap, StatusCode};
use kodiak_listener::audit::{self, LOGIN, Origin};

use crate::api::{self, Service};
use crate::session::Session;

/// Wraps the routes that end a login.
pub async fn record(request: Request, next: Next) -> Response {
    let handler = Box::pin(async {
        let path = request.uri().path().to_owned();
        let response = next.run(request).await;
        // 200 is a form that asks for the next step.
        if response.status() != StatusCode::OK {
            audit::describe("dashboard", LOGIN, &path);
        }
        response
    });
    let origin = Origin::new("", api::browser().map(|client| client.address.ip()), &HeaderMap::new());
    audit::record(origin, handler, |response| response.status().as_u16()).await
}

pub(super) fn set_user(session: &Session) {
    let swift = session.endpoints.get(&Service::Swift);
    let account = swift.and_then(|endpoint| endpoint.public.rsplit_once("/AUTH_"));
    let account = account.map_or(session.project.id.0.as_str(), |(_, account)| account);
    audit::set_actor(&format!("AUTH_{account}"), &session.user.id.0);
    audit::amend(|entry| {
        (entry.user_name, entry.project) = (session.user.name.clone(), session.project.name.clone())
    });
}

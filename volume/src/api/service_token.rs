//! `X-Service-Token`, which OpenStack Nova sends beside the user's token.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use kodiak_service::Error;
use kodiak_service::context::Verifier;

const HEADER: &str = "x-service-token";

/// Marks a request that came with a valid service token whose user has the role `service`.
#[derive(Clone, Copy)]
pub struct ServiceToken;

/// Verifies the service token, if there is one. It grants no permissions: those are still the user's.
pub async fn verify(State(verifier): State<Arc<dyn Verifier>>, mut request: Request, next: Next) -> Response {
    let Some(header) = request.headers().get(HEADER).cloned() else { return next.run(request).await };
    let token = match verifier.verify(header.to_str().unwrap_or_default()).await {
        Ok(token) => token,
        Err(error) => return error.into_response(),
    };
    let (method, path) = (request.method().as_str(), request.uri().path());
    if token.asker.delegation.as_ref().is_some_and(|rules| !rules.permits("volume", method, path)) {
        return Error::Unauthenticated.into_response();
    }
    if token.asker.roles.iter().any(|role| role.name == "service") {
        request.extensions_mut().insert(ServiceToken);
    }
    next.run(request).await
}

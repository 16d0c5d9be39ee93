//! A request to a project-based API: the caller, the query and what links are built from.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Request};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::uri::PathAndQuery;

use crate::context::{Context, Scope, token};
use crate::error::{Error, Result};
use crate::frame::BaseUrl;
use crate::page::Query;
use crate::policy::Target;
use crate::request::REQUEST_ID;
use crate::routes::AskedPath;

/// The project id that [`strip_project`] removed from the path.
#[derive(Clone)]
struct PathProject(String);

/// Rewrites `PREFIX/PROJECT/rest` to `PREFIX/rest`, so that one route serves both. Call it before routing.
pub fn strip_project(request: &mut Request, prefix: &str) {
    let path = request.uri().path().to_owned();
    request.extensions_mut().insert(AskedPath(path.clone()));
    let after_prefix = path.strip_prefix(prefix).and_then(|path| path.strip_prefix('/'));
    let Some((project, rest)) = after_prefix.and_then(|path| path.split_once('/')) else { return };
    if project.is_empty() || !project.chars().all(|letter| letter == '-' || letter.is_ascii_hexdigit()) {
        return;
    }
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = PathAndQuery::try_from(format!("{prefix}/{rest}{query}")).ok();
    if let Ok(uri) = http::Uri::from_parts(parts) {
        *request.uri_mut() = uri;
        request.extensions_mut().insert(PathProject(project.to_owned()));
    }
}

/// The policy target of a resource that belongs to `project`.
pub fn of(project: &str) -> Target {
    vec![("project_id", project.to_owned())]
}

/// An authenticated request. The service's policy must define the rule `cloud_admin`.
#[derive(Clone)]
pub struct Caller {
    /// The token and the route's rule.
    pub context: Context,
    /// The query string.
    pub query: Query,
    /// The service's URL, without a trailing slash.
    pub base: Arc<str>,
    /// The path as the client sent it.
    pub path: String,
    /// `PROJECT/` if the path has a project id, which links then repeat. Otherwise empty.
    pub project_segment: String,
    /// The request id.
    pub request: Arc<str>,
    /// The caller's token, for requests to other services.
    pub token: Arc<str>,
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Caller> {
        Caller::read(parts).await
    }
}

impl Caller {
    /// Boxed, so that it is not compiled again for each handler.
    fn read(parts: &mut Parts) -> BoxFuture<'_, Result<Caller>> {
        Box::pin(async {
            let context = Context::from_request_parts(parts, &()).await?;
            let project = parts.extensions.get::<PathProject>().map(|project| project.0.clone());
            if let (Some(named), Scope::Project { project, .. }) = (&project, &context.asker().scope)
                && *named != project.id
            {
                return Err(Error::invalid("Malformed request url: the token is for another project."));
            }
            let request = parts.headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
            let request = request.unwrap_or_default().into();
            let asked = parts.extensions.get::<AskedPath>();
            let path = asked.map_or_else(|| parts.uri.path().to_owned(), |asked| asked.0.clone());
            Ok(Caller {
                context,
                query: Query::from_request_parts(parts, &()).await?,
                base: BaseUrl::from_request_parts(parts, &()).await?.0,
                path,
                project_segment: project.map(|project| format!("{project}/")).unwrap_or_default(),
                request,
                token: token(&parts.headers).unwrap_or_default().into(),
            })
        })
    }

    /// Whether the caller administers the whole cloud.
    pub fn is_admin(&self) -> bool {
        self.context.passes("cloud_admin", &Target::new())
    }

    /// The project of the token.
    pub fn project(&self) -> Result<&str> {
        match &self.context.asker().scope {
            Scope::Project { project, .. } => Ok(&project.id),
            _ => Err(Error::invalid("This request requires a project-scoped token.")),
        }
    }

    /// The id of the token's user.
    pub fn user(&self) -> &str {
        &self.context.asker().user.id
    }

    /// Checks the route's rule against the token's project, or against none for other scopes.
    ///
    /// The audit entry gets no project from this check, because the resource may belong to none, as a flavor does.
    pub fn permit(&self) -> Result<()> {
        self.context.check_route(&of(self.project().unwrap_or_default()))
    }

    /// As [`Caller::permit`], for a request that creates a resource in the token's project.
    pub fn permit_creation(&self) -> Result<()> {
        self.context.permit(&of(self.project().unwrap_or_default()))
    }
}

//! A request: its caller, its microversion, and the servers that it may see and change.

use std::ops::Deref;

use axum::extract::{FromRequestParts, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::VARY;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use kodiak_service::call::{Caller, of, strip_project};
use kodiak_service::clock::Timestamp;
use kodiak_service::fields::flag;
use kodiak_service::frame::LastSlash;
use kodiak_service::microversion::{API_VERSION, Microversion};
use kodiak_service::request::REQUEST_ID;
use kodiak_service::routes::AskedPath;
use kodiak_service::{Error, Result};
use serde::Serialize;

use super::view::{Envelope, Link};
use crate::clients::Acting;
use crate::manager::Edit;
use crate::model::action::Actor;
use crate::model::guest::ServerId;
use crate::model::server::Server;
use crate::{Compute, store};

/// The header that clients used before `OpenStack-API-Version`.
const NOVA_VERSION: HeaderName = HeaderName::from_static("x-openstack-nova-api-version");
const NOVA_REQUEST_ID: HeaderName = HeaderName::from_static("x-compute-request-id");
/// The most entries of a page.
pub const MAX_PAGE: i64 = 1000;

/// The legacy API at `/v2` is the first microversion.
fn upgrade_legacy(request: &mut Request) {
    let rest = request.uri().path_and_query().and_then(|path| path.as_str().strip_prefix("/v2/"));
    if let Some(Ok(uri)) = rest.map(|rest| format!("/v2.1/{rest}").parse()) {
        *request.uri_mut() = uri;
    }
    request.headers_mut().remove(API_VERSION);
    request.headers_mut().remove(NOVA_VERSION);
}

/// Reduces the forms of a path to one, and adds Nova's older names for the version and request id headers.
pub async fn normalize(mut request: Request, next: Next) -> Response {
    let asked = AskedPath(request.uri().path().into());
    if asked.0.starts_with("/v2/") {
        upgrade_legacy(&mut request);
    }
    strip_project(&mut request, "/v2.1");
    request.extensions_mut().insert(asked);
    let request_id = request.headers().get(REQUEST_ID).cloned();
    // Clients build such a path from an empty id. It must not be taken for the collection.
    let is_below_root = request.uri().path().matches('/').count() > 1;
    let is_for_item = request.method() != Method::GET || request.uri().path().ends_with("usage");
    if request.extensions().get::<LastSlash>().is_some() && is_below_root && is_for_item {
        return Error::NoRoute.into_response();
    }
    let old = request.headers().get(NOVA_VERSION).map(|version| [b"compute ", version.as_bytes()].concat());
    if let Some(Ok(version)) = old.map(HeaderValue::try_from) {
        request.headers_mut().append(API_VERSION, version);
    }
    let mut response = next.run(request).await;
    response.headers_mut().extend(request_id.map(|id| (NOVA_REQUEST_ID, id)));
    let served =
        response.headers().get(API_VERSION).and_then(|value| value.as_bytes().strip_prefix(b"compute "));
    if let Some(Ok(version)) = served.map(HeaderValue::from_bytes) {
        response.headers_mut().insert(NOVA_VERSION, version);
        response.headers_mut().append(VARY, HeaderValue::from_static("X-OpenStack-Nova-API-Version"));
    }
    response
}

#[derive(Clone)]
pub struct Call {
    caller: Caller,
    version: Microversion,
}

impl Deref for Call {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Call> {
        let caller = Caller::from_request_parts(parts, &()).await?;
        Ok(Call { caller, version: Microversion::from_request_parts(parts, &()).await? })
    }
}

/// Microversions.
impl Call {
    pub fn has(&self, version: Microversion) -> bool {
        self.version >= version
    }

    /// A response field that exists from `version` on.
    pub fn since<T>(&self, version: Microversion, value: T) -> Option<T> {
        self.has(version).then_some(value)
    }

    /// A response field that `version` removed.
    pub fn before<T>(&self, version: Microversion, value: T) -> Option<T> {
        (!self.has(version)).then_some(value)
    }

    pub fn route_since(&self, version: Microversion) -> Result<()> {
        self.since(version, ()).ok_or(Error::NoRoute)
    }

    pub fn route_before(&self, version: Microversion) -> Result<()> {
        self.before(version, ()).ok_or(Error::NoRoute)
    }

    /// Refuses a request field that is newer than the request.
    pub fn accepts<T>(&self, version: Microversion, name: &str, sent: &Option<T>) -> Result<()> {
        match sent.is_none() || self.has(version) {
            true => Ok(()),
            false => Err(Error::invalid(format!("The field '{name}' requires microversion {version}."))),
        }
    }
}

pub fn unsupported_parameter(name: &str) -> Error {
    Error::invalid(format!("The query parameter {name} is not supported. Remove it."))
}

/// The period in which the entries of a list last changed.
pub struct Changes {
    pub since: Option<Timestamp>,
    pub before: Option<Timestamp>,
}

/// Query parameters and links.
impl Call {
    /// A parameter without a value is true.
    pub fn flag(&self, name: &str) -> Result<Option<bool>> {
        let parse = |text: &str| if text.is_empty() { Some(true) } else { flag(&text.to_lowercase()) };
        self.parameter(name, "a boolean", parse)
    }

    /// Refuses a filter that is repeated with another value. From `strict` on, Nova refuses unknown ones too.
    pub fn check_query(&self, strict: Microversion, known: &[&str]) -> Result<()> {
        for (name, _) in self.query.pairs() {
            if !known.contains(&name) && self.has(strict) {
                return Err(unsupported_parameter(name));
            }
            if known.contains(&name) && !name.starts_with("sort_") {
                self.query.one(name)?;
            }
        }
        Ok(())
    }

    /// Refuses unknown parameters in every microversion, for routes that Nova does not have.
    pub fn check_own_query(&self, known: &[&str]) -> Result<()> {
        self.check_query(self.version, known)
    }

    /// The parameters `changes-since` and `changes-before`.
    pub fn changes(&self) -> Result<Changes> {
        let (since, before) = (self.time("changes-since")?, self.time("changes-before")?);
        if since.zip(before).is_some_and(|(since, before)| since > before) {
            return Err(Error::invalid("changes-since must not be later than changes-before."));
        }
        Ok(Changes { since, before })
    }

    pub fn count(&self, name: &str) -> Result<Option<i64>> {
        self.parameter(name, "an integer of at least 0", |text| text.parse().ok().filter(|count| *count >= 0))
    }

    pub fn limit(&self) -> Result<i64> {
        Ok(self.count("limit")?.filter(|limit| *limit > 0).unwrap_or(MAX_PAGE).min(MAX_PAGE))
    }

    pub fn time(&self, name: &str) -> Result<Option<Timestamp>> {
        let parse = |text: &str| match text.len() {
            10 => format!("{text}T00:00:00").parse().ok(),
            _ => text.replacen(' ', "T", 1).parse().ok(),
        };
        self.parameter(name, "an ISO 8601 time", parse)
    }

    fn parameter<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        let invalid = |text| {
            Error::invalid(format!("Invalid input for query parameter {name}: {text} is not {expected}."))
        };
        self.query.get(name).map(|text| parse(text).ok_or_else(|| invalid(text))).transpose()
    }

    pub fn url(&self, collection: &str, id: &str) -> String {
        format!("{}/v2.1/{}{collection}/{id}", self.base, self.project_segment)
    }

    pub fn bookmark(&self, collection: &str, id: &str) -> Link {
        Link { rel: "bookmark", href: format!("{}/{}{collection}/{id}", self.base, self.project_segment) }
    }

    pub fn links(&self, collection: &str, id: &str) -> [Link; 2] {
        [Link { rel: "self", href: self.url(collection, id) }, self.bookmark(collection, id)]
    }

    /// The link to the page with this query string.
    pub fn next_link(&self, query: &str) -> [Link; 1] {
        [Link { rel: "next", href: format!("{}{}?{query}", self.base, self.path) }]
    }

    /// The query string of the page after `last`, if this page is full.
    pub fn next_page(&self, length: usize, last: Option<&str>) -> Result<Option<String>> {
        let is_full = i64::try_from(length) == Ok(self.limit()?);
        Ok(last.filter(|_| is_full).map(|last| self.query.continued(last, length)))
    }

    /// Whether a full page links to the next. Before `paged` it does only if the service's own maximum has cut the list.
    pub fn links_pages(&self, paged: Microversion) -> Result<bool> {
        Ok(self.has(paged) || self.limit()? == MAX_PAGE)
    }

    /// `{"NAME": items, "NAME_links": […]}`.
    pub fn list(&self, name: &str, items: impl Serialize, next: Option<String>) -> Result<Response> {
        let body = Envelope::default().with(name, items)?;
        match next {
            Some(next) => body.with(&format!("{name}_links"), self.next_link(&next))?.ok(),
            None => body.ok(),
        }
    }
}

/// Authorization.
impl Call {
    /// For calls to other services with the caller's own permissions.
    pub fn acting(&self) -> Acting<'_> {
        Acting::User(&self.token)
    }

    pub fn actor(&self) -> Actor {
        let project = self.project().unwrap_or_default().into();
        let user_name = Some(self.context.asker().user.name.clone());
        Actor { project, user: self.user().into(), user_name, request: self.request.to_string() }
    }

    /// Checks the route's rule for a resource of `project`. One that the caller may not read is not found.
    pub fn permit_for(&self, project: &str, kind: &'static str, id: &str) -> Result<()> {
        if !self.context.passes("reader", &of(project)) {
            return Err(Error::not_found(kind, id));
        }
        self.context.permit(&of(project))
    }

    /// The server, if the route's rule allows the caller to use it.
    pub async fn server(&self, compute: &Compute, id: &ServerId) -> Result<Server> {
        let server = store::servers::get(&mut *compute.db.read().await?, id).await?;
        self.permit_for(&server.project_id, "server", id).map(|()| server)
    }

    /// The same in a transaction, for changes that a lock does not prevent.
    pub async fn edit_despite_lock(&self, compute: &Compute, id: &ServerId) -> Result<Edit> {
        let edit = compute.edit(id).await?;
        self.permit_for(&edit.server.project_id, "server", id).map(|()| edit)
    }

    /// The same for changes that a lock prevents, unless the caller is an administrator.
    pub async fn edit(&self, compute: &Compute, id: &ServerId) -> Result<Edit> {
        let edit = self.edit_despite_lock(compute, id).await?;
        self.check_unlocked(&edit.server).map(|()| edit)
    }

    pub fn check_unlocked(&self, server: &Server) -> Result<()> {
        match server.locked && !self.is_admin() {
            true => Err(Error::Conflict(format!("Instance {} is locked.", server.id))),
            false => Ok(()),
        }
    }
}

//! A request: who asks, in which version, and where links of the answer lead.

use std::ops::{Deref, DerefMut};

use axum::extract::{FromRequestParts, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
pub use kodiak_service::call::of;
use kodiak_service::call::{Caller, strip_project};
use kodiak_service::clock::Timestamp;
use kodiak_service::context::Context;
use kodiak_service::db::{Record, Select};
use kodiak_service::frame::LastSlash;
use kodiak_service::microversion::{API_VERSION, Microversion, Microversions};
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use super::service_token::ServiceToken;
use crate::Volumes;
use crate::manager::Who;
use crate::manager::revert::Requester;
use crate::model::Owned;

/// What is served.
pub const VERSIONS: Microversions =
    Microversions { service: "volume", least: Microversion(3, 0), most: Microversion(3, 71) };

/// The other catalog types of this service. Go clients put the type that they looked up into the version header.
const ALIASES: [&str; 4] = ["volumev3", "volumev2", "block-storage", "block-store"];

/// Repeats a version that was requested under an alias, under the name `volume`.
pub async fn resolve_version_alias(mut request: Request) -> Request {
    let values = request.headers().get_all(API_VERSION).iter().filter_map(|value| value.to_str().ok());
    let mut entries =
        values.flat_map(|value| value.split(',')).filter_map(|entry| entry.trim().split_once(' '));
    let asked = entries.find(|(name, _)| ALIASES.iter().any(|alias| name.eq_ignore_ascii_case(alias)));
    if let Some(Ok(value)) = asked.map(|(_, version)| format!("volume {version}").parse()) {
        request.headers_mut().append(API_VERSION, value);
    }
    request
}

/// `/v3/PROJECT/volumes` is `/v3/volumes`, as it has been since 3.67: the project says nothing that the token does not.
pub async fn without_project(mut request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if request.extensions().get::<LastSlash>().is_some() && path.matches('/').count() > 1 {
        // What comes behind the slash is the id of a thing.
        return Error::NoRoute.into_response();
    }
    strip_project(&mut request, "/v3");
    next.run(request).await
}

/// A request.
#[derive(Clone)]
pub struct Call {
    caller: Caller,
    version: Microversion,
    has_service_token: bool,
}

impl Deref for Call {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl DerefMut for Call {
    fn deref_mut(&mut self) -> &mut Caller {
        &mut self.caller
    }
}

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Call> {
        let caller = Caller::from_request_parts(parts, &()).await?;
        let version = Microversion::from_request_parts(parts, &()).await?;
        let has_service_token = parts.extensions.get::<ServiceToken>().is_some();
        Ok(Call { caller, version, has_service_token })
    }
}

impl Call {
    /// Whether the client knows what came with `3.MINOR`.
    pub fn knows(&self, minor: u16) -> bool {
        self.version >= Microversion(3, minor)
    }

    /// There is nothing at this path before `3.MINOR`.
    pub fn since(&self, minor: u16) -> Result<()> {
        if self.knows(minor) { Ok(()) } else { Err(Error::NoRoute) }
    }

    /// Refuses an attribute that came with `3.MINOR` from clients that cannot know it.
    pub fn takes<T>(&self, minor: u16, (name, sent): (&str, &Option<T>)) -> Result<()> {
        if self.knows(minor) || sent.is_none() {
            return Ok(());
        }
        Err(Error::invalid(format!("Additional properties are not allowed ('{name}' was unexpected)")))
    }

    /// A boolean query parameter, false if it is absent. Any other word than a boolean is refused.
    pub fn switch(&self, name: &str) -> Result<bool> {
        Ok(self.query.boolean(name)?.unwrap_or(false))
    }

    /// Refuses to sort by names before `3.MINOR`.
    pub fn sorts_by_name_since(&self, minor: u16) -> Result<()> {
        let mut keys = self.query.pairs().filter(|(name, _)| matches!(*name, "sort" | "sort_key"));
        let by_name = |keys: &str| keys.split(',').any(|key| key.split(':').next() == Some("name"));
        if !self.knows(minor) && keys.any(|(_, keys)| by_name(keys)) {
            return Err(Error::invalid("Sort key supplied is invalid: name."));
        }
        Ok(())
    }

    /// Whether the caller is another service, such as compute.
    pub fn is_service(&self) -> bool {
        self.has_service_token || self.context.asker().roles.iter().any(|role| role.name == "service")
    }

    pub(crate) fn requester(&self) -> Requester {
        if self.is_service() { Requester::Service } else { Requester::User }
    }

    /// Who they are, for what they make.
    pub fn who(&self) -> Result<Who> {
        self.project().map(|_| self.whoever())
    }

    /// Who they are when they change something: an administrator need not act in a project for that.
    pub fn whoever(&self) -> Who {
        let user = self.context.asker().user.id.clone();
        let project = self.project().unwrap_or_default();
        let may_schedule = self.permit_schedule(project).is_ok();
        Who { project: project.into(), user, request: self.request.to_string(), may_schedule }
    }

    /// The thing, if they may do to it what the route's rule is about. Who may not see it is told that there is none.
    pub async fn find<T: Owned>(&self, volumes: &Volumes, id: &str) -> Result<T> {
        let thing = self.see::<T>(volumes, id).await?;
        self.context.permit(&of(thing.project()))?;
        Ok(thing)
    }

    /// The thing, if they may see it.
    pub async fn see<T: Owned>(&self, volumes: &Volumes, id: &str) -> Result<T> {
        see(volumes, &self.context, id).await
    }

    /// What a list draws from: the caller's project, or all projects for an administrator who sends `all_tenants` or
    /// `project_id`. The list's own `project_id` filter then narrows it.
    pub fn theirs<T: Record>(&self) -> Result<Select<T>> {
        let beyond_own = self.switch("all_tenants")? || self.query.get("project_id").is_some();
        if self.is_admin() && (beyond_own || self.project().is_err()) {
            return Ok(Select::new());
        }
        Ok(Select::new().equal("project_id", self.project()?))
    }

    /// Links to a thing.
    pub fn links(&self, plural: &str, id: &str) -> Value {
        let Caller { base, project_segment: place, .. } = &self.caller;
        json!([
            { "rel": "self", "href": format!("{base}/v3/{place}{plural}/{id}") },
            { "rel": "bookmark", "href": format!("{base}/{place}{plural}/{id}") },
        ])
    }
}

/// The resource, if the caller may read in its project.
pub async fn see<T: Owned>(volumes: &Volumes, context: &Context, id: &str) -> Result<T> {
    let found = T::get(&mut *volumes.db.read().await?, id).await?;
    let found = found.filter(|thing| context.passes("reader", &of(thing.project())));
    found.ok_or_else(|| Error::not_found(T::KIND, id))
}

/// Cinder's points in time say no zone; they are UTC.
pub fn time(time: Timestamp) -> Value {
    time.to_string().trim_end_matches('Z').into()
}

/// The same of one that may not have come yet.
pub fn maybe_time(point: Option<Timestamp>) -> Value {
    point.map_or(Value::Null, time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_no_zone() {
        assert_eq!(time(Timestamp(0)), "1970-01-01T00:00:00.000000");
    }
}

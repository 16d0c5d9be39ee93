//! A request: who asks, in which version, and where links of the answer lead.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::uri::PathAndQuery;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{Scope, token};
use kodiak_service::db::{Record, Select};
use kodiak_service::frame::{BaseUrl, LastSlash};
use kodiak_service::microversion::{Microversion, Microversions};
use kodiak_service::page::{CINDER, Filter, MAX_PAGE, Manner, Page, Query};
use kodiak_service::policy::Target;
use kodiak_service::request::REQUEST_ID;
use kodiak_service::routes::AskedPath;
use kodiak_service::{Context, Error, Result, values};
use serde_json::{Map, Value, json};

use crate::Volumes;
use crate::manager::Who;
use crate::model::Owned;

/// What is served.
pub const VERSIONS: Microversions =
    Microversions { service: "volume", least: Microversion(3, 0), most: Microversion(3, 71) };

/// The project that the path names.
#[derive(Clone)]
struct PathProject(String);

/// `/v3/PROJECT/volumes` is `/v3/volumes`, as it has been since 3.67: the project says nothing that the token does not.
pub async fn without_project(mut request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    if request.extensions().get::<LastSlash>().is_some() && path.matches('/').count() > 1 {
        // What comes behind the slash is the id of a thing.
        return Error::NoRoute.into_response();
    }
    request.extensions_mut().insert(AskedPath(path.clone()));
    if let Some((project, rest)) = path.strip_prefix("/v3/").and_then(|path| path.split_once('/'))
        && !project.is_empty()
        && project.chars().all(|letter| letter == '-' || letter.is_ascii_hexdigit())
    {
        let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
        if let Ok(shorter) = PathAndQuery::try_from(format!("/v3/{rest}{query}")) {
            let mut parts = request.uri().clone().into_parts();
            parts.path_and_query = Some(shorter);
            if let Ok(uri) = http::Uri::from_parts(parts) {
                *request.uri_mut() = uri;
                request.extensions_mut().insert(PathProject(project.to_owned()));
            }
        }
    }
    next.run(request).await
}

/// A request.
#[derive(Clone)]
pub struct Call {
    /// Who asks.
    pub context: Context,
    /// What came behind the path's `?`.
    pub query: Query,
    version: Microversion,
    base: Arc<str>,
    /// As it was asked for.
    pub path: String,
    /// `PROJECT/` if the path names it: then links do so too.
    place: String,
    request: Arc<str>,
    /// With which the image service is asked in their name.
    pub token: Arc<str>,
}

impl<S: Sync> FromRequestParts<S> for Call {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Call> {
        Call::read(parts).await
    }
}

impl Call {
    /// Boxed: every handler begins with it.
    fn read(parts: &mut Parts) -> BoxFuture<'_, Result<Call>> {
        Box::pin(async {
            let context = Context::from_request_parts(parts, &()).await?;
            let project = parts.extensions.get::<PathProject>().map(|project| project.0.clone());
            if let (Some(named), Scope::Project { project, .. }) = (&project, &context.asker().scope)
                && *named != project.id
            {
                return Err(Error::invalid("Malformed request url: the token is for another project."));
            }
            // The frame has seen to it that there is one.
            let request = parts.headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
            let request = request.map(ToOwned::to_owned);
            let asked = parts.extensions.get::<AskedPath>();
            let path = asked.map_or_else(|| parts.uri.path().to_owned(), |asked| asked.0.clone());
            let version = Microversion::from_request_parts(parts, &()).await?;
            let query = Query::from_request_parts(parts, &()).await?;
            Ok(Call {
                context,
                query: if version >= LIKE { like(&query) } else { query },
                version,
                base: BaseUrl::from_request_parts(parts, &()).await?.0,
                path,
                place: project.map(|project| format!("{project}/")).unwrap_or_default(),
                request: request.unwrap_or_default().into(),
                token: token(&parts.headers).unwrap_or_default().into(),
            })
        })
    }
}

/// The version from which on `name~=part` finds names with that in them.
const LIKE: Microversion = Microversion(3, 34);

/// A query with such filters in the words of our lists.
fn like(query: &Query) -> Query {
    let named = |name: &str| match name.strip_suffix('~') {
        Some(name) => format!("{name}__icontains"),
        None => name.to_owned(),
    };
    Query::new(query.pairs().map(|(name, value)| (named(name), value.to_owned())).collect())
}

/// What rules compare things of a project with.
pub fn of(project: &str) -> Target {
    vec![("project_id", project.to_owned())]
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

    /// The request without its query, which lists of this kind do not heed before `3.MINOR`.
    pub fn heeding_since(mut self, minor: u16) -> Call {
        if !self.knows(minor) {
            self.query = Query::default();
        }
        self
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

    /// Whether they administrate the cloud: Cinder shows them more.
    pub fn is_admin(&self) -> bool {
        self.context.passes("cloud_admin", &Target::new())
    }

    /// The project they act in.
    pub fn project(&self) -> Result<&str> {
        match &self.context.asker().scope {
            Scope::Project { project, .. } => Ok(&project.id),
            _ => Err(Error::invalid("This request requires a project-scoped token.")),
        }
    }

    /// Who they are, for what they make.
    pub fn who(&self) -> Result<Who> {
        let user = self.context.asker().user.id.clone();
        Ok(Who { project: self.project()?.to_owned(), user, request: self.request.to_string() })
    }

    /// Who they are when they change something: an administrator need not act in a project for that.
    pub fn whoever(&self) -> Who {
        let user = self.context.asker().user.id.clone();
        Who { project: self.project().unwrap_or_default().into(), user, request: self.request.to_string() }
    }

    /// Whether the route's rule permits it in the project they act in, or without one.
    pub fn permit(&self) -> Result<()> {
        self.context.permit(&of(self.project().unwrap_or_default()))
    }

    /// The thing, if they may do to it what the route's rule is about. Who may not see it is told that there is none.
    pub async fn find<T: Owned>(&self, volumes: &Volumes, id: &str) -> Result<T> {
        let thing = self.see::<T>(volumes, id).await?;
        self.context.permit(&of(thing.project()))?;
        Ok(thing)
    }

    /// The thing, if they may see it.
    pub async fn see<T: Owned>(&self, volumes: &Volumes, id: &str) -> Result<T> {
        let found = T::get(&mut *volumes.db.read().await?, id).await?;
        let found = found.filter(|thing| self.context.passes("reader", &of(thing.project())));
        found.ok_or_else(|| Error::not_found(T::KIND, id))
    }

    /// Those that they may see: of their project, of another that an administrator names, or all if one asks for that.
    pub fn theirs<T: Record>(&self) -> Result<Select<T>> {
        let select = Select::new();
        if !self.is_admin() {
            return Ok(select.equal("project_id", self.project()?));
        }
        let all = self.query.flag("all_tenants");
        match (self.query.get("project_id"), self.project()) {
            (Some(project), _) if all => Ok(select.equal("project_id", project)),
            (None, Ok(project)) if !all => Ok(select.equal("project_id", project)),
            (Some(_), Ok(project)) => Ok(select.equal("project_id", project)),
            _ => Ok(select),
        }
    }

    /// A page of them. `offset` says how many come before it.
    pub async fn page<T: Record + Clone>(
        &self,
        volumes: &Volumes,
        select: Select<T>,
        filters: &[Filter],
    ) -> Result<Page<T>> {
        let mut db = volumes.db.read().await?;
        let before = match self.query.get("offset").map(str::parse::<usize>) {
            None | Some(Ok(0)) => return self.query.page_as(CINDER, select, filters, &mut db).await,
            Some(Ok(offset)) if offset <= MAX_PAGE => offset,
            Some(_) => return Err(Error::invalid(format!("offset must be an integer from 0 to {MAX_PAGE}"))),
        };
        let without = |names: [&str; 2]| {
            let kept = self.query.pairs().filter(|(name, _)| !names.contains(name));
            kept.map(|(name, value)| (name.to_owned(), value.to_owned())).collect::<Vec<_>>()
        };
        let manner = Manner { most: before, ..CINDER };
        let skipped = Query::new(without(["offset", "limit"]));
        let skipped = skipped.page_as(manner, select.clone(), filters, &mut db).await?;
        let Some(last) = skipped.items.get(before - 1) else {
            return Ok(Page { items: Vec::new(), next: None });
        };
        let mut pairs = without(["offset", "marker"]);
        pairs.push(("marker".into(), last.id().to_owned()));
        Query::new(pairs).page_as(CINDER, select, filters, &mut db).await
    }

    /// `{"volumes": […], "volumes_links": […]}`
    pub fn list<T>(&self, name: &str, page: &Page<T>, show: impl Fn(&T) -> Value) -> Map<String, Value> {
        let mut body = Map::new();
        body.insert(name.into(), page.items.iter().map(show).collect());
        if let Some(next) = page.next.as_ref().filter(|_| !page.items.is_empty()) {
            let href = format!("{}{}?{next}", self.base, self.path);
            body.insert(format!("{name}_links"), json!([{ "rel": "next", "href": href }]));
        }
        body
    }

    /// Links to a thing.
    pub fn links(&self, plural: &str, id: &str) -> Value {
        let Call { base, place, .. } = self;
        json!([
            { "rel": "self", "href": format!("{base}/v3/{place}{plural}/{id}") },
            { "rel": "bookmark", "href": format!("{base}/{place}{plural}/{id}") },
        ])
    }
}

/// Cinder's points in time say no zone; they are UTC.
pub fn time(time: Timestamp) -> Value {
    time.to_string().trim_end_matches('Z').into()
}

/// The same of one that may not have come yet.
pub fn maybe_time(point: Option<Timestamp>) -> Value {
    point.map_or(Value::Null, time)
}

/// What `metadata={'key': 'value'}` says.
pub fn pairs(wanted: &str) -> Map<String, Value> {
    // Python's way to write them is almost JSON.
    let read = serde_json::from_str(wanted);
    read.or_else(|_| serde_json::from_str(&wanted.replace('\'', "\""))).unwrap_or_default()
}

/// Only those whose attributes are as that says.
pub fn with_pairs<T: Record>(mut select: Select<T>, column: &str, wanted: &str) -> Select<T> {
    for (key, value) in pairs(wanted) {
        // A quote within a text has a backslash before it, so nothing else looks like this.
        let pair = format!(",{}:{value}", Value::from(key));
        let condition = format!("REPLACE(',' || SUBSTR({column}, 2), ?, '') <> ',' || SUBSTR({column}, 2)");
        select = select.and(&condition, values![pair]);
    }
    select
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_no_zone() {
        assert_eq!(time(Timestamp(0)), "1970-01-01T00:00:00.000000");
    }
}

//! A request: who asks, in which version, and where links of the answer lead.

use std::ops::{Deref, DerefMut};

use axum::extract::{FromRequestParts, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
pub use kodiak_service::call::of;
use kodiak_service::call::{Caller, strip_project};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::frame::LastSlash;
use kodiak_service::microversion::{Microversion, Microversions};
use kodiak_service::page::{CINDER, Filter, MAX_PAGE, Manner, Page, Query};
use kodiak_service::{Error, Result, values};
use serde_json::{Map, Value, json};

use crate::Volumes;
use crate::manager::Who;
use crate::model::Owned;

/// What is served.
pub const VERSIONS: Microversions =
    Microversions { service: "volume", least: Microversion(3, 0), most: Microversion(3, 71) };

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
        let mut caller = Caller::from_request_parts(parts, &()).await?;
        let version = Microversion::from_request_parts(parts, &()).await?;
        if version >= LIKE {
            caller.query = like(&caller.query);
        }
        Ok(Call { caller, version })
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

    /// Whether the caller is another service, such as compute.
    pub fn is_service(&self) -> bool {
        self.context.asker().roles.iter().any(|role| role.name == "service")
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
        let Caller { base, project_segment: place, .. } = &self.caller;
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

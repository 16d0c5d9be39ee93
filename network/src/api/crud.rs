//! List, show, create, update and delete, for every kind of resource.

use axum::Json;
use axum::extract::{Path, State};
use http::header::IF_MATCH;
use http::{HeaderMap, StatusCode};
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::call::{Caller, of};
use kodiak_service::db::{Connection, Write};
use kodiak_service::once::{Answer, Idempotent};
use kodiak_service::page::Query;
use kodiak_service::{Error, Result, audit};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::views::Viewed;
use super::{reader, without_nul, wrap};
use crate::Networks;
use crate::manager::input::{Text, clearable, set};
use crate::manager::{self, Actor, Managed, parse, support, unsupported};
use crate::model::{Meta, Resource, invalid};
use crate::store::listing::{self, Listed, Page};
use crate::store::{self, Persistent};

/// A bulk request holds the write lock until all of it is stored.
const MAX_BULK: usize = 250;

#[derive(Serialize)]
pub struct Link {
    pub rel: &'static str,
    pub href: String,
}

pub async fn list<R: Listed + Viewed>(
    State(service): State<Networks>,
    caller: Caller,
) -> Result<Json<Value>> {
    caller.permit()?;
    let actor = Actor::of(&caller, &service.settings)?;
    if let Some((prefix, rule)) = R::RESTRICTED {
        let mut used =
            caller.query.pairs().map(|(name, value)| if name == "sort_key" { value } else { name });
        if used.any(|name| name.starts_with(prefix)) && !actor.may(rule, actor.scope().unwrap_or_default()) {
            return Err(Error::Forbidden(rule.into()));
        }
    }
    let mut db = service.db.read().await?;
    let page = listing::page::<R>(&mut db, actor.scope(), &caller.query).await?;
    let links = page_links(&caller, &page);
    let views = R::views(&mut db, &actor, page.items).await?;
    drop(db);
    let views = views.into_iter().map(|view| only_fields(view, &caller.query)).collect::<Result<_>>()?;
    let mut body = Attributes::from_iter([(R::NAMES.plural.to_owned(), Value::Array(views))]);
    if !links.is_empty() {
        body.insert(
            format!("{}_links", R::NAMES.plural),
            serde_json::to_value(links).map_err(Error::internal)?,
        );
    }
    Ok(Json(body.into()))
}

fn page_links<R: Resource>(caller: &Caller, page: &Page<R>) -> Vec<Link> {
    let kept = caller.query.pairs().filter(|(name, _)| *name != "page_reverse");
    let kept = Query::new(kept.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
    let link = |rel, marker: &R, suffix| {
        let query = kept.continued(marker.id(), page.limit);
        Link { rel, href: format!("{}{}?{query}{suffix}", caller.base, caller.path) }
    };
    let next = page.items.last().filter(|_| page.has_next).map(|last| link("next", last, ""));
    let first = page.items.first().filter(|_| page.has_previous);
    next.into_iter().chain(first.map(|first| link("previous", first, "&page_reverse=True"))).collect()
}

/// Applies `fields=`.
pub fn only_fields(view: impl Serialize, query: &Query) -> Result<Value> {
    let mut view = serde_json::to_value(view).map_err(Error::internal)?;
    if let Some(attributes) =
        view.as_object_mut().filter(|_| query.all("fields").any(|name| !name.is_empty()))
    {
        attributes.retain(|name, _| query.all("fields").any(|wanted| wanted == name));
    }
    Ok(view)
}

pub async fn respond<R: Viewed>(
    db: &mut Connection,
    actor: &Actor,
    resource: R,
    query: &Query,
) -> Result<Json<Value>> {
    let view = R::views(db, actor, vec![resource]).await?.pop();
    wrap(R::NAMES.singular, only_fields(view, query)?)
}

/// A resource that the caller sees. One that another project shares counts as the caller's own.
pub async fn readable<R: Persistent>(db: &mut Connection, caller: &Caller, id: &str) -> Result<R> {
    store::find(db, reader(caller)?, id).await
}

/// A resource that the route's rule lets the caller change, at the revision that `If-Match` names.
pub async fn writable<R: Persistent>(
    db: &mut Write,
    caller: &Caller,
    id: &str,
    headers: &HeaderMap,
) -> Result<R> {
    let resource: R = store::find(db, Actor::scope_of(caller)?, id).await?;
    caller.context.permit(&of(resource.project()))?;
    check_revision(headers, resource.meta())?;
    Ok(resource)
}

pub async fn show<R: Viewed>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Value>> {
    let mut db = service.db.read().await?;
    let resource: R = readable(&mut db, &caller, &id).await?;
    respond(&mut db, &Actor::of(&caller, &service.settings)?, resource, &caller.query).await
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Labels {
    #[serde(deserialize_with = "clearable")]
    name: Option<Text>,
    #[serde(deserialize_with = "clearable")]
    description: Option<Text>,
}

/// Moves the name and the description from a request to `meta`.
fn take_labels(attributes: &mut Attributes, has_name: bool, meta: &mut Meta) -> Result<()> {
    let names = ["description", "name"].into_iter().take(if has_name { 2 } else { 1 });
    let labels: Labels = parse(names.filter_map(|name| attributes.remove_entry(name)).collect())?;
    set(&mut meta.name, labels.name.map(|text| text.0));
    set(&mut meta.description, labels.description.map(|text| text.0));
    Ok(())
}

pub fn is_project_id(text: &str) -> bool {
    (1..=255).contains(&text.len())
}

#[derive(Deserialize)]
struct Owner {
    project_id: Option<String>,
    tenant_id: Option<String>,
}

pub fn take_project(attributes: &mut Attributes, caller: &Caller) -> Result<String> {
    let owner: Owner = parse(
        ["project_id", "tenant_id"].iter().filter_map(|name| attributes.remove_entry(*name)).collect(),
    )?;
    let project = match (owner.project_id, owner.tenant_id) {
        (Some(project), Some(tenant)) if project != tenant => {
            return Err(invalid("project_id and tenant_id differ"));
        }
        (Some(project), _) | (_, Some(project)) => project,
        (None, None) => caller.project().unwrap_or_default().to_owned(),
    };
    caller.context.permit(&of(&project))?;
    if is_project_id(&project) {
        Ok(project)
    } else {
        Err(invalid("a project-scoped token or a project_id is required"))
    }
}

struct Creation<R: Managed> {
    actor: Actor,
    requests: Vec<(Meta, R::Create)>,
    is_bulk: bool,
}

pub async fn create<R: Managed + Viewed>(
    State(service): State<Networks>,
    caller: Caller,
    Idempotent { body, once }: Idempotent<Attributes>,
) -> Result<Answer> {
    let (actor, mut body) = (Actor::of(&caller, &service.settings)?, without_nul(body)?);
    let is_bulk = body.contains_key(R::NAMES.plural) && !body.contains_key(R::NAMES.singular);
    let items = match body.remove(R::NAMES.plural) {
        Some(items) if is_bulk => bulk_items(items, R::NAMES.singular)?,
        Some(_) => return Err(invalid("a request cannot be both single and bulk")),
        None => vec![unwrap(body, R::NAMES.singular)?],
    };
    let mut requests = Vec::new();
    for mut attributes in items {
        let mut meta = Meta::new(&take_project(&mut attributes, &caller)?, "");
        R::NEEDS.map_or(Ok(()), |feature| support::require(&service.settings, true, feature))?;
        take_labels(&mut attributes, R::HAS_NAME, &mut meta)?;
        unsupported::take(R::NAMES.singular, &mut attributes)?;
        requests.push((meta, parse(attributes)?));
    }
    let creation = Creation::<R> { actor, requests, is_bulk };
    let response = once.run(&service.db, creation, |creation, db| Box::pin(create_all(creation, db))).await?;
    service.changed.notify_one();
    audit_projects::<R>(&response.1);
    Ok(response)
}

/// Reads the projects from the response, because a security group's rule gets its group's project, and because a
/// repeated request creates nothing.
fn audit_projects<R: Resource>(response: &Value) {
    let bulk = response[R::NAMES.plural].as_array().into_iter().flatten();
    let created = bulk.chain([&response[R::NAMES.singular]]);
    created.filter_map(|resource| resource["project_id"].as_str()).for_each(audit::note_changed_project);
}

/// Each item may be wrapped in the singular key.
fn bulk_items(items: Value, singular: &str) -> Result<Vec<Attributes>> {
    let items: Vec<Attributes> = serde_json::from_value(items).unwrap_or_default();
    if !(1..=MAX_BULK).contains(&items.len()) {
        return Err(invalid(format!("a bulk request must be a list of 1 to {MAX_BULK} objects")));
    }
    items
        .into_iter()
        .map(|item| if item.contains_key(singular) { unwrap(item, singular) } else { Ok(item) })
        .collect()
}

async fn create_all<R: Managed + Viewed>(creation: &Creation<R>, db: &mut Write) -> Result<Answer> {
    let mut created = Vec::new();
    for (meta, request) in &creation.requests {
        created.push(R::create(db, &creation.actor, meta.clone(), request.clone()).await?);
    }
    let mut views = R::views(db, &creation.actor, created).await?;
    let body =
        if creation.is_bulk { wrap(R::NAMES.plural, views) } else { wrap(R::NAMES.singular, views.pop()) };
    Ok((StatusCode::CREATED, body?))
}

/// Honours `If-Match: revision_number=N`.
fn check_revision(headers: &HeaderMap, meta: &Meta) -> Result<()> {
    for header in headers.get_all(IF_MATCH) {
        let expected =
            header.to_str().ok().and_then(|text| text.strip_prefix("revision_number=")?.parse::<i64>().ok());
        let expected = expected.ok_or_else(|| invalid("If-Match must be revision_number=N"))?;
        if expected != meta.revision_number {
            return Err(Error::Named {
                status: StatusCode::PRECONDITION_FAILED,
                name: "RevisionNumberConstraintFailed",
                message: format!(
                    "Constrained to {expected}, but the current revision is {}.",
                    meta.revision_number
                ),
            });
        }
    }
    Ok(())
}

pub async fn update<R: Managed + Viewed>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    let actor = Actor::of(&caller, &service.settings)?;
    let mut attributes = unwrap(without_nul(body)?, R::NAMES.singular)?;
    if attributes.is_empty() {
        attributes.extend(R::CLEARED_BY_EMPTY_UPDATE.map(|name| (name.to_owned(), Value::Null)));
    }
    let mut db = service.db.write().await?;
    let before: R = writable(&mut db, &caller, &id, &headers).await?;
    let mut resource = before.clone();
    take_labels(&mut attributes, R::HAS_NAME, resource.meta_mut())?;
    unsupported::take(R::NAMES.singular, &mut attributes)?;
    resource.change(&mut db, &actor, &before, parse(attributes)?).await?;
    store::save(&mut db, &mut resource).await?;
    let response = respond(&mut db, &actor, resource, &caller.query).await?;
    service.commit(db).await?;
    Ok(response)
}

pub async fn delete<R: Managed>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<StatusCode> {
    let mut db = service.db.write().await?;
    let resource: R = writable(&mut db, &caller, &id, &headers).await?;
    resource.check_delete(&Actor::of(&caller, &service.settings)?)?;
    manager::delete(&mut db, &resource).await?;
    service.commit(db).await?;
    Ok(StatusCode::NO_CONTENT)
}

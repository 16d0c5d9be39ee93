//! Tags on resources.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Path, State};
use http::{HeaderMap, StatusCode};
use kodiak_service::body::Body;
use kodiak_service::call::Caller;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::crud::{readable, writable};
use crate::Networks;
use crate::manager::LAN_TAG;
use crate::model::{invalid, not_found};
use crate::store::{self, Persistent};

const MAX_TAGS: usize = 50;
const MAX_LENGTH: usize = 255;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TagList {
    tags: BTreeSet<String>,
}

#[derive(Deserialize)]
pub struct TagPath {
    id: String,
    tag: String,
}

enum Edit {
    Replace(BTreeSet<String>),
    Add(String),
    Remove(String),
}

impl Edit {
    fn apply(self, tags: &mut BTreeSet<String>) -> Result<()> {
        match self {
            Edit::Replace(new) => *tags = new,
            Edit::Add(tag) => tags.extend([tag]),
            Edit::Remove(tag) => drop(tags.take(&tag).ok_or_else(|| missing(&tag))?),
        }
        let is_valid =
            |tag: &String| (1..=MAX_LENGTH).contains(&tag.chars().count()) && !tag.contains([',', '\0']);
        if tags.len() > MAX_TAGS || !tags.iter().all(is_valid) {
            return Err(invalid(format!(
                "at most {MAX_TAGS} tags of 1 to {MAX_LENGTH} characters, without commas"
            )));
        }
        Ok(())
    }
}

fn missing(tag: &str) -> Error {
    not_found("TagNotFound", format!("Tag {tag} could not be found."))
}

async fn edit<R: Persistent>(
    service: &Networks,
    caller: &Caller,
    id: &str,
    headers: &HeaderMap,
    edit: Edit,
) -> Result<Json<TagList>> {
    let mut db = service.db.write().await?;
    let mut resource: R = writable(&mut db, caller, id, headers).await?;
    let had_lan_tag = resource.meta().tags.0.contains(LAN_TAG);
    edit.apply(&mut resource.meta_mut().tags.0)?;
    if resource.meta().tags.0.contains(LAN_TAG) != had_lan_tag {
        return Err(invalid(format!(
            "only `kodiak lan enable` and `kodiak lan disable` change the tag {LAN_TAG}"
        )));
    }
    store::save(&mut db, &mut resource).await?;
    service.commit(db).await?;
    Ok(Json(TagList { tags: resource.meta().tags.0.clone() }))
}

pub async fn list<R: Persistent>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<TagList>> {
    let resource: R = readable(&mut *service.db.read().await?, &caller, &id).await?;
    Ok(Json(TagList { tags: resource.meta().tags.0.clone() }))
}

pub async fn check<R: Persistent>(
    service: State<Networks>,
    caller: Caller,
    Path(path): Path<TagPath>,
) -> Result<StatusCode> {
    let has_tag = list::<R>(service, caller, Path(path.id)).await?.tags.contains(&path.tag);
    if has_tag { Ok(StatusCode::NO_CONTENT) } else { Err(missing(&path.tag)) }
}

pub async fn replace<R: Persistent>(
    service: State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Body(body): Body<TagList>,
) -> Result<Json<TagList>> {
    edit::<R>(&service, &caller, &id, &headers, Edit::Replace(body.tags)).await
}

pub async fn clear<R: Persistent>(
    service: State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<StatusCode> {
    edit::<R>(&service, &caller, &id, &headers, Edit::Replace(BTreeSet::new()))
        .await
        .map(|_| StatusCode::NO_CONTENT)
}

pub async fn add<R: Persistent>(
    service: State<Networks>,
    caller: Caller,
    Path(path): Path<TagPath>,
    headers: HeaderMap,
) -> Result<StatusCode> {
    edit::<R>(&service, &caller, &path.id, &headers, Edit::Add(path.tag)).await.map(|_| StatusCode::CREATED)
}

pub async fn remove<R: Persistent>(
    service: State<Networks>,
    caller: Caller,
    Path(path): Path<TagPath>,
    headers: HeaderMap,
) -> Result<StatusCode> {
    edit::<R>(&service, &caller, &path.id, &headers, Edit::Remove(path.tag))
        .await
        .map(|_| StatusCode::NO_CONTENT)
}

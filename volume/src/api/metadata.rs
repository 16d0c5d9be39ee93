//! `/v3/volumes/ID/metadata` and `/v3/snapshots/ID/metadata`: what owners keep with their things.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::header::{ETAG, IF_MATCH};
use http::{HeaderMap, StatusCode};
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::Call;
use super::fields::Pairs;
use crate::Volumes;
use crate::model::{Owned, Snapshot, Volume, check_schedule};

/// What people keep something with.
trait Labelled: Owned {
    fn metadata(&mut self) -> &mut Attributes;
    fn touch(&mut self);

    fn as_volume(&self) -> Option<&Volume> {
        None
    }

    /// Some names have a meaning.
    fn check(&self, _call: &Call, _old: &Attributes) -> Result<()> {
        Ok(())
    }
}

impl Labelled for Volume {
    fn metadata(&mut self) -> &mut Attributes {
        &mut self.metadata
    }

    fn touch(&mut self) {
        self.updated_at = Some(Timestamp::now());
    }

    fn as_volume(&self) -> Option<&Volume> {
        Some(self)
    }

    fn check(&self, call: &Call, old: &Attributes) -> Result<()> {
        call.permit_volume_metadata(&self.project_id, old, &self.metadata)?;
        check_schedule(&self.metadata)
    }
}

impl Labelled for Snapshot {
    fn metadata(&mut self) -> &mut Attributes {
        &mut self.metadata
    }

    fn touch(&mut self) {
        self.updated_at = Some(Timestamp::now());
    }
}

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/volumes/{id}/metadata", "volume:get_volume_metadata", all::<Volume>)
        .post("/v3/volumes/{id}/metadata", "volume:create_volume_metadata", add::<Volume>)
        .put("/v3/volumes/{id}/metadata", "volume:update_volume_metadata", replace::<Volume>)
        .get("/v3/volumes/{id}/metadata/{key}", "volume:get_volume_metadata", one::<Volume>)
        .put("/v3/volumes/{id}/metadata/{key}", "volume:update_volume_metadata", set::<Volume>)
        .delete("/v3/volumes/{id}/metadata/{key}", "volume:delete_volume_metadata", unset::<Volume>)
        .get("/v3/snapshots/{id}/metadata", "volume:get_snapshot_metadata", all::<Snapshot>)
        .post("/v3/snapshots/{id}/metadata", "volume:update_snapshot_metadata", add::<Snapshot>)
        .put("/v3/snapshots/{id}/metadata", "volume:update_snapshot_metadata", replace::<Snapshot>)
        .get("/v3/snapshots/{id}/metadata/{key}", "volume:get_snapshot_metadata", one::<Snapshot>)
        .put("/v3/snapshots/{id}/metadata/{key}", "volume:update_snapshot_metadata", set::<Snapshot>)
        .delete("/v3/snapshots/{id}/metadata/{key}", "volume:delete_snapshot_metadata", unset::<Snapshot>)
}

#[derive(Deserialize)]
struct All {
    metadata: Pairs,
}

#[derive(Deserialize)]
struct One {
    meta: Pairs,
}

/// Says which metadata somebody has seen, so that they change no other.
fn etag(metadata: &Attributes) -> String {
    blake3::hash(json!(metadata).to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// With the tag, for clients that know it.
fn shown(call: &Call, metadata: &Attributes, body: Value) -> Response {
    let body = Json(body);
    if call.knows(15) { ([(ETAG, etag(metadata))], body).into_response() } else { body.into_response() }
}

async fn all<T: Labelled>(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
) -> Result<Response> {
    let mut thing: T = call.find(&volumes, &id).await?;
    let metadata = thing.metadata();
    Ok(shown(&call, metadata, json!({ "metadata": metadata })))
}

async fn one<T: Labelled>(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    call: Call,
) -> Result<Response> {
    let mut thing: T = call.find(&volumes, &id).await?;
    let metadata = thing.metadata();
    let value = metadata.get(&key).ok_or_else(|| Error::not_found("metadata", &key))?;
    Ok(shown(&call, metadata, json!({ "meta": { key: value } })))
}

/// Changes them, unless they are not any more what the client has seen.
async fn change<T: Labelled>(
    (volumes, call, headers): (&Volumes, &Call, &HeaderMap),
    id: &str,
    change: impl Fn(&mut Attributes) -> Result<()>,
) -> Result<Result<Attributes, StatusCode>> {
    let thing: T = call.find(volumes, id).await?;
    if let Some(volume) = thing.as_volume() {
        let mut proposed = volume.metadata.clone();
        change(&mut proposed)?;
        call.permit_volume_metadata(&volume.project_id, &volume.metadata, &proposed)?;
        volumes.check_schedule_change(volume, &proposed).await?;
    }
    let seen = headers.get(IF_MATCH).filter(|_| call.knows(15)).and_then(|tag| tag.to_str().ok());
    let mut other = false;
    let mut thing = volumes
        .change(&thing, |thing: &mut T| {
            other = seen.is_some_and(|tag| tag.trim_matches('"') != etag(thing.metadata()));
            if other {
                return Ok(());
            }
            thing.touch();
            let old = thing.metadata().clone();
            change(thing.metadata())?;
            thing.check(call, &old)
        })
        .await?;
    Ok(if other { Err(StatusCode::PRECONDITION_FAILED) } else { Ok(thing.metadata().clone()) })
}

fn changed(metadata: Result<Attributes, StatusCode>) -> Response {
    match metadata {
        Ok(metadata) => Json(json!({ "metadata": metadata })).into_response(),
        Err(status) => status.into_response(),
    }
}

async fn add<T: Labelled>(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    (call, headers): (Call, HeaderMap),
    Body(All { metadata: new }): Body<All>,
) -> Result<Response> {
    let new = Attributes::from(new);
    let add = |metadata: &mut Attributes| {
        metadata.extend(new.clone());
        Ok(())
    };
    Ok(changed(change::<T>((&volumes, &call, &headers), &id, add).await?))
}

async fn replace<T: Labelled>(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    (call, headers): (Call, HeaderMap),
    Body(All { metadata: new }): Body<All>,
) -> Result<Response> {
    let new = Attributes::from(new);
    let replace = |metadata: &mut Attributes| {
        metadata.clone_from(&new);
        Ok(())
    };
    Ok(changed(change::<T>((&volumes, &call, &headers), &id, replace).await?))
}

async fn set<T: Labelled>(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    (call, headers): (Call, HeaderMap),
    Body(One { meta }): Body<One>,
) -> Result<Response> {
    if meta.0.len() != 1 || !meta.0.contains_key(&key) {
        return Err(Error::invalid("Request body and URI mismatch"));
    }
    let meta = Attributes::from(meta);
    let set = |metadata: &mut Attributes| {
        metadata.extend(meta.clone());
        Ok(())
    };
    Ok(match change::<T>((&volumes, &call, &headers), &id, set).await? {
        Ok(_) => Json(json!({ "meta": meta })).into_response(),
        Err(status) => status.into_response(),
    })
}

async fn unset<T: Labelled>(
    State(volumes): State<Volumes>,
    Path((id, key)): Path<(String, String)>,
    (call, headers): (Call, HeaderMap),
) -> Result<StatusCode> {
    let unset = |metadata: &mut Attributes| match metadata.remove(&key) {
        Some(_) => Ok(()),
        None => Err(Error::not_found("metadata", &key)),
    };
    let done = change::<T>((&volumes, &call, &headers), &id, unset).await?;
    Ok(done.err().unwrap_or(StatusCode::OK))
}

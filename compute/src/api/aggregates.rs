//! `/os-aggregates`

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Stored, Write};
use kodiak_service::fields::given;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;

use super::call::Call;
use super::fields::{Description, Name};
use super::versions::AGGREGATE_UUID;
use super::view::{empty, time, wrap};
use crate::model::host::{Aggregate, ZONE_KEY};
use crate::model::{AggregateId, Metadata};
use crate::store::hosts;
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    const RULE: &str = "os_compute_api:os-aggregates";
    Routes::new()
        .get("/v2.1/os-aggregates", RULE, list)
        .post("/v2.1/os-aggregates", RULE, create)
        .get("/v2.1/os-aggregates/{id}", RULE, show)
        .put("/v2.1/os-aggregates/{id}", RULE, update)
        .delete("/v2.1/os-aggregates/{id}", RULE, delete)
        .post("/v2.1/os-aggregates/{id}/action", RULE, act)
}

view! {
    struct AggregateView<'a> {
        id: i64,
        name: &'a str,
        availability_zone: Option<&'a str>,
        created_at: String,
        updated_at: Option<String>,
        deleted_at: (),
        deleted: bool,
    } optional {
        uuid: &'a AggregateId,
        hosts: &'a [String],
        metadata: &'a Metadata,
    }
}

fn view<'a>(call: &Call, aggregate: &'a Aggregate) -> AggregateView<'a> {
    AggregateView {
        id: aggregate.number,
        name: &aggregate.name,
        availability_zone: aggregate.zone(),
        created_at: time(aggregate.created_at),
        updated_at: aggregate.updated_at.map(time),
        deleted_at: (),
        deleted: false,
        uuid: call.since(AGGREGATE_UUID, &aggregate.id),
        hosts: Some(&aggregate.hosts),
        metadata: Some(&aggregate.metadata),
    }
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let aggregates = hosts::aggregates(&mut *compute.db.read().await?).await?;
    wrap("aggregates", aggregates.iter().map(|aggregate| view(&call, aggregate)).collect::<Vec<_>>())
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    wrap("aggregate", view(&call, &hosts::aggregate(&mut *compute.db.read().await?, &id).await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wrapped {
    aggregate: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    name: Option<Name>,
    #[serde(default, deserialize_with = "given")]
    availability_zone: Option<Option<Name>>,
}

impl Changes {
    fn apply(self, aggregate: &mut Aggregate) {
        if let Some(name) = self.name {
            aggregate.name = name.0;
        }
        if let Some(zone) = self.availability_zone {
            set(aggregate, ZONE_KEY.into(), zone.map(|zone| zone.0));
        }
    }
}

fn set(aggregate: &mut Aggregate, key: String, value: Option<String>) {
    match value {
        Some(value) => aggregate.metadata.insert(key, value),
        None => aggregate.metadata.remove(&key),
    };
}

/// Refuses a duplicate name, a host in two zones, and moving a host that has servers to another zone.
async fn check(db: &mut Write, changed: &Aggregate) -> Result<()> {
    if changed.zone().is_some_and(|zone| zone.is_empty() || zone.contains(':')) {
        return Err(Error::invalid("The name of an availability zone must not be empty or have a colon."));
    }
    let mut all = hosts::aggregates(db).await?;
    all.retain(|other| other.id != changed.id);
    if all.iter().any(|other| other.name == changed.name) {
        return Err(Error::Conflict(format!("Aggregate {} already exists.", changed.name)));
    }
    all.push(changed.clone());
    for state in hosts::states(db).await? {
        let name = &state.host.name;
        let mut zones = all.iter().filter(|it| it.hosts.contains(name)).filter_map(Aggregate::zone);
        let zone = zones.next().unwrap_or(&state.host.default_zone);
        if let Some(other) = zones.find(|other| *other != zone) {
            return Err(Error::Conflict(format!("Host {name} cannot be in the zones {zone} and {other}.")));
        }
        if zone != state.zone() && state.host.servers > 0 {
            return Err(Error::Conflict(format!("Host {name} has servers, so its zone cannot change.")));
        }
    }
    Ok(())
}

async fn create(State(compute): State<Compute>, call: Call, Body(body): Body<Wrapped>) -> Result<Response> {
    if body.aggregate.name.is_none() {
        return Err(Error::invalid("'name' is a required property"));
    }
    let mut db = compute.db.write().await?;
    let mut aggregate = Aggregate {
        id: AggregateId::random(),
        number: store::next_number::<Aggregate>(&mut db).await?,
        name: String::new(),
        hosts: Vec::new(),
        metadata: Stored::default(),
        created_at: Timestamp::now(),
        updated_at: None,
    };
    body.aggregate.apply(&mut aggregate);
    check(&mut db, &aggregate).await?;
    aggregate.insert(&mut db).await?;
    db.commit().await?;
    wrap("aggregate", AggregateView { hosts: None, metadata: None, ..view(&call, &aggregate) })
}

async fn save(mut db: Write, call: &Call, mut aggregate: Aggregate) -> Result<Response> {
    check(&mut db, &aggregate).await?;
    aggregate.updated_at = Some(Timestamp::now());
    aggregate.update(&mut db).await?;
    db.commit().await?;
    wrap("aggregate", view(call, &aggregate))
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<String>,
    Body(body): Body<Wrapped>,
) -> Result<Response> {
    let mut db = compute.db.write().await?;
    let mut aggregate = hosts::aggregate(&mut db, &id).await?;
    body.aggregate.apply(&mut aggregate);
    save(db, &call, aggregate).await
}

async fn delete(State(compute): State<Compute>, Path(id): Path<String>) -> Result<Response> {
    let mut db = compute.db.write().await?;
    let aggregate = hosts::aggregate(&mut db, &id).await?;
    if !aggregate.hosts.is_empty() {
        return Err(Error::invalid(format!("Aggregate {id} has hosts. Remove them first.")));
    }
    Aggregate::delete(&mut db, &aggregate.id).await?;
    db.commit().await?;
    empty(StatusCode::OK)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum AggregateAction {
    AddHost { host: String },
    RemoveHost { host: String },
    SetMetadata { metadata: BTreeMap<Name, Option<Description>> },
}

async fn act(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<String>,
    Body(action): Body<AggregateAction>,
) -> Result<Response> {
    let mut db = compute.db.write().await?;
    let mut aggregate = hosts::aggregate(&mut db, &id).await?;
    match action {
        AggregateAction::AddHost { host } if aggregate.hosts.contains(&host) => {
            return Err(Error::Conflict(format!("Aggregate {id} already has host {host}.")));
        }
        AggregateAction::AddHost { host } => {
            if !hosts::states(&mut db).await?.iter().any(|state| state.host.name == host) {
                return Err(Error::not_found("compute host", host));
            }
            aggregate.hosts.push(host);
        }
        AggregateAction::RemoveHost { host } => {
            let position = aggregate.hosts.iter().position(|known| *known == host);
            aggregate.hosts.remove(position.ok_or_else(|| Error::not_found("host in the aggregate", host))?);
        }
        AggregateAction::SetMetadata { metadata } => {
            metadata
                .into_iter()
                .for_each(|(key, value)| set(&mut aggregate, key.0, value.map(|text| text.0)));
        }
    }
    save(db, &call, aggregate).await
}

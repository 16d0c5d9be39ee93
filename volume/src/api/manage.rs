//! `/v3/os-volume-manage`, `/v3/manageable_volumes`, and the same for snapshots: disks that a back end had before.

use std::cmp::Reverse;

use axum::Json;
use axum::extract::State;
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::db::Select;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::Call;
use super::dictionary;
use super::fields::{Flag, Pairs, Text, located, text};
use crate::Volumes;
use crate::manager::{Adopted, known_as};
use crate::model::{GIB, Service, Volume};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .post("/v3/os-volume-manage", "volume_extension:volume_manage", manage)
        .get("/v3/os-volume-manage", "volume_extension:list_manageable", list)
        .get("/v3/os-volume-manage/detail", "volume_extension:list_manageable", detail)
        .get("/v3/manageable_volumes", "volume_extension:list_manageable", list)
        .get("/v3/manageable_volumes/detail", "volume_extension:list_manageable", detail)
        .post("/v3/manageable_volumes", "volume_extension:volume_manage", manage)
        .post("/v3/os-snapshot-manage", "snapshot_extension:snapshot_manage", manage_snapshot)
        .get("/v3/os-snapshot-manage", "snapshot_extension:list_manageable", list_snapshots)
        .get("/v3/os-snapshot-manage/detail", "snapshot_extension:list_manageable", detail_snapshots)
        .get("/v3/manageable_snapshots", "snapshot_extension:list_manageable", list_snapshots)
        .get("/v3/manageable_snapshots/detail", "snapshot_extension:list_manageable", detail_snapshots)
        .post("/v3/manageable_snapshots", "snapshot_extension:snapshot_manage", manage_snapshot)
}

/// What is called `manageable_…` came with 3.8.
fn permit(call: &Call) -> Result<()> {
    if call.path.contains("/manageable_") {
        call.since(8)?;
    }
    call.permit_creation()
}

#[derive(Deserialize)]
struct Manage {
    volume: Existing,
}

#[derive(Deserialize)]
struct Existing {
    host: Option<String>,
    cluster: Option<String>,
    #[serde(rename = "ref")]
    reference: Reference,
    name: Option<Text>,
    description: Option<Text>,
    volume_type: Option<String>,
    metadata: Option<Pairs>,
    bootable: Option<Flag>,
    availability_zone: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Reference {
    source_name: Option<String>,
    #[serde(flatten)]
    other: Attributes,
}

impl Reference {
    fn name(self) -> Result<String> {
        let name = self.source_name.filter(|_| self.other.is_empty());
        name.ok_or_else(|| Error::invalid("ref must have the form {\"source-name\": NAME}."))
    }
}

async fn manage(
    State(volumes): State<Volumes>,
    call: Call,
    Body(Manage { volume: new }): Body<Manage>,
) -> Result<(StatusCode, Json<Value>)> {
    permit(&call)?;
    call.takes(16, ("cluster", &new.cluster))?;
    let host = located(new.host, new.cluster)?;
    if let Some(zone) = new.availability_zone.filter(|zone| !zone.is_empty()) {
        check_zone(&volumes, &host, &zone).await?;
    }
    let wanted = Adopted {
        host,
        source: new.reference.name()?,
        name: text(new.name),
        description: text(new.description),
        kind: new.volume_type.filter(|kind| !kind.is_empty()),
        bootable: new.bootable.is_some_and(|flag| flag.0),
        metadata: new.metadata.unwrap_or_default().into(),
    };
    call.permit_volume_metadata(call.project()?, &Attributes::new(), &wanted.metadata)?;
    // The size is unknown until the backend has the volume.
    volumes.check_new_schedule(call.project()?, &wanted.metadata, wanted.kind.as_deref(), 1).await?;
    let volume = volumes.adopt(&call.who()?, wanted).await?;
    Ok((
        StatusCode::ACCEPTED,
        Json(json!({ "volume": super::volumes::shown(&call, &volumes, &volume).await? })),
    ))
}

/// A disk stays where it is, so the zone can only be that of its backend.
async fn check_zone(volumes: &Volumes, host: &str, zone: &str) -> Result<()> {
    let services = Select::<Service>::new().all(&mut *volumes.db.read().await?).await?;
    match services.iter().find(|service| service.host == host || service.pool() == host) {
        Some(service) if service.zone != zone => Err(Error::invalid(format!(
            "Invalid availability_zone '{zone}': backend {host} is in '{}'.",
            service.zone
        ))),
        _ => Ok(()),
    }
}

/// A disk's name and bytes.
type Disk = (String, u64);

/// Sorts by `reference`, which is the default, or by `size`.
fn sort(disks: &mut [Disk], call: &Call) -> Result<()> {
    let direction = call.query.one("sort_dir")?.unwrap_or("desc");
    let keys = call.query.one("sort")?.or(call.query.one("sort_key")?).unwrap_or("reference");
    disks.sort_by(|a, b| b.0.cmp(&a.0));
    // The sort is stable, so the first key is applied last.
    for key in keys.rsplit(',') {
        match key.split_once(':').unwrap_or((key, direction)) {
            ("reference", "asc") => disks.sort_by(|a, b| a.0.cmp(&b.0)),
            ("reference", "desc") => disks.sort_by(|a, b| b.0.cmp(&a.0)),
            ("size", "asc") => disks.sort_by_key(|disk| disk.1.div_ceil(GIB)),
            ("size", "desc") => disks.sort_by_key(|disk| Reverse(disk.1.div_ceil(GIB))),
            (key, direction) => {
                let text =
                    format!("Invalid sort {key}:{direction}. Use reference or size, with asc or desc.");
                return Err(Error::invalid(text));
            }
        }
    }
    Ok(())
}

/// The requested page. A marker is a disk's name or its `reference`. Without a limit, the list is complete.
fn page(mut disks: Vec<Disk>, call: &Call) -> Result<Vec<Disk>> {
    let number = |name: &str| {
        let invalid = |_| Error::invalid(format!("{name} must be an integer of at least 0."));
        call.query.one(name)?.map(|value| value.parse::<usize>().map_err(invalid)).transpose()
    };
    sort(&mut disks, call)?;
    if let Some(marker) = call.query.one("marker")? {
        let reference = dictionary::parse("marker", marker).unwrap_or_default();
        let name = reference.get("source-name").and_then(Value::as_str).unwrap_or(marker);
        let found = disks.iter().position(|disk| disk.0 == name);
        let at = found.ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))?;
        disks.drain(..=at);
    }
    let (offset, limit) = (number("offset")?.unwrap_or(0), number("limit")?.unwrap_or(usize::MAX));
    Ok(disks.into_iter().skip(offset).take(limit).collect())
}

/// What is in a back end: those that are no volumes may become some.
async fn found(volumes: &Volumes, call: &Call) -> Result<Vec<Value>> {
    permit(call)?;
    let named = |name: &str| call.query.get(name).map(ToOwned::to_owned);
    let host = located(named("host"), named("cluster").filter(|_| call.knows(17)))?;
    let mut shown = Vec::new();
    let disks = page(volumes.disks(&host).await?, call)?;
    let mut db = volumes.db.read().await?;
    for (name, bytes) in disks {
        let known = known_as(&mut db, &name).await?;
        shown.push(json!({
            "reference": { "source-name": name },
            "size": bytes.div_ceil(GIB),
            "safe_to_manage": known.is_none(),
            "reason_not_safe": known.as_ref().map(|_| "already managed"),
            "cinder_id": known,
            "extra_info": null,
        }));
    }
    Ok(shown)
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    Ok(Json(json!({ "manageable-volumes": found(&volumes, &call).await? })))
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    Ok(Json(json!({ "manageable-volumes": brief(found(&volumes, &call).await?) })))
}

fn brief(mut found: Vec<Value>) -> Vec<Value> {
    for disk in found.iter_mut().filter_map(Value::as_object_mut) {
        disk.retain(|name, _| ["reference", "size", "safe_to_manage", "source_reference"].contains(&&**name));
    }
    found
}

/// The same for snapshots. Whose a disk was, no back end says.
async fn found_snapshots(volumes: &Volumes, call: &Call) -> Result<Vec<Value>> {
    let mut found = found(volumes, call).await?;
    found.iter_mut().for_each(|disk| disk["source_reference"] = json!({}));
    Ok(found)
}

async fn detail_snapshots(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    Ok(Json(json!({ "manageable-snapshots": found_snapshots(&volumes, &call).await? })))
}

async fn list_snapshots(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    Ok(Json(json!({ "manageable-snapshots": brief(found_snapshots(&volumes, &call).await?) })))
}

#[derive(Deserialize)]
struct ManageSnapshot {
    snapshot: ExistingSnapshot,
}

#[derive(Deserialize)]
struct ExistingSnapshot {
    volume_id: String,
    #[serde(rename = "ref")]
    reference: Reference,
    name: Option<Text>,
    description: Option<Text>,
    metadata: Option<Pairs>,
}

async fn manage_snapshot(
    State(volumes): State<Volumes>,
    call: Call,
    Body(ManageSnapshot { snapshot: new }): Body<ManageSnapshot>,
) -> Result<(StatusCode, Json<Value>)> {
    permit(&call)?;
    let volume: Volume = call.see(&volumes, &new.volume_id).await?;
    let about = (text(new.name), text(new.description), new.metadata.unwrap_or_default().into());
    let snapshot = volumes.adopt_snapshot(&call.who()?, &volume, (new.reference.name()?, about)).await?;
    Ok((StatusCode::ACCEPTED, Json(json!({ "snapshot": super::snapshots::brief(&call, &snapshot) }))))
}

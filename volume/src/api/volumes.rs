//! `/v3/volumes`

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;
use kodiak_service::once::{Answer, Idempotent};
use kodiak_service::unsupported::{Unsupported, refuse};
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, maybe_time, of, time};
use super::discovery::check_filters;
use super::fields::{Flag, Pairs, Text, Whole, text};
use super::filters::VOLUMES;
use super::hints::SchedulerHints;
use super::listing::Listed;
use crate::Volumes;
use crate::manager::{Delete, Hints, Source, Wanted};
use crate::model::{
    AttachStatus, Attachment, Backup, Group, Snapshot, Volume, VolumeType, check_schedule, key_id,
};
use crate::store::{self, Summary};

pub fn routes() -> Routes<Volumes> {
    Routes::new()
        .get("/v3/volumes", "volume:get_all", list)
        .get("/v3/volumes/detail", "volume:get_all", detail)
        .get("/v3/volumes/summary", "volume:get_all", summary)
        .post("/v3/volumes", "volume:create", create)
        .get("/v3/volumes/{id}", "volume:get", show)
        .put("/v3/volumes/{id}", "volume:update", update)
        .delete("/v3/volumes/{id}", "volume:delete", delete)
}

/// What volumes are shown with.
pub struct Shown<'c> {
    call: &'c Call,
    types: HashMap<String, String>,
    attachments: HashMap<String, Vec<Attachment>>,
}

impl<'c> Shown<'c> {
    /// Looks up what belongs to them.
    pub async fn new(call: &'c Call, volumes: &Volumes, shown: &[Volume]) -> Result<Shown<'c>> {
        let mut db = volumes.db.read().await?;
        let mut kinds: Vec<&str> = shown.iter().map(|volume| volume.volume_type_id.as_str()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let types = store::among::<VolumeType>(&mut db, "id", &kinds).await?;
        let ids: Vec<&str> = shown.iter().map(|volume| volume.id.as_str()).collect();
        let mut attachments: HashMap<String, Vec<Attachment>> = HashMap::new();
        for attachment in store::among::<Attachment>(&mut db, "volume_id", &ids).await? {
            attachments.entry(attachment.volume_id.clone()).or_default().push(attachment);
        }
        let types = types.into_iter().map(|kind| (kind.id, kind.name)).collect();
        Ok(Shown { call, types, attachments })
    }

    /// One of them.
    pub fn one(&self, volume: &Volume) -> Value {
        let call = self.call;
        let used: Vec<&Attachment> = self.attachments.get(&volume.id).into_iter().flatten().collect();
        let attached: Vec<&&Attachment> =
            used.iter().filter(|it| it.status == AttachStatus::Attached).collect();
        let mut shown = json!({
            "id": volume.id,
            "name": volume.name,
            "description": volume.description,
            "size": volume.size,
            "status": volume.status,
            "availability_zone": volume.availability_zone,
            "created_at": time(volume.created_at),
            "updated_at": maybe_time(volume.updated_at),
            "volume_type": self.types.get(&volume.volume_type_id),
            "snapshot_id": volume.snapshot_id,
            "source_volid": volume.source_volid,
            "metadata": metadata(volume, attached.first().and_then(|it| it.mode.as_deref())),
            "links": call.links("volumes", &volume.id),
            "user_id": volume.user_id,
            "bootable": volume.bootable.to_string(),
            "encrypted": volume.sealed_key.is_some(),
            "replication_status": null,
            "consistencygroup_id": null,
            "multiattach": volume.multiattach,
            "attachments": attached.iter().map(|it| attachment(it, call.is_admin())).collect::<Vec<_>>(),
        });
        if call.is_admin() {
            shown["migration_status"] = volume.migration_status.clone().into();
        }
        if call.knows(13) {
            shown["group_id"] = volume.group_id.clone().into();
        }
        if call.knows(21) && call.is_admin() {
            shown["provider_id"] = Value::Null;
        }
        if call.knows(48) {
            shown["shared_targets"] = false.into();
            shown["service_uuid"] = Value::Null;
        }
        if call.knows(61) && call.is_admin() {
            shown["cluster_name"] = Value::Null;
        }
        if call.knows(63) {
            shown["volume_type_id"] = volume.volume_type_id.clone().into();
        }
        if let Some(key) = key_id(volume.sealed_key.as_deref()).filter(|_| call.knows(64)) {
            shown["encryption_key_id"] = key.into();
        }
        if call.knows(65) {
            shown["consumes_quota"] = true.into();
        }
        shown
    }

    /// One of them, with what Cinder shows only when a volume is looked at.
    pub fn detail(&self, volume: &Volume) -> Value {
        let (mut shown, context) = (self.one(volume), &self.call.context);
        let target = of(&volume.project_id);
        if context.passes("volume_extension:volume_tenant_attribute", &target) {
            shown["os-vol-tenant-attr:tenant_id"] = volume.project_id.clone().into();
        }
        if context.passes("volume_extension:volume_host_attribute", &target) {
            shown["os-vol-host-attr:host"] = volume.host.clone().into();
        }
        if context.passes("volume_extension:volume_mig_status_attribute", &target) {
            shown["os-vol-mig-status-attr:migstat"] = volume.migration_status.clone().into();
            shown["os-vol-mig-status-attr:name_id"] = Value::Null;
        }
        if !volume.image_metadata.is_empty() {
            shown["volume_image_metadata"] = volume.image_metadata.clone().into();
        }
        shown
    }
}

/// What its owner keeps with it, and what Cinder writes beside that.
fn metadata(volume: &Volume, mode: Option<&str>) -> Value {
    let mut metadata = volume.metadata.clone();
    if let Some(readonly) = volume.readonly {
        metadata.insert("readonly".into(), if readonly { "True" } else { "False" }.into());
    }
    if let Some(mode) = mode {
        metadata.insert("attached_mode".into(), mode.into());
    }
    metadata.into()
}

fn attachment(attachment: &Attachment, admin: bool) -> Value {
    json!({
        "id": attachment.volume_id,
        "attachment_id": attachment.id,
        "volume_id": attachment.volume_id,
        "server_id": attachment.instance_id,
        "host_name": attachment.host.as_ref().filter(|_| admin),
        "device": attachment.mountpoint,
        "attached_at": maybe_time(attachment.attached_at),
    })
}

async fn listed(call: &Call, volumes: &Volumes) -> Result<Listed<Volume>> {
    call.permit()?;
    check_filters(call, "volume")?;
    call.page(volumes, call.theirs()?, &VOLUMES).await
}

async fn list(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    let page = listed(&call, &volumes).await?;
    let one = |it: &Volume| json!({ "id": it.id, "name": it.name, "links": call.links("volumes", &it.id) });
    Ok(Json(call.list("volumes", &page, one).into()))
}

async fn detail(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    let page = listed(&call, &volumes).await?;
    let shown = Shown::new(&call, &volumes, &page.items).await?;
    Ok(Json(call.list("volumes", &page, |volume| shown.detail(volume)).into()))
}

/// How many there are, how large they are together, and what is kept with them.
async fn summary(State(volumes): State<Volumes>, call: Call) -> Result<Json<Value>> {
    call.since(12)?;
    call.permit()?;
    let mut db = volumes.db.read().await?;
    let select = call.filtered(&mut db, call.theirs()?, &VOLUMES).await?;
    let Summary { count, size, metadata } = Summary::of(&mut db, select).await?;
    let mut summary = json!({ "total_count": count, "total_size": size });
    if call.knows(36) {
        summary["metadata"] = json!(metadata);
    }
    Ok(Json(json!({ "volume-summary": summary })))
}

async fn show(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<Json<Value>> {
    let volume: Volume = call.find(&volumes, &id).await?;
    let shown = Shown::new(&call, &volumes, std::slice::from_ref(&volume)).await?;
    Ok(Json(json!({ "volume": shown.detail(&volume) })))
}

/// What a client sends. What it does not know Cinder passes over before 3.53.
#[derive(Clone, Deserialize)]
struct Create {
    volume: NewVolume,
    #[serde(rename = "OS-SCH-HNT:scheduler_hints", default)]
    hints: Option<SchedulerHints>,
}

#[derive(Clone, Deserialize)]
struct NewVolume {
    #[serde(alias = "display_name")]
    name: Option<Text>,
    #[serde(alias = "display_description")]
    description: Option<Text>,
    size: Option<Whole>,
    volume_type: Option<Text>,
    metadata: Option<Pairs>,
    snapshot_id: Option<String>,
    source_volid: Option<String>,
    consistencygroup_id: Option<String>,
    group_id: Option<String>,
    backup_id: Option<String>,
    availability_zone: Option<Text>,
    multiattach: Option<Flag>,
    #[serde(alias = "image_id", rename = "imageRef")]
    image: Option<String>,
    #[serde(flatten)]
    other: Attributes,
}

async fn create(State(volumes): State<Volumes>, call: Call, sent: Idempotent<Create>) -> Result<Answer> {
    call.who()?;
    call.permit_creation()?;
    let hints = SchedulerHints::of(sent.body.hints, &sent.body.volume.other)?;
    let hints = hints.resolve(&volumes, &call).await?;
    let wanted = Wanted { hints, ..wanted(&volumes, &call, sent.body.volume).await? };
    call.permit_volume_metadata(call.project()?, &Attributes::new(), &wanted.metadata)?;

    // A type's schedule blocks no restore, and no server that compute has already accepted.
    let is_exempt = call.is_service() || matches!(wanted.source, Source::Backup(_));
    let kind = wanted.kind.as_deref().filter(|_| !is_exempt);
    let checked =
        volumes.check_new_schedule(call.project()?, &wanted.metadata, kind, wanted.final_size()?).await;
    match checked {
        // A repeated request finds its own volume counted, and must still get the first response.
        Err(Error::Invalid(text)) => {
            let first = sent
                .once
                .run(&volumes.db, text, |text, _| Box::pin(async { Err(Error::Invalid(text.clone())) }));
            return first.await;
        }
        checked => checked?,
    }
    let make = sent.once.run(&volumes.db, (volumes.clone(), call, wanted), |(volumes, call, wanted), db| {
        Box::pin(async move {
            let volume = volumes.create(db, &call.who()?, wanted).await?;
            let kind = VolumeType::get(db, &volume.volume_type_id).await?;
            let types = kind.into_iter().map(|kind| (kind.id, kind.name)).collect();
            let shown = Shown { call, types, attachments: HashMap::new() }.one(&volume);
            Ok((StatusCode::ACCEPTED, Json(json!({ "volume": shown }))))
        })
    });
    make.await
}

const UNSUPPORTED: &[Unsupported] =
    &[Unsupported::new("source_replica").hint("Use source_volid to clone a volume.")];

/// Looks up what the body names.
async fn wanted(volumes: &Volumes, call: &Call, new: NewVolume) -> Result<Wanted> {
    if let Some((name, _)) = new.other.iter().next().filter(|_| call.knows(53)) {
        let text = format!("Additional properties are not allowed ('{name}' was unexpected)");
        return Err(Error::invalid(text));
    }
    refuse(&new.other, UNSUPPORTED)?;
    if new.multiattach.is_some_and(|flag| flag.0) {
        return Err(Error::invalid(
            "multiattach parameter has been removed. Create a volume of a type whose extra spec multiattach is \
             '<is> True'.",
        ));
    }
    let given = |id: Option<String>| id.filter(|id| !id.is_empty());
    let backup = given(new.backup_id);
    call.takes(47, ("backup_id", &backup))?;
    let source = match (given(new.snapshot_id), given(new.source_volid), backup, given(new.image)) {
        (Some(id), None, None, None) => Source::Snapshot(call.see::<Snapshot>(volumes, &id).await?),
        (None, Some(id), None, None) => Source::Volume(call.see::<Volume>(volumes, &id).await?),
        (None, None, Some(id), None) => Source::Backup(call.see::<Backup>(volumes, &id).await?),
        (None, None, None, Some(id)) => {
            let image = volumes.image_by_id_or_name(&call.token, &id).await?;
            match image.snapshot().filter(|_| call.knows(46)) {
                Some(id) => Source::Snapshot(call.see::<Snapshot>(volumes, &id).await?),
                None => Source::Image(image),
            }
        }
        (None, None, None, None) => Source::Nothing,
        _ => {
            let text = "Specify at most one source: a snapshot, a backup, an image or another volume.";
            return Err(Error::invalid(text));
        }
    };
    let group = given(new.group_id).or(given(new.consistencygroup_id));
    let group = match group {
        Some(id) => Some(call.see::<Group>(volumes, &id).await?),
        None => None,
    };
    Ok(Wanted {
        name: text(new.name),
        description: text(new.description),
        size: new.size.map(|size| size.0),
        kind: given(text(new.volume_type)),
        source,
        group,
        zone: given(text(new.availability_zone)),
        hints: Hints::default(),
        metadata: new.metadata.unwrap_or_default().into(),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Update {
    volume: Changes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    #[serde(default, deserialize_with = "super::fields::given", alias = "display_name")]
    name: Option<Option<Text>>,
    #[serde(default, deserialize_with = "super::fields::given", alias = "display_description")]
    description: Option<Option<Text>>,
    #[serde(default)]
    metadata: Option<Pairs>,
}

async fn update(
    State(volumes): State<Volumes>,
    Path(id): Path<String>,
    call: Call,
    Body(Update { volume: changes }): Body<Update>,
) -> Result<Json<Value>> {
    let volume: Volume = call.find(&volumes, &id).await?;
    if call.knows(53) && changes.name.is_none() && changes.description.is_none() && changes.metadata.is_none()
    {
        return Err(Error::invalid("Specify a name, a description or metadata."));
    }
    if let Some(metadata) = &changes.metadata {
        let metadata = Attributes::from(metadata.clone());
        call.permit_volume_metadata(&volume.project_id, &volume.metadata, &metadata)?;
        volumes.check_schedule_change(&volume, &metadata).await?;
    }
    let change = |volume: &mut Volume| {
        if let Some(name) = changes.name {
            volume.name = text(name);
        }
        if let Some(description) = changes.description {
            volume.description = text(description);
        }
        if let Some(metadata) = changes.metadata {
            let metadata = Attributes::from(metadata);
            call.permit_volume_metadata(&volume.project_id, &volume.metadata, &metadata)?;
            volume.metadata = metadata;
        }
        volume.updated_at = Some(Timestamp::now());
        check_schedule(&volume.metadata)
    };
    let volume = volumes.change(&volume, change).await?;
    let shown = Shown::new(&call, &volumes, std::slice::from_ref(&volume)).await?;
    Ok(Json(json!({ "volume": shown.one(&volume) })))
}

/// One that has only just been made.
pub async fn shown(call: &Call, volumes: &Volumes, volume: &Volume) -> Result<Value> {
    Ok(Shown::new(call, volumes, std::slice::from_ref(volume)).await?.one(volume))
}

async fn delete(State(volumes): State<Volumes>, Path(id): Path<String>, call: Call) -> Result<StatusCode> {
    let volume: Volume = call.find(&volumes, &id).await?;
    let force = call.knows(23) && call.switch("force")?;
    if force {
        call.context.permit_as("volume:force_delete", &of(&volume.project_id))?;
    }
    volumes.delete(&volume, Delete { cascade: call.switch("cascade")?, force }).await?;
    Ok(StatusCode::ACCEPTED)
}

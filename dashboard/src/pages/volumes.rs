//! Volumes (Cinder).

use std::collections::BTreeMap;

use kodiak_launch::Survives;
use serde::Deserialize;
use serde_json::json;

use super::backups::{BACKUPS, SNAPSHOTS};
use super::images::{IMAGES, Image};
use super::protection::last_backup;
use super::schedules::{self, LEGACY_SCHEDULE, SCHEDULE, Schedule};
use super::servers::SERVERS;
use crate::api::Service::{Cinder, Nova};
use crate::api::{Call, Id, Named, or_default};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::resource::{Kind, Tab, View, action, handler, view};
use crate::ui::{Cell, Choice, Facts, Field, Form, Html, gibibytes, quote};

const ROOT_DEVICE: &str = "vda";

pub static VOLUMES: Kind = Kind {
    slug: "volumes",
    title: t("Volumes"),
    icon: "volume",
    empty: t("Volumes are disks that outlive servers. Create an empty one, or start from an image."),
    service: Cinder,
    path: "/volumes",
    list_suffix: "/detail",
    one: "volume",
    many: "volumes",
    search: Some("name~"),
    view: view::<Volume>,
    create: &[action!(create, t("Create volume"))],
    actions: &[
        action!(attach, t("Attach")),
        action!(detach, t("Detach")),
        action!(launch, t("Launch server")),
        action!(extend, t("Extend")),
        action!(snapshot, t("Take snapshot")),
        action!(back_up, t("Back up")),
        action!(schedule, t("Schedule backups")),
        action!(edit, t("Edit")),
    ],
    nested: &[action!(move_to_store, t("Move to object store"))],
    lead: Some(handler!(protection_card)),
    delete: Some("openstack volume delete {id}"),
    tabs: &[
        Tab { slug: "snapshots", label: t("Snapshots"), content: handler!(snapshots) },
        Tab { slug: "backups", label: t("Backups"), content: handler!(backups) },
    ],
    ..Kind::BASE
};

/// A reference to a root volume that displays as the name of its image.
pub static ROOT_IMAGES: Kind = Kind {
    service: Cinder,
    path: "/volumes",
    one: "volume",
    view: |value| {
        let volume: Volume = crate::api::parse(value)?;
        let name = volume.volume_image_metadata.get("image_name").filter(|_| volume.is_root());
        Ok(View::new(Named { id: Id::default(), name: name.cloned().unwrap_or_default() }))
    },
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Volume {
    #[serde(flatten)]
    pub named: Named,
    #[serde(default, deserialize_with = "or_default")]
    description: String,
    pub status: String,
    size: u64,
    volume_type: Option<String>,
    bootable: String,
    encrypted: bool,
    attachments: Vec<Attachment>,
    metadata: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "or_default")]
    volume_image_metadata: BTreeMap<String, String>,
    created_at: String,
}

#[derive(Deserialize)]
struct Attachment {
    server_id: Option<Id>,
    device: Option<String>,
}

#[derive(Deserialize)]
struct Protection {
    in_store: bool,
    survives: Survives,
    last_backup_at: Option<String>,
    #[serde(default)]
    warnings: Vec<String>,
}

impl Volume {
    pub async fn get(cx: &Context, id: &Id) -> Result<Volume> {
        cx.fetch(Cinder.get(VOLUMES.item_path(cx, id)), "volume").await
    }

    pub fn image(&self) -> Option<Id> {
        self.volume_image_metadata.get("image_id").cloned().map(Id)
    }

    fn is_root(&self) -> bool {
        self.attachments
            .iter()
            .filter_map(|it| it.device.as_ref())
            .any(|device| device.ends_with(ROOT_DEVICE))
    }

    fn is_idle(&self) -> bool {
        matches!(self.status.as_str(), "available" | "in-use")
    }
}

impl From<Volume> for View {
    fn from(mut volume: Volume) -> View {
        let is_idle = volume.is_idle();
        let is_only_root = volume.is_root() && volume.attachments.len() == 1;
        volume.metadata.retain(|key, _| key != SCHEDULE && key != LEGACY_SCHEDULE);
        let attachment = volume.attachments.into_iter().next();
        let (server, device) = attachment.map_or((None, None), |it| (it.server_id, it.device));
        View::new(volume.named)
            .status(&volume.status)
            .only_if(server.is_some() && !is_only_root, &["detach"])
            .column(t("Size"), gibibytes(volume.size))
            .column(t("Attached to"), Cell::reference(&SERVERS, server))
            .column(t("Created"), Cell::time(volume.created_at))
            .fact(t("Device"), Cell::lines(device))
            .fact(t("Description"), volume.description)
            .fact(t("Type"), volume.volume_type.as_deref().map(type_label))
            .fact(t("Bootable"), volume.bootable == "true")
            .fact(t("Encrypted"), volume.encrypted)
            .metadata(volume.metadata)
            .only_if(volume.status == "available", &["attach"])
            .only_if(volume.status == "available" && volume.bootable == "true", &["launch"])
            .only_if(is_idle, &["extend", "snapshot", "back_up"])
            .only_if(volume.status != "in-use", &["delete"])
    }
}

fn type_label(name: &str) -> String {
    if name == "__DEFAULT__" { t("Default").into() } else { name.to_owned() }
}

async fn protection_card(cx: Context) -> Result<Vec<Html>> {
    let volume: Volume = VOLUMES.get(&cx).await?;
    let call = Cinder.get(format!("/volumes/{}/protection", cx.id()));
    let mut facts: Vec<(_, Cell)> = Vec::new();
    let mut actions = Vec::new();
    // Cinder and older versions lack the route.
    if let Some(protection) = optional(cx.fetch::<Protection>(call, "protection").await)? {
        let place = if protection.in_store { t("Object store") } else { t("Volume backend") };
        facts.push((t("Durability"), protection.survives.into()));
        facts.push((t("Stored in"), place.into()));
        facts.push((t("Last backup"), last_backup(protection.last_backup_at)));
        facts.extend(protection.warnings.into_iter().map(|text| (t("Warning"), text.into())));
        actions.extend((volume.is_idle() && !protection.in_store).then_some("move_to_store"));
    }
    facts.push((t("Backup schedule"), Schedule::of(&VOLUMES, &volume.metadata).into()));
    actions.push("schedule");

    let buttons = actions.into_iter().map(|action| VOLUMES.button(action, &[("id", cx.param("id"))]));
    Ok(vec![Html::of(&Facts::new(t("Protection"), facts).section(buttons))])
}

async fn move_to_store(cx: Context) -> Result<Form> {
    let volume: Named = VOLUMES.get(&cx).await?;
    let name = crate::names::unique(&cx).await.filter(|name| !name.starts_with('-'));
    let target = quote(name.as_ref().unwrap_or(&volume.id.0));
    let command = format!("{} {target}", super::launch::command::kodiak(&cx, "volume move-to-store"));
    Ok(Form::about(t("Move to object store"), volume.label())
        .note(t("The volume cannot be used until the copy has finished. If it is attached, stop its server first."))
        .computed_command(move |_| command)
        .call(Cinder.post(format!("/volumes/{}/move-to-store", volume.id)).json(json!({}))))
}

async fn launch(cx: Context) -> Result<Form> {
    super::launch::volume_form(&cx, &cx.id()).await
}

async fn create(cx: Context) -> Result<Form> {
    create_form(&cx, None).await
}

pub async fn create_form(cx: &Context, image: Option<Image>) -> Result<Form> {
    let (images, types) = tokio::try_join!(
        IMAGES.choices(cx, &[("status", "active")]),
        cx.fetch::<Vec<Named>>(Cinder.get("/types"), "volume_types")
    )?;
    let types = types.iter().map(|it| Choice::new(&it.id.0, type_label(it.label())));
    let size = image.as_ref().map_or(10, Image::disk_size);
    let source = image.map(|image| image.named.id.0).unwrap_or_default();
    Ok(Form::new(t("Create volume"))
        .fields([
            Field::name(),
            Field::number("size", t("Size (GiB)"), 1).value(size),
            Field::select("imageRef", t("Image"), images).optional().value(source),
            Field::select("volume_type", t("Type"), types).optional().advanced(),
            Field::description().advanced(),
        ])
        .command("openstack volume create --size {size} --image {imageRef} --type {volume_type} --description {description} {name}")
        .then("/volumes")
        .send(Cinder.post("/volumes"), "volume"))
}

async fn edit(cx: Context) -> Result<Form> {
    let volume: Volume = VOLUMES.get(&cx).await?;
    Ok(Form::edit(t("Edit"), volume.named.label())
        .fields([Field::name().value(&volume.named.name), Field::description().value(volume.description)])
        .command("openstack volume set --name {name} --description {description} {id}")
        .send(Cinder.put(format!("/volumes/{}", cx.id())), "volume"))
}

async fn extend(cx: Context) -> Result<Form> {
    let volume: Volume = VOLUMES.get(&cx).await?;
    let size = Field::number("new_size", t("New size (GiB)"), volume.size as i64 + 1).value(volume.size + 1);
    Ok(Form::about(t("Extend"), volume.named.label())
        .field(size.hint(t("A volume can grow, but never shrink.")))
        .command("openstack volume set --size {new_size} {id}")
        .send(Cinder.post(format!("/volumes/{}/action", cx.id())), "os-extend"))
}

pub fn attach_call(server: &Id, volume: &Id) -> Call {
    Nova.post(format!("/servers/{server}/os-volume_attachments"))
        .json(json!({ "volumeAttachment": { "volumeId": volume } }))
}

async fn attach(cx: Context) -> Result<Form> {
    let volume: Named = VOLUMES.get(&cx).await?;
    Ok(Form::about(t("Attach"), volume.label())
        .field(Field::select("server", t("Server"), SERVERS.choices(&cx, &[]).await?))
        .command("openstack server add volume {server} {id}")
        .request(move |input| attach_call(&input.id("server"), &volume.id)))
}

async fn detach(cx: Context) -> Result<Form> {
    let volume: Volume = VOLUMES.get(&cx).await?;
    let mut servers = SERVERS.choices(&cx, &[]).await?;
    let attached: Vec<Id> = volume.attachments.into_iter().filter_map(|it| it.server_id).collect();
    let choice = |id: &Id| match servers.iter().position(|server| server.value == id.0) {
        Some(position) => servers.swap_remove(position),
        None => Choice::new(&id.0, &id.0),
    };
    // With several servers nothing is preselected, so that a click cannot detach it from the wrong one.
    let none = (attached.len() > 1).then(|| Choice::new("", ""));
    let choices: Vec<Choice> = none.into_iter().chain(attached.iter().map(choice)).collect();
    let id = cx.id();
    Ok(Form::about(t("Detach"), volume.named.label())
        .warning(t("Unmount the volume in the server first, or it may lose data."))
        .command("openstack server remove volume {server} {id}")
        .field(Field::select("server", t("Server"), choices))
        .request(move |input| {
            Nova.delete(format!("/servers/{}/os-volume_attachments/{id}", input.id("server")))
        }))
}

async fn snapshot(cx: Context) -> Result<Form> {
    let volume: Named = VOLUMES.get(&cx).await?;
    Ok(Form::about(t("Take snapshot"), volume.label())
        .fields([Field::name().value(format!("{}-snapshot", volume.label())), Field::description()])
        .command("openstack volume snapshot create --volume {id} --force --description {description} {name}")
        .then(VOLUMES.href(&volume.id) + "?tab=snapshots")
        .send(Cinder.post("/snapshots").json(json!({ "snapshot": { "volume_id": volume.id } })), "snapshot"))
}

async fn back_up(cx: Context) -> Result<Form> {
    let volume: Named = VOLUMES.get(&cx).await?;
    let store = Field::text("container", t("External store")).optional().advanced();
    Ok(Form::about(t("Back up"), volume.label())
        .fields([Field::name().value(format!("{}-backup", volume.label())), Field::description()])
        .field(store.hint(t("The name of a store that the operator has configured.")))
        .command("openstack volume backup create --force --name {name} --description {description} --container {container} {id}")
        .then(VOLUMES.href(&volume.id) + "?tab=backups")
        .send(Cinder.post("/backups").json(json!({ "backup": { "volume_id": volume.id, "force": true } })), "backup"))
}

async fn schedule(cx: Context) -> Result<Form> {
    schedules::form(&cx, &VOLUMES).await
}

async fn copies(cx: &Context, kind: &Kind, action: &str) -> Result<Vec<Html>> {
    let mut table = kind.table(cx, kind.list(cx).query("volume_id", cx.param("id"))).await?;
    table.first_step = Some(VOLUMES.button(action, &[("id", cx.param("id"))]));
    Ok(vec![Html::of(&table)])
}

async fn snapshots(cx: Context) -> Result<Vec<Html>> {
    copies(&cx, &SNAPSHOTS, "snapshot").await
}

async fn backups(cx: Context) -> Result<Vec<Html>> {
    copies(&cx, &BACKUPS, "back_up").await
}

//! Volumes (Cinder).

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::backups::{BACKUPS, SCHEDULE, SNAPSHOTS, schedule_form};
use super::images::{IMAGES, Image};
use super::servers::SERVERS;
use crate::api::Service::{Cinder, Nova};
use crate::api::{Call, Id, Named, or_default};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, Tab, View, action, handler, view};
use crate::ui::{Cell, Choice, Field, Form, Html, gibibytes};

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
        action!(extend, t("Extend")),
        action!(snapshot, t("Take snapshot")),
        action!(back_up, t("Back up")),
        action!(schedule, t("Schedule backups")),
        action!(edit, t("Edit")),
    ],
    delete: Some("openstack volume delete {id}"),
    tabs: &[
        Tab { slug: "snapshots", label: t("Snapshots"), content: handler!(snapshots) },
        Tab { slug: "backups", label: t("Backups"), content: handler!(backups) },
    ],
    ..Kind::BASE
};

#[derive(Deserialize)]
struct Volume {
    #[serde(flatten)]
    named: Named,
    #[serde(default, deserialize_with = "or_default")]
    description: String,
    status: String,
    size: u64,
    volume_type: Option<String>,
    bootable: String,
    encrypted: bool,
    attachments: Vec<Attachment>,
    metadata: BTreeMap<String, String>,
    created_at: String,
}

#[derive(Deserialize)]
struct Attachment {
    server_id: Option<Id>,
    device: Option<String>,
}

impl From<Volume> for View {
    fn from(mut volume: Volume) -> View {
        let attachment = volume.attachments.into_iter().next();
        let (server, device) = attachment.map_or((None, None), |it| (it.server_id, it.device));
        View::new(volume.named)
            .status(&volume.status)
            .only_if(server.is_some(), &["detach"])
            .column(t("Size"), gibibytes(volume.size))
            .column(t("Attached to"), Cell::reference(&SERVERS, server))
            .column(t("Created"), Cell::time(volume.created_at))
            .fact(t("Device"), Cell::lines(device))
            .fact(t("Description"), volume.description)
            .fact(t("Type"), volume.volume_type.as_deref().map(type_label))
            .fact(t("Bootable"), volume.bootable == "true")
            .fact(t("Encrypted"), volume.encrypted)
            .fact(t("Backup schedule"), Cell::lines(volume.metadata.remove(SCHEDULE)))
            .metadata(volume.metadata)
            .only_if(volume.status == "available", &["attach"])
            .only_if(
                matches!(volume.status.as_str(), "available" | "in-use"),
                &["extend", "snapshot", "back_up"],
            )
            .only_if(volume.status != "in-use", &["delete"])
    }
}

fn type_label(name: &str) -> String {
    if name == "__DEFAULT__" { t("Default").into() } else { name.to_owned() }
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
    let volume: Volume = VOLUMES.get(&cx).await?;
    let current = volume.metadata.get(SCHEDULE).map_or("daily=7,weekly=4", String::as_str);
    let call = Cinder.post(format!("/volumes/{}/metadata", volume.named.id));
    Ok(schedule_form(volume.named.label(), SCHEDULE, current, call)
        .command("openstack volume set --property backup_schedule={hourly,daily,weekly,monthly|none} {id}"))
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

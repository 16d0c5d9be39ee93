//! Images (Glance).

pub mod import;
pub mod ova;

use std::collections::BTreeMap;

use axum::body::Body;
use http::{HeaderMap, StatusCode};
use import::{import_entry, import_url};
use serde::Deserialize;
use serde_json::{Value, json};

use super::projects::PROJECTS;
use super::servers::delete_backup as delete;
use super::{transfer, volumes};
use crate::api::Service::Glance;
use crate::api::{Id, Named, or_default};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::resource::{Kind, View, action, handler, resolve, view};
use crate::ui::{Cell, Choice, Done, Field, Form, Html, Row, Table, bytes, gibibytes, mebibytes};

const VISIBILITIES: [(&str, Text); 4] = [
    ("private", t("Private")),
    ("shared", t("Shared")),
    ("community", t("Community")),
    ("public", t("Public")),
];
/// Attributes that Glance itself sets. All other text attributes are the user's metadata.
const INTERNAL: [&str; 8] =
    ["self", "file", "schema", "stores", "updated_at", "container_format", "os_hash_algo", "os_hash_value"];

pub static IMAGES: Kind = Kind {
    slug: "images",
    title: t("Images"),
    icon: "image",
    empty: t("Servers and volumes start from images. Import one, or upload a raw or qcow2 file."),
    service: Glance,
    path: "/images",
    many: "images",
    search: Some("name"),
    view: view::<Image>,
    create: &[
        action!(upload, t("Upload image")),
        action!(import_url, t("Import from URL")),
        action!(accept, t("Accept shared image")),
    ],
    actions: &[
        action!(launch, t("Launch server")),
        action!(create_volume, t("Create volume")),
        action!(resume, t("Upload data")),
        action!(edit, t("Edit")),
        action!(share, t("Share")),
        action!(delete, t("Delete")),
    ],
    nested: &[action!(delete_member, t("Remove")), action!(import_entry, t("Import"))],
    lead: Some(handler!(import::import_state)),
    list_blocks: Some(handler!(import::catalogue)),
    related: Some(handler!(members)),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Image {
    #[serde(flatten)]
    pub named: Named,
    status: String,
    visibility: String,
    protected: bool,
    owner: Option<Id>,
    disk_format: Option<String>,
    size: Option<u64>,
    virtual_size: Option<u64>,
    #[serde(default, deserialize_with = "or_default")]
    min_disk: u64,
    #[serde(default, deserialize_with = "or_default")]
    min_ram: u64,
    checksum: Option<String>,
    created_at: String,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl Image {
    /// The smallest disk that holds it, in GiB.
    pub fn disk_size(&self) -> u64 {
        self.virtual_size.or(self.size).unwrap_or(0).div_ceil(1 << 30).max(self.min_disk).max(1)
    }
}

impl From<Image> for View {
    fn from(image: Image) -> View {
        let visibility = VISIBILITIES.iter().find(|(value, _)| *value == image.visibility);
        let has_failed = image.others.get("os_glance_failed_import").is_some_and(|stores| stores != "");
        let kind = match image.others.get("image_type").and_then(Value::as_str) {
            Some("snapshot") => t("Server snapshot"),
            Some(kind) if kind.ends_with("backup") => t("Server backup"),
            _ => t("Image"),
        };
        // The data of a server with a root volume is in volume snapshots or backups.
        let has_data = image.size != Some(0) || !image.others.contains_key("block_device_mapping");
        // `named` has taken these two already, but a flattened map sees them again.
        let own = image
            .others
            .into_iter()
            .filter(|(key, _)| !INTERNAL.contains(&key.as_str()) && key != "id" && key != "name")
            .filter(|(key, _)| !key.starts_with("os_glance"));
        View::new(image.named)
            .status(if has_failed && image.status == "queued" { "error" } else { &image.status })
            .column(t("Type"), kind)
            .column(
                t("Visibility"),
                visibility.map_or(image.visibility.clone(), |(_, label)| (*label).into()),
            )
            .column(t("Format"), image.disk_format.filter(|_| has_data))
            .column(t("Size"), image.size.filter(|_| has_data).map(bytes))
            .column(t("Created"), Cell::time(image.created_at))
            .fact(t("Virtual size"), image.virtual_size.filter(|_| has_data).map(bytes))
            .fact(t("Minimum disk"), (image.min_disk > 0).then(|| gibibytes(image.min_disk)))
            .fact(t("Minimum memory"), (image.min_ram > 0).then(|| mebibytes(image.min_ram)))
            .fact(t("Protected from deletion"), image.protected)
            .fact(t("Checksum"), Cell::lines(image.checksum))
            .metadata(own.filter_map(|(key, value)| Some((key, value.as_str()?.to_owned()))))
            .owner(image.owner, &["resume", "edit", "share", "delete"])
            .only_if(image.status == "active", &["launch", "create_volume"])
            .only_if(image.status == "queued", &["resume"])
            .only_if(image.visibility == "shared", &["share"])
            .only_if(!image.protected, &["delete"])
    }
}

fn visibility(cx: &Context, current: &str) -> Field {
    let allowed = VISIBILITIES
        .into_iter()
        .filter(|(value, _)| cx.session.is_admin || *value != "public" || *value == current);
    Field::select("visibility", t("Visibility"), allowed.map(|(value, label)| Choice::new(value, label)))
        .value(current)
        .hint(t("A shared image is visible only to the projects that you share it with."))
}

fn minimums(disk: u64, ram: u64) -> [Field; 2] {
    [
        Field::number("min_disk", t("Minimum disk (GiB)"), 0).value(disk).advanced(),
        Field::number("min_ram", t("Minimum memory (MiB)"), 0).value(ram).advanced(),
    ]
}

fn send_file_to(image: &Id) -> Done {
    Done { upload: Some(format!("/images/{image}/data")), ..Done::default() }
}

fn format_field() -> Field {
    let formats = ["qcow2", "raw", "iso", "vmdk", "vdi", "vhd", "vhdx"];
    Field::select("disk_format", t("Format"), formats.map(|format| Choice::new(format, format)))
}

async fn upload(cx: Context) -> Result<Form> {
    let form = Form::new(t("Upload image"))
        .fields([Field::file("file", t("File")), Field::name(), format_field()])
        .field(visibility(&cx, "shared").advanced())
        .fields(minimums(0, 0))
        .command(
            "openstack image create --file {file} --disk-format {disk_format} --{visibility} --min-disk {min_disk} \
             --min-ram {min_ram} {name}",
        );
    Ok(form.then("/images").run(async |cx, mut input| {
        input.take("file");
        input.set("container_format", "bare");
        let image: Named = cx.fetch(Glance.post("/images").json(input.0.into()), "").await?;
        Ok(send_file_to(&image.id))
    }))
}

async fn resume(cx: Context) -> Result<Form> {
    let image: Named = IMAGES.get(&cx).await?;
    let form = Form::about(t("Upload data"), image.label()).field(Field::file("file", t("File")));
    let form = form.command("openstack image stage --file {file} {id} && openstack image import {id}");
    Ok(form.run(async move |_, _| Ok(send_file_to(&image.id))))
}

pub async fn upload_data(cx: Context, request: HeaderMap, body: Body) -> Result<StatusCode> {
    let call =
        Glance.put(format!("/images/{}/file", cx.id())).header("content-type", "application/octet-stream");
    cx.send(transfer::forward(call, &request, &["content-length"]).stream(body)).await?;
    Ok(StatusCode::CREATED)
}

async fn edit(cx: Context) -> Result<Form> {
    let image: Image = IMAGES.get(&cx).await?;
    let form = Form::edit(t("Edit"), image.named.label())
        .fields([Field::name().value(&image.named.name), visibility(&cx, &image.visibility)])
        .field(Field::check("protected", t("Protected from deletion"), image.protected))
        .fields(minimums(image.min_disk, image.min_ram))
        .command(
            "openstack image set --name {name} --{visibility} {protected?--protected:--unprotected} \
             --min-disk {min_disk} --min-ram {min_ram} {id}",
        );
    Ok(form.request(move |mut input| {
        // Setting a visibility needs a permission even if it does not change.
        if input.text("visibility") == image.visibility {
            input.take("visibility");
        }
        let replace = |(name, value)| json!({ "op": "replace", "path": format!("/{name}"), "value": value });
        let call = Glance
            .patch(format!("/images/{}", image.named.id))
            .json(input.0.into_iter().map(replace).collect());
        call.header("content-type", "application/openstack-images-v2.1-json-patch")
    }))
}

async fn launch(cx: Context) -> Result<Form> {
    super::launch::form(&cx, &cx.id()).await
}

async fn create_volume(cx: Context) -> Result<Form> {
    volumes::create_form(&cx, Some(IMAGES.get(&cx).await?)).await
}

async fn share(cx: Context) -> Result<Form> {
    let image: Named = IMAGES.get(&cx).await?;
    Ok(Form::about(t("Share"), image.label())
        .field(
            Field::text("member", t("Project ID"))
                .hint(t("Its members find the ID on their Account page. They then accept the image.")),
        )
        .command("openstack image add project {id} {member}")
        .request(move |input| Glance.post(format!("/images/{}/members", image.id)).json(input.0.into())))
}

async fn accept(cx: Context) -> Result<Form> {
    let pending = [("visibility", "shared"), ("member_status", "pending")];
    let mut offered: Vec<Image> = IMAGES.all(&cx, &pending).await?;
    offered.retain(|image| image.owner.as_ref() != Some(cx.project()));
    let project = cx.project().clone();
    Ok(Form::new(t("Accept shared image"))
        .note(t("Images that other projects share with you appear in your list after you accept them."))
        .field(Field::select(
            "image",
            t("Image"),
            offered.iter().map(|image| Choice::from(&image.named).named("")),
        ))
        .command("openstack image set --accept {image}")
        .request(move |input| {
            Glance
                .put(format!("/images/{}/members/{project}", input.id("image")))
                .json(json!({ "status": "accepted" }))
        }))
}

#[derive(Deserialize)]
struct Member {
    member_id: Id,
    status: String,
}

async fn members(cx: Context) -> Result<Vec<Html>> {
    let image: Image = IMAGES.get(&cx).await?;
    if image.visibility != "shared" || image.owner.as_ref() != Some(cx.project()) {
        return Ok(Vec::new());
    }
    let id = image.named.id;
    let members: Vec<Member> = cx.fetch(Glance.get(format!("/images/{id}/members")), "members").await?;
    let row = |member: Member| {
        let remove = IMAGES.button("delete_member", &[("id", &id.0), ("member", &member.member_id.0)]);
        let status = match member.status.as_str() {
            "accepted" => t("Accepted"),
            "rejected" => t("Rejected"),
            _ => t("Pending"),
        };
        Row::new(member.member_id.0.clone(), [Cell::Reference(&PROJECTS, member.member_id), status.into()])
            .menu(vec![remove])
    };
    let table = Table::new(t("Shared with"), [t("Project"), t("Status")]).rows(members.into_iter().map(row));
    let mut table = table
        .empty("", t("No other project can use this image."))
        .section([IMAGES.button("share", &[("id", &id.0)])]);
    resolve(&cx, table.cells()).await;
    Ok(vec![Html::of(&table)])
}

async fn delete_member(cx: Context) -> Result<Form> {
    let member = Id(cx.param("member").to_owned());
    Ok(Form::about(t("Remove"), &member.0)
        .warning(t("The project loses access to this image."))
        .command("openstack image remove project {id} {member}")
        .bind("member", &member.0)
        .call(Glance.delete(format!("/images/{}/members/{member}", cx.id()))))
}

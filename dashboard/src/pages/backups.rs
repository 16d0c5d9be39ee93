//! Snapshots and backups of volumes.

use serde::Deserialize;
use serde_json::json;

use super::volumes::{VOLUMES, Volume};
use crate::api::Service::Cinder;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::ui::{Cell, Field, Form, gibibytes};

pub static SNAPSHOTS: Kind = Kind {
    slug: "snapshots",
    title: t("Snapshots"),
    icon: "snapshot",
    empty: t("A snapshot keeps a volume's state beside the volume. Take one from a volume's menu."),
    origin: Some(&VOLUMES),
    service: Cinder,
    path: "/snapshots",
    list_suffix: "/detail",
    one: "snapshot",
    many: "snapshots",
    search: Some("name~"),
    view: view::<VolumeCopy>,
    actions: &[action!(create_volume, t("Create volume")), action!(revert, t("Revert volume"))],
    delete: Some("openstack volume snapshot delete {id}"),
    ..Kind::BASE
};

pub static BACKUPS: Kind = Kind {
    slug: "backups",
    title: t("Backups"),
    icon: "backup",
    empty: t("A backup is stored apart from its volume. Make or schedule one from a volume's menu."),
    origin: Some(&VOLUMES),
    service: Cinder,
    path: "/backups",
    list_suffix: "/detail",
    one: "backup",
    many: "backups",
    search: Some("name~"),
    view: view::<VolumeCopy>,
    actions: &[action!(restore, t("Restore to new volume")), action!(overwrite, t("Restore over a volume"))],
    delete: Some("openstack volume backup delete {id}"),
    ..Kind::BASE
};

/// A snapshot or a backup.
#[derive(Deserialize)]
struct VolumeCopy {
    #[serde(flatten)]
    named: Named,
    description: Option<String>,
    status: String,
    size: Option<u64>,
    volume_id: Option<Id>,
    created_at: String,
    fail_reason: Option<String>,
}

impl From<VolumeCopy> for View {
    fn from(copy: VolumeCopy) -> View {
        View::new(copy.named)
            .status(&copy.status)
            .column(t("Size"), copy.size.map(gibibytes))
            .column(t("Volume"), Cell::reference(&VOLUMES, copy.volume_id))
            .column(t("Created"), Cell::time(copy.created_at))
            .fact(t("Description"), copy.description)
            .fact(t("Error"), copy.fail_reason)
            .only_if(copy.status == "available", &["create_volume", "revert", "restore", "overwrite"])
    }
}

async fn create_volume(cx: Context) -> Result<Form> {
    let snapshot: VolumeCopy = SNAPSHOTS.get(&cx).await?;
    let size = snapshot.size.unwrap_or(1);
    Ok(Form::about(t("Create volume"), snapshot.named.label())
        .fields([Field::name(), Field::number("size", t("Size (GiB)"), size as i64).value(size)])
        .command("openstack volume create --snapshot {id} --size {size} {name}")
        .then("/volumes")
        .send(Cinder.post("/volumes").json(json!({ "volume": { "snapshot_id": cx.id() } })), "volume"))
}

async fn revert(cx: Context) -> Result<Form> {
    let snapshot: VolumeCopy = SNAPSHOTS.get(&cx).await?;
    let volume = Volume::get(&cx, &snapshot.volume_id.unwrap_or_default()).await?;
    let form = Form::about(t("Revert volume"), snapshot.named.label());
    if volume.status == "in-use" {
        return Ok(form.note(t(
            "The volume is attached. Detach it first, or roll back its server on the server's page.",
        )));
    }

    let action = Cinder.post(format!("/volumes/{}/action", volume.named.id));
    Ok(form
        .warning(t("Everything written to the volume since this snapshot is lost."))
        .command("openstack --os-volume-api-version 3.40 volume revert {id}")
        .call(action.json(json!({ "revert": { "snapshot_id": cx.id() } }))))
}

async fn restore(cx: Context) -> Result<Form> {
    let backup: Named = BACKUPS.get(&cx).await?;
    Ok(Form::about(t("Restore"), backup.label())
        .field(Field::text("name", t("Name of the new volume")).value(format!("{}-restored", backup.label())))
        .command("openstack volume backup restore {id} {name}")
        .then("/volumes")
        .send(Cinder.post(format!("/backups/{}/restore", backup.id)), "restore"))
}

async fn overwrite(cx: Context) -> Result<Form> {
    let backup: VolumeCopy = BACKUPS.get(&cx).await?;
    let mut volumes = VOLUMES.choices(&cx, &[("status", "available")]).await?;
    // No volume but the backup's own is ever preselected.
    volumes.insert(0, crate::ui::Choice::new("", "–"));
    Ok(Form::about(t("Restore"), backup.named.label())
        .warning(t("The backup replaces all data on the volume."))
        .field(Field::select("volume_id", t("Volume"), volumes).value(backup.volume_id.unwrap_or_default().0))
        .command("openstack volume backup restore {id} {volume_id} --force")
        .then("/volumes")
        .send(Cinder.post(format!("/backups/{}/restore", cx.id())), "restore"))
}

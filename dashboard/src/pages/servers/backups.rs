//! A server's backup schedule and its backups. Each backup is an image that names a backup of each volume.

use serde::Deserialize;
use serde_json::Value;

use super::{SERVERS, Server, events};
use crate::api::Service::{Cinder, Nova};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Result, optional, without_exception};
use crate::i18n::t;
use crate::pages::backups::{BACKUPS, PERIODS, kept, schedule_form};
use crate::pages::images::IMAGES;
use crate::ui::{
    Badge, Cell, Done, Facts, Form, Html, Link, Notice, PAGE_SIZE, Pager, Row, Table, Tone, bytes, gibibytes,
    quote,
};

/// The `image_type` of a backup, and the metadata key under which its volume backups have the image's id.
const SCHEDULE: &str = "kodiak:backup_schedule";
const SERVER_BACKUP: &str = "server_backup";

#[derive(Deserialize)]
struct Backup {
    #[serde(flatten)]
    named: Named,
    created_at: String,
    size: Option<u64>,
    protected: bool,
    #[serde(default)]
    backup_state: String,
    #[serde(default)]
    block_device_mapping: String,
}

#[derive(Deserialize)]
struct Part {
    uuid: Id,
    volume_size: u64,
}

impl Backup {
    fn parts(&self) -> Vec<Part> {
        serde_json::from_str(&self.block_device_mapping).unwrap_or_default()
    }

    /// The volume backups that still exist and belong to it.
    async fn volume_backups(&self, cx: &Context) -> Result<Vec<Id>> {
        let mut ids = Vec::new();
        for Part { uuid, .. } in self.parts() {
            let found =
                optional(cx.fetch::<Value>(Cinder.get(BACKUPS.item_path(cx, &uuid)), "backup").await)?;
            if found.is_some_and(|backup| backup["metadata"][SERVER_BACKUP] == self.named.id.0) {
                ids.push(uuid);
            }
        }
        Ok(ids)
    }

    async fn row(self, cx: &Context) -> Result<Row> {
        let (parts, id) = (self.parts(), [("id", self.named.id.0.as_str())]);
        let is_whole = self.volume_backups(cx).await?.len() == parts.len();
        let status = match self.backup_state.as_str() {
            "creating" => Badge::of("backing-up"),
            "complete" if is_whole => Badge::of("available"),
            _ => Badge::new(t("Incomplete"), Tone::Bad),
        };
        let (can_restore, can_delete) =
            (status.tone == Tone::Good, status.tone != Tone::Busy && !self.protected);
        let cells = [
            Cell::Link(Link::new(self.named.label(), IMAGES.href(&self.named.id))),
            Cell::Badge(status),
            self.size.filter(|size| *size > 0).map(bytes).into(),
            parts.iter().map(|part| gibibytes(part.volume_size)).collect::<Vec<_>>().join(", ").into(),
            Cell::time(self.created_at.clone()),
        ];
        let menu = Vec::from_iter(can_delete.then(|| SERVERS.button("delete_backup", &id)));
        let row = Row::new(self.named.label(), cells).menu(menu);
        let mut restore = IMAGES.button("launch", &id);
        restore.label = t("Restore");
        Ok(if can_restore { row.button(restore) } else { row })
    }
}

fn schedule_of(server: &Server) -> Option<&str> {
    let keeps_any = |schedule: &&str| PERIODS.iter().any(|(period, _)| kept(schedule, period).is_some());
    server.metadata.get(SCHEDULE).map(String::as_str).filter(keeps_any)
}

/// Says why a server's schedule is not producing backups, if it is not.
pub async fn failure(cx: &Context, server: &Server) -> Result<Option<Html>> {
    if schedule_of(server).is_none() {
        return Ok(None);
    }
    if matches!(server.status.as_str(), "ERROR" | "RESCUE" | "VERIFY_RESIZE" | "SHELVED_OFFLOADED") {
        let text = t("No backups are made while the server is in this state.").into();
        return Ok(Some(Html::of(&Notice { tone: Tone::Warning, text })));
    }
    let call = Nova.get(format!("/servers/{}/os-events", server.named.id));
    let last = events::fetch(cx, call.query("action", "scheduled_backup").query("limit", "1")).await?;
    let reason = last.into_iter().flatten().find_map(|event| event.message);
    let text = reason.map(|it| {
        t("The last backup failed, and is tried again within an hour: {}").with(without_exception(&it))
    });
    Ok(text.map(|text| Html::of(&Notice { tone: Tone::Bad, text })))
}

async fn table(cx: &Context, server: &Server) -> Result<Table> {
    let call = IMAGES
        .service
        .get(IMAGES.path)
        .query("instance_uuid", cx.param("id"))
        .query("image_type", SERVER_BACKUP);
    let call = call.query("owner", server.tenant_id.clone()).query("sort", "created_at:desc");
    let call = call.query("limit", (PAGE_SIZE + 1).to_string()).query("marker", Pager::marker(cx));
    let mut backups: Vec<Backup> = cx.fetch(call, "images").await?;
    let columns = [t("Name"), t("Status"), t("Root disk"), t("Volumes"), t("Created")];
    let mut table = Table::new(t("Backups"), columns)
        .empty("backup", t("No backups yet. A backup holds the root disk and every attached volume."));
    table.pager = Pager::cut(cx, &mut backups, |backup| backup.named.id.0.clone());
    let rows: Vec<_> = backups.into_iter().map(|backup| backup.row(cx)).collect();
    Ok(table.rows(futures_util::future::try_join_all(rows).await?))
}

pub async fn tab(cx: Context) -> Result<Vec<Html>> {
    let server: Server = SERVERS.get(&cx).await?;
    let table = table(&cx, &server).await?;
    let mut blocks = Vec::from_iter(failure(&cx, &server).await?);
    let rules: Vec<_> = match schedule_of(&server) {
        Some(schedule) => PERIODS
            .iter()
            .filter_map(|(period, label)| Some((*label, Cell::from(kept(schedule, period)?.to_owned()))))
            .collect(),
        None => vec![(t("Status"), Cell::Badge(Badge::of("disabled")))],
    };
    let edit = (!server.locked).then(|| SERVERS.button("schedule", &[("id", cx.param("id"))]));
    blocks.extend([Html::of(&Facts::new(t("Schedule"), rules).section(edit)), Html::of(&table)]);
    if !table.rows.is_empty() {
        let text = t(
            "Restore launches a new server with copies of all the disks. This server is not changed. After it is deleted, its backups remain under Images.",
        );
        blocks.push(Html::of(&Notice { tone: Tone::Neutral, text: text.into() }));
    }
    Ok(blocks)
}

pub async fn schedule(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let call = Nova.post(format!("/servers/{}/metadata", server.named.id));
    Ok(schedule_form(server.named.label(), SCHEDULE, schedule_of(&server).unwrap_or("daily=7"), call)
        .command(
            "openstack server set --property kodiak:backup_schedule={hourly,daily,weekly,monthly|none} {id}",
        )
        .then(SERVERS.href(&server.named.id) + "?tab=backups"))
}

/// The parameter `id` is that of the image.
pub async fn delete_backup(cx: Context) -> Result<Form> {
    let backup: Backup = IMAGES.get(&cx).await?;
    let parts = backup.volume_backups(&cx).await?;
    let mut commands = vec![format!("openstack image delete {}", quote(&backup.named.id.0))];
    commands.extend(parts.iter().map(|id| format!("openstack volume backup delete {}", quote(&id.0))));
    let form = Form::delete(backup.named.label()).computed_command(move |_| commands.join("\n"));
    Ok(form.run(move |cx, _| async move {
        let mut is_in_use = backup.protected;
        for id in &parts {
            let part: Value = cx.fetch(Cinder.get(BACKUPS.item_path(&cx, id)), "backup").await?;
            is_in_use |= matches!(part["status"].as_str(), Some("creating" | "restoring"));
        }
        if is_in_use {
            return Err(crate::error::Error::invalid(t("The backup is protected or in use.")));
        }
        // The image goes last, so that the backup stays listed if a part cannot be deleted.
        for id in parts {
            cx.send(Cinder.delete(BACKUPS.item_path(&cx, &id))).await?;
        }
        cx.send(IMAGES.service.delete(IMAGES.item_path(&cx, &cx.id()))).await?;
        Ok(Done::default())
    }))
}

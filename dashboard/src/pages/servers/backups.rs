//! A server's backup schedule and its backups. Each backup is an image that names a backup of each volume.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{SERVERS, Server, events};
use crate::api::Service::{Cinder, Nova};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Result, optional, without_exception};
use crate::i18n::t;
use crate::pages::backups::BACKUPS;
use crate::pages::images::IMAGES;
use crate::pages::schedules;
use crate::pages::server_actions::action_call;
use crate::ui::{Done, Field, Form, Html, Notice, Tone, quote};

/// The metadata key under which a backup's volume backups have the id of its image.
const SERVER_BACKUP: &str = "server_backup";
/// Nova deletes the backups of a type that exceed its rotation. Manual ones stay until the user deletes them.
const MANUAL_ROTATION: u32 = 9999;

#[derive(Deserialize)]
struct Backup {
    #[serde(flatten)]
    named: Named,
    protected: bool,
    #[serde(default)]
    block_device_mapping: String,
}

#[derive(Deserialize)]
struct Part {
    uuid: Id,
}

impl Backup {
    fn parts(&self) -> Vec<Part> {
        serde_json::from_str(&self.block_device_mapping).unwrap_or_default()
    }

    /// The volume backups that still exist and belong to it.
    async fn volume_backups(&self, cx: &Context) -> Result<Vec<Id>> {
        let mut ids = Vec::new();
        for Part { uuid } in self.parts() {
            let found =
                optional(cx.fetch::<Value>(Cinder.get(BACKUPS.item_path(cx, &uuid)), "backup").await)?;
            if found.is_some_and(|backup| backup["metadata"][SERVER_BACKUP] == self.named.id.0) {
                ids.push(uuid);
            }
        }
        Ok(ids)
    }
}

pub fn tab_href(cx: &Context) -> String {
    SERVERS.href(&cx.id()) + "?tab=backups"
}

/// Says why a server's schedule is not producing backups, if it is not.
pub async fn failure(cx: &Context, server: &Server) -> Result<Option<Html>> {
    if !server.schedule().is_set() {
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

pub async fn schedule(cx: Context) -> Result<Form> {
    Ok(schedules::form(&cx, &SERVERS).await?.then(tab_href(&cx)))
}

pub async fn back_up(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let note = match server.image() {
        Some(_) => {
            t("This backup holds only the root disk. A scheduled backup also holds the attached volumes.")
        }
        None => t("The backup holds the root disk and every attached volume."),
    };
    let backup = json!({ "createBackup": { "backup_type": "manual", "rotation": MANUAL_ROTATION } });
    Ok(Form::about(t("Back up"), server.named.label())
        .note(note)
        .field(Field::name().value(format!("{}-backup", server.named.name)))
        .bind("rotation", &MANUAL_ROTATION.to_string())
        .command("openstack server backup create --name {name} --type manual --rotate {rotation} {id}")
        .then(tab_href(&cx))
        .send(action_call(&cx).json(backup), "createBackup"))
}

/// Deletes the image with the parameter `id`, and the volume backups that belong to it.
pub async fn delete_backup(cx: Context) -> Result<Form> {
    let backup: Backup = IMAGES.get(&cx).await?;
    let parts = backup.volume_backups(&cx).await?;
    if parts.is_empty() {
        let call = IMAGES.service.delete(IMAGES.item_path(&cx, &cx.id()));
        return Ok(Form::delete(backup.named.label()).command("openstack image delete {id}").call(call));
    }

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

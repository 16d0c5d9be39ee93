//! A server's disks: where they are, what they survive, and which are deleted with it.

use kodiak_launch::{Protection, ServerDisk, Survives};
use serde_json::json;

use super::{HIGHLY_AVAILABLE, SERVERS, Server};
use crate::api::Id;
use crate::api::Service::{Cinder, Nova};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::pages::launch::server_command;
use crate::pages::protection::last_backup;
use crate::pages::server_actions::action_call;
use crate::pages::volumes::VOLUMES;
use crate::ui::{Badge, Cell, Facts, Field, Form, Html, Link, Row, Table, Tone, gibibytes};

fn label(disk: &ServerDisk) -> String {
    match &disk.name {
        Some(name) if !name.is_empty() => name.clone(),
        _ if disk.is_root() => t("Root disk").into(),
        _ => disk.volume_id.as_ref().unwrap_or(&disk.device).clone(),
    }
}

/// Swap and ephemeral disks always stay on the host.
fn is_movable(disk: &ServerDisk) -> bool {
    !disk.in_store && (disk.is_root() || disk.volume_id.is_some())
}

async fn row(cx: &Context, disk: ServerDisk) -> Result<Row> {
    let volume = match disk.volume_id.clone() {
        Some(id) => optional(VOLUMES.view_of(cx, &Id(id)).await)?,
        None => None,
    };
    let link = volume.as_ref().map(|it| Cell::Link(Link::new(label(&disk), VOLUMES.href(&it.id))));
    let menu = volume.as_ref().map(|it| VOLUMES.menu(cx, it)).unwrap_or_default();
    let place = match disk.volume_id {
        _ if disk.in_store => t("Object store"),
        Some(_) => t("Volume backend"),
        None => t("Host's disk"),
    };

    let cells = [
        link.unwrap_or_else(|| label(&disk).into()),
        gibibytes(disk.size_gib).into(),
        volume.and_then(|it| it.status).map_or(Cell::Empty, Cell::Badge),
        Cell::code(&disk.device),
        place.into(),
        disk.survives.into(),
    ];
    Ok(Row::new(label(&disk), cells).menu(menu))
}

/// `None` if the compute service lacks the route, as Nova and older versions do.
async fn protection(cx: &Context) -> Result<Option<Protection>> {
    optional(cx.fetch(Nova.get(format!("/servers/{}/os-protection", cx.id())), "protection").await)
}

pub async fn root_volume(cx: &Context) -> Result<Option<Id>> {
    Ok(protection(cx).await?.and_then(|it| it.disks.into_iter().find(ServerDisk::is_root)?.volume_id).map(Id))
}

/// A failure stays inside the card, so that the power buttons still work.
pub async fn protection_card(cx: &Context, server: &Server) -> Option<Html> {
    let protection = match protection(cx).await {
        Ok(protection) => protection?,
        Err(error) => return Some(Html::of(&Facts::failed(t("Protection"), &error))),
    };
    let availability = match protection.highly_available {
        true if protection.lacks_spare_host() => Badge::new(t("Enabled, but no spare host"), Tone::Warning),
        true => Badge::of("enabled"),
        false => Badge::of("disabled"),
    };
    // The server itself may stay down.
    let durability = match protection.survives {
        Survives::Node => Cell::Badge(Badge::new(t("Data survives a node failure"), Tone::Good)),
        survives => survives.into(),
    };
    let facts = [
        (t("Durability"), durability),
        (t("High availability"), Cell::Badge(availability)),
        (t("Last backup"), last_backup(protection.last_backup_at)),
        (t("Backup schedule"), server.schedule().into()),
    ];
    let warnings = protection.warnings.iter().map(|text| (t("Warning"), Cell::from(text.clone())));
    let facts = facts.into_iter().chain(warnings);

    let can_move = cx.has(Cinder)
        && server.is_idle_in(&["ACTIVE", "SHUTOFF"])
        && protection.disks.iter().any(is_movable);
    let actions = [can_move.then_some("move_to_store"), (!server.locked).then_some("schedule")];
    let buttons = actions.into_iter().flatten().map(|it| SERVERS.button(it, &[("id", cx.param("id"))]));
    Some(Html::of(&Facts::new(t("Protection"), facts).section(buttons)))
}

pub async fn table(cx: &Context, server: &Server) -> Result<Table> {
    let attach = cx.has(Cinder).then(|| SERVERS.button("attach_volume", &[("id", cx.param("id"))]));
    let Some(protection) = protection(cx).await? else {
        let views: Vec<_> = server.volumes.iter().map(|volume| VOLUMES.view_of(cx, &volume.id)).collect();
        let views = futures_util::future::try_join_all(views).await?;
        return Ok(VOLUMES
            .table_of(cx, views)
            .await
            .empty("", t("No volumes are attached."))
            .section(attach));
    };

    let rows: Vec<_> = protection.disks.into_iter().map(|disk| row(cx, disk)).collect();
    let rows = futures_util::future::try_join_all(rows).await?;
    let columns = [t("Name"), t("Size"), t("Status"), t("Device"), t("Stored in"), t("Durability")];
    Ok(Table::new(t("Disks"), columns).wrapping().rows(rows).section(attach))
}

pub async fn move_to_store(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let form = Form::about(t("Move to object store"), server.named.label());
    if server.status != "SHUTOFF" {
        return Ok(form.note(t("Stop the server first. Its disks cannot move while it runs.")));
    }

    let command = server_command(&cx, "server move-to-store").await?;
    let disks = protection(&cx).await?.into_iter().flat_map(|it| it.disks).filter(is_movable);
    let rows = disks.map(|disk| Row::new("", [label(&disk), gibibytes(disk.size_gib)].map(Cell::from)));
    Ok(form
        .note(t("These disks move into the object store. The server cannot start until they are copied."))
        .content(&Table::new(t("Disks"), [t("Disk"), t("Size")]).rows(rows))
        .computed_command(move |_| command)
        .call(action_call(&cx).json(json!({ "kodiak:moveToStore": {} }))))
}

pub async fn availability(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let is_on = protection(&cx).await?.is_some_and(|it| it.highly_available);
    let hint =
        t("The server restarts if it crashes or its host fails. All its disks must be in the object store.");
    let call = Nova.post(format!("/servers/{}/metadata", cx.id()));
    Ok(Form::edit(t("High availability"), server.named.label())
        .field(Field::check("ha", t("Highly available"), is_on).hint(hint))
        .command("openstack server set --property HA_Enabled={ha?True:False} {id}")
        .request(|input| {
            let value = if input.is_checked("ha") { "True" } else { "False" };
            call.json(json!({ "metadata": { HIGHLY_AVAILABLE: value } }))
        }))
}

pub async fn delete(cx: Context) -> Result<Form> {
    let server: Server = SERVERS.get(&cx).await?;
    let form = Form::delete(server.named.label())
        .command("openstack server delete {id}")
        .call(Nova.delete(format!("/servers/{}", cx.id())));
    let disks = match protection(&cx).await {
        Ok(Some(protection)) => protection.disks,
        Ok(None) => return Ok(form),
        Err(error) => return Ok(form.content(&Facts::failed(t("Disks"), &error))),
    };

    let row = |disk: ServerDisk| {
        let fate = match disk.delete_on_termination {
            true => Badge::new(t("Will be deleted"), Tone::Bad),
            false => Badge::new(t("Will be kept"), Tone::Good),
        };
        Row::new("", [label(&disk).into(), gibibytes(disk.size_gib).into(), Cell::Badge(fate)])
    };
    let table = Table::new(t("Disks"), [t("Disk"), t("Size"), t("Result")]).rows(disks.into_iter().map(row));
    Ok(form.content(&table).warning(t(
        "This cannot be undone. The server's snapshots and backups stay under Images. A volume that has snapshots is not deleted before them.",
    )))
}

//! The largest volumes, images and backups, which the buckets show only as `chunks`.

use crate::api::{Id, Service};
use crate::context::Context;
use crate::i18n::{Text, t};
use crate::pages::backups::{BACKUPS, SNAPSHOTS};
use crate::pages::images::IMAGES;
use crate::pages::projects::PROJECTS;
use crate::pages::volumes::VOLUMES;
use crate::status::{ChunkOwner, ChunkUsage};
use crate::ui::{Cell, Facts, Html, Link, Meter, Notice, Row, Table, Tone, bytes, count};

const TITLE: Text = t("Largest volumes, images and backups");
const ON_OVERVIEW: usize = 5;
/// An older count says so.
const RECENT_MINUTES: u64 = 1;

/// Nothing if there is nothing to show. A dashboard for S3 keys has no volumes.
async fn section(cx: &Context, show: impl FnOnce(&ChunkUsage) -> Vec<Html>) -> Vec<Html> {
    if cx.key().is_some() || !cx.session.is_admin {
        return Vec::new();
    }
    match cx.fetch::<ChunkUsage>(Service::Admin.get("/chunks"), "").await {
        Ok(usage) if usage.owners.is_empty() => Vec::new(),
        Ok(usage) => show(&usage),
        Err(error) => vec![Html::of(&Facts::failed(TITLE, &error))],
    }
}

fn row(owner: &ChunkOwner, total: u64) -> Row {
    let (label, kind) = match owner.kind.as_str() {
        "volume" => (t("Volume"), Some(&VOLUMES)),
        "snapshot" => (t("Snapshot"), Some(&SNAPSHOTS)),
        "backup" => (t("Backup"), Some(&BACKUPS)),
        "image" => (t("Image"), Some(&IMAGES)),
        _ => (t("Base of disks"), None),
    };
    let name = owner.name.as_ref().unwrap_or(&owner.id).clone();
    let name = match kind {
        Some(kind) => Cell::Link(Link::new(name, kind.href(&Id(owner.id.clone())))),
        None => Cell::code(name),
    };
    let project = owner.project_id.as_ref().map_or(Cell::Empty, |id| match &owner.project {
        Some(name) => Cell::Link(Link::new(name.clone(), PROJECTS.href(&Id(id.clone())))),
        None => Cell::code(id),
    });

    let size = Cell::Meter(Meter::new(t("Size"), owner.bytes, total.max(1) as i64, bytes).into_share());
    Row::new("", [name, String::from(label).into(), project, bytes(owner.unshared_bytes).into(), size])
}

fn table(usage: &ChunkUsage, limit: usize) -> Table {
    let columns = [t("Name"), t("Type"), t("Project"), t("Not shared"), t("Size")];
    let rows = usage.owners.iter().take(limit).map(|owner| row(owner, usage.total_bytes));
    Table::new(TITLE, columns).section([]).rows(rows)
}

pub async fn blocks(cx: &Context) -> Vec<Html> {
    section(cx, |usage| {
        let mut text =
            t("Together they have {}, without replicas. Clones, snapshots and backups share data, so deleting one frees only what is not shared.")
                .with(bytes(usage.total_bytes));
        if usage.age_seconds / 60 > RECENT_MINUTES {
            text += " ";
            text += &t("These figures are {} minutes old.").with(count(usage.age_seconds / 60));
        }
        vec![Html::of(&table(usage, usize::MAX)), Html::of(&Notice { tone: Tone::Neutral, text })]
    })
    .await
}

/// The overview's section.
pub async fn largest(cx: &Context) -> Vec<Html> {
    section(cx, |usage| {
        let mut table = table(usage, ON_OVERVIEW);
        table.more = Some(Link::new(t("Show all"), "/activity"));
        vec![Html::of(&table)]
    })
    .await
}

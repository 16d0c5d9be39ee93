//! The health of the store, for administrators.

mod details;
mod findings;

use askama::Template;

use super::chart::{Chart, Series};
use crate::api::Service;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::status::{Assessment, Disk, Finding, Status};
use crate::ui::{Badge, Cell, Html, Link, Meter, Page, Row, Table, Tiles, Tone, bytes};

const RATE: [Series; 2] = [
    Series { label: t("Requests"), class: "good", value: |sample| sample.requests },
    Series { label: t("Server errors"), class: "bad", value: |sample| sample.errors },
];
const LATENCY: [Series; 2] = [
    Series { label: t("Median"), class: "good", value: |sample| 1000.0 * sample.p50 },
    Series { label: t("99th percentile"), class: "busy", value: |sample| 1000.0 * sample.p99 },
];

/// The labels of `kodiak status`. The node words the lines themselves, in English.
const LABELS: &[(&str, Text)] = &[
    ("Health", t("Health")),
    ("Up", t("Up")),
    ("Policy", t("Policy")),
    ("Class", t("Device class")),
    ("May fail", t("May fail")),
    ("Space", t("Space")),
    ("Repair", t("Repair")),
    ("Objects", t("Objects")),
    ("Backlog", t("Backlog")),
    ("Import", t("Import")),
    ("Off-site", t("Off-site")),
];

#[derive(Template)]
#[template(path = "health.html")]
struct Summary {
    lines: Vec<(String, String)>,
    items: Vec<Item>,
}

struct Item {
    severity: Badge,
    code: String,
    title: String,
    message: String,
}

impl From<Finding> for Item {
    fn from(finding: Finding) -> Item {
        Item {
            severity: verdict(&finding.severity),
            title: findings::title(&finding),
            code: finding.code,
            message: finding.message,
        }
    }
}

fn translated(known: &[(&str, Text)], name: &str) -> String {
    known.iter().find(|(key, _)| *key == name).map_or(name, |(_, text)| text.translated()).to_owned()
}

pub async fn page(cx: Context) -> Result<Page> {
    let (Assessment { health, lines, findings, disks, .. }, status) = tokio::try_join!(
        cx.fetch::<Assessment>(Service::Admin.get("/health"), ""),
        cx.fetch::<Status>(Service::Admin.get("/status"), "")
    )?;
    if let Some(page) = findings::procedure(&findings, cx.param("finding")) {
        return Ok(page);
    }

    let is_details = cx.param("tab") == "details";
    let mut page = Page::new(t("Health"));
    page.status = Some(verdict(&health));
    page.tabs = vec![
        Link::new(t("Summary"), "/health").current(!is_details),
        Link::new(t("Details"), "/health?tab=details").current(is_details),
    ];
    if is_details {
        page.blocks = details::blocks(&status);
        return Ok(page);
    }
    let lines = lines.into_iter().map(|(label, text)| (translated(LABELS, &label), text)).collect();
    let charts = vec![
        Html::of(&Chart::new(t("Requests a second"), &status.traffic, &RATE)),
        Html::of(&Chart::new(t("Latency (ms)"), &status.traffic, &LATENCY)),
    ];
    let page = page
        .block(&Summary { lines, items: findings.into_iter().map(Item::from).collect() })
        .block(&disk_table(&disks))
        .block(&Tiles(charts));
    // Without a database there is no job queue.
    Ok(if cx.key().is_some() { page } else { page.block(&failure_table(&status)) })
}

fn verdict(health: &str) -> Badge {
    match health {
        "healthy" => Badge::new(t("Healthy"), Tone::Good),
        "notice" => Badge::new(t("Notice"), Tone::Neutral),
        "unprotected" => Badge::new(t("Unprotected"), Tone::Warning),
        "degraded" => Badge::new(t("Degraded"), Tone::Warning),
        _ => Badge::new(t("Critical"), Tone::Bad),
    }
}

fn usage(disks: &[Disk]) -> Cell {
    let size: u64 = disks.iter().map(|disk| disk.size_bytes).sum();
    let used = size.saturating_sub(disks.iter().map(|disk| disk.available_bytes).sum());
    Cell::Meter(Meter::new(t("File system usage"), used, size as i64, bytes))
}

fn disk_table(disks: &[Disk]) -> Table {
    let rows = disks.iter().map(|disk| {
        let (state, detail) = match disk.problem.clone() {
            None => (Badge::of("up"), usage(std::slice::from_ref(disk))),
            Some(problem) if disk.devices.is_empty() => (Badge::new(t("Down"), Tone::Bad), problem.into()),
            Some(problem) => (Badge::of("failed"), problem.into()),
        };
        Row::new("", [disk.node.clone().into(), disk.devices.join(", ").into(), Cell::Badge(state), detail])
    });
    let has_several = disks.iter().filter(|disk| disk.problem.is_none()).count() > 1;
    let total =
        has_several.then(|| Row::new("", [t("Total").into(), Cell::Empty, Cell::Empty, usage(disks)]));
    let columns = [t("Node"), t("Devices"), t("Status"), t("File system usage")];
    Table::new(t("Disks"), columns).section([]).rows(rows.chain(total))
}

fn failure_table(status: &Status) -> Table {
    let rows = status.failed_jobs.iter().map(|job| {
        let retry = Cell::code(format!("kodiak queue retry {}", job.id));
        Row::new(
            "",
            [job.task.clone().into(), Cell::time(job.created_at.clone()), job.error.clone().into(), retry],
        )
    });
    let table = Table::new(t("Failed jobs"), [t("Job"), t("Created"), t("Error"), t("To retry")]);
    table.empty("", t("No job has failed.")).section([]).rows(rows)
}

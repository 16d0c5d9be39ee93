//! The health of the store, for administrators.

use std::collections::BTreeMap;

use askama::Template;

use super::chart::{Chart, Series};
use crate::api::Service;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::status::{Device, Job, Node, Status};
use crate::ui::{Badge, Cell, Html, Meter, Page, Row, Table, Tone, bytes, count};

const RATE: [Series; 2] = [
    Series { label: t("Requests"), class: "good", value: |sample| sample.requests },
    Series { label: t("Server errors"), class: "bad", value: |sample| sample.errors },
];
const LATENCY: [Series; 2] = [
    Series { label: t("Median"), class: "good", value: |sample| 1000.0 * sample.p50 },
    Series { label: t("99th percentile"), class: "busy", value: |sample| 1000.0 * sample.p99 },
];

#[derive(Template)]
#[template(path = "health.html")]
struct Summary {
    figures: [(Text, String); 4],
    charts: [Html; 2],
}

pub async fn page(cx: Context) -> Result<Page> {
    let status: Status = cx.fetch(Service::Admin.get("/status"), "").await?;
    let devices: Vec<&Device> = status.nodes.iter().flat_map(|node| &node.devices).collect();
    let nodes_up = status.nodes.iter().filter(|node| node.problem.is_none()).count();
    let devices_up = devices.iter().filter(|device| !device.failed).count();
    let missing: u64 = devices.iter().map(|device| device.missing_partitions).sum();
    let figures = [
        (t("Nodes up"), format!("{nodes_up} / {}", status.nodes.len())),
        (t("Devices up"), format!("{devices_up} / {}", devices.len())),
        (t("Partitions to backfill"), count(missing)),
        (t("Partitions without quorum"), count(status.unavailable_partitions)),
    ];
    let charts = [
        Html::of(&Chart::new(t("Requests a second"), &status.traffic, &RATE)),
        Html::of(&Chart::new(t("Latency (ms)"), &status.traffic, &LATENCY)),
    ];
    let mut page = Page::new(t("Health"))
        .block(&Summary { figures, charts })
        .block(&device_table(&status.nodes))
        .block(&ring_table(&status))
        .block(&job_table(&status.nodes))
        .block(&failure_table(&status));
    page.status = Some(if status.unavailable_partitions > 0 {
        Badge::new(t("Data unavailable"), Tone::Bad)
    } else if nodes_up < status.nodes.len() || devices_up < devices.len() || missing > 0 {
        Badge::new(t("Degraded"), Tone::Warning)
    } else {
        Badge::new(t("Healthy"), Tone::Good)
    });
    Ok(page)
}

fn device_table(nodes: &[Node]) -> Table {
    let columns = [
        t("Node"),
        t("Device"),
        t("Status"),
        t("File system usage"),
        t("Partitions to backfill"),
        t("Version"),
    ];
    let mut table = Table::new(t("Nodes and devices"), columns).section([]);
    for node in nodes {
        let name = || Cell::from(node.name.clone());
        if let Some(problem) = &node.problem {
            let down = Cell::Badge(Badge::new(t("Down"), Tone::Bad));
            table.rows.push(Row::new(
                "",
                [name(), Cell::Empty, down, problem.clone().into(), Cell::Empty, Cell::Empty],
            ));
        }
        for device in &node.devices {
            let state = Cell::Badge(Badge::of(if device.failed { "failed" } else { "up" }));
            let used = device.size_bytes.saturating_sub(device.available_bytes);
            let usage = Meter::new(t("File system usage"), used, device.size_bytes as i64, bytes);
            let usage = if device.failed { Cell::Empty } else { Cell::Meter(usage) };
            let missing = count(device.missing_partitions).into();
            table.rows.push(Row::new(
                "",
                [name(), Cell::code(&device.name), state, usage, missing, node.version.clone().into()],
            ));
        }
    }
    table
}

fn ring_table(status: &Status) -> Table {
    let rows = status.rings.iter().map(|ring| {
        let percent = |value| format!("{value:.2}%");
        let cells = [
            ring.name.clone(),
            ring.replicas.to_string(),
            count(ring.partitions),
            percent(ring.balance),
            percent(ring.dispersion),
        ];
        Row::new("", cells.map(Cell::from))
    });
    Table::new(t("Rings"), [t("Ring"), t("Replicas"), t("Partitions"), t("Balance"), t("Dispersion")])
        .section([])
        .rows(rows)
}

/// One row for each type of job, summed over all devices.
fn job_table(nodes: &[Node]) -> Table {
    let mut by_name: BTreeMap<&str, Vec<&Job>> = BTreeMap::new();
    for job in nodes.iter().flat_map(|node| &node.jobs) {
        by_name.entry(&job.name).or_default().push(job);
    }
    let row = |(name, jobs): (&str, Vec<&Job>)| {
        let running: Vec<_> = jobs.iter().filter_map(|job| job.running).collect();
        let error = jobs.iter().find_map(|job| Some(format!("{}: {}", job.device, job.error.as_ref()?)));
        let state = match (&error, running.is_empty()) {
            (Some(_), _) => Badge::of("failed"),
            (None, false) => Badge::new(t("Running"), Tone::Good),
            (None, true) => Badge::new(t("Idle"), Tone::Neutral),
        };
        let total =
            running.iter().map(|pass| pass.total).sum::<Option<u64>>().map_or(-1, |total| total as i64);
        let progress = Meter::new(t("Progress"), running.iter().map(|pass| pass.done).sum(), total, count)
            .without_warning();
        let progress = if running.is_empty() { Cell::Empty } else { Cell::Meter(progress) };
        let passes = count(jobs.iter().map(|job| job.passes).sum());
        Row::new("", [name.to_owned().into(), Cell::Badge(state), progress, passes.into(), error.into()])
    };
    let columns = [t("Job"), t("Status"), t("Progress"), t("Passes"), t("Error")];
    Table::new(t("Repair and background jobs"), columns).section([]).rows(by_name.into_iter().map(row))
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

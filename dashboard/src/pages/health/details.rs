//! The Details tab: nodes, rings and background jobs.

use std::collections::BTreeMap;

use super::translated;
use crate::i18n::{Text, t};
use crate::status::{Job, Node, Status};
use crate::ui::{Badge, Cell, Html, Meter, Row, Table, Tone, count};

/// By the names that metrics and `kodiak cluster jobs` use.
const JOBS: &[(&str, Text)] = &[
    ("audit", t("Verify checksums")),
    ("expire", t("Delete expired objects")),
    ("fragments", t("Rebuild erasure-coded data")),
    ("free", t("Free the space of deleted objects")),
    ("garbage", t("Collect unreferenced data")),
    ("hand-back", t("Revert handoffs")),
    ("heal", t("Repair replicas")),
    ("reap", t("Empty deleted accounts")),
    ("rows", t("Repair listings")),
    ("tombstones", t("Remove old tombstones")),
    ("totals", t("Update usage totals")),
];

pub fn blocks(status: &Status) -> Vec<Html> {
    [node_table(&status.nodes), ring_table(status), job_table(&status.nodes)].iter().map(Html::of).collect()
}

fn node_table(nodes: &[Node]) -> Table {
    let rows = nodes.iter().map(|node| {
        let state = if node.problem.is_some() { Badge::new(t("Down"), Tone::Bad) } else { Badge::of("up") };
        let missing = count(node.devices.iter().map(|device| device.missing_partitions).sum());
        let missing = node.problem.is_none().then_some(missing);
        Row::new(
            "",
            [node.name.clone().into(), Cell::Badge(state), node.version.clone().into(), missing.into()],
        )
    });
    Table::new(t("Nodes"), [t("Node"), t("Status"), t("Version"), t("Partitions to backfill")])
        .section([])
        .rows(rows)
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
        Row::new(
            "",
            [translated(JOBS, name).into(), Cell::Badge(state), progress, passes.into(), error.into()],
        )
    };
    let columns = [t("Job"), t("Status"), t("Progress"), t("Passes"), t("Error")];
    Table::new(t("Repair and background jobs"), columns).section([]).rows(by_name.into_iter().map(row))
}

//! The CPU, memory, disk and network usage of a server or a machine, as charts and as cells of a table.

use std::time::Duration;

use askama::Template;
use http::StatusCode;
use serde::de::DeserializeOwned;

use super::chart::{Chart, Scale, Series, Timeline};
use crate::api::{self, Call};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::status::{Usage, UsageSample};
use crate::ui::{Cell, Html, Link, Meter, Notice, Tone, bytes};

/// The samples come from the machine itself. A page must open when that has just failed.
const TIMEOUT: Duration = Duration::from_secs(3);

const CPU: [Series<UsageSample>; 1] =
    [Series { label: t("In use"), class: "good", value: |it| it.cpu_percent }];
const MEMORY: [Series<UsageSample>; 1] =
    [Series { label: t("In use"), class: "good", value: |it| it.memory_bytes }];
const DISK: [Series<UsageSample>; 2] = [
    Series { label: t("Reads"), class: "good", value: |it| it.disk_read },
    Series { label: t("Writes"), class: "busy", value: |it| it.disk_write },
];
const NETWORK: [Series<UsageSample>; 2] = [
    Series { label: t("Received"), class: "good", value: |it| it.network_in },
    Series { label: t("Sent"), class: "busy", value: |it| it.network_out },
];

#[derive(Template)]
#[template(path = "usage.html")]
struct Section {
    periods: [Link; 2],
    charts: Vec<Html>,
}

pub async fn fetch<T: DeserializeOwned>(cx: &Context, call: Call, key: &str) -> Result<T> {
    let late = |_| Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, t("The machine is not responding.")));
    tokio::time::timeout(TIMEOUT, cx.fetch(call, key)).await.unwrap_or_else(late)
}

fn notice(tone: Tone, text: impl Into<String>) -> Vec<Html> {
    vec![Html::of(&Notice { tone, text: text.into() })]
}

fn draw(usage: &Usage) -> Vec<Html> {
    if usage.samples.is_empty() {
        return notice(Tone::Neutral, t("Charts appear after it has run for a minute."));
    }
    let timeline: Timeline<'_, UsageSample> = Timeline {
        samples: &usage.samples,
        time: |it| it.time,
        now: usage.now,
        max_gap: usage.step.saturating_mul(5) / 2,
    };
    let charts = [
        Chart::plot(t("CPU"), &timeline, &CPU, Scale::Percent),
        Chart::plot(t("Memory"), &timeline, &MEMORY, Scale::BytesOf(usage.memory_total)),
        Chart::plot(t("Disk"), &timeline, &DISK, Scale::BytesPerSecond),
        Chart::plot(t("Network"), &timeline, &NETWORK, Scale::BytesPerSecond),
    ];
    charts.iter().map(Html::of).collect()
}

/// The four charts, with links that choose the period of the current page.
pub fn charts(cx: &Context, usage: Result<Usage>) -> Html {
    let charts = usage.map_or_else(|error| notice(Tone::Warning, error.message), |usage| draw(&usage));
    let periods = [("", t("Last hour")), ("day", t("Last 24 hours"))].map(|(period, label)| {
        Link::new(label, api::url(&cx.path, &[("period", period)])).current(cx.param("period") == period)
    });
    Html::of(&Section { periods, charts })
}

pub fn cpu_cell(sample: Option<&UsageSample>) -> Cell {
    sample.map_or(Cell::Empty, |it| Cell::Meter(Meter::percent(t("CPU"), it.cpu_percent)))
}

pub fn memory_cell(sample: Option<&UsageSample>, total: u64) -> Cell {
    let meter = |it: &UsageSample| Meter::new(t("Memory"), it.memory_bytes as u64, total as i64, bytes);
    sample.map(meter).map_or(Cell::Empty, Cell::Meter)
}

/// The disk's and the network's throughput, each in both directions together.
pub fn traffic_cells(sample: Option<&UsageSample>) -> [Cell; 2] {
    let cell = |rate: fn(&UsageSample) -> f64| sample.map(|it| bytes(rate(it) as u64) + "/s").into();
    [cell(|it| it.disk_read + it.disk_write), cell(|it| it.network_in + it.network_out)]
}

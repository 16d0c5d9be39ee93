//! The charts of a server's CPU, memory, disk and network usage.

use std::time::Duration;

use askama::Template;
use serde::Deserialize;

use super::{SERVERS, Server};
use crate::api::{self, Service::Nova};
use crate::context::Context;
use crate::error::optional;
use crate::i18n::t;
use crate::pages::chart::{Chart, Scale, Series, Timeline};
use crate::ui::{Html, Link, Notice, Tone};

/// The samples come from the server's host. The page must open when that has just failed.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct Metrics {
    now: i64,
    step: i64,
    samples: Vec<Sample>,
}

#[derive(Deserialize)]
struct Sample {
    time: i64,
    cpu_percent: f64,
    memory_bytes: f64,
    disk_read: f64,
    disk_write: f64,
    network_in: f64,
    network_out: f64,
}

const CPU: [Series<Sample>; 1] = [Series { label: t("In use"), class: "good", value: |it| it.cpu_percent }];
const MEMORY: [Series<Sample>; 1] =
    [Series { label: t("In use"), class: "good", value: |it| it.memory_bytes }];
const DISK: [Series<Sample>; 2] = [
    Series { label: t("Reads"), class: "good", value: |it| it.disk_read },
    Series { label: t("Writes"), class: "busy", value: |it| it.disk_write },
];
const NETWORK: [Series<Sample>; 2] = [
    Series { label: t("Received"), class: "good", value: |it| it.network_in },
    Series { label: t("Sent"), class: "busy", value: |it| it.network_out },
];

#[derive(Template)]
#[template(path = "server_usage.html")]
struct Usage {
    periods: [Link; 2],
    charts: Vec<Html>,
}

fn notice(tone: Tone, text: impl Into<String>) -> Vec<Html> {
    vec![Html::of(&Notice { tone, text: text.into() })]
}

fn draw(server: &Server, metrics: &Metrics) -> Vec<Html> {
    if metrics.samples.is_empty() {
        return notice(Tone::Neutral, t("Charts appear after the server has run for a minute."));
    }
    let timeline: Timeline<'_, Sample> = Timeline {
        samples: &metrics.samples,
        time: |it| it.time,
        now: metrics.now,
        max_gap: metrics.step * 5 / 2,
    };
    let charts = [
        Chart::plot(t("CPU"), &timeline, &CPU, Scale::Percent),
        Chart::plot(t("Memory"), &timeline, &MEMORY, Scale::BytesOf(server.flavor.ram << 20)),
        Chart::plot(t("Disk"), &timeline, &DISK, Scale::BytesPerSecond),
        Chart::plot(t("Network"), &timeline, &NETWORK, Scale::BytesPerSecond),
    ];
    charts.iter().map(Html::of).collect()
}

/// `None` if the compute service keeps no metrics.
pub async fn charts(cx: &Context, server: &Server) -> Option<Html> {
    let call =
        Nova.get(format!("/servers/{}/os-metrics", server.named.id)).query("period", cx.param("period"));
    let charts = match tokio::time::timeout(TIMEOUT, cx.fetch::<Metrics>(call, "metrics")).await.map(optional)
    {
        Ok(Ok(metrics)) => draw(server, &metrics?),
        Ok(Err(error)) => notice(Tone::Warning, error.message),
        Err(_) => notice(Tone::Warning, t("The server's host is not responding.")),
    };
    let periods = [("", t("Last hour")), ("day", t("Last 24 hours"))].map(|(period, label)| {
        let href = api::url(&SERVERS.href(&server.named.id), &[("period", period)]);
        Link::new(label, href).current(cx.param("period") == period)
    });
    Some(Html::of(&Usage { periods, charts }))
}

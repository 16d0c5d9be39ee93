//! The health of the store, for administrators.

mod details;
mod disks;
pub mod findings;
mod jobs;
mod picture;
mod services;
mod settings;
mod sites;

use askama::Template;

use self::findings::Findings;
pub use self::jobs::OPERATIONS;
use self::picture::Picture;
pub use self::picture::disks_of;
use super::chart::{Chart, Series};
use super::machines::Fleet;
use crate::api::{Service, url};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::status::{Assessment, Status};
use crate::ui::{Badge, Html, Link, Page, Tiles, Tone};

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
    ("Database", t("Database")),
    ("Routers", t("Routers")),
    ("Address", t("Address")),
    ("Servers", t("Servers")),
    ("May fail", t("May fail")),
    ("Space", t("Space")),
    ("Repair", t("Repair")),
    ("Objects", t("Objects")),
    ("Move", t("Move")),
    ("Backlog", t("Backlog")),
    ("Import", t("Import")),
    ("Off-site", t("Off-site")),
];

#[derive(Template)]
#[template(path = "health.html")]
struct Report {
    title: Text,
    lines: Vec<(String, String)>,
}

fn translated(known: &[(&str, Text)], name: &str) -> String {
    known.iter().find(|(key, _)| *key == name).map_or(name, |(_, text)| text.translated()).to_owned()
}

/// A line of `kodiak status`, with its label in the user's language.
pub fn labelled((label, text): &(String, String)) -> (String, String) {
    (translated(LABELS, label), text.clone())
}

/// A card with the lines of `kodiak status` whose English labels are chosen.
pub fn report(title: Text, assessment: &Assessment, is_chosen: fn(&str) -> bool) -> Html {
    let lines = assessment.lines.iter().filter(|(label, _)| is_chosen(label));
    Html::of(&Report { title, lines: lines.map(labelled).collect() })
}

pub async fn page(cx: Context) -> Result<Page> {
    let (fleet, status) =
        tokio::try_join!(Fleet::get(&cx), cx.fetch::<Status>(Service::Admin.get("/status"), ""))?;
    let assessment = &fleet.assessment;

    let mut page = Page::new(t("Health"));
    page.status = Some(verdict(&assessment.health));
    let (current, blocks) = match cx.param("tab") {
        "sites" => ("sites", sites::blocks(&cx, assessment).await),
        "settings" => ("settings", settings::blocks(&cx).await?),
        "details" => ("details", details::blocks(&status)),
        _ => ("", summary(&cx, &fleet, &status)),
    };
    let tabs = [
        ("", t("Summary")),
        ("sites", t("Other sites")),
        ("settings", t("Settings")),
        ("details", t("Details")),
    ];
    let link = |(tab, label): (&str, Text)| {
        Link::new(label, url("/health", &[("tab", tab)])).current(tab == current)
    };
    page.tabs = tabs.map(link).into();
    page.blocks = blocks;
    Ok(page)
}

fn summary(cx: &Context, fleet: &Fleet, status: &Status) -> Vec<Html> {
    let assessment = &fleet.assessment;
    let this_node = || (status.nodes.len() > 1).then(|| t("on this node").into());
    let charts = vec![
        Html::of(&Chart::new(t("Requests a second"), &status.traffic, &RATE).about(this_node())),
        Html::of(&Chart::new(t("Latency (ms)"), &status.traffic, &LATENCY).about(this_node())),
    ];
    let mut blocks = vec![Html::of(&Picture::new(fleet))];
    blocks.extend(services::table(assessment).map(|table| Html::of(&table)));
    blocks.extend([
        Html::of(&Findings::new(&assessment.findings)),
        report(t("Summary"), assessment, |_| true),
        Html::of(&Tiles(charts)),
    ]);
    // Without a database there is no job queue.
    if cx.key().is_none() {
        blocks.push(Html::of(&jobs::table(status)));
    }
    blocks
}

pub fn verdict(health: &str) -> Badge {
    match health {
        "healthy" => Badge::new(t("Healthy"), Tone::Good),
        "notice" => Badge::new(t("Notice"), Tone::Neutral),
        "unprotected" => Badge::new(t("Unprotected"), Tone::Warning),
        "degraded" => Badge::new(t("Degraded"), Tone::Warning),
        _ => Badge::new(t("Critical"), Tone::Bad),
    }
}

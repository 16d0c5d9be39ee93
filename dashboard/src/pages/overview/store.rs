//! The administrator's part of the overview: health, capacity, servers, traffic and the largest buckets.

use std::time::Duration;

use askama::Template;
use http::StatusCode;
use time::OffsetDateTime;

use crate::api::Service;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::activity::{chunks, usage};
use crate::pages::chart::{Chart, Scale, Series, Timeline};
use crate::pages::health;
use crate::pages::machines::{self, Fleet};
use crate::pages::servers::all_projects;
use crate::status::{Growth, Pool, Rate};
use crate::ui::{Badge, Facts, Html, Link, Tiles, Tone, bytes, count};

/// The overview is the page after the login, so it must open while the store is unwell.
const TIMEOUT: Duration = Duration::from_secs(15);
const SHOWN_FINDINGS: usize = 3;
const SHOWN_SERVERS: usize = 5;
/// A longer gap means that no node was running.
const MAX_TRAFFIC_GAP_SECONDS: i64 = 150;
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

const USED: [Series<(i64, u64)>; 1] =
    [Series { label: t("Used"), class: "good", value: |(_, used)| *used as f64 }];
const REQUESTS: [Series<Rate>; 1] =
    [Series { label: t("Requests"), class: "good", value: |rate| rate.requests }];
const ERRORS: [Series<Rate>; 1] =
    [Series { label: t("Server errors"), class: "bad", value: |rate| 60.0 * rate.errors }];

#[derive(Template)]
#[template(path = "verdict.html")]
struct Verdict {
    badge: Badge,
    lines: Vec<(String, String)>,
    findings: Vec<(Badge, Link)>,
    further: usize,
}

async fn in_time<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, t("The request timed out. Try again.")));
    tokio::time::timeout(TIMEOUT, call).await.unwrap_or_else(late)
}

/// A section that cannot be loaded shows its error, and leaves the others.
pub async fn blocks(cx: &Context) -> Vec<Html> {
    let (fleet, pools, servers, buckets, owners) = tokio::join!(
        in_time(Fleet::get(cx)),
        in_time(cx.fetch::<Vec<Pool>>(Service::Admin.get("/capacity"), "")),
        in_time(servers(cx)),
        in_time(usage::largest(cx)),
        in_time(async { Ok(chunks::largest(cx).await) })
    );
    let failed = |title: Text, error: &Error| vec![Html::of(&Facts::failed(title, error))];

    let mut cards = fleet.as_ref().map_or_else(|error| failed(t("Health"), error), |it| vec![verdict(it)]);
    cards.extend(
        pools.map_or_else(|error| failed(t("Capacity"), &error), |it| it.iter().map(capacity).collect()),
    );
    let mut blocks = vec![Html::of(&Tiles(cards))];
    blocks.extend(servers.unwrap_or_else(|error| failed(t("Servers"), &error)));
    blocks.extend(fleet.ok().map(|it| Html::of(&traffic(&it.assessment.traffic))));
    if cx.has(Service::S3) {
        blocks.extend(buckets.unwrap_or_else(|error| failed(t("Largest buckets"), &error)));
    }
    blocks.extend(owners.unwrap_or_default());
    blocks
}

/// The newest servers of all projects, if there are any.
async fn servers(cx: &Context) -> Result<Vec<Html>> {
    if !cx.has(Service::Nova) {
        return Ok(Vec::new());
    }
    let mut table = all_projects::newest(cx, SHOWN_SERVERS).await?.section([]);
    table.more = Some(Link::new(t("Show all"), all_projects::HREF));
    Ok(Vec::from_iter((!table.rows.is_empty()).then(|| Html::of(&table))))
}

fn verdict(Fleet { assessment, machines, .. }: &Fleet) -> Html {
    let is_shown = |(label, _): &&(String, String)| matches!(label.as_str(), "Up" | "May fail" | "Repair");
    let down = machines.iter().filter(|machine| machine.status().tone == Tone::Bad);
    let mut findings = Vec::from_iter(down.map(|machine| {
        (machine.status(), Link::new(t("Machine {}").with(&machine.name), machines::href(&machine.name)))
    }));
    for finding in assessment.findings.iter().filter(|finding| finding.code != "node-down") {
        let title = health::findings::title(finding);
        if findings.iter().all(|(_, listed)| listed.label != title) {
            findings.push((health::verdict(&finding.severity), Link::new(title, "/health")));
        }
    }

    let further = findings.len().saturating_sub(SHOWN_FINDINGS);
    findings.truncate(SHOWN_FINDINGS);
    Html::of(&Verdict {
        badge: health::verdict(&assessment.health),
        lines: assessment.lines.iter().filter(is_shown).map(health::labelled).collect(),
        findings,
        further,
    })
}

fn now() -> i64 {
    OffsetDateTime::now_utc().unix_timestamp()
}

fn capacity(pool: &Pool) -> Html {
    let timeline =
        Timeline { samples: &pool.history[..], time: |(time, _)| *time, now: now(), max_gap: i64::MAX };
    let chart = Chart::plot(t("Capacity"), &timeline, &USED, Scale::BytesOf(pool.size_bytes));
    Html::of(&chart.about(pool.class.clone()).note(outlook(pool)))
}

/// When the pool will be full, or why that is unknown.
fn outlook(pool: &Pool) -> String {
    let free = t("{} free.").with(bytes(pool.available_bytes));
    let forecast = match pool.growth {
        _ if !pool.is_complete => {
            return t("A device is down or being backfilled, so the figures are incomplete.").into();
        }
        _ if pool.writable_bytes == 0 => t("A disk is full.").into(),
        None => t("The forecast needs an hour of history.").into(),
        Some(Growth { seconds_until_full: None, measured_seconds, .. }) => {
            t("No growth in the last {}.").with(duration(measured_seconds))
        }
        Some(Growth { seconds_until_full: Some(seconds), measured_seconds, bytes_per_day, .. }) => [
            t("Full in about {}.").with(duration(seconds)),
            t("It grows by {} a day.").with(bytes(bytes_per_day.unsigned_abs())),
            t("That is the average of the last {}.").with(duration(measured_seconds)),
        ]
        .join(" "),
    };
    format!("{free} {forecast}")
}

fn duration(seconds: u64) -> String {
    let rounded = |unit: u64| count(seconds.saturating_add(unit / 2) / unit);
    match seconds {
        _ if seconds < 3 * HOUR / 2 => t("1 hour").into(),
        _ if seconds < 2 * DAY => t("{} hours").with(rounded(HOUR)),
        _ if seconds < 730 * DAY => t("{} days").with(rounded(DAY)),
        _ => t("{} years").with(rounded(365 * DAY)),
    }
}

fn traffic(rates: &[Rate]) -> Tiles {
    let timeline =
        Timeline { samples: rates, time: |rate| rate.time, now: now(), max_gap: MAX_TRAFFIC_GAP_SECONDS };
    let requests = Chart::plot(t("Requests a second"), &timeline, &REQUESTS, Scale::Number);
    let errors = Chart::plot(t("Errors a minute"), &timeline, &ERRORS, Scale::Number);
    Tiles(vec![
        Html::of(&requests.link(Link::new(t("Slow requests"), "/activity?tab=slow"))),
        Html::of(&errors.link(Link::new(t("Failed requests"), "/activity?tab=failed"))),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_a_fitting_unit() {
        let seconds = [60, 5 * HOUR, 47 * HOUR, 30 * DAY + HOUR, 3650 * DAY];
        assert_eq!(seconds.map(duration), ["1 hour", "5 hours", "47 hours", "30 days", "10 years"]);
    }
}

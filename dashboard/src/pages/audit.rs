//! The audit trail: search and export.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use kodiak_listener::audit::Entry;
use serde::Deserialize;

use crate::api::{Service, url};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::ui::{Badge, Cell, PAGE_SIZE, Page, Pager, Row, Table, Tone};

const EXPORT_PAGE: usize = 1000;

#[derive(Deserialize)]
struct Found {
    entries: Vec<Entry>,
    marker: Option<String>,
}

async fn search(cx: &Context, limit: usize, marker: &str) -> Result<Found> {
    let marker = if marker.is_empty() { String::new() } else { format!("marker={marker}") };
    let terms = format!("{} limit={limit} {marker}", cx.param("q"));
    cx.fetch(Service::S3.get("").query("kodiak-audit", terms), "").await
}

pub async fn page(cx: Context) -> Result<Page> {
    let mut page = Page::new(t("Audit trail"));
    page.search = Some(t("Search, or result=denied"));
    let found = match search(&cx, PAGE_SIZE, Pager::marker(&cx)).await {
        // The search box stays, so that the user can correct it.
        Err(error) if error.status == StatusCode::BAD_REQUEST => return Ok(page.block(&error)),
        found => found?,
    };
    page.download = Some(url("/audit/export", &[("q", cx.param("q"))]));
    let empty = match found.marker {
        Some(_) => t("No matches so far. The next page searches older entries."),
        None => t("Nothing matches your search."),
    };
    let columns = [t("Time"), t("User"), t("Action"), t("Resource"), t("Address"), t("Result")];
    let mut table = Table::new(t("Audit trail"), columns).empty("search", empty);
    table.pager = Pager::before(&cx, found.marker);
    Ok(page.block(&table.rows(found.entries.into_iter().map(row))))
}

fn row(mut entry: Entry) -> Row {
    let list = |lines: [String; 2]| match Vec::from_iter(lines.into_iter().filter(|line| !line.is_empty())) {
        lines if lines.is_empty() => Cell::Empty,
        lines => Cell::List(lines),
    };
    let (result, tone) = match entry.result.as_str() {
        "success" => (t("Succeeded"), Tone::Good),
        "denied" => (t("Access denied"), Tone::Bad),
        "failure" => (t("Failed"), Tone::Bad),
        _ => (t("Unknown"), Tone::Warning),
    };
    let user = if entry.user_name.is_empty() { entry.user } else { entry.user_name };
    let via = entry.details.remove("via").unwrap_or_default();
    let resource = match entry.details.remove("method") {
        Some(method) => format!("{method} {}", entry.resource),
        None => entry.resource,
    };
    let details = entry.details.iter().map(|(name, value)| format!("{name}: {value}"));
    let cells = [
        Cell::time(entry.time),
        list([user, entry.project]),
        list([entry.action, entry.service]),
        Cell::lines(std::iter::once(resource).chain(details)),
        list([entry.address, via]),
        Cell::Badge(Badge::new(result, tone)),
    ];
    Row::new("", cells)
}

/// A page as JSON lines, and the marker of the next.
async fn export_page(cx: &Context, marker: &str) -> Result<(String, Option<String>)> {
    let found = search(cx, EXPORT_PAGE, marker).await?;
    let lines = found.entries.iter().map(|entry| serde_json::to_string(entry).map(|line| line + "\n"));
    Ok((lines.collect::<Result<_, _>>().map_err(Error::unexpected)?, found.marker))
}

/// Streams every match. A failure after the first page aborts the download, so it never looks complete.
pub async fn export(cx: Context) -> Result<Response> {
    let (first, marker) = export_page(&cx, "").await?;
    let rest = stream::try_unfold((cx, marker), |(cx, marker)| async move {
        let Some(marker) = marker else { return Ok(None) };
        export_page(&cx, &marker).await.map(|(lines, marker)| Some((lines, (cx, marker))))
    });
    let body = stream::iter([Ok(first)]).chain(rest).map_err(|error: Error| error.message);
    let headers = [
        ("content-type", "application/x-ndjson"),
        ("content-disposition", "attachment; filename=audit.jsonl"),
    ];
    Ok((headers, Body::from_stream(body)).into_response())
}

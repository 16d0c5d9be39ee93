//! The audit trail: search and export.
//!
//! `fold` groups entries into actions, and `row` shows each with its `sentence`. A new audited action needs a line in
//! `routes` for OpenStack, or else in `operations`.

mod fold;
mod nouns;
mod openstack;
mod operations;
mod routes;
mod row;
mod sentence;
mod verbs;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use kodiak_listener::audit::Entry;
pub use sentence::audit_sentence;
use serde::Deserialize;

use crate::api::{Service, url};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::ui::{PAGE_SIZE, Page, Pager, Table};

const EXPORT_PAGE: usize = 1000;
/// The entries that are fetched for one page. An action can have several.
const WINDOW: usize = 4 * PAGE_SIZE;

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
    page.search = Some(t("Name, or result=denied"));
    let Found { mut entries, mut marker } = match search(&cx, WINDOW, Pager::marker(&cx)).await {
        // The search box stays, so that the user can correct it.
        Err(error) if error.status == StatusCode::BAD_REQUEST => return Ok(page.block(&error)),
        found => found?,
    };
    page.download = Some(url("/audit/export", &[("q", cx.param("q"))]));

    let length = fold::page_length(&entries, PAGE_SIZE);
    if length < entries.len() {
        entries.truncate(length);
        marker = entries.last().map(|entry| entry.id.clone());
    }
    let project = &cx.session.project.name;
    let rows = fold::fold(&entries).into_iter().map(|action| row::row(&action, &entries, project));

    let empty = match marker {
        Some(_) => t("No matches so far. The next page searches older entries."),
        None => t("Nothing matches your search."),
    };
    let columns = [t("Time"), t("Action"), t("Result"), t("Address")];
    let mut table = Table::new(t("Audit trail"), columns).empty("search", empty);
    table.pager = Pager::before(&cx, marker);
    Ok(page.block(&table.rows(rows)))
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

#[cfg(test)]
mod tests;

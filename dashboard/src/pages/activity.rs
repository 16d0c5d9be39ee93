//! Who uses the space, and which requests fail or are slow, as in `kodiak usage` and `kodiak trace`.

pub mod chunks;
mod requests;
pub mod usage;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::requests::Selection;
use crate::api::Service;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::ui::{Html, Link, Notice, Page, Tone};

#[derive(Clone, Deserialize)]
struct NodeState {
    name: String,
    problem: Option<String>,
}

pub async fn page(cx: Context) -> Result<Page> {
    let selection = match cx.param("tab") {
        "failed" => Some(Selection::Failed),
        "slow" => Some(Selection::Slowest),
        _ => None,
    };

    let mut page = Page::new(t("Activity"));
    page.tabs = vec![
        Link::new(t("Space"), "/activity").current(selection.is_none()),
        Link::new(t("Failed requests"), "/activity?tab=failed").current(selection == Some(Selection::Failed)),
        Link::new(t("Slow requests"), "/activity?tab=slow").current(selection == Some(Selection::Slowest)),
    ];
    page.search = selection.map(|_| t("A bucket, or status=403"));
    page.blocks = match selection {
        Some(selection) => requests::blocks(&cx, selection).await?,
        None => {
            let (buckets, owners) = tokio::join!(usage::blocks(&cx), chunks::blocks(&cx));
            buckets?.into_iter().chain(owners).collect()
        }
    };
    Ok(page)
}

/// Calls one of the store's routes for administrators.
async fn ask<T: DeserializeOwned>(cx: &Context, route: &'static str, query: Value) -> Result<T> {
    cx.fetch(Service::S3.post("").flag(route).text(query.to_string()), "").await
}

fn warning(text: String) -> Html {
    Html::of(&Notice { tone: Tone::Warning, text })
}

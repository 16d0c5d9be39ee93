//! What servers use: the charts of one, and the latest sample of several.

use std::collections::HashMap;

use super::Server;
use crate::api::Id;
use crate::api::Service::Nova;
use crate::context::Context;
use crate::error::optional;
use crate::i18n::t;
use crate::pages::usage;
use crate::resource::View;
use crate::status::{Usage, UsageSample};
use crate::ui::Html;

/// The latest sample of each running server.
pub type Samples = HashMap<Id, UsageSample>;

/// `None` if the compute service keeps no metrics.
pub async fn charts(cx: &Context, server: &Server) -> Option<Html> {
    let call =
        Nova.get(format!("/servers/{}/os-metrics", server.named.id)).query("period", cx.param("period"));
    let fetched = optional(usage::fetch::<Usage>(cx, call, "metrics").await).transpose()?;
    Some(usage::charts(cx, fetched.map(|usage| Usage { memory_total: server.flavor.ram << 20, ..usage })))
}

/// For one page of servers. A list is shown without samples if they cannot be had.
pub async fn latest(cx: &Context, ids: Vec<&str>) -> Samples {
    if ids.is_empty() {
        return Samples::new();
    }
    let call = Nova.get("/os-server-metrics").query("servers", ids.join(","));
    usage::fetch(cx, call, "metrics").await.unwrap_or_default()
}

/// Adds a column, unless it would be empty.
pub async fn with_cpu(cx: &Context, views: Vec<View>) -> Vec<View> {
    let samples = latest(cx, views.iter().map(|view| view.id.0.as_str()).collect()).await;
    if samples.is_empty() {
        return views;
    }
    let add = |view: View| {
        let cell = usage::cpu_cell(samples.get(&view.id));
        view.column_after_status(t("CPU"), cell)
    };
    views.into_iter().map(add).collect()
}

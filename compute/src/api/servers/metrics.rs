//! `GET /servers/{id}/os-metrics` and `GET /os-server-metrics`, which Nova does not have.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use futures_util::future::join_all;
use http::StatusCode;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::Serialize;

use crate::Compute;
use crate::api::call::Call;
use crate::api::view::wrap;
use crate::model::guest::ServerId;
use crate::model::metrics::{Period, Sample, unix_seconds};
use crate::model::server::Server;

const MAX_SERVERS: usize = 100;

#[derive(Serialize)]
struct MetricsView {
    now: i64,
    step: i64,
    samples: Vec<Sample>,
}

pub async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.check_own_query(&["period"])?;
    let period = match call.query.get("period") {
        None | Some("hour") => Period::Hour,
        Some("day") => Period::Day,
        Some(other) => return Err(Error::invalid(format!("Invalid period {other:?}. Use hour or day."))),
    };
    let samples = compute.metrics(&server, period).await?;
    wrap("metrics", MetricsView { now: unix_seconds(Timestamp::now()), step: period.step(), samples })
}

/// The latest sample of each listed server. One that has none, or that does not exist for the caller, is left out.
pub async fn current(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.permit()?;
    call.check_own_query(&["servers"])?;
    let ids = Vec::from_iter(call.query.get("servers").unwrap_or_default().split_terminator(','));
    if !(1..=MAX_SERVERS).contains(&ids.len()) {
        return Err(Error::invalid(format!(
            "servers must list 1 to {MAX_SERVERS} IDs, separated by commas."
        )));
    }

    let mut by_host: BTreeMap<String, Vec<ServerId>> = BTreeMap::new();
    for id in ids {
        match call.server(&compute, &id.into()).await {
            Ok(Server { id, host: Some(host), .. }) => by_host.entry(host).or_default().push(id),
            Err(error) if error.status() != StatusCode::NOT_FOUND => return Err(error),
            _ => {}
        }
    }

    // A host's error has its name, which only administrators may learn.
    let responses = join_all(by_host.keys().map(|host| compute.host_usage(host, Period::Now))).await;
    let mut samples = BTreeMap::new();
    for (ids, usage) in by_host.values().zip(responses) {
        let Ok(usage) = usage else { continue };
        samples.extend(ids.iter().filter_map(|id| Some((id, *usage.servers.get(id)?))));
    }
    wrap("metrics", samples)
}

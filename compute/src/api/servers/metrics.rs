//! `GET /servers/{id}/os-metrics`, which Nova does not have.

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::Serialize;

use crate::Compute;
use crate::api::call::Call;
use crate::api::view::wrap;
use crate::model::guest::ServerId;
use crate::model::metrics::{Period, Sample, unix_seconds};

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

//! Which node each host is, and what it uses. Nova does not have these routes.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use kodiak_service::{Error, Result, Routes};

use super::call::Call;
use super::view::wrap;
use crate::model::metrics::Period;
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    const RULE: &str = "os_compute_api:os-hypervisors";
    Routes::new().get("/v2.1/os-host-nodes", RULE, nodes).get("/v2.1/os-host-metrics/{name}", RULE, metrics)
}

/// A joined host has no node, and is left out.
async fn nodes(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.check_own_query(&[])?;
    let states = store::hosts::states(&mut *compute.db.read().await?).await?;
    let nodes = states.into_iter().filter_map(|state| Some((state.host.name, state.service.node?)));
    wrap("nodes", BTreeMap::from_iter(nodes))
}

async fn metrics(State(compute): State<Compute>, call: Call, Path(name): Path<String>) -> Result<Response> {
    call.check_own_query(&["period"])?;
    let period = match call.query.get("period") {
        Some("now") => Period::Now,
        None | Some("hour") => Period::Hour,
        Some("day") => Period::Day,
        Some(other) => {
            return Err(Error::invalid(format!("Invalid period {other:?}. Use now, hour or day.")));
        }
    };
    let state = store::hosts::state(&mut *compute.db.read().await?, &name).await?;
    state.ok_or_else(|| Error::not_found("host", &name))?;
    wrap("metrics", &*compute.host_usage(&name, period).await?)
}

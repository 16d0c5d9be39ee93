//! The history of a node's CPU, memory, disk and network usage.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{self, Path, State};
use kodiak_compute::{MachineUsage, UsagePeriod};
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::Admin;
use crate::query::Query;

#[derive(Deserialize)]
pub struct Node {
    name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parameters {
    period: Option<UsagePeriod>,
}

pub async fn show(
    State(admin): State<Arc<Admin>>,
    Path(Node { name }): Path<Node>,
    parameters: Result<extract::Query<Parameters>, QueryRejection>,
) -> Result<Json<MachineUsage>> {
    let parameters = parameters.map_err(|rejection| Error::invalid(rejection.body_text()))?;
    let period = parameters.period.unwrap_or(UsagePeriod::Hour);
    if name == admin.settings.cluster.node {
        return Ok(Json(admin.running.machine.usage(period)));
    }

    let unknown = || Error::not_found("node", &name);
    let (membership, peers) = admin.running.cluster().ok_or_else(unknown)?;
    let map = membership.map();
    let member = map.member(&name).ok_or_else(unknown)?;
    let usage = Query::Usage(period).send(&peers, member).await.ok().flatten();
    usage.map(Json).ok_or_else(|| {
        Error::Unavailable(format!(
            "Node {name} has not reported its usage. It is down, or runs an older release."
        ))
    })
}

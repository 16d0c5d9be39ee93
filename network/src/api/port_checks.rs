//! `POST /v2.0/port-checks`: a dry run of creating ports. With it, the compute service refuses a create request whose
//! ports would fail.

use axum::Json;
use axum::extract::State;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::call::{Caller, of};
use kodiak_service::{Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::crud::take_project;
use super::without_nul;
use crate::manager::{Actor, Managed, lan_network, parse};
use crate::model::{Meta, Port, invalid};
use crate::{Networks, store};

/// 100 servers with 8 ports each. The check holds the write lock.
const MAX_PORTS: usize = 800;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Check {
    /// The ports of one server.
    ports: Vec<<Port as Managed>::Create>,
    min_count: usize,
    max_count: usize,
}

pub fn routes() -> Routes<Networks> {
    Routes::new().post("/v2.0/port-checks", "create_port:server", check)
}

/// Responds with how many copies of the ports can be created. If that is below `min_count`, the response is the error
/// of the first port that failed.
async fn check(
    State(service): State<Networks>,
    caller: Caller,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    caller.permit()?;
    let mut attributes = unwrap(without_nul(body)?, "port_check")?;
    let project_id = take_project(&mut attributes, &caller)?;
    caller.context.permit_as("create_port", &of(&project_id))?;
    let Check { ports, min_count, max_count } = parse(attributes)?;
    if !(1..=MAX_PORTS).contains(&ports.len().saturating_mul(max_count)) {
        return Err(invalid(format!("a check requires 1 to {MAX_PORTS} ports in all")));
    }
    let actor = Actor::of(&caller, &service.settings)?;
    // The transaction is never committed.
    let mut db = service.db.write().await?;
    for count in 0..max_count {
        for port in &ports {
            match Port::create(&mut db, &actor, Meta::new(&project_id, ""), port.clone()).await {
                Err(error) if count >= min_count && error.status().is_client_error() => {
                    return Ok(Json(json!({ "count": count })));
                }
                Ok(created) if count == 0 => {
                    let network = store::get(&mut db, &created.network_id).await?;
                    lan_network::check_bindable(&mut db, &network).await?;
                }
                created => drop(created?),
            }
        }
    }
    Ok(Json(json!({ "count": max_count })))
}

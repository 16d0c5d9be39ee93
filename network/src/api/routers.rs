//! Actions on routers.

use axum::Json;
use axum::extract::{Path, State};
use http::HeaderMap;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::call::Caller;
use kodiak_service::{Result, Routes, audit};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::crud::{respond, writable};
use super::without_nul;
use crate::Networks;
use crate::manager::{Actor, parse, routers};
use crate::model::{Network, NetworkId, Port, PortId, Resource, Route, Router, RouterId, SubnetId};
use crate::store;

pub fn routes() -> Routes<Networks> {
    Routes::new()
        .put("/v2.0/routers/{id}/add_router_interface", "add_router_interface", change_interface::<true>)
        .put(
            "/v2.0/routers/{id}/remove_router_interface",
            "remove_router_interface",
            change_interface::<false>,
        )
        .put("/v2.0/routers/{id}/add_extraroutes", "add_extraroutes", change_routes::<true>)
        .put("/v2.0/routers/{id}/remove_extraroutes", "remove_extraroutes", change_routes::<false>)
}

#[derive(Serialize)]
struct InterfaceView {
    id: RouterId,
    project_id: String,
    tenant_id: String,
    network_id: NetworkId,
    port_id: PortId,
    subnet_id: Option<SubnetId>,
    subnet_ids: Vec<SubnetId>,
}

impl InterfaceView {
    fn new(router: Router, port: Port) -> InterfaceView {
        let subnet_ids: Vec<SubnetId> = port.fixed_ips.0.into_iter().map(|fixed| fixed.subnet_id).collect();
        InterfaceView {
            id: router.id,
            tenant_id: router.meta.project_id.clone(),
            project_id: router.meta.project_id,
            network_id: port.network_id,
            port_id: port.id,
            subnet_id: subnet_ids.first().cloned(),
            subnet_ids,
        }
    }
}

async fn change_interface<const ADD: bool>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Body(body): Body<Attributes>,
) -> Result<Json<InterfaceView>> {
    let mut db = service.db.write().await?;
    let mut router: Router = writable(&mut db, &caller, &id, &headers).await?;
    let request = parse(without_nul(body)?)?;
    let port = match ADD {
        true => {
            routers::add_interface(&mut db, &Actor::of(&caller, &service.settings)?, &mut router, request)
                .await?
        }
        false => routers::remove_interface(&mut db, &mut router, request).await?,
    };
    let network: Network = store::get(&mut db, &port.network_id).await?;
    service.commit(db).await?;

    [router.project(), port.project(), network.project()].into_iter().for_each(audit::note_changed_project);
    audit::identify_related("port", &port.id.to_string());
    audit::identify_related("network", &network.id.to_string());
    Ok(Json(InterfaceView::new(router, port)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteList {
    routes: Vec<Route>,
}

/// Adding a route that exists, or removing one that does not, is not an error.
async fn change_routes<const ADD: bool>(
    State(service): State<Networks>,
    caller: Caller,
    Path(id): Path<String>,
    headers: HeaderMap,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    let mut db = service.db.write().await?;
    let mut router: Router = writable(&mut db, &caller, &id, &headers).await?;
    let given = parse::<RouteList>(unwrap(body, "router")?)?.routes;
    let mut routes = router.routes.0.clone();
    routes.retain(|route| !given.contains(route));
    if ADD {
        routes.extend(given);
    }
    let actor = Actor::of(&caller, &service.settings)?;
    routers::set_routes(&mut db, &actor, &mut router, routes).await?;
    let response = respond(&mut db, &actor, router, &caller.query).await?;
    service.commit(db).await?;
    Ok(response)
}

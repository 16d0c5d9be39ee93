//! The HTTP layer: one generic set of handlers for all resources, and the few routes that are special.

mod agents;
mod crud;
mod discovery;
mod in_memory;
mod port_checks;
mod quotas;
mod routers;
mod ssh;
mod tags;
mod unseen;
mod views;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use kodiak_service::body::Attributes;
use kodiak_service::call::Caller;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;
use serde_json::Value;

pub use ssh::Tunnels;
pub use unseen::{Unseen, hide_unseen};

use crate::Networks;
use crate::manager::{Actor, security_groups};
use crate::model::{
    Feature, FloatingIp, Network, Port, RbacPolicy, Router, SecurityGroup, SecurityRule, Subnet, SubnetPool,
};
use crate::store;

/// Create, show and delete.
macro_rules! immutable {
    ($kind:ty, $path:literal, $name:literal, $list:expr) => {
        Routes::new()
            .get(concat!("/v2.0/", $path), concat!("get_", $name), $list)
            .post(concat!("/v2.0/", $path), concat!("create_", $name), crud::create::<$kind>)
            .get(concat!("/v2.0/", $path, "/{id}"), concat!("get_", $name), crud::show::<$kind>)
            .delete(concat!("/v2.0/", $path, "/{id}"), concat!("delete_", $name), crud::delete::<$kind>)
    };
}

/// Also update and tags.
macro_rules! collection {
    ($kind:ty, $path:literal, $name:literal) => {
        collection!($kind, $path, $name, crud::list::<$kind>)
    };
    ($kind:ty, $path:literal, $name:literal, $list:expr) => {{
        let (get, update) = (concat!("get_", $name), concat!("update_", $name));
        let (all, one) =
            (concat!("/v2.0/", $path, "/{id}/tags"), concat!("/v2.0/", $path, "/{id}/tags/{tag}"));
        immutable!($kind, $path, $name, $list)
            .put(concat!("/v2.0/", $path, "/{id}"), update, crud::update::<$kind>)
            .get(all, get, tags::list::<$kind>)
            .put(all, update, tags::replace::<$kind>)
            .delete(all, update, tags::clear::<$kind>)
            .get(one, get, tags::check::<$kind>)
            .put(one, update, tags::add::<$kind>)
            .delete(one, update, tags::remove::<$kind>)
    }};
}

pub fn routes() -> Routes<Networks> {
    discovery::routes()
        .and(collection!(Network, "networks", "network"))
        .and(collection!(Subnet, "subnets", "subnet"))
        .and(collection!(SubnetPool, "subnetpools", "subnetpool"))
        .and(collection!(Port, "ports", "port"))
        .and(collection!(Router, "routers", "router"))
        .and(collection!(FloatingIp, "floatingips", "floatingip"))
        .and(collection!(SecurityGroup, "security-groups", "security_group", list_security_groups))
        .and(immutable!(
            SecurityRule,
            "security-group-rules",
            "security_group_rule",
            crud::list::<SecurityRule>
        ))
        .and(immutable!(RbacPolicy, "rbac-policies", "rbac_policy", crud::list::<RbacPolicy>))
        .put("/v2.0/rbac-policies/{id}", "update_rbac_policy", crud::update::<RbacPolicy>)
        .and(port_checks::routes())
        .and(routers::routes())
        .and(ssh::routes())
        .and(quotas::routes())
        .and(agents::routes())
}

/// A project's default group appears when its groups are first listed.
async fn list_security_groups(State(service): State<Networks>, caller: Caller) -> Result<axum::Json<Value>> {
    caller.permit()?;
    let named = caller.query.get("project_id").or(caller.query.get("tenant_id"));
    let named = named.filter(|project| crud::is_project_id(project) && caller.is_admin());
    if let Some(project) = named.or(caller.project().ok())
        && service.settings.supports(Feature::SecurityGroups)
        && store::group_named(&mut *service.db.read().await?, project, security_groups::DEFAULT)
            .await?
            .is_none()
    {
        let mut db = service.db.write().await?;
        security_groups::ensure_default(&mut db, project).await?;
        service.commit(db).await?;
    }
    crud::list::<SecurityGroup>(State(service), caller).await
}

/// Checks the route's rule for the token's own project. Returns the project that limits what the caller sees.
fn reader(caller: &Caller) -> Result<Option<&str>> {
    caller.permit()?;
    Actor::scope_of(caller)
}

/// `{key: value}`
fn wrap(key: &str, value: impl Serialize) -> Result<axum::Json<Value>> {
    let value = serde_json::to_value(value).map_err(Error::internal)?;
    Ok(axum::Json(Attributes::from_iter([(key.to_owned(), value)]).into()))
}

fn nul_error() -> Error {
    Error::invalid("The request must not contain NUL characters.")
}

/// PostgreSQL cannot compare or store NUL, so it is refused before a query sees it.
pub async fn refuse_nul(request: Request, next: Next) -> Response {
    if request.uri().path_and_query().is_some_and(|target| target.as_str().contains("%00")) {
        return nul_error().into_response();
    }
    next.run(request).await
}

/// The same check for a body.
fn without_nul(body: Attributes) -> Result<Attributes> {
    fn has_nul(value: &Value) -> bool {
        match value {
            Value::String(text) => text.contains('\0'),
            Value::Array(list) => list.iter().any(has_nul),
            Value::Object(map) => map.values().any(has_nul),
            _ => false,
        }
    }
    if body.values().any(has_nul) { Err(nul_error()) } else { Ok(body) }
}

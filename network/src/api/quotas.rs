//! Quotas.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::call::{Caller, of};
use kodiak_service::db::Connection;
use kodiak_service::fields::{Flag, Whole};
use kodiak_service::quota::UNLIMITED;
use kodiak_service::{Result, Routes};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::crud::only_fields;
use super::in_memory::Collection;
use super::wrap;
use crate::Networks;
use crate::manager::parse;
use crate::model::invalid;
use crate::store::{self, QUOTAS};

pub fn routes() -> Routes<Networks> {
    Routes::new()
        .get("/v2.0/quotas", "list_quotas", list)
        .get("/v2.0/quotas/{project_id}", "get_quota", show)
        .put("/v2.0/quotas/{project_id}", "update_quota", update)
        .delete("/v2.0/quotas/{project_id}", "delete_quota", reset)
        .get("/v2.0/quotas/{project_id}/default", "get_quota", defaults)
        .get("/v2.0/quotas/{project_id}/details", "get_quota", details)
        .get("/v2.0/quotas/{project_id}/details.json", "get_quota", details)
}

type Limits = BTreeMap<Cow<'static, str>, i64>;

async fn limits(db: &mut Connection, project: &str) -> Result<Limits> {
    Ok(QUOTAS.usage(db, project).await?.into_iter().map(|usage| (usage.name, usage.limit)).collect())
}

#[derive(Serialize)]
struct ProjectLimits {
    project_id: String,
    tenant_id: String,
    #[serde(flatten)]
    limits: Limits,
}

async fn list(State(service): State<Networks>, caller: Caller) -> Result<Json<Value>> {
    caller.permit()?;
    let mut db = service.db.read().await?;
    let mut all = Vec::new();
    for project_id in store::projects_with_quotas(&mut db).await? {
        let limits = limits(&mut db, &project_id).await?;
        all.push(ProjectLimits { tenant_id: project_id.clone(), project_id, limits });
    }
    Collection { plural: "quotas", key: "project_id", attributes: &["tenant_id"] }.respond(&caller, all)
}

async fn show(
    State(service): State<Networks>,
    caller: Caller,
    Path(project): Path<String>,
) -> Result<Json<Value>> {
    caller.context.permit(&of(&project))?;
    wrap("quota", only_fields(limits(&mut *service.db.read().await?, &project).await?, &caller.query)?)
}

async fn defaults(
    State(service): State<Networks>,
    caller: Caller,
    Path(project): Path<String>,
) -> Result<Json<Value>> {
    caller.context.permit(&of(&project))?;
    wrap("quota", only_fields(limits(&mut *service.db.read().await?, "").await?, &caller.query)?)
}

#[derive(Serialize)]
struct Detail {
    limit: i64,
    used: i64,
    /// Always 0: quotas are checked in the transaction that creates the resource.
    reserved: i64,
}

async fn details(
    State(service): State<Networks>,
    caller: Caller,
    Path(project): Path<String>,
) -> Result<Json<Value>> {
    caller.context.permit(&of(&project))?;
    let usages = QUOTAS.usage(&mut *service.db.read().await?, &project).await?.into_iter();
    let details =
        usages.map(|usage| (usage.name, Detail { limit: usage.limit, used: usage.used, reserved: 0 }));
    wrap("quota", only_fields(details.collect::<BTreeMap<_, _>>(), &caller.query)?)
}

#[derive(Deserialize)]
struct QuotaUpdate {
    /// Refuses a limit below the current usage.
    #[serde(default)]
    check_limit: Flag,
    #[serde(default)]
    force: Flag,
    #[serde(flatten)]
    limits: BTreeMap<String, Whole>,
}

async fn update(
    State(service): State<Networks>,
    caller: Caller,
    Path(project): Path<String>,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    caller.context.permit(&of(&project))?;
    let request: QuotaUpdate = parse(unwrap(body, "quota")?)?;
    let mut db = service.db.write().await?;
    for (name, limit) in &request.limits {
        QUOTAS.update(&mut db, &project, name, limit.0).await?;
    }
    for usage in QUOTAS.usage(&mut db, &project).await? {
        let is_checked =
            request.check_limit.0 && !request.force.0 && request.limits.contains_key(&*usage.name);
        if is_checked && usage.limit != UNLIMITED && usage.limit < usage.used {
            return Err(invalid(format!(
                "the limit for {} is below its usage of {}",
                usage.name, usage.used
            )));
        }
    }
    let limits = limits(&mut db, &project).await?;
    db.commit().await?;
    wrap("quota", limits)
}

async fn reset(
    State(service): State<Networks>,
    caller: Caller,
    Path(project): Path<String>,
) -> Result<StatusCode> {
    caller.context.permit(&of(&project))?;
    let mut db = service.db.write().await?;
    QUOTAS.forget(&mut db, &project).await?;
    db.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

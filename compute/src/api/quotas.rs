//! `/os-quota-sets`, `/os-quota-class-sets` and `/limits`

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::call::of;
use kodiak_service::fields::{Flag, Whole};
use kodiak_service::microversion::Microversion;
use kodiak_service::quota::{UNLIMITED, Usage};
use kodiak_service::{Error, Result, Routes};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::fields::parameters;
use super::versions::{GROUP_QUOTA_CLASS, NO_IMAGE_META, NO_PERSONALITY, NO_PROXIES};
use super::view::{empty, wrap};
use crate::Compute;
use crate::store::quotas::QUOTAS;

/// The project id under which the limits of the `default` class are stored.
const DEFAULTS: &str = "";

/// The name in `/limits`, the resource, and the name of its usage there.
const LIMITS: [(&str, &str, Option<&str>); 12] = [
    ("maxTotalInstances", "instances", Some("totalInstancesUsed")),
    ("maxTotalCores", "cores", Some("totalCoresUsed")),
    ("maxTotalRAMSize", "ram", Some("totalRAMUsed")),
    ("maxServerGroups", "server_groups", Some("totalServerGroupsUsed")),
    ("maxServerGroupMembers", "server_group_members", None),
    ("maxTotalKeypairs", "key_pairs", None),
    ("maxServerMeta", "metadata_items", None),
    ("maxPersonality", "injected_files", None),
    ("maxPersonalitySize", "injected_file_content_bytes", None),
    ("maxTotalFloatingIps", "floating_ips", Some("totalFloatingIpsUsed")),
    ("maxSecurityGroups", "security_groups", Some("totalSecurityGroupsUsed")),
    ("maxSecurityGroupRules", "security_group_rules", None),
];

pub fn routes() -> Routes<Compute> {
    const SHOW: &str = "os_compute_api:os-quota-sets:show";
    const UPDATE: &str = "os_compute_api:os-quota-sets:update";
    Routes::new()
        .get("/v2.1/limits", "os_compute_api:limits", limits)
        .get("/v2.1/os-quota-sets/{project}", SHOW, show)
        .get("/v2.1/os-quota-sets/{project}/detail", SHOW, detail)
        .get("/v2.1/os-quota-sets/{project}/defaults", SHOW, defaults)
        .put("/v2.1/os-quota-sets/{project}", UPDATE, update)
        .delete("/v2.1/os-quota-sets/{project}", UPDATE, reset)
        .get("/v2.1/os-quota-class-sets/{class}", "os_compute_api:os-quota-class-sets", show_class)
        .put("/v2.1/os-quota-class-sets/{class}", "os_compute_api:os-quota-class-sets", update_class)
}

view! {
    struct QuotaSet<'a> {
        #[serde(flatten)]
        limits: BTreeMap<String, Amount>,
    } optional {
        id: &'a str,
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Amount {
    Limit(i64),
    Detailed { limit: i64, in_use: i64, reserved: i64 },
}

/// The resources that this microversion has. The network ones end at `no_network`.
async fn usage(
    compute: &Compute,
    call: &Call,
    project: &str,
    no_network: Microversion,
) -> Result<Vec<Usage>> {
    let mut usage = QUOTAS.usage(&mut *compute.db.read().await?, project).await?;
    usage.retain(|usage| match &*usage.name {
        name if name.starts_with("injected_") => !call.has(NO_PERSONALITY),
        name if name.ends_with("_ips") || name.starts_with("security_") => !call.has(no_network),
        _ => true,
    });
    Ok(usage)
}

fn limits_of(usage: Vec<Usage>) -> BTreeMap<String, Amount> {
    usage.into_iter().map(|usage| (usage.name.into(), Amount::Limit(usage.limit))).collect()
}

/// A user has the limits of the project, so `user_id` changes nothing in what is shown.
async fn show(State(compute): State<Compute>, call: Call, Path(project): Path<String>) -> Result<Response> {
    call.context.permit(&of(&project))?;
    let limits = limits_of(usage(&compute, &call, &project, NO_PROXIES).await?);
    wrap("quota_set", QuotaSet { limits, id: Some(&project) })
}

async fn defaults(
    State(compute): State<Compute>,
    call: Call,
    Path(project): Path<String>,
) -> Result<Response> {
    call.permit()?;
    let limits = limits_of(usage(&compute, &call, DEFAULTS, NO_PROXIES).await?);
    wrap("quota_set", QuotaSet { limits, id: Some(&project) })
}

async fn detail(State(compute): State<Compute>, call: Call, Path(project): Path<String>) -> Result<Response> {
    call.context.permit(&of(&project))?;
    let detailed =
        |it: Usage| (it.name.into(), Amount::Detailed { limit: it.limit, in_use: it.used, reserved: 0 });
    let limits = usage(&compute, &call, &project, NO_PROXIES).await?.into_iter().map(detailed).collect();
    wrap("quota_set", QuotaSet { limits, id: Some(&project) })
}

fn refuse_user_quota(call: &Call) -> Result<()> {
    match call.query.get("user_id") {
        Some(_) => Err(Error::NotImplemented("Quotas for single users are not supported.".into())),
        None => Ok(()),
    }
}

#[derive(Deserialize)]
struct NewLimits {
    force: Option<Flag>,
    /// Clients repeat the project of the path here.
    #[serde(rename = "tenant_id", alias = "id")]
    _project: Option<String>,
    #[serde(flatten)]
    limits: BTreeMap<String, Whole>,
}

async fn set(compute: &Compute, project: &str, mut body: Attributes, name: &str) -> Result<()> {
    let new = body.remove(name).ok_or_else(|| Error::invalid(format!("'{name}' is a required property")))?;
    let NewLimits { force, limits, .. } = parameters(new)?;
    let mut db = compute.db.write().await?;
    for (name, Whole(limit)) in &limits {
        QUOTAS.update(&mut db, project, name, *limit).await?;
    }
    let is_exceeded =
        |it: &Usage| limits.contains_key(&*it.name) && it.limit != UNLIMITED && it.limit < it.used;
    let exceeded = QUOTAS.usage(&mut db, project).await?.into_iter().find(is_exceeded);
    if let (Some(Usage { name, limit, used }), false) = (exceeded, force.unwrap_or_default().0) {
        return Err(Error::invalid(format!(
            "The {name} limit {limit} is below the {used} in use. Use force to set it."
        )));
    }
    Ok(db.commit().await?)
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(project): Path<String>,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    refuse_user_quota(&call)?;
    set(&compute, &project, body, "quota_set").await?;
    wrap(
        "quota_set",
        QuotaSet { limits: limits_of(usage(&compute, &call, &project, NO_PROXIES).await?), id: None },
    )
}

async fn reset(State(compute): State<Compute>, call: Call, Path(project): Path<String>) -> Result<Response> {
    refuse_user_quota(&call)?;
    let mut db = compute.db.write().await?;
    QUOTAS.forget(&mut db, &project).await?;
    db.commit().await?;
    empty(StatusCode::ACCEPTED)
}

fn check_class(class: &str) -> Result<()> {
    if class == "default" { Ok(()) } else { Err(Error::not_found("quota class", class)) }
}

async fn class_limits(compute: &Compute, call: &Call) -> Result<BTreeMap<String, Amount>> {
    let mut usage = usage(compute, call, DEFAULTS, GROUP_QUOTA_CLASS).await?;
    usage.retain(|usage| call.has(GROUP_QUOTA_CLASS) || !usage.name.starts_with("server_group"));
    Ok(limits_of(usage))
}

async fn show_class(
    State(compute): State<Compute>,
    call: Call,
    Path(class): Path<String>,
) -> Result<Response> {
    check_class(&class)?;
    wrap("quota_class_set", QuotaSet { limits: class_limits(&compute, &call).await?, id: Some(&class) })
}

async fn update_class(
    State(compute): State<Compute>,
    call: Call,
    Path(class): Path<String>,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    check_class(&class)?;
    set(&compute, DEFAULTS, body, "quota_class_set").await?;
    wrap("quota_class_set", QuotaSet { limits: class_limits(&compute, &call).await?, id: None })
}

#[derive(Serialize)]
struct LimitsView {
    absolute: BTreeMap<&'static str, i64>,
    rate: [(); 0],
}

async fn limits(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let named = call.query.get("tenant_id").or(call.query.get("project_id"));
    let project = named.map_or_else(|| call.project(), Ok)?;
    call.context.permit(&of(project))?;
    let (usage, mut absolute) = (usage(&compute, &call, project, NO_PROXIES).await?, BTreeMap::new());
    for (name, resource, used) in LIMITS {
        let Some(usage) = usage.iter().find(|usage| usage.name == resource) else { continue };
        absolute.insert(name, usage.limit);
        absolute.extend(used.map(|name| (name, usage.used)));
        if resource == "metadata_items" && !call.has(NO_IMAGE_META) {
            absolute.insert("maxImageMeta", usage.limit);
        }
    }
    wrap("limits", LimitsView { absolute, rate: [] })
}

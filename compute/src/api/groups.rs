//! `/os-server-groups`

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record};
use kodiak_service::fields::Whole;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;

use super::call::{Call, MAX_PAGE};
use super::fields::Name;
use super::versions::{GROUP_OWNER, GROUP_RULES, SOFT_AFFINITY, UNIFORM_RESPONSES};
use super::view::{empty, wrap};
use crate::model::guest::ServerId;
use crate::model::project::{GroupPolicy, ServerGroup};
use crate::model::{GroupId, Metadata};
use crate::store::quotas::QUOTAS;
use crate::{Compute, store};

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .get("/v2.1/os-server-groups", "os_compute_api:os-server-groups:index", list)
        .post("/v2.1/os-server-groups", "os_compute_api:os-server-groups:create", create)
        .get("/v2.1/os-server-groups/{id}", "os_compute_api:os-server-groups:show", show)
        .delete("/v2.1/os-server-groups/{id}", "os_compute_api:os-server-groups:delete", delete)
}

view! {
    struct GroupView {
        id: GroupId,
        name: String,
        members: Vec<ServerId>,
    } optional {
        project_id: String,
        user_id: String,
        policies: [GroupPolicy; 1],
        metadata: Metadata,
        policy: GroupPolicy,
        rules: RulesView,
    }
}

view! {
    struct RulesView {} optional {
        max_server_per_host: i64,
    }
}

async fn view(db: &mut Connection, call: &Call, group: ServerGroup) -> Result<GroupView> {
    Ok(GroupView {
        members: store::groups::members(db, &group.id).await?.into_iter().map(|it| it.server).collect(),
        id: group.id,
        name: group.name,
        project_id: call.since(GROUP_OWNER, group.project_id),
        user_id: call.since(GROUP_OWNER, group.user_id),
        policies: call.before(GROUP_RULES, [group.policy]),
        metadata: call.before(GROUP_RULES, Metadata::new()),
        policy: call.since(GROUP_RULES, group.policy),
        rules: call.since(GROUP_RULES, RulesView { max_server_per_host: group.max_per_host }),
    })
}

async fn find(db: &mut Connection, call: &Call, id: &GroupId) -> Result<ServerGroup> {
    let group: ServerGroup = store::get(db, "server group", id).await?;
    call.permit_for(&group.project_id, "server group", id).map(|()| group)
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.permit()?;
    call.check_query(UNIFORM_RESPONSES, &["all_projects", "limit", "marker", "offset"])?;
    let project = match call.flag("all_projects")? {
        Some(true) if call.is_admin() => None,
        Some(true) => return Err(Error::Refused("Only administrators can use all_projects.".into())),
        _ => Some(call.project()?),
    };
    // Nova has no marker here, but openstacksdk sends one after a page and fails if it gets that page again.
    let (marker, limit) = (call.query.get("marker"), call.limit()?);
    let offset = call.count("offset")?.filter(|_| marker.is_none()).unwrap_or(0);
    let mut db = compute.db.read().await?;
    let groups = store::groups::list(&mut db, project, marker, offset.saturating_add(limit)).await?;
    let mut views = Vec::new();
    for group in groups.into_iter().skip(usize::try_from(offset).unwrap_or(usize::MAX)) {
        views.push(view(&mut db, &call, group).await?);
    }
    // Nova has no link either. Without one, a list that the maximum has cut would look complete.
    let next = call.next_page(views.len(), views.last().map(|last| &*last.id))?;
    call.list("server_groups", views, next.filter(|_| limit == MAX_PAGE))
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<GroupId>) -> Result<Response> {
    let mut db = compute.db.read().await?;
    let group = find(&mut db, &call, &id).await?;
    wrap("server_group", view(&mut db, &call, group).await?)
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<GroupId>) -> Result<Response> {
    let mut db = compute.db.write().await?;
    find(&mut db, &call, &id).await?;
    store::groups::delete(&mut db, &id).await?;
    db.commit().await?;
    empty(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    server_group: NewGroup,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewGroup {
    name: Name,
    policies: Option<[GroupPolicy; 1]>,
    policy: Option<GroupPolicy>,
    rules: Option<Rules>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rules {
    max_server_per_host: Option<Whole>,
}

async fn create(State(compute): State<Compute>, call: Call, Body(body): Body<Create>) -> Result<Response> {
    call.permit_creation()?;
    let NewGroup { name, policies, policy, rules } = body.server_group;
    call.accepts(GROUP_RULES, "policy", &policy)?;
    call.accepts(GROUP_RULES, "rules", &rules)?;
    let (Some([policy]), None) = (policies.or(policy.map(|it| [it])), policies.and(policy)) else {
        return Err(Error::invalid("A server group needs exactly one policy."));
    };
    let is_soft = matches!(policy, GroupPolicy::SoftAffinity | GroupPolicy::SoftAntiAffinity);
    call.accepts(SOFT_AFFINITY, policy.word(), &is_soft.then_some(()))?;
    let max_per_host = rules.and_then(|rules| rules.max_server_per_host).map(|most| most.0);
    if max_per_host.is_some_and(|most| most < 1 || policy != GroupPolicy::AntiAffinity) {
        return Err(Error::invalid(
            "max_server_per_host must be at least 1, and needs the anti-affinity policy.",
        ));
    }
    let (id, project_id, user_id) = (GroupId::random(), call.project()?.to_owned(), call.user().to_owned());
    let group = ServerGroup {
        id,
        project_id,
        user_id,
        name: name.0,
        policy,
        max_per_host,
        created_at: Timestamp::now(),
    };
    let mut db = compute.db.write().await?;
    QUOTAS.check(&mut db, &group.project_id, &[("server_groups", 1)]).await?;
    group.insert(&mut db).await?;
    let view = view(&mut db, &call, group).await?;
    db.commit().await?;
    wrap("server_group", view)
}

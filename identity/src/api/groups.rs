//! `/v3/groups`, and who is in them.

use axum::extract::{Path, State};
use axum::response::Response;
use http::{StatusCode, Uri};
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Result, Routes, values};

use super::crud::{create, permit_list, show};
use super::reply;
use crate::Identity;
use crate::manager::{Effect, Resource};
use crate::model::{Actor, Group, User};

pub fn routes() -> Routes<Identity> {
    const MEMBER: &str = "/v3/groups/{group}/users/{user}";
    Routes::new()
        .get("/v3/groups", "identity:list_groups", list)
        .post("/v3/groups", "identity:create_group", create::<Group>)
        .get("/v3/groups/{id}", "identity:get_group", show::<Group>)
        .patch("/v3/groups/{id}", "identity:update_group", update)
        .delete("/v3/groups/{id}", "identity:delete_group", delete)
        .get("/v3/groups/{group}/users", "identity:list_users_in_group", members)
        .put(MEMBER, "identity:add_user_to_group", join)
        .get(MEMBER, "identity:check_user_in_group", check)
        .delete(MEMBER, "identity:remove_user_from_group", leave)
}

async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let domain = permit_list(&context, &query)?;
    let query = identity.domain_query(&domain, query).await?;
    let page = identity.list_in_domain(&context, &query, "domain_id", Select::<Group>::new()).await?;
    reply::list(&base, uri.path(), page)
}

/// Mappings find groups by name, so a new name can add members.
async fn update(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let given = unwrap(body, Group::KIND)?;
    context.permit_found(identity.get::<Group>(&id).await, Group::target)?;
    identity.check_rank(&context, &Actor::Group(id.clone()), Effect::Opens).await?;
    reply::one(&base, &identity.update::<Group>(&id, given).await?)
}

async fn delete(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    context.permit_found(identity.get::<Group>(&id).await, Group::target)?;
    identity.check_rank(&context, &Actor::Group(id.clone()), Effect::Closes).await?;
    identity.delete::<Group>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn members(
    State(identity): State<Identity>,
    Path(group): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let found = context.permit_found(identity.get::<Group>(&group).await, Group::target)?;
    let query = identity.domain_query(&found.domain_id, query).await?;
    let of_group = "id IN (SELECT user_id FROM memberships WHERE group_id = ?)";
    let select = Select::<User>::new().and(of_group, values![group]);
    reply::list(&base, uri.path(), identity.list_related(&context, &query, select).await?)
}

/// Whoever puts somebody into a group has a right to both.
async fn permit(identity: &Identity, context: &Context, group: &str, user: &str) -> Result<()> {
    let both = async {
        let mut target = identity.get::<Group>(group).await?.target();
        target.extend(identity.get::<User>(user).await?.target());
        Ok(target)
    };
    context.permit_found(both.await, Clone::clone).map(drop)
}

async fn join(
    State(identity): State<Identity>,
    Path((group, user)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    permit(&identity, &context, &group, &user).await?;
    identity.check_rank(&context, &Actor::Group(group.clone()), Effect::Opens).await?;
    identity.join(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn check(
    State(identity): State<Identity>,
    Path((group, user)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    permit(&identity, &context, &group, &user).await?;
    identity.check_member(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn leave(
    State(identity): State<Identity>,
    Path((group, user)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    permit(&identity, &context, &group, &user).await?;
    identity.check_rank(&context, &Actor::Group(group.clone()), Effect::Closes).await?;
    identity.leave(&user, &group).await?;
    Ok(StatusCode::NO_CONTENT)
}

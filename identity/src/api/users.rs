//! `/v3/users`, their passwords, groups and projects.

use axum::extract::{Path, State};
use axum::response::Response;
use http::{Method, StatusCode, Uri};
use kodiak_auth::Secret;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::unsupported::{Unsupported, refuse};
use kodiak_service::{Context, Error, Result, Routes, values};
use serde::Deserialize;
use serde_json::Value;

use super::crud::{permit_list, show};
use super::projects::tagged;
use super::reply;
use crate::Identity;
use crate::manager::{Effect, Resource, check_unrestricted};
use crate::model::{Actor, DEFAULT_DOMAIN, Group, Project, User};
use crate::store::access::REACHED;

const UNSUPPORTED: &[Unsupported] =
    &[Unsupported::new("federated").hint("A mapping creates a federated user at the first login.")];

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get("/v3/users", "identity:list_users", list)
        .post("/v3/users", "identity:create_user", create)
        .get("/v3/users/{id}", "identity:get_user", show::<User>)
        .patch("/v3/users/{id}", "identity:update_user", update)
        .delete("/v3/users/{id}", "identity:delete_user", delete)
        .get("/v3/users/{id}/groups", "identity:list_groups_for_user", groups)
        .get("/v3/users/{id}/projects", "identity:list_user_projects", projects)
        // Who changes their password proves who they are with the old one, which may have ended.
        .open(Method::POST, "/v3/users/{id}/password", change_password)
}

async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let domain = permit_list(&context, &query)?;
    let query = identity.domain_query(&domain, query).await?;
    let select = identity.federated_users(&query).await?;
    reply::list(&base, uri.path(), identity.list_in_domain(&context, &query, "domain_id", select).await?)
}

/// A password is no attribute: it is taken out before anything else looks.
fn password(given: &mut Attributes) -> Result<Option<Secret>> {
    given.remove("original_password");
    match given.remove("password") {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(password)) => Ok(Some(Secret::new(password))),
        Some(_) => Err(Error::invalid("Invalid input for field 'password': must be a string.")),
    }
}

async fn create(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut given = unwrap(body, User::KIND)?;
    refuse(&given, UNSUPPORTED)?;
    let password = password(&mut given)?;
    let draft: User = identity.draft(given, context.domain().unwrap_or(DEFAULT_DOMAIN))?;
    context.permit(&draft.target())?;
    reply::created(&base, &identity.create_user(draft, password).await?)
}

async fn update(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut given = unwrap(body, User::KIND)?;
    let password = password(&mut given)?;
    context.permit_found(identity.get::<User>(&id).await, User::target)?;
    refuse(&given, UNSUPPORTED)?;
    if password.is_some() || given.contains_key("options") {
        check_unrestricted(context.asker())?;
    }
    let only_disables =
        password.is_none() && given.iter().all(|(name, value)| name == "enabled" && value == false);
    let effect = if only_disables { Effect::Closes } else { Effect::Opens };
    identity.check_rank(&context, &Actor::User(id.clone()), effect).await?;
    reply::one(&base, &identity.update_user(&id, given, password).await?)
}

async fn delete(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    context.permit_found(identity.get::<User>(&id).await, User::target)?;
    identity.check_rank(&context, &Actor::User(id.clone()), Effect::Closes).await?;
    identity.delete::<User>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn groups(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let user = context.permit_found(identity.get::<User>(&id).await, User::target)?;
    let query = identity.domain_query(&user.domain_id, query).await?;
    let of_user = "id IN (SELECT group_id FROM memberships WHERE user_id = ?)";
    let select = Select::<Group>::new().and(of_user, values![id]);
    reply::list(&base, uri.path(), identity.list_related(&context, &query, select).await?)
}

async fn projects(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit_found(identity.get::<User>(&id).await, User::target)?;
    let select = Select::<Project>::new().equal("is_domain", false).and(REACHED, values![id, id, id, id]);
    reply::list(&base, uri.path(), identity.list_related(&context, &query, tagged(select, &query)?).await?)
}

#[derive(Deserialize)]
struct Passwords {
    user: PasswordChange,
}

#[derive(Deserialize)]
struct PasswordChange {
    password: Secret,
    original_password: Secret,
}

async fn change_password(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    Body(Passwords { user }): Body<Passwords>,
) -> Result<StatusCode> {
    identity.change_password(&id, &user.original_password, &user.password).await?;
    Ok(StatusCode::NO_CONTENT)
}

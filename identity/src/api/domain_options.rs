//! `/v3/domains/{id}/config`: what is set for one domain, as a whole, by groups and by options.

use std::collections::HashMap;

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};

use crate::Identity;
use crate::manager::{Part, Resource, default_options};
use crate::model::Domain;

/// What paths have in common: all, a group, an option.
const PATHS: [&str; 3] = [
    "/v3/domains/{id}/config",
    "/v3/domains/{id}/config/{section}",
    "/v3/domains/{id}/config/{section}/{option}",
];
const DEFAULTS: [&str; 3] = [
    "/v3/domains/config/default",
    "/v3/domains/config/{section}/default",
    "/v3/domains/config/{section}/{option}/default",
];

pub fn routes() -> Routes<Identity> {
    let routes = DEFAULTS
        .into_iter()
        .fold(Routes::new(), |routes, path| routes.get(path, "identity:get_domain_config_default", defaults));
    let routes = PATHS.into_iter().fold(routes, |routes, path| {
        routes
            .get(path, "identity:get_domain_config", show)
            .patch(path, "identity:update_domain_config", change)
            .delete(path, "identity:delete_domain_config", delete)
    });
    routes
        .put(PATHS[0], "identity:create_domain_config", set)
        .get(
            "/v3/domains/{id}/config/security_compliance",
            "identity:get_security_compliance_domain_config",
            password_rules,
        )
        .get(
            "/v3/domains/{id}/config/security_compliance/{option}",
            "identity:get_security_compliance_domain_config",
            password_rules,
        )
}

/// What a new password has to be like, for everybody who has to find one. It is the same in all domains.
async fn password_rules(
    State(identity): State<Identity>,
    context: Context,
    Path(names): Names,
) -> Result<Response> {
    context.permit(&Vec::new())?;
    let policy = identity.policy.settings();
    let mut rules =
        json!({ "password_regex": policy.pattern, "password_regex_description": policy.description });
    let Some(option) = names.get("option") else { return Ok(shown(json!({ "security_compliance": rules }))) };
    match rules.get_mut(option).map(Value::take) {
        Some(value) => Ok(shown(json!({ option: value }))),
        None => Err(Error::not_found("domain configuration", format!("security_compliance {option}"))),
    }
}

type Names = Path<HashMap<String, String>>;

fn part(names: &HashMap<String, String>) -> Part<'_> {
    let name = |name: &str| names.get(name).map(String::as_str);
    Part { section: name("section"), option: name("option") }
}

/// The domain that the path names, if the asker has a right to it.
async fn domain(identity: &Identity, context: &Context, names: &HashMap<String, String>) -> Result<Domain> {
    let id = names.get("id").ok_or_else(|| Error::internal("the route has no domain parameter"))?;
    context.permit_found(identity.get::<Domain>(id).await, Domain::target)
}

fn shown(config: Value) -> Response {
    Json(json!({ "config": config })).into_response()
}

async fn defaults(context: Context, Path(names): Names) -> Result<Response> {
    context.permit(&Vec::new())?;
    default_options(part(&names)).map(shown)
}

async fn show(State(identity): State<Identity>, context: Context, Path(names): Names) -> Result<Response> {
    let domain = domain(&identity, &context, &names).await?;
    identity.domain_options(&domain.id, part(&names)).await.map(shown)
}

async fn set(
    State(identity): State<Identity>,
    context: Context,
    Path(names): Names,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let domain = domain(&identity, &context, &names).await?;
    let given = unwrap(body, "config")?;
    let (config, is_old) = identity.set_domain_options(&domain.id, part(&names), given, true).await?;
    let status = if is_old { StatusCode::OK } else { StatusCode::CREATED };
    Ok((status, shown(config)).into_response())
}

async fn change(
    State(identity): State<Identity>,
    context: Context,
    Path(names): Names,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let domain = domain(&identity, &context, &names).await?;
    let given = unwrap(body, "config")?;
    let (config, _) = identity.set_domain_options(&domain.id, part(&names), given, false).await?;
    Ok(shown(config))
}

async fn delete(
    State(identity): State<Identity>,
    context: Context,
    Path(names): Names,
) -> Result<StatusCode> {
    let domain = domain(&identity, &context, &names).await?;
    identity.delete_domain_options(&domain.id, part(&names)).await?;
    Ok(StatusCode::NO_CONTENT)
}

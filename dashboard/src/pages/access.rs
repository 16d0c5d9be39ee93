//! The user's own account: S3 keys, application credentials, client configuration and password.

mod check;
mod connect;
mod iam;
pub mod limited_keys;
mod parent_key;
mod s3_keys;

use askama::Template;
use axum::response::{IntoResponse, Response};
pub use connect::connect_application;
use http::StatusCode;
pub use iam::IAM;
pub use s3_keys::{S3_KEYS, keys_page};
use serde::Deserialize;
use serde_json::json;
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::projects::PROJECTS;
use crate::api::Service::{Identity, S3};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::ui::{Cell, Choice, Code, Facts, Field, Form, Notice, Page, Reveal, Tone, quote};

/// The account has a page of its own. This kind only holds its forms.
pub static ACCOUNT: Kind = Kind {
    slug: "account",
    actions: &[action!(change_password, t("Change password")), action!(switch_project, t("Switch project"))],
    ..Kind::BASE
};

pub static CREDENTIALS: Kind = Kind {
    slug: "credentials",
    title: t("App credentials"),
    icon: "token",
    empty: t("An application credential lets a script or CI job use this project without your password."),
    service: Identity,
    path: "/users/{user}/application_credentials",
    one: "application_credential",
    many: "application_credentials",
    is_paginated: false,
    view: view::<Credential>,
    create: &[action!(create_credential, t("Create credential"))],
    delete: Some("openstack application credential delete {id}"),
    ..Kind::BASE
};

#[derive(Deserialize)]
struct Credential {
    #[serde(flatten)]
    named: Named,
    description: Option<String>,
    project_id: Option<Id>,
    expires_at: Option<String>,
    roles: Vec<Named>,
    secret: Option<String>,
}

impl From<Credential> for View {
    fn from(credential: Credential) -> View {
        View::new(credential.named)
            .column(t("Project"), Cell::reference(&PROJECTS, credential.project_id))
            .column(t("Roles"), credential.roles.iter().map(Named::label).collect::<Vec<_>>().join(", "))
            .column(t("Expires"), credential.expires_at.map_or(t("Never").into(), Cell::time))
            .fact(t("Description"), credential.description)
    }
}

fn exports(variables: &[(&str, &str)]) -> String {
    variables.iter().map(|(name, value)| format!("export {name}={}\n", quote(value))).collect()
}

/// A `clouds.yaml` with one cloud. JSON strings are valid YAML.
fn clouds_yaml(cx: &Context, auth_type: &str, auth: &[(&str, &str)]) -> String {
    let url = [("auth_url", cx.public_url(Identity))];
    let auth: String =
        url.iter().chain(auth).map(|(key, value)| format!("      {key}: {}\n", json!(value))).collect();
    let region = json!(cx.session.region);
    format!(
        "clouds:\n  kodiak:\n    auth_type: {auth_type}\n    auth:\n{auth}    region_name: {region}\n    identity_api_version: 3\n"
    )
}

async fn create_credential(_: Context) -> Result<Form> {
    let now = OffsetDateTime::now_utc().date().midnight().assume_utc();
    let after = |days| (now + Duration::days(days)).format(&Rfc3339).unwrap_or_default().replace('Z', "");
    let lifetimes = [(30, t("30 days")), (90, t("90 days")), (365, t("1 year"))];
    let expiry = Field::select(
        "expires_at",
        t("Expires in"),
        lifetimes.map(|(days, label)| Choice::new(after(days), label)),
    );
    let form = Form::new(t("Create credential"))
        .fields([Field::name(), Field::description(), expiry.optional().value(after(90))])
        .command("openstack application credential create --description {description} --expiration {expires_at} {name}");
    Ok(form.run(async |cx, input| {
        let call = Identity.post(CREDENTIALS.collection(&cx)).json(json!({ CREDENTIALS.one: input.0 }));
        let Credential { named, secret, .. } = cx.fetch(call, CREDENTIALS.one).await?;
        let secret = secret.unwrap_or_default();
        let auth =
            [("application_credential_id", named.id.0.as_str()), ("application_credential_secret", &secret)];
        let yaml = clouds_yaml(&cx, "v3applicationcredential", &auth);
        let values = vec![
            Code::new(t("ID"), named.id.0),
            Code::new(t("Secret"), secret),
            Code::new("clouds.yaml", yaml),
        ];
        Ok(Reveal {
            title: t("App credentials"),
            note: t("Copy the secret now. It is not shown again."),
            values,
        }
        .into())
    }))
}

/// The contents of `clouds.yaml` or `openrc`. Neither contains the password.
fn client_file(cx: &Context, name: &str) -> Option<String> {
    let session = &cx.session;
    let (user, domain, project) =
        (session.user.name.as_str(), session.user_domain.id.0.as_str(), cx.project().0.as_str());
    match name {
        _ if cx.login.is_sso => None,
        "clouds.yaml" => Some(clouds_yaml(
            cx,
            "password",
            &[("username", user), ("user_domain_id", domain), ("project_id", project)],
        )),
        "openrc" => {
            let variables = exports(&[
                ("OS_AUTH_URL", cx.public_url(Identity)),
                ("OS_IDENTITY_API_VERSION", "3"),
                ("OS_REGION_NAME", &session.region),
                ("OS_USERNAME", user),
                ("OS_USER_DOMAIN_ID", domain),
                ("OS_PROJECT_ID", project),
            ]);
            Some(
                variables
                    + "unset OS_PROJECT_NAME\nprintf 'Password: ' >&2; IFS= read -rs OS_PASSWORD; echo >&2; export OS_PASSWORD\n",
            )
        }
        _ => None,
    }
}

pub async fn page(cx: Context) -> Result<Page> {
    let session = &cx.session;
    let facts = [
        (t("User name"), session.user.name.clone().into()),
        (t("Domain"), session.user_domain.name.clone().into()),
        (t("Project"), session.project.name.clone().into()),
        (t("User ID"), Cell::code(&session.user.id.0)),
        (t("Project ID"), Cell::code(&cx.project().0)),
        (t("S3 endpoint"), Cell::code(cx.public_url(S3))),
    ];
    let mut page = Page::new(t("Account")).block(&Facts::new(t("Details"), facts));
    if cx.login.is_sso {
        let text =
            t("You logged in with single sign-on. Command-line clients need an application credential.");
        page.buttons = vec![CREDENTIALS.button("create_credential", &[])];
        return Ok(page.block(&Notice { tone: Tone::Neutral, text: text.into() }));
    }
    for name in ["clouds.yaml", "openrc"] {
        let file = Code::new(name, client_file(&cx, name).unwrap_or_default());
        page = page.block(&Code { download: Some(format!("/account/{name}")), ..file });
    }
    page.buttons = vec![ACCOUNT.button("change_password", &[])];
    Ok(page)
}

pub async fn download(cx: Context) -> Result<Response> {
    let text = client_file(&cx, cx.param("file")).ok_or_else(Error::not_found)?;
    let disposition = format!("attachment; filename={}", cx.param("file"));
    Ok(([("content-disposition", disposition.as_str()), ("content-type", "application/octet-stream")], text)
        .into_response())
}

async fn change_password(_: Context) -> Result<Form> {
    let form = Form::new(t("Change password"))
        .note(t("This ends all of your sessions. Log in again with the new password."))
        .field(Field::password("original_password", t("Current password")))
        .fields([
            Field::password("password", t("New password")),
            Field::password("repeated", t("Repeat the new password")),
        ])
        .command("openstack user password set")
        .then("/login");
    Ok(form.run(async |cx, mut input| {
        if input.take("repeated").as_ref() != input.0.get("password") {
            return Err(Error::invalid(t("The new passwords do not match.")));
        }
        let call =
            Identity.post(format!("/users/{}/password", cx.session.user.id)).json(json!({ "user": input.0 }));
        cx.send(call).await.map_err(|error| match error.status {
            StatusCode::UNAUTHORIZED => {
                Error { request_id: error.request_id, ..Error::invalid(t("The current password is wrong.")) }
            }
            _ => error,
        })?;
        cx.app.sessions.remove(&cx.login);
        Ok(Default::default())
    }))
}

#[derive(Template)]
#[template(path = "projects.html")]
struct ProjectList<'a> {
    projects: Vec<Named>,
    current: &'a Id,
}

async fn switch_project(cx: Context) -> Result<Form> {
    let page = |marker: String| cx.send(Identity.get("/auth/projects").query("marker", marker));
    let mut projects = crate::api::every_page("projects", page).await?;
    projects.sort_by_key(|project| project.name.to_lowercase());
    Ok(Form::new(t("Switch project")).content(&ProjectList { projects, current: cx.project() }))
}

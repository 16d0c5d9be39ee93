//! Users.

use serde::Deserialize;
use serde_json::json;

use super::projects::{DOMAINS, PROJECTS, assignments, domain_field, role_field};
use crate::api::Service::Identity;
use crate::api::{Id, Named, or_default};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, view};
use crate::ui::{Cell, Done, Field, Form, Html, Table};

pub static USERS: Kind = Kind {
    slug: "users",
    title: t("Users"),
    icon: "user",
    service: Identity,
    path: "/users",
    one: "user",
    many: "users",
    filters: &[("sort_key", "name")],
    search: Some("name__icontains"),
    view: view::<User>,
    create: &[action!(create, t("Create user"))],
    actions: &[
        action!(edit, t("Edit")),
        action!(set_password, t("Set password")),
        action!(delete, t("Delete")),
    ],
    related: Some(handler!(projects)),
    ..Kind::BASE
};

#[derive(Deserialize)]
struct User {
    #[serde(flatten)]
    named: Named,
    #[serde(default, deserialize_with = "or_default")]
    email: String,
    enabled: bool,
    domain_id: Id,
    password_expires_at: Option<String>,
}

impl From<User> for View {
    fn from(user: User) -> View {
        View::new(user.named)
            .status(if user.enabled { "enabled" } else { "disabled" })
            .column(t("Email"), user.email)
            .column(t("Domain"), Cell::Reference(&DOMAINS, user.domain_id))
            .fact(t("Password expires"), Cell::time(user.password_expires_at))
    }
}

async fn create(cx: Context) -> Result<Form> {
    let (projects, role, domain) =
        tokio::try_join!(PROJECTS.choices(&cx, &[]), role_field(&cx), domain_field(&cx))?;
    let project = Field::select("project", t("Project"), projects).optional();
    let form = Form::new(t("Create user"))
        .fields([Field::name(), Field::password("password", t("Password")), Field::text("email", t("Email")).optional()])
        .fields([project.hint(t("A user needs a role in a project to log in to the dashboard.")), role, domain])
        .command(
            "openstack user create --domain {domain_id} --email {email} --password-prompt {name} \
             &&?project openstack role add --project {project} --user {name} --user-domain {domain_id} {role}",
        );
    Ok(form.run(async |cx, mut input| {
        let (project, role) = (input.id("project"), input.id("role"));
        input.take("project");
        input.take("role");
        let user: Named = cx.fetch(Identity.post("/users").json(json!({ "user": input.0 })), "user").await?;
        if !project.0.is_empty() {
            cx.send(Identity.put(format!("/projects/{project}/users/{}/roles/{role}", user.id))).await?;
        }
        Ok(Done { redirect: Some(USERS.href(&user.id)), ..Done::default() })
    }))
}

async fn edit(cx: Context) -> Result<Form> {
    let user: User = USERS.get(&cx).await?;
    let enabled =
        (user.named.id != cx.session.user.id).then(|| Field::check("enabled", t("Enabled"), user.enabled));
    Ok(Form::edit(t("Edit"), user.named.label())
        .fields([
            Field::name().value(&user.named.name),
            Field::text("email", t("Email")).optional().value(user.email),
        ])
        .fields(enabled)
        .command("openstack user set --name {name} --email {email} {enabled?--enable:--disable} {id}")
        .send(Identity.patch(format!("/users/{}", cx.id())), "user"))
}

async fn set_password(cx: Context) -> Result<Form> {
    Ok(Form::about(t("Set password"), USERS.get::<Named>(&cx).await?.label())
        .note(t("This ends all of the user's sessions."))
        .field(Field::password("password", t("New password")))
        .command("openstack user set --password-prompt {id}")
        .send(Identity.patch(format!("/users/{}", cx.id())), "user"))
}

async fn delete(cx: Context) -> Result<Form> {
    let user: Named = USERS.get(&cx).await?;
    if user.id == cx.session.user.id {
        return Err(Error::invalid(t("You cannot delete your own user.")));
    }
    Ok(Form::delete(user.label())
        .command("openstack user delete {id}")
        .call(Identity.delete(format!("/users/{}", user.id))))
}

async fn projects(cx: Context) -> Result<Vec<Html>> {
    if !cx.session.is_admin {
        return Ok(Vec::new());
    }
    let table = Table::new(t("Projects"), [t("Project"), t("Role")]).section([]);
    let table = table.empty("", t("This user has no role of their own. Add them on a project's page."));
    Ok(vec![Html::of(&assignments(&cx, "user.id", table).await?)])
}

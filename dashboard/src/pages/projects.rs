//! Projects and their members.

use serde::Deserialize;
use serde_json::json;

use super::groups::{GROUPS, ROLES};
use super::launch::cloud;
use super::quotas::{self, quotas};
use super::users::USERS;
use crate::api::Service::{Identity, Neutron};
use crate::api::{Id, Named, or_default};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, Tab, View, action, handler, view};
use crate::ui::{Cell, Choice, Done, Field, Form, Html, Link, Pager, Row, Table};

pub static PROJECTS: Kind = Kind {
    slug: "projects",
    title: t("Projects"),
    icon: "folder",
    service: Identity,
    path: "/projects",
    one: "project",
    many: "projects",
    filters: &[("sort_key", "name")],
    search: Some("name__icontains"),
    view: view::<Project>,
    create: &[action!(create, t("Create project"))],
    actions: &[
        action!(add_user, t("Add user")),
        action!(add_group, t("Add group")),
        action!(edit, t("Edit")),
        action!(delete, t("Delete")),
    ],
    nested: &[action!(delete_role, t("Remove")), action!(quotas, t("Edit"))],
    related: Some(handler!(members)),
    tabs: &[Tab { slug: "quotas", label: t("Quotas"), content: handler!(quotas::tab) }],
    ..Kind::BASE
};

pub static DOMAINS: Kind =
    Kind { service: Identity, path: "/domains", one: "domain", many: "domains", ..Kind::BASE };

#[derive(Deserialize)]
struct Project {
    #[serde(flatten)]
    named: Named,
    #[serde(default, deserialize_with = "or_default")]
    description: String,
    enabled: bool,
    domain_id: Option<Id>,
}

impl From<Project> for View {
    fn from(project: Project) -> View {
        View::new(project.named)
            .status(if project.enabled { "enabled" } else { "disabled" })
            .column(t("Description"), project.description)
            .column(t("Domain"), Cell::reference(&DOMAINS, project.domain_id))
            .owner(None, &["add_user", "add_group", "edit", "delete"])
    }
}

pub async fn domain_field(cx: &Context) -> Result<Field> {
    Ok(Field::select("domain_id", t("Domain"), DOMAINS.choices(cx, &[]).await?).value("default").advanced())
}

pub async fn role_field(cx: &Context) -> Result<Field> {
    let roles: Vec<Named> = ROLES.all(cx, &[]).await?;
    let member = roles.iter().find(|role| role.name == "member").map_or("", |role| &role.id.0);
    Ok(Field::select("role", t("Role"), roles.iter().map(Choice::from)).value(member))
}

async fn create(cx: Context) -> Result<Form> {
    let has_routers = cx.has(Neutron) && cloud(&cx, cx.project()).has_routers().await.unwrap_or(true);
    let form = Form::new(t("Create project"))
        .fields([Field::name(), Field::description(), domain_field(&cx).await?])
        .fields(has_routers.then(|| Field::check("network", t("Create a network and a router"), true)))
        .command("openstack project create --domain {domain_id} --description {description} {name}");
    Ok(form.run(async |cx, mut input| {
        let wants_network = input.take("network") == Some(true.into());
        let project: Named =
            cx.fetch(Identity.post("/projects").json(json!({ "project": input.0 })), "project").await?;
        if wants_network && let Err(error) = cloud(&cx, &project.id).create_default_network().await {
            let message = t("The project was created, but its network is incomplete: {}").with(&error);
            return Err(Error { message, ..error.into() });
        }
        Ok(Done { redirect: Some(PROJECTS.href(&project.id)), ..Done::default() })
    }))
}

async fn edit(cx: Context) -> Result<Form> {
    let project: Project = PROJECTS.get(&cx).await?;
    let mut form = Form::edit(t("Edit"), project.named.label());
    // Renaming or disabling the administrators' own project would lock them out.
    if cx.id() != *cx.project() {
        form = form.field(Field::name().value(&project.named.name)).field(Field::check(
            "enabled",
            t("Enabled"),
            project.enabled,
        ));
    }
    Ok(form
        .field(Field::description().value(project.description))
        .command("openstack project set --name {name} --description {description} {enabled?--enable:--disable} {id}")
        .send(Identity.patch(format!("/projects/{}", cx.id())), "project"))
}

async fn delete(cx: Context) -> Result<Form> {
    let project: Named = PROJECTS.get(&cx).await?;
    if project.id == *cx.project() {
        return Err(Error::invalid(t("You cannot delete the project that you are working in.")));
    }
    Ok(Form::delete(project.label())
        .warning(t(
            "This cannot be undone. The project's servers, volumes and buckets are not deleted with it.",
        ))
        .command("openstack project delete {id}")
        .run(async move |cx, _| {
            cx.send(Identity.delete(format!("/projects/{}", project.id))).await?;
            // Its router would keep an external address for ever.
            if let Err(error) = cloud(&cx, &project.id).delete_default_network().await {
                tracing::warn!(%error, project = %project.id, "failed to delete a deleted project's network");
            }
            Ok(Done::default())
        }))
}

async fn grant(cx: &Context, form: Form, actors: &Kind, label: crate::i18n::Text) -> Result<Form> {
    let (choices, role) = tokio::try_join!(actors.choices(cx, &[]), role_field(cx))?;
    let path = format!("/projects/{}{}", cx.id(), actors.path);
    let form = form.fields([Field::select("actor", label, choices), role]);
    Ok(form.request(move |input| {
        Identity.put(format!("{path}/{}/roles/{}", input.id("actor"), input.id("role")))
    }))
}

async fn add_user(cx: Context) -> Result<Form> {
    let form = Form::about(t("Add user"), PROJECTS.get::<Named>(&cx).await?.label());
    grant(&cx, form.command("openstack role add --project {id} --user {actor} {role}"), &USERS, t("User"))
        .await
}

async fn add_group(cx: Context) -> Result<Form> {
    let form = Form::about(t("Add group"), PROJECTS.get::<Named>(&cx).await?.label());
    grant(&cx, form.command("openstack role add --project {id} --group {actor} {role}"), &GROUPS, t("Group"))
        .await
}

#[derive(Deserialize)]
struct Assignment {
    user: Option<Named>,
    group: Option<Named>,
    role: Named,
    scope: Scope,
}

#[derive(Deserialize)]
struct Scope {
    project: Option<Named>,
}

/// A table of the role assignments on projects that match one filter of Keystone's.
pub async fn assignments(cx: &Context, filter: &'static str, mut table: Table) -> Result<Table> {
    let call = Identity.get("/role_assignments").query(filter, cx.param("id")).query("include_names", "true");
    let mut found: Vec<Assignment> = cx.fetch(call, "role_assignments").await?;
    let key = |it: &Assignment| {
        let ids = [&it.user, &it.group, &it.scope.project].into_iter().flatten().chain([&it.role]);
        ids.map(|named| named.id.0.as_str()).collect::<Vec<_>>().join(".")
    };
    table.pager = Pager::cut_whole(cx, &mut found, key);
    for Assignment { user, group, role, scope } in found {
        let kind: &Kind = if user.is_some() { &USERS } else { &GROUPS };
        let (Some(actor), Some(project)) = (user.or(group), scope.project) else { continue };
        let params =
            [("id", project.id.0.as_str()), ("type", kind.one), ("actor", &actor.id.0), ("role", &role.id.0)];
        let remove = PROJECTS.button("delete_role", &params);
        let (kind, other) = if filter == "scope.project.id" { (kind, &actor) } else { (&PROJECTS, &project) };
        let link = Link::new(other.label(), kind.href(&other.id)).icon(kind.icon);
        table.rows.push(Row::new(other.label(), [Cell::Link(link), role.name.into()]).menu(vec![remove]));
    }
    Ok(table)
}

async fn members(cx: Context) -> Result<Vec<Html>> {
    if !cx.session.is_admin {
        return Ok(Vec::new());
    }
    let buttons = ["add_group", "add_user"].map(|action| PROJECTS.button(action, &[("id", cx.param("id"))]));
    let table = Table::new(t("Members"), [t("Name"), t("Role")])
        .empty("", t("Add a user or a group to let them use this project."));
    Ok(vec![Html::of(&assignments(&cx, "scope.project.id", table.section(buttons)).await?)])
}

async fn delete_role(cx: Context) -> Result<Form> {
    let kind: &Kind = if cx.param("type") == "group" { &GROUPS } else { &USERS };
    let (actor, role) = (Id(cx.param("actor").to_owned()), Id(cx.param("role").to_owned()));
    let (actor, role) = tokio::try_join!(kind.view_of(&cx, &actor), ROLES.view_of(&cx, &role))?;
    Ok(Form::about(t("Remove"), &format!("{} · {}", actor.name, role.name))
        .warning(t("The role is revoked immediately."))
        .command("openstack role remove --project {id} --{type} {actor} {role}")
        .bind("type", kind.one)
        .bind("actor", &actor.id.0)
        .bind("role", &role.id.0)
        .call(Identity.delete(format!("/projects/{}{}/{}/roles/{}", cx.id(), kind.path, actor.id, role.id))))
}

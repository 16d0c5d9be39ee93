//! Groups and roles.

use serde::Deserialize;

use super::projects::{DOMAINS, domain_field};
use super::users::USERS;
use crate::api::Service::Identity;
use crate::api::{Id, Named, every_page};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, view};
use crate::ui::{Cell, Field, Form, Html, Link, Pager, Row, Table};

/// The roles that the services' default policies name.
const BUILT_IN: [&str; 6] = ["admin", "manager", "member", "reader", "service", "ResellerAdmin"];

pub static GROUPS: Kind = Kind {
    slug: "groups",
    title: t("Groups"),
    icon: "group",
    empty: t("A group gives several users the same roles."),
    service: Identity,
    path: "/groups",
    one: "group",
    many: "groups",
    filters: &[("sort_key", "name")],
    search: Some("name__icontains"),
    view: view::<Group>,
    create: &[action!(create, t("Create group"))],
    actions: &[action!(add_user, t("Add user"))],
    nested: &[action!(delete_member, t("Remove"))],
    delete: Some("openstack group delete {id}"),
    related: Some(handler!(members)),
    ..Kind::BASE
};

pub static ROLES: Kind = Kind {
    slug: "roles",
    title: t("Roles"),
    icon: "shield",
    service: Identity,
    path: "/roles",
    one: "role",
    many: "roles",
    filters: &[("sort_key", "name")],
    view: view::<Role>,
    create: &[action!(create_role, t("Create role"))],
    delete: Some("openstack role delete {id}"),
    ..Kind::BASE
};

#[derive(Deserialize)]
struct Group {
    #[serde(flatten)]
    named: Named,
    description: Option<String>,
    domain_id: Id,
}

impl From<Group> for View {
    fn from(group: Group) -> View {
        View::new(group.named)
            .column(t("Description"), group.description)
            .column(t("Domain"), Cell::Reference(&DOMAINS, group.domain_id))
    }
}

#[derive(Deserialize)]
struct Role {
    #[serde(flatten)]
    named: Named,
    description: Option<String>,
}

impl From<Role> for View {
    fn from(role: Role) -> View {
        let is_built_in = BUILT_IN.contains(&role.named.name.as_str());
        View::new(role.named)
            .column(t("Description"), role.description)
            .column(t("Built in"), is_built_in)
            .only_if(!is_built_in, &["delete"])
    }
}

async fn create(cx: Context) -> Result<Form> {
    Ok(Form::new(t("Create group"))
        .fields([Field::name(), Field::description(), domain_field(&cx).await?])
        .command("openstack group create --domain {domain_id} --description {description} {name}")
        .send(Identity.post("/groups"), "group"))
}

async fn create_role(_: Context) -> Result<Form> {
    Ok(Form::new(t("Create role"))
        .note(t("A new role grants nothing until a policy in kodiak.toml names it."))
        .fields([Field::name(), Field::description()])
        .command("openstack role create --description {description} {name}")
        .send(Identity.post("/roles"), "role"))
}

async fn add_user(cx: Context) -> Result<Form> {
    let (group, users) = tokio::try_join!(GROUPS.get::<Named>(&cx), USERS.choices(&cx, &[]))?;
    Ok(Form::about(t("Add user"), group.label())
        .field(Field::select("user", t("User"), users))
        .command("openstack group add user {id} {user}")
        .request(move |input| Identity.put(format!("/groups/{}/users/{}", group.id, input.id("user")))))
}

async fn members(cx: Context) -> Result<Vec<Html>> {
    let page =
        |marker: String| cx.send(Identity.get(format!("/groups/{}/users", cx.id())).query("marker", marker));
    let mut users = every_page("users", page).await?;
    let mut table = Table::new(t("Members"), [t("User")]).empty("", t("This group has no members."));
    table.pager = Pager::cut_whole(&cx, &mut users, |user| user.id.0.clone());
    let row = |user: Named| {
        let remove = GROUPS.button("delete_member", &[("id", cx.param("id")), ("user", &user.id.0)]);
        Row::new(user.label(), [Cell::Link(Link::new(user.label(), USERS.href(&user.id)))]).menu(vec![remove])
    };
    let add = GROUPS.button("add_user", &[("id", cx.param("id"))]);
    Ok(vec![Html::of(&table.rows(users.into_iter().map(row)).section([add]))])
}

async fn delete_member(cx: Context) -> Result<Form> {
    let user = USERS.view_of(&cx, &Id(cx.param("user").to_owned())).await?;
    Ok(Form::about(t("Remove"), &user.name)
        .warning(t("The user loses the group's roles immediately."))
        .command("openstack group remove user {id} {user}")
        .bind("user", &user.id.0)
        .call(Identity.delete(format!("/groups/{}/users/{}", cx.id(), user.id))))
}

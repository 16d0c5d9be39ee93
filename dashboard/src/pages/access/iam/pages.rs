//! The lists and details of IAM users and roles.

use futures_util::future::join_all;

use super::client::{Client, document};
use super::{Dependents, Entity, IAM, S3_KEYS};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::pages::declared::{self, Declared};
use crate::s3::Element;
use crate::ui::{Badge, Button, Cell, Code, Facts, Link, PAGE_SIZE, Page, Pager, Row, Table, Tone};

fn created(element: &Element) -> Cell {
    Cell::time(element.get("CreateDate").to_owned())
}

fn is_active(key: &Element) -> bool {
    key.get("Status") == "Active"
}

fn check_button(entity: Entity, name: &str) -> Button {
    IAM.button("check_access", &[("caller", &format!("{}/{name}", entity.slug()))])
}

pub async fn list_page(cx: &Context, entity: Entity) -> Result<Page> {
    let client = Client::new(cx).await?;
    let request = entity
        .request("List*s", "")
        .with("MaxItems", &PAGE_SIZE.to_string())
        .with("Marker", Pager::marker(cx));
    let mut listed = client.send(request).await?;
    let members = std::mem::take(&mut listed.child(entity.either("Users", "Roles")).children);
    let rows: Vec<_> = members.iter().map(|member| row(&client, entity, member)).collect();
    // One that was deleted after the listing is left out.
    let rows = join_all(rows).await.into_iter().map(optional).collect::<Result<Vec<_>>>()?;
    let empty = entity.either(
        t("An IAM user gives an application its own keys and policies."),
        t("A role gives temporary credentials to the callers that it trusts."),
    );
    let columns = [t("Name"), entity.either(t("Active keys"), t("ARN")), t("Policies"), t("Created")];
    let mut table = Table::new(entity.either(t("IAM users"), t("IAM roles")), columns)
        .empty(S3_KEYS.icon, empty)
        .rows(rows.into_iter().flatten());
    let file = Declared::get(cx).await;
    declared::mark(&mut table, |name| entity.either(&file.users, &file.roles).contains(name));
    table.pager = Pager::before(cx, listed.find("Marker").map(|marker| marker.text.clone()));
    table.first_step = Some(IAM.button(entity.either("create_user", "create_role"), &[]));
    let mut page = Page::new(S3_KEYS.title).block(&table);
    page.buttons.extend(table.first_step);
    Ok(page)
}

async fn row(client: &Client<'_>, entity: Entity, member: &Element) -> Result<Row> {
    let name = member.get(entity.name_field());
    let Dependents { keys, groups, attached, inline } = entity.dependents(client, name).await?;
    let keys = keys.iter().filter(|key| is_active(key)).map(|key| key.get("AccessKeyId").to_owned());
    let policies: Vec<String> = attached
        .iter()
        .map(|policy| policy.get("PolicyName").to_owned())
        .chain(inline.into_iter().map(|policy| policy.text))
        .chain(groups.iter().map(group_policies))
        .collect();
    let cells = [
        Cell::Link(Link::new(name, entity.href(name))),
        entity.either(Cell::lines(keys), Cell::code(member.get("Arn"))),
        if policies.is_empty() { Cell::Empty } else { Cell::List(policies) },
        created(member),
    ];
    Ok(Row::new(name, cells).menu(vec![check_button(entity, name), entity.button("delete", name, "")]))
}

fn group_policies(group: &Element) -> String {
    t("Policies of the group {}").with(group.get("GroupName"))
}

pub async fn detail_page(cx: &Context, entity: Entity) -> Result<Page> {
    let client = Client::new(cx).await?;
    let mut result = client.send(entity.request("Get*", cx.param("id"))).await?;
    let member = &*result.child(entity.word());
    let (name, arn) = (member.get(entity.name_field()), member.get("Arn"));
    let dependents = entity.dependents(&client, name).await?;
    let mut page = Page::new(name).block(&Code::new(t("ARN"), arn));
    let file = Declared::get(cx).await;
    if entity.either(&file.users, &file.roles).contains(name) {
        page.blocks.insert(0, declared::notice());
    }
    page.crumbs = vec![S3_KEYS.crumb(), entity.crumb()];
    page.buttons.extend(entity.either(None, Some(IAM.button("create_session", &[("item", arn)]))));
    page.buttons.push(check_button(entity, name));
    page.menu = vec![entity.button("delete", name, "")];
    let page = match entity {
        Entity::User => {
            let mut table = keys(name, &dependents.keys);
            declared::mark(&mut table, |key| file.keys.contains(key));
            page.block(&table)
        }
        Entity::Role => {
            let longest = t("{} seconds").with(member.get("MaxSessionDuration"));
            let trust = Facts::new(t("Trust policy"), [(t("Longest session"), longest.into())])
                .section([entity.button("edit_trust", name, "")]);
            page.block(&trust.document(document(member, "AssumeRolePolicyDocument")))
        }
    };
    Ok(page.block(&policies(entity, name, &dependents)))
}

fn keys(user: &str, keys: &[Element]) -> Table {
    let row = |key: &Element| {
        let id = key.get("AccessKeyId");
        let (status, toggle) = match is_active(key) {
            true => (Badge::new(t("Active"), Tone::Good), "deactivate_key"),
            false => (Badge::new(t("Inactive"), Tone::Neutral), "activate_key"),
        };
        let menu = ["rotate_key", toggle, "delete_key"].map(|action| Entity::User.button(action, user, id));
        Row::new(id, [Cell::code(id), Cell::Badge(status), created(key)]).menu(menu.into())
    };
    Table::new(t("Access keys"), [t("Access key"), t("Status"), t("Created")])
        .section([Entity::User.button("create_key", user, "")])
        .rows(keys.iter().map(row))
}

fn policies(entity: Entity, name: &str, dependents: &Dependents) -> Table {
    let row = |policy: &str, kind| Row::new(policy, [policy.to_owned().into(), Cell::from(kind)]);
    let attached = dependents.attached.iter().map(|policy| {
        row(policy.get("PolicyName"), t("Managed policy")).menu(vec![entity.button(
            "detach_policy",
            name,
            policy.get("PolicyArn"),
        )])
    });
    let inline = dependents.inline.iter().map(|Element { text, .. }| {
        row(text, t("Inline policy"))
            .menu(["edit_policy", "delete_policy"].map(|action| entity.button(action, name, text)).into())
    });
    let inherited = dependents.groups.iter().map(|group| row(&group_policies(group), t("Group")));
    Table::new(t("Policies"), [t("Name"), t("Type")])
        .empty("", t("Without a policy, only bucket policies and public ACLs give access."))
        .section(["attach_policy", "add_policy"].map(|action| entity.button(action, name, "")))
        .rows(attached.chain(inline).chain(inherited))
}

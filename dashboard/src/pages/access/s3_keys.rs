//! The S3 keys page. Its main list has the user's EC2 credentials.

use serde::Deserialize;
use serde_json::json;

use super::iam::{self, Entity, IAM};
use super::limited_keys::{self, delete_limited};
use super::{exports, parent_key};
use crate::api::Service::{Admin, Identity, S3};
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Result, optional};
use crate::i18n::t;
use crate::pages::projects::PROJECTS;
use crate::resource::{Kind, View, action, handler, list_page_of, view};
use crate::status::ConfiguredKey;
use crate::ui::{Cell, Code, Facts, Form, Html, Link, Page, Reveal, Row, Table};

pub static S3_KEYS: Kind = Kind {
    slug: "s3-keys",
    title: t("S3 keys"),
    icon: "key",
    empty: t("S3 clients such as aws, rclone and boto3 need a key to reach this project's buckets."),
    name_column: t("Access key"),
    service: Identity,
    path: "/users/{user}/credentials/OS-EC2",
    one: "credential",
    many: "credentials",
    is_paginated: false,
    view: view::<S3Key>,
    create: &[action!(create_key, t("Create S3 key"))],
    actions: &[action!(show_secret, t("Show secret")), action!(delete, t("Delete"))],
    nested: &[action!(delete_limited, t("Revoke"))],
    list_blocks: Some(handler!(other_keys)),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct S3Key {
    pub access: String,
    pub secret: String,
    pub tenant_id: Option<Id>,
}

impl From<S3Key> for View {
    fn from(key: S3Key) -> View {
        let is_parent = parent_key::is_parent(&key.access);
        let purpose = if is_parent { t("Parent of your limited keys") } else { t("All buckets") };
        View::new(Named { id: Id(key.access.clone()), name: key.access })
            .column(t("Use"), purpose)
            .column(t("Project"), Cell::reference(&PROJECTS, key.tenant_id))
            .only_if(!is_parent, &["show_secret"])
    }
}

pub async fn keys_page(cx: Context) -> Result<Page> {
    let tab = Entity::of(&cx).ok();
    let has_iam = cx.may_manage() && cx.has(S3);
    let mut page = match tab {
        Some(entity) if !cx.param("id").is_empty() => return iam::detail_page(&cx, entity).await,
        Some(entity) => iam::list_page(&cx, entity).await?,
        None if cx.key().is_some() => {
            let mut page = Page::new(S3_KEYS.title);
            page.blocks = other_keys(cx.clone()).await?;
            page
        }
        None => list_page_of(&S3_KEYS, cx.clone()).await?,
    };
    if has_iam {
        page.tabs.push(Link::new(t("Keys"), S3_KEYS.crumb().href).current(tab.is_none()));
        page.tabs.extend(Entity::ALL.map(|entity| entity.crumb().current(tab == Some(entity))));
        page.buttons.extend(["create_session", "check_access"].map(|action| IAM.button(action, &[])));
    }
    // The guide is about projects and EC2 credentials.
    Ok(if cx.key().is_some() { page } else { page.block(&guide()) })
}

fn guide() -> Facts {
    let kinds = [
        (t("S3 key"), t("For your own tools. An EC2 credential with all your permissions in the project.")),
        (t("Limited key"), t("For an application with one bucket. It ends when you leave the project.")),
        (t("IAM user"), t("For an application with policies of its own. It belongs to the project.")),
        (t("IAM role"), t("For pods and catalogs, which assume it to get temporary credentials.")),
        (t("Temporary credentials"), t("For one job. They expire within hours, and are not listed.")),
        (
            t("Keys in kodiak.toml"),
            t("For the operator. To change one, edit the file and restart each node."),
        ),
    ];
    Facts::new(t("Which kind to use"), kinds.map(|(kind, purpose)| (kind, purpose.into())))
}

/// A list that cannot be read shows its error, and leaves the others usable.
async fn other_keys(cx: Context) -> Result<Vec<Html>> {
    let (limited, configured) = tokio::join!(limited_keys::table(&cx), configured_keys(&cx));
    let lists = [(t("Limited keys"), limited), (t("Keys in kodiak.toml"), configured)];
    let blocks = lists.into_iter().filter_map(|(title, list)| match list {
        Ok(table) => table.as_ref().map(Html::of),
        Err(error) => Some(Html::of(&Facts::failed(title, &error))),
    });
    Ok(blocks.collect())
}

async fn configured_keys(cx: &Context) -> Result<Option<Table>> {
    if !cx.session.is_admin {
        return Ok(None);
    }
    let keys: Option<Vec<ConfiguredKey>> = optional(cx.fetch(Admin.get("/keys"), "").await)?;
    let row = |key: ConfiguredKey| Row::new("", [Cell::lines(key.access_keys), key.user.into()]);
    let table = Table::new(t("Keys in kodiak.toml"), [t("Access key"), t("User")]).section([]);
    Ok(keys.map(|keys| table.rows(keys.into_iter().map(row))))
}

/// The environment of the AWS CLI and SDKs.
pub fn shell(cx: &Context, access: &str, secret: &str) -> String {
    exports(&[
        ("AWS_ENDPOINT_URL", cx.public_url(S3)),
        ("AWS_ACCESS_KEY_ID", access),
        ("AWS_SECRET_ACCESS_KEY", secret),
        ("AWS_DEFAULT_REGION", &cx.app.upstream.s3_region),
    ])
}

fn reveal_key(cx: &Context, key: &S3Key) -> Reveal {
    let values = vec![
        Code::new(t("Access key"), &key.access),
        Code::new(t("Secret key"), &key.secret),
        Code::new(t("Shell"), shell(cx, &key.access, &key.secret)),
    ];
    Reveal {
        title: t("S3 key"),
        note: t("The key has your permissions in its project. Keep it secret."),
        values,
    }
}

async fn create_key(_: Context) -> Result<Form> {
    let form =
        Form::new(t("Create S3 key")).note(t("The key has your permissions in its project. Keep it secret."));
    Ok(form.command("openstack ec2 credentials create").run(async |cx, _| {
        let call = Identity.post(S3_KEYS.collection(&cx)).json(json!({ "tenant_id": cx.project() }));
        Ok(reveal_key(&cx, &cx.fetch(call, S3_KEYS.one).await?).into())
    }))
}

async fn show_secret(cx: Context) -> Result<Form> {
    let form = Form::about(t("Show secret"), cx.param("id"))
        .note(t("Make sure that nobody else can see your screen."));
    Ok(form
        .command("openstack ec2 credentials show {id}")
        .run(async |cx, _| Ok(reveal_key(&cx, &S3_KEYS.get(&cx).await?).into())))
}

async fn delete(cx: Context) -> Result<Form> {
    let key: S3Key = S3_KEYS.get(&cx).await?;
    let warning = match parent_key::is_parent(&key.access) {
        true => t(
            "Every application that you connected in this key's project loses its access, and your temporary credentials end. IAM users are not affected. This cannot be undone.",
        ),
        false => t(
            "Limited keys and temporary credentials that were created with this key stop working too. This cannot be undone.",
        ),
    };
    let form = Form::delete(&key.access).warning(warning).command("openstack ec2 credentials delete {id}");
    Ok(form.call(Identity.delete(S3_KEYS.item_path(&cx, &cx.id()))))
}

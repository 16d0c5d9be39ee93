//! IAM users, roles and temporary credentials on the S3 keys page.

mod client;
mod forms;
mod pages;

use client::{Client, Request};
use forms::{
    activate_key, add_policy, attach_policy, create_key, create_role, create_session, create_user,
    deactivate_key, delete, delete_key, delete_policy, detach_policy, edit_policy, edit_trust, rotate_key,
};
pub use pages::{detail_page, list_page};

use super::S3_KEYS;
use super::check::check_access;
use crate::api;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, action};
use crate::s3::Element;
use crate::ui::{Button, Link};

/// Only holds forms. Their parameters are `tab` (see [`Entity`]), `id` (its name) and `item` (its key or policy).
pub static IAM: Kind = Kind {
    slug: "iam",
    nested: &[
        action!(create_user, t("Create IAM user")),
        action!(create_role, t("Create IAM role")),
        action!(delete, t("Delete")),
        action!(create_key, t("Create access key")),
        action!(rotate_key, t("Rotate")),
        action!(activate_key, t("Activate")),
        action!(deactivate_key, t("Deactivate")),
        action!(delete_key, t("Delete")),
        action!(attach_policy, t("Attach policy")),
        action!(detach_policy, t("Detach")),
        action!(add_policy, t("Add inline policy")),
        action!(edit_policy, t("Edit")),
        action!(delete_policy, t("Delete")),
        action!(edit_trust, t("Edit trust policy")),
        action!(create_session, t("Get temporary credentials")),
        action!(check_access, t("Check access")),
    ],
    ..Kind::BASE
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Entity {
    User,
    Role,
}

/// What a user or role has. A role has no keys or groups.
#[derive(Default)]
struct Dependents {
    keys: Vec<Element>,
    groups: Vec<Element>,
    attached: Vec<Element>,
    inline: Vec<Element>,
}

impl Entity {
    pub const ALL: [Entity; 2] = [Entity::User, Entity::Role];

    pub fn of(cx: &Context) -> Result<Entity> {
        Entity::ALL.into_iter().find(|entity| entity.slug() == cx.param("tab")).ok_or_else(Error::not_found)
    }

    fn either<T>(self, user: T, role: T) -> T {
        if self == Entity::User { user } else { role }
    }

    fn slug(self) -> &'static str {
        self.either("user", "role")
    }

    /// Its name in IAM's actions and responses.
    fn word(self) -> &'static str {
        self.either("User", "Role")
    }

    fn name_field(self) -> &'static str {
        self.either("UserName", "RoleName")
    }

    fn href(self, name: &str) -> String {
        api::url(&S3_KEYS.crumb().href, &[("tab", self.slug()), ("id", name)])
    }

    pub fn crumb(self) -> Link {
        Link::new(self.either(t("IAM users"), t("IAM roles")), self.href(""))
    }

    fn button(self, action: &str, name: &str, item: &str) -> Button {
        IAM.button(action, &[("tab", self.slug()), ("id", name), ("item", item)])
    }

    /// `*` in the action stands for [`Entity::word`].
    fn request(self, action: &str, name: &str) -> Request {
        Request::iam(action.replace('*', self.word())).with(self.name_field(), name)
    }

    async fn dependents(self, client: &Client<'_>, name: &str) -> Result<Dependents> {
        let list = |action: &str, list: &'static str| client.list(self.request(action, name), list);
        let mut found = Dependents {
            attached: list("ListAttached*Policies", "AttachedPolicies").await?,
            inline: list("List*Policies", "PolicyNames").await?,
            ..Dependents::default()
        };
        if self == Entity::User {
            found.keys = list("ListAccessKeys", "AccessKeyMetadata").await?;
            found.groups = list("ListGroupsForUser", "Groups").await?;
        }
        Ok(found)
    }
}

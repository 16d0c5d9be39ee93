//! The Settings tab of a bucket, and its forms.

mod access;
mod common_policies;
mod cors;
mod lifecycle;
mod notifications;
mod protection;
mod replication;
mod rules;
pub mod taken_name;
mod website;

pub use access::{Exposure, status};
use futures_util::future::join_all;

use super::buckets::{self, BUCKETS, Bucket};
use super::multipart::{self, delete_upload};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::resource::{Handler, Kind, action, handler};
use crate::s3::Target;
use crate::ui::{Button, Cell, Facts, Html};
use access::{block_public_access, delete_policy, ownership, policy};
pub use common_policies::common_policies;
use protection::{encryption, object_lock};
use replication::{add_replication, delete_replication, edit_replication};
use rules::{add_rule, delete_rule, edit_rule};
use website::{delete_website, website};

/// The settings are a tab of the bucket's page. This kind only holds their forms.
pub static SETTINGS: Kind = Kind {
    slug: "bucket-settings",
    actions: &[
        action!(common_policies, t("Common policies")),
        action!(policy, t("Edit")),
        action!(delete_policy, t("Remove")),
        action!(block_public_access, t("Edit")),
        action!(ownership, t("Edit")),
        action!(encryption, t("Edit")),
        action!(object_lock, t("Edit")),
        action!(website, t("Edit")),
        action!(delete_website, t("Remove")),
        action!(add_rule, t("Add rule")),
        action!(edit_rule, t("Edit")),
        action!(delete_rule, t("Delete")),
        action!(add_replication, t("Add rule")),
        action!(edit_replication, t("Edit")),
        action!(delete_replication, t("Delete")),
        action!(delete_upload, t("Delete")),
    ],
    ..Kind::BASE
};

const SECTIONS: [(Text, Handler<Html>); 11] = [
    (t("Bucket policy"), handler!(access::policy_section)),
    (t("Block public access"), handler!(access::block_section)),
    (t("Object ownership"), handler!(access::ownership_section)),
    (t("Default encryption"), handler!(protection::encryption_section)),
    (t("Object lock"), handler!(protection::lock_section)),
    (lifecycle::RULES.title, |cx| Box::pin(lifecycle::RULES.section(cx))),
    (t("Replication rules"), handler!(replication::section)),
    (cors::RULES.title, |cx| Box::pin(cors::RULES.section(cx))),
    (t("Static website"), handler!(website::section)),
    (notifications::RULES.title, |cx| Box::pin(notifications::RULES.section(cx))),
    (t("Unfinished uploads"), handler!(multipart::section)),
];

fn target(cx: &Context) -> Result<Target> {
    Ok(Target::bucket(cx, &buckets::id(cx)?))
}

fn button(cx: &Context, action: &str) -> Button {
    SETTINGS.button(action, &[("id", cx.param("id"))])
}

/// A section that cannot be read shows its error. The others must stay usable, to repair a policy for example.
pub async fn sections(cx: &Context, bucket: &Bucket) -> Vec<Html> {
    let facts = [
        (t("Public by ACL"), bucket.public.map_or(Cell::Empty, Cell::from)),
        (t("Versioning"), bucket.versioned.map_or(Cell::Empty, status)),
    ];
    let buttons = ["access", "versioning"].map(|action| BUCKETS.button(action, &[("id", cx.param("id"))]));
    let mut blocks = Vec::from_iter(super::declared::bucket_notice(cx).await);
    blocks.push(Html::of(&Facts::new(t("General"), facts).section(buttons)));
    let loads: Vec<_> = SECTIONS.iter().map(|(_, load)| load(cx.clone())).collect();
    for ((title, _), loaded) in SECTIONS.iter().zip(join_all(loads).await) {
        blocks.push(loaded.unwrap_or_else(|error| Html::of(&Facts::failed(*title, &error))));
    }
    blocks
}

//! Marks what the file of `kodiak apply` declares, because the next apply undoes changes to it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::api::Service;
use crate::context::Context;
use crate::i18n::{Text, t};
use crate::ui::{Badge, Cell, Html, Notice, Table, Tone};

const UNDONE: Text = t(
    "The file of kodiak apply declares this. Change it there, or the next apply or start undoes your change.",
);

/// The names in the last applied file.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Declared {
    /// With the settings that each declares.
    pub buckets: BTreeMap<String, Vec<String>>,
    pub users: BTreeSet<String>,
    pub roles: BTreeSet<String>,
    pub keys: BTreeSet<String>,
}

impl Declared {
    /// Empty unless the user owns the account. A failure must not keep a page from loading.
    pub async fn get(cx: &Context) -> Declared {
        if !cx.may_manage() {
            return Declared::default();
        }
        cx.fetch(Service::S3.get("").flag("kodiak-apply"), "").await.unwrap_or_default()
    }
}

/// Adds a column to a table that has a declared row.
pub fn mark(table: &mut Table, is_declared: impl Fn(&str) -> bool) {
    let badge = || Cell::Badge(Badge::new("kodiak apply", Tone::Neutral));
    table.add_sparse_column(t("Managed by"), |name| is_declared(name).then(badge));
}

/// For the page of a declared user or role.
pub fn notice() -> Html {
    Html::of(&Notice { tone: Tone::Neutral, text: UNDONE.into() })
}

/// For the Settings tab of a bucket.
pub async fn bucket_notice(cx: &Context) -> Option<Html> {
    let settings = Declared::get(cx).await.buckets.remove(cx.param("id"))?;
    let text = match settings.join(", ").as_str() {
        "" => t("The file of kodiak apply declares this bucket, but none of its settings.").into(),
        names => {
            t("The file of kodiak apply declares this bucket and these settings: {}. Change them there.")
                .with(names)
        }
    };
    Some(Html::of(&Notice { tone: Tone::Neutral, text }))
}

/// What a form changes.
enum Subject<'a> {
    Bucket,
    /// By their names in the file.
    Settings(Vec<&'a str>),
    Entity,
    Key,
}

fn subject(cx: &Context) -> Option<Subject<'_>> {
    let settings = match (cx.param("kind"), cx.param("action")) {
        ("buckets", "delete") => return Some(Subject::Bucket),
        ("buckets", "access") => vec!["acl", "policy"],
        ("buckets", "versioning") => vec!["versioning"],
        ("bucket-settings", "common_policies") => vec!["policy"],
        ("bucket-settings", "block_public_access") => vec!["public_access_block"],
        ("bucket-settings", "add_rule" | "edit_rule" | "delete_rule") => vec![cx.param("setting")],
        ("bucket-settings", action) => vec![action.trim_start_matches("delete_")],
        ("iam", action) if action.ends_with("_key") => return Some(Subject::Key),
        ("iam", "delete" | "detach_policy" | "edit_policy" | "delete_policy" | "edit_trust") => {
            return Some(Subject::Entity);
        }
        _ => return None,
    };
    Some(Subject::Settings(settings))
}

/// For the form that the request names.
pub async fn form_notice(cx: &Context) -> Option<Html> {
    let subject = subject(cx)?;
    let declared = Declared::get(cx).await;
    let id = cx.param("id");
    let text = match subject {
        Subject::Bucket => declared.buckets.contains_key(id).then_some(t(
            "The file of kodiak apply declares this bucket. The next apply or start creates it again, empty.",
        )),
        Subject::Settings(changed) => {
            declared.buckets.get(id)?.iter().any(|name| changed.contains(&name.as_str())).then_some(UNDONE)
        }
        Subject::Entity if cx.param("tab") == "role" => declared.roles.contains(id).then_some(UNDONE),
        Subject::Entity => declared.users.contains(id).then_some(UNDONE),
        Subject::Key => declared
            .keys
            .contains(cx.param("item"))
            .then_some(t("The file of kodiak apply declares this key. Update the file too.")),
    };
    Some(Html::of(&Notice { tone: Tone::Warning, text: text?.into() }))
}

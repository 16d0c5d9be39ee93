//! The bucket policy, the public access block and object ownership.

use http::Method;
use serde_json::{Value, json};

use super::{button, common_policies, target};
use crate::api::Id;
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::{Text, t};
use crate::pages::buckets::Bucket;
use crate::s3::{self, Setting, Target};
use crate::ui::{Badge, Cell, Choice, Facts, Field, Form, Html, Tone, quote};

/// S3's limit on the size of a policy.
const MAX_POLICY: usize = 20 << 10;

static BLOCK: Setting = Setting {
    resource: "publicAccessBlock",
    root: "PublicAccessBlockConfiguration",
    operation: "public-access-block",
    option: "--public-access-block-configuration",
    is_deletable: true,
};
const SWITCHES: [(&str, Text); 4] = [
    ("BlockPublicAcls", t("Refuse new public ACLs")),
    ("IgnorePublicAcls", t("Ignore public ACLs")),
    ("BlockPublicPolicy", t("Refuse new public policies")),
    ("RestrictPublicBuckets", t("Restrict a public policy")),
];

static OWNERSHIP: Setting = Setting {
    resource: "ownershipControls",
    root: "OwnershipControls",
    operation: "bucket-ownership-controls",
    option: "--ownership-controls",
    is_deletable: true,
};
const OWNER: &str = "Rule/ObjectOwnership";
/// The first entry applies to a bucket without the setting.
const OWNERS: [(&str, Text); 3] = [
    ("ObjectWriter", t("Object writer")),
    ("BucketOwnerPreferred", t("Bucket owner preferred")),
    ("BucketOwnerEnforced", t("Bucket owner enforced")),
];

pub fn status(is_enabled: bool) -> Cell {
    Cell::Badge(Badge::of(if is_enabled { "enabled" } else { "disabled" }))
}

/// Whether a bucket's ACL or policy is public and not blocked. A setting that cannot be read counts as not set.
#[derive(Clone, Copy)]
pub struct Exposure {
    pub by_policy: bool,
    /// Whether the policy's status could be read.
    pub is_known: bool,
    ignores_acl: bool,
}

impl Exposure {
    pub async fn of(cx: &Context, bucket: &Id) -> Exposure {
        let target = Target::bucket(cx, bucket);
        let (is_public, block) = tokio::join!(has_public_policy(cx, &target), BLOCK.get(cx, &target));
        let block = block.unwrap_or_default();
        Exposure {
            is_known: is_public.is_ok(),
            by_policy: is_public.unwrap_or(false) && block.get("RestrictPublicBuckets") != "true",
            ignores_acl: block.get("IgnorePublicAcls") == "true",
        }
    }

    pub fn is_public(self, bucket: &Bucket) -> bool {
        self.by_policy || (bucket.is_public() && !self.ignores_acl)
    }
}

async fn has_public_policy(cx: &Context, target: &Target) -> Result<bool> {
    let status = optional(s3::fetch(cx, target.call(Method::GET).flag("policyStatus")).await)?;
    Ok(status.is_some_and(|status| status.get("IsPublic").eq_ignore_ascii_case("true")))
}

/// The policy's text, or "". A policy on one line is indented, unless that would exceed the size limit.
pub async fn read_policy(cx: &Context, target: &Target) -> Result<String> {
    let Some(response) = optional(cx.send(target.call(Method::GET).flag("policy")).await)? else {
        return Ok(String::new());
    };
    let text = response.text().await.map_err(Error::unexpected)?;
    let indented = serde_json::from_str::<Value>(&text).ok().map(|policy| format!("{policy:#}"));
    Ok(indented.filter(|it| it.len() <= MAX_POLICY && !text.trim().contains('\n')).unwrap_or(text))
}

pub async fn policy_section(cx: Context) -> Result<Html> {
    let target = target(&cx)?;
    let (text, is_public) = tokio::join!(read_policy(&cx, &target), has_public_policy(&cx, &target));
    let text = text?;
    let status = match is_public {
        _ if text.is_empty() => Badge::new(t("Not set"), Tone::Neutral),
        Ok(true) => Badge::new(t("Public"), Tone::Warning),
        Ok(false) => Badge::new(t("Not public"), Tone::Good),
        Err(_) => Badge::new(t("Unknown"), Tone::Neutral),
    };
    let remove = (!text.is_empty()).then(|| button(&cx, "delete_policy"));
    let mut facts = vec![(t("Status"), Cell::Badge(status))];
    facts.extend(common_policies::facts(&cx, &text).await);
    let buttons = remove.into_iter().chain(["common_policies", "policy"].map(|action| button(&cx, action)));
    Ok(Html::of(&Facts::new(t("Bucket policy"), facts).section(buttons).document(text)))
}

pub async fn policy(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let resource = format!("arn:aws:s3:::{}/public/*", cx.param("id"));
    let statement =
        json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource });
    let example = json!({ "Version": "2012-10-17", "Statement": [statement] });
    let field = Field::document("policy", t("Policy (JSON)"), format!("{example:#}"));
    let command = target.command("put-bucket-policy");
    Ok(Form::edit(t("Bucket policy"), cx.param("id"))
        .field(
            field
                .value(read_policy(&cx, &target).await?)
                .hint(t("The policy applies to both S3 and Swift requests.")),
        )
        .computed_command(move |input| format!("{command} --policy {}", quote(input.text("policy"))))
        .request(move |input| {
            s3::with_body(target.call(Method::PUT).flag("policy"), input.text("policy").to_owned())
        }))
}

pub async fn delete_policy(cx: Context) -> Result<Form> {
    Ok(Form::about(t("Remove"), cx.param("id"))
        .warning(t("Everything that the bucket policy allows or denies stops applying immediately."))
        .command("aws s3api delete-bucket-policy --bucket {id}")
        .call(target(&cx)?.call(Method::DELETE).flag("policy")))
}

pub async fn block_section(cx: Context) -> Result<Html> {
    let block = BLOCK.get(&cx, &target(&cx)?).await?;
    let facts = SWITCHES.map(|(name, label)| (label, Cell::from(block.get(name) == "true")));
    Ok(Html::of(&Facts::new(t("Block public access"), facts).section([button(&cx, "block_public_access")])))
}

pub async fn block_public_access(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let block = BLOCK.get(&cx, &target).await?;
    let form = Form::edit(t("Block public access"), cx.param("id"))
        .note(t("Turn on all four to keep the bucket private, whatever its ACLs and policy say."))
        .fields(SWITCHES.map(|(name, label)| Field::check(name, label, block.get(name) == "true")));
    Ok(BLOCK.save(form, target, block, |block, input| {
        for (name, _) in SWITCHES {
            block.set(name, &input.is_checked(name).to_string());
        }
    }))
}

pub async fn ownership_section(cx: Context) -> Result<Html> {
    let controls = OWNERSHIP.get(&cx, &target(&cx)?).await?;
    let (name, label) =
        OWNERS.into_iter().find(|(name, _)| *name == controls.get(OWNER)).unwrap_or(OWNERS[0]);
    let facts =
        [(t("Owner of new objects"), label.into()), (t("ACLs"), status(name != "BucketOwnerEnforced"))];
    Ok(Html::of(&Facts::new(t("Object ownership"), facts).section([button(&cx, "ownership")])))
}

pub async fn ownership(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let controls = OWNERSHIP.get(&cx, &target).await?;
    let owner = Field::select(
        "owner",
        t("Owner of new objects"),
        OWNERS.map(|(name, label)| Choice::new(name, label)),
    )
    .value(controls.get(OWNER))
    .hint(t(
        "Enforcing the bucket owner disables ACLs. Only the bucket policy then grants access to others.",
    ));
    let form = Form::edit(t("Object ownership"), cx.param("id")).field(owner);
    Ok(OWNERSHIP.save(form, target, controls, |controls, input| controls.set(OWNER, input.text("owner"))))
}

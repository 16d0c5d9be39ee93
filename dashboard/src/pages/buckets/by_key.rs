//! Buckets through the S3 API, for a login by key. Its policies may allow any subset of these calls.

use http::Method;
use serde_json::{Value, json};

use super::{BUCKETS, Bucket};
use crate::api::{Id, Service};
use crate::context::Context;
use crate::error::{Result, if_allowed};
use crate::i18n::t;
use crate::pages::bucket_settings::common_policies;
use crate::pages::objects::folder_href;
use crate::resource::View;
use crate::s3::{self, Element, Target};
use crate::ui::{Done, Field, Form, Page, Pager};

const EVERYONE: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

/// The first 10,000 buckets with a prefix, or `None` if the key may not list them.
pub async fn list(cx: &Context, prefix: &str) -> Result<Option<Vec<Value>>> {
    let listing = if_allowed(s3::fetch(cx, Service::S3.get("").query("prefix", prefix)).await)?;
    let entry =
        |bucket: &Element| json!({ "name": bucket.get("Name"), "created": bucket.get("CreationDate") });
    Ok(listing.map(|mut listing| listing.child("Buckets").children.iter().map(entry).collect()))
}

pub async fn page(cx: &Context) -> Result<Page> {
    let listed = list(cx, cx.param("q")).await?;
    let mut page = Page::new(BUCKETS.title);
    page.search = listed.is_some().then_some(t("Search by name"));
    page.buttons = vec![BUCKETS.button("create", &[]), BUCKETS.button("open", &[])];
    let (empty, first_step) = match &listed {
        None => (t("This key may not list the buckets. Open one by its name."), page.buttons.last()),
        Some(_) if cx.param("q").is_empty() => (BUCKETS.empty, page.buttons.first()),
        Some(_) => (t("Nothing matches your search."), None),
    };

    let mut views = listed.into_iter().flatten().map(BUCKETS.view).collect::<Result<Vec<View>>>()?;
    let pager = Pager::cut_whole(cx, &mut views, |view| view.name.clone());
    let mut table = BUCKETS.table_of(cx, views).await;
    table.pager = pager;
    table.empty = empty;
    table.first_step = first_step.cloned();
    Ok(page.block(&table))
}

/// Reaches a bucket or folder that no listing shows.
pub async fn open(_: Context) -> Result<Form> {
    let fields =
        [Field::text("bucket", t("Bucket")).trimmed(), Field::text("folder", t("Folder")).optional()];
    Ok(Form::new(t("Open by name")).fields(fields).run(async |_, input| {
        let prefix = match input.text("folder").trim_matches('/') {
            "" => String::new(),
            folder => format!("{folder}/"),
        };
        Ok(Done { redirect: Some(folder_href(&input.id("bucket"), &prefix)), ..Done::default() })
    }))
}

pub async fn get(cx: &Context, id: &Id) -> Result<Bucket> {
    let target = Target::bucket(cx, id);
    let read = |resource: &'static str| s3::fetch(cx, target.call(Method::GET).flag(resource));
    let (versioning, acl) = tokio::join!(read("versioning"), read("acl"));
    let is_public = |mut acl: Element| {
        acl.child("AccessControlList").children.iter().any(|grant| grant.get("Grantee/URI") == EVERYONE)
    };
    let versioning = if_allowed(versioning)?;
    let status = versioning.as_ref().map(|document| document.get("Status"));
    Ok(Bucket {
        read_acl: String::new(),
        public: if_allowed(acl)?.map(is_public),
        versioned: status.map(|status| status == "Enabled"),
        has_versions: status.is_some_and(|status| !status.is_empty()),
    })
}

/// S3's public ACL would also publish the listing, so a policy is used to make a bucket public.
pub async fn access(cx: Context, bucket: &Bucket) -> Result<Form> {
    if !bucket.is_public() {
        return common_policies(cx).await;
    }
    let call = Target::bucket(&cx, &cx.id()).call(Method::PUT).flag("acl").header("x-amz-acl", "private");
    Ok(Form::edit(t("Change access"), cx.param("id"))
        .warning(t("The bucket's ACL is public. This removes every grant from it. The bucket policy does not change."))
        .command("aws s3api put-bucket-acl --bucket {id} --acl private")
        .call(call.header("content-length", "0")))
}

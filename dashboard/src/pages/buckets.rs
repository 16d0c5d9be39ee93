//! Buckets, which the Swift API calls containers.

pub mod by_key;

use by_key::open;
use http::{Method, StatusCode};
use serde::Deserialize;

use super::access::connect_application;
use super::batch_forms::{confirmation_field, delete_contents, start_emptying};
use crate::api::{Call, Id, Named, Service, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::t;
use crate::resource::{Kind, View, action, list_page_of, view};
use crate::s3::{Target, with_body};
use crate::ui::{Cell, Done, Field, Form, Page, Reveal, bytes, count, scoped};

const READ_ACL: &str = "x-container-read";
const ANYONE: &str = ".r:*";
const VERSIONING: &str = "x-versions-enabled";

pub static BUCKETS: Kind = Kind {
    slug: "buckets",
    title: t("Buckets"),
    icon: "bucket",
    empty: t("Buckets hold your files. Create one, then drop files into it or use any S3 or Swift client."),
    service: Service::Swift,
    search: Some("prefix"),
    filters: &[("format", "json")],
    view: view::<Listed>,
    create: &[action!(create, t("Create bucket"))],
    actions: &[
        action!(access, t("Change access")),
        action!(versioning, t("Versioning")),
        action!(delete_contents, t("Empty")),
        action!(delete, t("Delete")),
    ],
    nested: &[action!(connect_application, t("Connect an application")), action!(open, t("Open by name"))],
    ..Kind::BASE
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listed {
    name: String,
    count: u64,
    bytes: u64,
    last_modified: Option<String>,
    /// S3 lists this in place of the totals.
    created: Option<String>,
}

impl From<Listed> for View {
    fn from(bucket: Listed) -> View {
        let view = View::new(Named { id: Id(bucket.name.clone()), name: bucket.name });
        if bucket.created.is_some() {
            return view.column(t("Created"), Cell::time(bucket.created));
        }
        view.column(t("Objects"), count(bucket.count))
            .column(t("Size"), bytes(bucket.bytes))
            .column(t("Modified"), Cell::time(bucket.last_modified))
    }
}

/// The bucket that the request is about. A name with a slash would address an object.
pub fn id(cx: &Context) -> Result<Id> {
    Some(cx.id()).filter(|id| !id.0.is_empty() && !id.0.contains('/')).ok_or_else(Error::not_found)
}

pub async fn page(cx: Context) -> Result<Page> {
    if cx.key().is_some() { by_key::page(&cx).await } else { list_page_of(&BUCKETS, cx).await }
}

/// A request for the bucket itself, in the API that the login uses.
fn call(cx: &Context, method: Method, id: &Id) -> Call {
    let service = if cx.key().is_some() { Service::S3 } else { Service::Swift };
    service.call(method, format!("/{id}")).header("content-length", "0")
}

/// A bucket's settings. `None` means that the key may not read one.
pub struct Bucket {
    /// Swift's ACL.
    read_acl: String,
    /// By its ACL.
    pub public: Option<bool>,
    pub versioned: Option<bool>,
    has_versions: bool,
}

impl Bucket {
    pub async fn get(cx: &Context, id: &Id) -> Result<Bucket> {
        let missing = |error: Error| {
            error.explain(StatusCode::NOT_FOUND, t("The bucket {} does not exist.").with(&id.0))
        };
        if cx.key().is_some() {
            return Box::pin(by_key::get(cx, id)).await.map_err(missing);
        }
        let response = cx.send(Service::Swift.head(format!("/{id}"))).await.map_err(missing)?;
        let headers = response.headers();
        let read_acl = header(headers, READ_ACL);
        Ok(Bucket {
            read_acl: read_acl.to_owned(),
            public: Some(read_acl.split(',').any(|entry| entry.trim() == ANYONE)),
            versioned: Some(header(headers, VERSIONING).eq_ignore_ascii_case("true")),
            has_versions: headers.contains_key(VERSIONING),
        })
    }

    pub fn is_public(&self) -> bool {
        self.public == Some(true)
    }

    pub fn is_versioned(&self) -> bool {
        self.versioned == Some(true)
    }

    /// Whether versioning is on or has been.
    pub fn has_versions(&self) -> bool {
        self.has_versions
    }
}

/// The container in which the `swift` client stores the parts of a bucket's large objects.
fn segments_of(bucket: &Id) -> Id {
    Id(format!("{}_segments", bucket.0))
}

/// S3's rules for bucket names. Swift allows more, but many S3 clients refuse such a name.
fn is_s3_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain =
            label.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
        is_plain && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
    };
    (3..=63).contains(&name.len())
        && name.split('.').all(is_label)
        && name.parse::<std::net::Ipv4Addr>().is_err()
}

async fn create(_: Context) -> Result<Form> {
    const RULE: crate::i18n::Text = t("Use 3 to 63 lowercase letters, digits, hyphens or dots.");
    let form = Form::new(t("Create bucket"))
        .field(Field::name().trimmed().hint(RULE))
        .command("aws s3 mb s3://{name}");
    Ok(form.run(async |cx, input| {
        let id = input.id("name");
        if !is_s3_name(&id.0) {
            return Err(Error::invalid(RULE));
        }
        if cx.send(call(&cx, Method::PUT, &id)).await?.status() == StatusCode::ACCEPTED {
            return Err(Error::new(StatusCode::CONFLICT, t("The bucket {} already exists.").with(&id.0)));
        }
        Ok(Done { redirect: Some(BUCKETS.href(&id)), ..Done::default() })
    }))
}

/// Adds or removes anonymous access. Grants to users and projects stay.
fn with_public(acl: &str, is_public: bool) -> String {
    let is_grant = |entry: &&str| !entry.is_empty() && !entry.starts_with(".r");
    let grants = acl.split(',').map(str::trim).filter(is_grant);
    grants.chain(is_public.then_some(ANYONE)).collect::<Vec<_>>().join(",")
}

async fn access(cx: Context) -> Result<Form> {
    let id = id(&cx)?;
    let bucket = Bucket::get(&cx, &id).await?;
    if cx.key().is_some() {
        return by_key::access(cx, &bucket).await;
    }
    let public = Field::check("public", t("Anyone with a link can read the objects"), bucket.is_public());
    let form = Form::edit(t("Change access"), &id.0)
        .field(public.hint(t("Each object's page shows its public link.")))
        .command("aws s3api put-bucket-acl --bucket {id} --acl {public?public-read:private}");
    let by_policy = super::bucket_settings::Exposure::of(&cx, &id).await.by_policy;
    let note = t("The bucket policy keeps this bucket public. Change it on the Settings tab.");
    let form = if by_policy { form.warning(note) } else { form };
    Ok(form.run(async move |cx, input| {
        // Reading a large object also needs access to its parts.
        let segments = segments_of(&id);
        let parts = optional(Bucket::get(&cx, &segments).await)?.map(|bucket| (segments, bucket));
        for (id, bucket) in parts.into_iter().chain([(id, bucket)]) {
            let acl = with_public(&bucket.read_acl, input.is_checked("public"));
            cx.send(Service::Swift.post(format!("/{id}")).header(READ_ACL, acl)).await?;
        }
        if by_policy && !input.is_checked("public") {
            return Ok(Reveal { title: t("Public"), note, values: Vec::new() }.into());
        }
        Ok(Done::default())
    }))
}

async fn versioning(cx: Context) -> Result<Form> {
    let id = id(&cx)?;
    let is_versioned = Bucket::get(&cx, &id).await?.is_versioned();
    let enabled = Field::check("enabled", t("Keep every version of each object"), is_versioned);
    Ok(Form::edit(t("Versioning"), &id.0)
        .field(enabled.hint(t("Turning it off keeps the existing versions.")))
        .command("aws s3api put-bucket-versioning --bucket {id} --versioning-configuration Status={enabled?Enabled:Suspended}")
        .request(move |input| set_versioning(&cx, &id, input.is_checked("enabled"))))
}

fn set_versioning(cx: &Context, id: &Id, is_enabled: bool) -> Call {
    if cx.key().is_none() {
        return Service::Swift.post(format!("/{id}")).header(VERSIONING, is_enabled.to_string());
    }
    let status = if is_enabled { "Enabled" } else { "Suspended" };
    let document = format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    with_body(Target::bucket(cx, id).call(Method::PUT).flag("versioning"), document)
}

async fn delete(cx: Context) -> Result<Form> {
    let id = id(&cx)?;
    let contents = Field::check("contents", t("Also delete all of its objects and versions"), false);
    let form = Form::delete(&id.0).fields([contents, confirmation_field().shown_if("contents", "true")]);
    Ok(form.command("!contents aws s3 rb s3://{id}").run(async move |cx, input| {
        if input.is_checked("contents") {
            let mut done = start_emptying(cx, input).await?;
            done.job
                .iter_mut()
                .for_each(|job| job.then = Some(scoped(&BUCKETS.button("delete", &[("id", &id.0)]).url)));
            return Ok(done);
        }
        let not_empty = t("The bucket is not empty. Tick the box to delete its objects and versions too.");
        let deleted = cx.send(call(&cx, Method::DELETE, &id)).await;
        deleted.map_err(|error| error.explain(StatusCode::CONFLICT, not_empty))?;
        // This succeeds only for an empty container of parts. Any other stays in the list of buckets.
        let segments = format!("/{}", segments_of(&id));
        // A request for a missing container would be a failure in the audit trail.
        if cx.send(Service::Swift.head(&segments)).await.is_ok() {
            let _ = cx.send(Service::Swift.delete(segments)).await;
        }
        Ok(Done::default())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_public_access_keeps_other_grants() {
        assert_eq!(with_public("lab:ada, .r:*,.rlistings", false), "lab:ada");
        assert_eq!(with_public("lab:ada", true), "lab:ada,.r:*");
        assert_eq!(with_public("", false), "");
    }

    #[test]
    fn bucket_names_follow_s3s_rules() {
        assert!(["abc", "my-logs.2026"].into_iter().all(is_s3_name));
        assert!(!["ab", "Abc", "a/bc", "a..b", "-ab", "a_b", "192.0.2.1"].into_iter().any(is_s3_name));
    }
}

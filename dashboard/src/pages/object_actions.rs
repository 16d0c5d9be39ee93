//! Forms that act on objects and folders.

use futures_util::{StreamExt, TryStreamExt, stream};
use hmac::{Hmac, KeyInit, Mac};
use http::Method;
use percent_encoding::percent_decode_str;
use sha2::Sha256;
use time::OffsetDateTime;

use super::batch::{Operation, remove_marker};
use super::batch_forms::{
    self, checked_path, copy_to, delete_items, delete_versions, move_to, rename, undelete,
};
use super::buckets::{self, Bucket};
use super::object_listing::Item;
use super::object_protection::{legal_hold, retention};
use super::object_restore::restore;
use super::objects::{Object, folder_href};
use super::rewind::rewind;
use crate::api::{Id, Service, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::t;
use crate::resource::{Kind, action};
use crate::session::random_secret;
use crate::ui::{Choice, Code, Done, Field, Form, Reveal};

const SIGNING_KEY: &str = "x-account-meta-temp-url-key";
const LISTING_BATCH: usize = 1000;
const CONCURRENT_DELETES: usize = 16;

/// Objects have pages of their own. This kind only holds their forms.
pub static OBJECTS: Kind = Kind {
    slug: "objects",
    actions: &[
        action!(create_folder, t("Create folder")),
        action!(share, t("Share link")),
        action!(restore, t("Restore")),
        action!(retention, t("Retention")),
        action!(legal_hold, t("Legal hold")),
        action!(delete, t("Delete")),
        action!(delete_folder, t("Delete")),
        action!(delete_marker, t("Delete")),
        action!(delete_items, t("Delete")),
        action!(delete_versions, t("Delete")),
        action!(undelete, t("Restore deleted objects")),
        action!(rewind, t("Rewind")),
        action!(rename, t("Rename")),
        action!(copy_to, t("Copy")),
        action!(move_to, t("Move")),
    ],
    ..Kind::BASE
};

async fn create_folder(cx: Context) -> Result<Form> {
    let (bucket, prefix) = (buckets::id(&cx)?, cx.param("prefix").to_owned());
    let form = Form::new(t("Create folder")).field(Field::name().trimmed()).bind("prefix", &prefix);
    Ok(form.command("aws s3api put-object --bucket {id} --key {prefix}{name}/").run(
        async move |cx, input| {
            let key = format!("{prefix}{}/", checked_path(input.text("name"))?);
            let call = Object { bucket, key, version: String::new() }.call(&cx, Method::PUT);
            cx.send(call.header("content-type", "application/directory").header("content-length", "0"))
                .await?;
            Ok(Done::default())
        },
    ))
}

async fn share(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    let lifetimes = [("3600", t("1 hour")), ("86400", t("1 day")), ("604800", t("7 days"))];
    let lifetimes = lifetimes.map(|(seconds, label)| Choice::new(seconds, label));
    let form = Form::about(t("Share link"), &object.key)
        .note(t("Anyone with the link can download this object until the link expires."))
        .field(Field::select("seconds", t("Expires in"), lifetimes).value("86400"))
        .command("aws s3 presign s3://{id}/{key} --expires-in {seconds}")
        .bind("key", &object.key);
    Ok(form.run(async move |cx, input| {
        let link = share_link(&cx, &object, input.text("seconds")).await?;
        let note = t("Anyone with the link can download this object until the link expires.");
        Ok(Reveal { title: t("Share link"), note, values: vec![Code::new(t("Link"), link)] }.into())
    }))
}

/// A presigned URL for a login by key, and a Swift temporary URL otherwise.
async fn share_link(cx: &Context, object: &Object, seconds: &str) -> Result<String> {
    if let Some(key) = cx.key() {
        let url = format!("{}{}", cx.public_url(Service::S3), object.path());
        return key.pair.signer(&cx.app.upstream.s3_region, "s3")?.presign(&url, seconds);
    }
    let expires = OffsetDateTime::now_utc().unix_timestamp() + seconds.parse().unwrap_or(0);
    let url = format!("{}{}", cx.public_url(Service::Swift), object.path());
    let path = percent_decode_str(&url[url.find("/v1/").unwrap_or(0)..]).decode_utf8_lossy();
    let mut mac =
        Hmac::<Sha256>::new_from_slice(signing_key(cx).await?.as_bytes()).map_err(Error::unexpected)?;
    mac.update(format!("GET\n{expires}\n{path}").as_bytes());
    Ok(format!("{url}?temp_url_sig={}&temp_url_expires={expires}", hex::encode(mac.finalize().into_bytes())))
}

/// The account's key for temporary URLs, created on first use. A bucket's key would not cover a large object's parts.
async fn signing_key(cx: &Context) -> Result<String> {
    let stored = async || {
        Ok::<_, Error>(header(cx.send(Service::Swift.head("")).await?.headers(), SIGNING_KEY).to_owned())
    };
    let mut key = stored().await?;
    if key.is_empty() {
        cx.send(Service::Swift.post("").header(SIGNING_KEY, random_secret().expose())).await?;
        // A concurrent request may have stored another key.
        key = stored().await?;
    }
    Ok(key)
}

async fn delete(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    let mut form = Form::delete(&object.key).bind("key", &object.key).bind("version", &object.version);
    if object.version.is_empty() {
        let bucket = Bucket::get(&cx, &object.bucket).await?;
        form = form.fields(batch_forms::versions_field(&bucket));
        if bucket.is_versioned() {
            form = form.warning(t("You can restore the object if its versions are kept."));
        }
    }
    if cx.param("then") == "folder" {
        form = form.then(folder_href(&object.bucket, object.folder()));
    }
    let form = warn_of_parts(form, &object.bucket)
        .command("!versions aws s3api delete-object --bucket {id} --key {key} --version-id {version}");
    Ok(form.run(async move |cx, input| match input.is_checked("versions") {
        true => batch_forms::start(&cx, Operation::DeleteVersions, Some(Item::new(&object.key, false))),
        false => remove(&cx, object).await.map(|()| Done::default()),
    }))
}

async fn delete_marker(cx: Context) -> Result<Form> {
    if !cx.has(Service::S3) {
        return delete(cx).await;
    }
    let object = Object::of(&cx)?;
    Ok(Form::about(t("Delete"), &object.key)
        .note(t(
            "This deletes only the marker. If it is the newest version, the one before it becomes current.",
        ))
        .command("aws s3api delete-object --bucket {id} --key {key} --version-id {version}")
        .bind("key", &object.key)
        .bind("version", &object.version)
        .run(async move |cx, _| remove_marker(&cx, &object.target(&cx)).await.map(|()| Done::default())))
}

pub fn warn_of_parts(form: Form, bucket: &Id) -> Form {
    match bucket.0.ends_with("_segments") {
        true => form.warning(t(
            "This bucket holds the parts of large objects. An object is lost if one of its parts is deleted.",
        )),
        false => form,
    }
}

async fn remove(cx: &Context, object: Object) -> Result<()> {
    optional(cx.send(object.call(cx, Method::DELETE)).await).map(drop)
}

/// A released route that deletes a folder within one request. The pages use `delete_items`.
async fn delete_folder(cx: Context) -> Result<Form> {
    let folder = Object::of(&cx)?;
    if !folder.key.ends_with('/') {
        return Err(Error::not_found());
    }
    let form = warn_of_parts(Form::delete(&folder.key), &folder.bucket)
        .warning(t("This deletes the folder and every object in it."))
        .command("aws s3 rm --recursive s3://{id}/{key}")
        .bind("key", &folder.key);
    Ok(form.run(async move |cx, _| {
        let mut marker = String::new();
        loop {
            let objects = Item::new(&folder.key, true)
                .entries(&cx, &folder.bucket, false, (&marker, LISTING_BATCH))
                .await?;
            let Some(last) = objects.last() else { return Ok(Done::default()) };
            marker.clone_from(&last.name);
            let deletes: Vec<_> =
                objects.into_iter().map(|entry| remove(&cx, entry.object(&folder.bucket))).collect();
            stream::iter(deletes).buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await?;
        }
    }))
}

//! Forms that start work on a folder, a bucket or the selected objects.

use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::batch::{Destination, Job, Operation};
use super::buckets::{self, BUCKETS, Bucket};
use super::object_actions::warn_of_parts;
use super::object_listing::Item;
use super::objects::parent;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::ui::{Choice, Done, Field, Form, Input, scoped};

/// The form's one item, or `None` for the selection.
fn item(cx: &Context) -> Result<Option<Item>> {
    let given = Some(cx.param("item").to_owned()).filter(|it| !it.is_empty());
    given.map(Item::try_from).transpose().map_err(|_| Error::not_found())
}

/// `command` is shown only for one item.
fn about(cx: &Context, title: Text, command: &'static str) -> Result<Form> {
    let Some(item) = item(cx)? else {
        return Ok(Form::about(title, &t("{} selected").with(cx.param("count"))));
    };
    let key = item.key();
    Ok(Form::about(title, if key.is_empty() { cx.param("id") } else { key })
        .command(command)
        .bind("key", key)
        .bind("parent", parent(key))
        .bind("last", &key[parent(key).len()..])
        .bind("slash", if item.is_folder() { "/" } else { "" }))
}

pub fn start(cx: &Context, operation: Operation, item: Option<Item>) -> Result<Done> {
    let bucket = buckets::id(cx)?;
    if let (Operation::Copy(destination) | Operation::Move(destination), Some(item)) = (&operation, &item) {
        destination.check(&bucket, item)?;
    }
    let url = scoped(&format!("/buckets/{bucket}/batch"));
    Ok(Done { job: Some(Job { url, operation, item, then: None }), ..Done::default() })
}

/// A path that the user has typed, without slashes at its ends.
pub fn checked_path(text: &str) -> Result<&str> {
    let path = text.trim_matches('/');
    if path.split('/').any(|name| matches!(name.trim(), "" | "." | "..")) {
        return Err(Error::invalid(t("A name cannot be blank, . or .. between slashes.")));
    }
    Ok(path)
}

fn replace_field() -> Field {
    Field::check("replace", t("Replace objects that have the same name"), false)
}

pub async fn rename(cx: Context) -> Result<Form> {
    let (bucket, item) = (buckets::id(&cx)?, item(&cx)?.ok_or_else(Error::not_found)?);
    let from = item.key().to_owned();
    let command = "aws s3 mv s3://{id}/{key} s3://{id}/{parent}{name}{slash} {slash?--recursive:} {replace?:--no-overwrite}";
    let form = about(&cx, t("Rename"), command)?
        .note(t("Earlier versions, ACLs and retention stay with the old name."));
    let name = Field::name().value(from[parent(&from).len()..].trim_end_matches('/'));
    Ok(warn_of_parts(form, &bucket).fields([name, replace_field()]).run(async move |cx, input| {
        if !item.is_folder() && input.text("name").ends_with('/') {
            return Err(Error::invalid(t(
                "An object's name cannot end with a slash. Use Move to put it into a folder.",
            )));
        }
        let slash = if item.is_folder() { "/" } else { "" };
        let to = format!("{}{}{slash}", parent(&from), checked_path(input.text("name"))?);
        let destination = Destination { bucket, from, to, may_replace: input.is_checked("replace") };
        start(&cx, Operation::Move(destination), Some(item))
    }))
}

pub async fn copy_to(cx: Context) -> Result<Form> {
    let command = "aws s3 cp s3://{id}/{key} s3://{bucket}/{folder/}{last} {slash?--recursive:} {replace?:--no-overwrite}";
    transfer(&cx, about(&cx, t("Copy"), command)?, Operation::Copy).await
}

pub async fn move_to(cx: Context) -> Result<Form> {
    let command = "aws s3 mv s3://{id}/{key} s3://{bucket}/{folder/}{last} {slash?--recursive:} {replace?:--no-overwrite}";
    let form = about(&cx, t("Move"), command)?
        .note(t("Earlier versions, ACLs and retention stay with the old name."));
    transfer(&cx, warn_of_parts(form, &cx.id()), Operation::Move).await
}

async fn transfer(cx: &Context, form: Form, operation: fn(Destination) -> Operation) -> Result<Form> {
    let (item, listed) = (item(cx)?, BUCKETS.all::<serde_json::Value>(cx, &[]).await?);
    let from = item.as_ref().map_or(cx.param("prefix"), |item| parent(item.key())).to_owned();
    let others = listed.iter().filter_map(|it| it["name"].as_str()).filter(|name| *name != cx.param("id"));
    let buckets = [cx.param("id")].into_iter().chain(others).map(|name| Choice::new(name, name));
    let folder = Field::text("folder", t("Destination folder")).optional().value(&from);
    let folder = folder.hint(t("Such as photos/2026. Empty means the top of the bucket."));
    let form =
        form.fields([Field::select("bucket", t("Destination bucket"), buckets), folder, replace_field()]);
    Ok(form.run(async move |cx, input| {
        let to = match input.text("folder") {
            "" | "/" => String::new(),
            folder => format!("{}/", checked_path(folder)?),
        };
        let (bucket, may_replace) = (input.id("bucket"), input.is_checked("replace"));
        if bucket == cx.id() && to == from {
            return Err(Error::invalid(t("Choose another bucket or folder.")));
        }
        start(&cx, operation(Destination { bucket, from, to, may_replace }), item)
    }))
}

pub fn versions_field(bucket: &Bucket) -> Option<Field> {
    bucket.has_versions().then(|| Field::check("versions", t("Also delete all versions, permanently"), false))
}

pub async fn delete_items(cx: Context) -> Result<Form> {
    let bucket = Bucket::get(&cx, &buckets::id(&cx)?).await?;
    let warning = match bucket.is_versioned() {
        true => t(
            "Folders are deleted with every object in them. You can restore objects whose versions are kept.",
        ),
        false => t("Folders are deleted with every object in them. This cannot be undone."),
    };
    let form =
        about(&cx, t("Delete"), "!versions aws s3 rm s3://{id}/{key} {slash?--recursive:}")?.warning(warning);
    Ok(warn_of_parts(form, &cx.id()).fields(versions_field(&bucket)).run(async |cx, input| {
        let operation =
            if input.is_checked("versions") { Operation::DeleteVersions } else { Operation::Delete };
        start(&cx, operation, item(&cx)?)
    }))
}

pub async fn delete_versions(cx: Context) -> Result<Form> {
    let warning =
        t("This deletes every object in the folder, with all of its versions. This cannot be undone.");
    let form = about(&cx, t("Delete"), "")?.warning(warning);
    Ok(form.run(async |cx, _| start(&cx, Operation::DeleteVersions, item(&cx)?)))
}

pub async fn undelete(cx: Context) -> Result<Form> {
    let periods = [
        ("any", t("At any time")),
        ("1", t("In the last hour")),
        ("24", t("In the last day")),
        ("168", t("In the last 7 days")),
    ];
    let form = about(&cx, t("Restore deleted objects"), "")?
        .note(t("Each deleted object gets its newest version back. Other objects do not change."))
        .field(Field::select("hours", t("Deleted"), periods.map(|(hours, label)| Choice::new(hours, label))));
    Ok(form.run(async |cx, input| {
        let since = input
            .text("hours")
            .parse()
            .map_or(OffsetDateTime::UNIX_EPOCH, |hours| OffsetDateTime::now_utc() - Duration::hours(hours));
        start(
            &cx,
            Operation::Undelete { since: since.format(&Rfc3339).map_err(Error::unexpected)? },
            item(&cx)?,
        )
    }))
}

pub fn confirmation_field() -> Field {
    Field::text("confirmation", t("Type the bucket's name to confirm"))
}

/// Starts to delete all objects and versions, if the user has typed the bucket's name.
pub async fn start_emptying(cx: Context, input: Input) -> Result<Done> {
    let id = buckets::id(&cx)?;
    if input.text("confirmation").trim() != id.0.trim() {
        return Err(Error::invalid(t("The name does not match {}.").with(&id.0)));
    }
    let has_versions = Bucket::get(&cx, &id).await?.has_versions();
    start(
        &cx,
        if has_versions { Operation::DeleteVersions } else { Operation::Delete },
        Some(Item::new("", true)),
    )
}

pub async fn delete_contents(cx: Context) -> Result<Form> {
    let form = Form::about(t("Empty"), cx.param("id"))
        .warning(t("This deletes all objects and versions in the bucket. This cannot be undone."));
    Ok(warn_of_parts(form, &cx.id()).field(confirmation_field()).run(start_emptying))
}

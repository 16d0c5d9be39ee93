//! Restores a version by copying it onto its own key, so that the current version is always the newest.

use http::Method;

use super::buckets::Bucket;
use super::object_copy;
use super::objects::Object;
use crate::api::{Service, encode};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::ui::{Done, Form};

pub async fn restore(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    if object.version.is_empty() {
        return Err(Error::not_found());
    }
    let form = Form::about(t("Restore"), &object.key);
    let form = match Bucket::get(&cx, &object.bucket).await?.versioned {
        None => form,
        Some(true) => form.note(t("A copy of this version becomes the current one. The other versions are kept.")),
        Some(false) => form.warning(t(
            "Versioning is off. A copy of this version replaces any version that was written while it was off.",
        )),
    };
    Ok(form
        .command(
            "aws s3api copy-object --bucket {id} --key {key} --copy-source {id}/{key}?versionId={version}",
        )
        .bind("key", &object.key)
        .bind("version", &object.version)
        .run(async move |cx, _| copy(&cx, &object).await.map(|()| Done::default())))
}

async fn copy(cx: &Context, object: &Object) -> Result<()> {
    if !cx.has(Service::S3) {
        let method = Method::from_bytes(b"COPY").map_err(Error::unexpected)?;
        let call = object
            .call(cx, method)
            .header("destination", format!("{}/{}", object.bucket, encode(&object.key)));
        return cx.send(call).await.map(drop);
    }
    let source = object.target(cx);
    let current = source.clone().object(&object.key, "");
    object_copy::copy(cx, &source, &current, object_copy::Replace::Anything).await.map(drop)
}

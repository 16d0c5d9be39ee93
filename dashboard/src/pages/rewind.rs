//! Returns a bucket or folder to an earlier time. The proxy does the work, and `assets/rewind.js` requests its steps.

use axum::Json;
use serde::Deserialize;
use serde_json::{Value, json};
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::buckets::{self, Bucket};
use super::object_listing::Item;
use crate::api::{Service, url};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::ui::{Done, Field, Form, scoped};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    dry_run: bool,
    marker: Option<String>,
    started: Option<u64>,
}

pub async fn rewind(cx: Context) -> Result<Form> {
    let bucket = buckets::id(&cx)?;
    let folder = Item::try_from(cx.param("item").to_owned()).map_err(|_| Error::not_found())?;
    let now = OffsetDateTime::now_utc();
    let suggested =
        (now - Duration::HOUR).truncate_to_minute().format(&Rfc3339).map_err(Error::unexpected)?;
    let form = Form::about(t("Rewind"), &format!("{}/{}", bucket.0, folder.key()))
        .note(t("Objects return to how they were at this time, and every version is kept. You confirm after a dry run."))
        .field(Field::time("to", t("Time")).value(suggested).hint(t("In your browser's time zone")))
        .command("kodiak bucket rewind {id}/{key} --to {to}")
        .bind("key", folder.key());
    Ok(form.run(async move |_, input| {
        let to = input.text("to");
        if !OffsetDateTime::parse(to, &Rfc3339).is_ok_and(|to| to <= now) {
            return Err(Error::invalid(t("Enter a time in the past.")));
        }
        let steps = url(&format!("/buckets/{bucket}/rewind-step"), &[("prefix", folder.key()), ("to", to)]);
        Ok(Done { rewind: Some(scoped(&steps)), ..Done::default() })
    }))
}

pub async fn step(cx: Context, Json(Step { dry_run, marker, started }): Json<Step>) -> Result<Json<Value>> {
    let bucket = buckets::id(&cx)?;
    // S3 could resolve the name of a missing bucket to another account's.
    Bucket::get(&cx, &bucket).await?;
    let step = json!({
        "bucket": bucket, "prefix": cx.param("prefix"), "to": cx.param("to"),
        "dry_run": dry_run, "marker": marker, "started": started,
    });
    cx.fetch(Service::S3.post("").flag("kodiak-rewind").text(step.to_string()), "").await.map(Json)
}

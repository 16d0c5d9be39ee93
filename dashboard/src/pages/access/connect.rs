//! "Connect an application": creates a key for one bucket, and shows the settings to paste.

use serde::Deserialize;
use serde_json::json;
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::limited_keys::ROUTE;
use super::{parent_key, s3_keys};
use crate::api::Service::S3;
use crate::api::{self, Id};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::{Text, t};
use crate::pages::buckets;
use crate::ui::{Choice, Code, Field, Form, Input, Reveal, quote};

/// In days.
const LIFETIMES: [(&str, Text); 5] = [
    ("7", t("7 days")),
    ("30", t("30 days")),
    ("90", t("90 days")),
    ("365", t("1 year")),
    ("never", t("Never")),
];

#[derive(Deserialize)]
struct NewKey {
    access_key: String,
    secret_key: String,
}

pub async fn connect_application(cx: Context) -> Result<Form> {
    let bucket = buckets::id(&cx)?;
    let permissions = [Choice::new("write", t("Read and write")), Choice::new("read", t("Read only"))];
    let start =
        format!("kodiak key create --endpoint {} --bucket={}", quote(cx.public_url(S3)), quote(&bucket.0));
    let note = match cx.key() {
        Some(_) => {
            t("This creates an S3 key that reaches only this bucket. It ends if your own key is removed.")
        }
        None => t(
            "This creates an S3 key that reaches only this bucket. It works while you have a role in the project.",
        ),
    };
    let form = Form::about(t("Connect an application"), &bucket.0)
        .note(note)
        .fields([
            Field::name().trimmed().hint(t("For example, the application that will use the key.")),
            Field::select("permissions", t("Permissions"), permissions).value("write"),
            Field::select("days", t("Expires in"), LIFETIMES.map(|(days, label)| Choice::new(days, label)))
                .value(90),
            Field::text("prefix", t("Prefix"))
                .optional()
                .advanced()
                .hint(t("Limits the key to a folder, such as logs/")),
        ])
        .done(t("Created a key for {}"))
        .computed_command(move |input| start + &options(input));
    Ok(form.run(async move |cx, input| {
        let expiry =
            days(&input).map(|days| OffsetDateTime::now_utc().truncate_to_second() + Duration::days(days));
        let mut request = json!({
            "bucket": bucket,
            "description": input.text("name"),
            "prefix": input.text("prefix"),
            "read_only": is_read_only(&input),
        });
        if let Some(expiry) = expiry {
            request["expires"] = expiry.format(&Rfc3339).map_err(Error::unexpected)?.into();
        }
        let parent = parent_key::find_or_create(&cx).await?;
        let response =
            cx.send_signed(S3.post("").flag(ROUTE).text(request.to_string()), &parent, "s3").await?;
        let key = api::body(response, "").await?;
        Ok(settings(&cx, &bucket, key).into())
    }))
}

fn days(input: &Input) -> Option<i64> {
    input.text("days").parse().ok()
}

fn is_read_only(input: &Input) -> bool {
    input.text("permissions") == "read"
}

fn options(input: &Input) -> String {
    let text = |name| {
        Some(input.text(name)).filter(|it| !it.is_empty()).map(|it| format!(" --{name}={}", quote(it)))
    };
    let options = [
        text("name"),
        text("prefix"),
        days(input).map(|days| format!(" --expires={days}d")),
        is_read_only(input).then(|| " --read-only".to_owned()),
    ];
    options.into_iter().flatten().collect()
}

fn settings(cx: &Context, bucket: &Id, NewKey { access_key, secret_key }: NewKey) -> Reveal {
    let (endpoint, region) = (cx.public_url(S3), &cx.app.upstream.s3_region);
    let shell = s3_keys::shell(cx, &access_key, &secret_key);
    let rclone = format!(
        "[kodiak]\ntype = s3\nprovider = Other\nendpoint = {endpoint}\nregion = {region}\n\
         access_key_id = {access_key}\nsecret_access_key = {secret_key}\n"
    );
    Reveal {
        title: t("Connect an application"),
        note: t(
            "Copy the secret now. It is not shown again. If the application asks, choose path-style addressing.",
        ),
        values: vec![
            Code::new(t("Access key"), access_key),
            Code::new(t("Secret key"), secret_key),
            Code::new(t("S3 endpoint"), endpoint),
            Code::new(t("Region"), region),
            Code::new(t("Bucket"), &bucket.0),
            Code::new(t("Shell"), shell),
            Code::new("rclone.conf", rclone),
        ],
    }
}

//! "Check access": asks the object store why a request would be allowed or denied.

use serde::Deserialize;
use serde_json::json;

use crate::api::Service::S3;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::ui::{Code, Field, Form, Reveal};

#[derive(Deserialize)]
struct Explanation {
    caller: String,
    allowed: bool,
    reason: String,
}

pub async fn check_access(cx: Context) -> Result<Form> {
    let form = Form::new(t("Check access"))
        .fields([
            Field::text("caller", t("Caller")).trimmed().value(cx.param("caller"))
                .hint(t("An access key, user/NAME, role/NAME or anonymous")),
            Field::text("action", t("Action")).trimmed().value("s3:GetObject")
                .hint(t("For example, s3:PutObject, s3:DeleteObject or s3:ListBucket")),
            Field::text("bucket", t("Bucket")).trimmed().optional(),
            Field::text("key", t("Object or prefix")).optional(),
            Field::text("source_ip", t("Client address")).trimmed().optional().advanced(),
            Field::password("session_token", t("Session token")).trimmed().optional().advanced(),
        ])
        .command("kodiak key explain --endpoint {endpoint} --source-ip {source_ip} {caller} {action} {bucket}{key?/:}{key}")
        .bind("endpoint", cx.public_url(S3));
    Ok(form.run(async |cx, input| {
        let call = S3.post("").flag("kodiak-explain").json(json!(input.0));
        let Explanation { caller, allowed, reason } = cx.fetch(call, "").await?;
        let slash = if input.text("key").is_empty() { "" } else { "/" };
        let request =
            format!("{} {}{slash}{}", input.text("action"), input.text("bucket"), input.text("key"));
        let result = Reveal {
            title: if allowed { t("Access allowed") } else { t("Access denied") },
            note: t("The request was not performed. Object lock and quotas are not checked."),
            values: vec![
                Code::new(t("Reason"), reason),
                Code::new(t("Caller"), caller),
                Code::new(t("Request"), request),
            ],
        };
        Ok(result.into())
    }))
}

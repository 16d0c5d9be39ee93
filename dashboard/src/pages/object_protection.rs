//! An object's encryption, retention, legal hold and expiry, which only the S3 API reports.

use http::{HeaderMap, Method, StatusCode};
use percent_encoding::percent_decode_str;
use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

use super::object_actions::OBJECTS;
use super::objects::Object;
use crate::api::header;
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::s3::{Element, Setting, Target};
use crate::ui::{Cell, Choice, Facts, Field, Form, Input};

pub const ALGORITHMS: [(&str, Text); 2] = [("AES256", t("SSE-S3")), ("aws:kms", t("SSE-KMS"))];
pub const MODES: [(&str, Text); 2] = [("GOVERNANCE", t("Governance")), ("COMPLIANCE", t("Compliance"))];

pub static LOCK: Setting = Setting {
    resource: "object-lock",
    root: "ObjectLockConfiguration",
    operation: "object-lock-configuration",
    option: "--object-lock-configuration",
    is_deletable: false,
};
static RETENTION: Setting = Setting {
    resource: "retention",
    root: "Retention",
    operation: "object-retention",
    option: "--retention",
    is_deletable: false,
};
static LEGAL_HOLD: Setting = Setting {
    resource: "legal-hold",
    root: "LegalHold",
    operation: "object-legal-hold",
    option: "--legal-hold",
    is_deletable: false,
};

/// The label of an API value. An unknown value is shown as it is.
pub fn label(labels: &[(&str, Text)], value: &str) -> Cell {
    match labels.iter().find(|(name, _)| *name == value) {
        Some((_, label)) => (*label).into(),
        None if value.is_empty() => t("None").into(),
        None => value.to_owned().into(),
    }
}

/// A parameter of `x-amz-expiration`, which looks like `expiry-date="...", rule-id="..."`.
fn parameter<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    header(headers, "x-amz-expiration").split_once(&format!("{name}=\""))?.1.split('"').next()
}

/// The earlier of the lifecycle rule's date and Swift's `X-Delete-At`.
fn expiry(s3: &HeaderMap, swift: &HeaderMap) -> Cell {
    let by_rule = parameter(s3, "expiry-date").and_then(|date| OffsetDateTime::parse(date, &Rfc2822).ok());
    let by_swift =
        header(swift, "x-delete-at").parse().ok().and_then(|at| OffsetDateTime::from_unix_timestamp(at).ok());
    let earliest = by_rule.into_iter().chain(by_swift).min();
    earliest.map_or(t("Never").into(), |time| Cell::time(time.format(&Rfc3339).ok()))
}

/// The section of the object's page. `swift` has the object's headers in the Swift API.
pub async fn section(cx: &Context, object: &Object, swift: &HeaderMap) -> Result<Facts> {
    let (bucket, target) = (Target::bucket(cx, &object.bucket), object.target(cx));
    let (response, lock) = tokio::join!(cx.send(target.call(Method::HEAD)), LOCK.get(cx, &bucket));
    // A HEAD response has no message. S3 refuses this request only if it lacks the customer's key.
    let needs_key =
        t("This object is encrypted with the client's own key (SSE-C). Use an S3 client to read it.");
    let headers =
        response.map_err(|error| error.explain(StatusCode::BAD_REQUEST, needs_key))?.headers().clone();
    let value = |name| header(&headers, name);
    let mut facts = vec![(t("Encryption"), label(&ALGORITHMS, value("x-amz-server-side-encryption")))];
    facts.push((t("Key name"), Cell::code(value("x-amz-server-side-encryption-aws-kms-key-id"))));
    let mut buttons = Vec::new();
    if lock.is_ok_and(|lock| !lock.children.is_empty()) {
        let until = Some(value("x-amz-object-lock-retain-until-date")).filter(|date| !date.is_empty());
        facts.extend([
            (t("Retention"), label(&MODES, value("x-amz-object-lock-mode"))),
            (t("Retain until"), Cell::time(until.map(str::to_owned))),
            (t("Legal hold"), (value("x-amz-object-lock-legal-hold") == "ON").into()),
        ]);
        // The forms name the version that the page shows, in case the object is replaced meanwhile.
        let params =
            [("id", object.bucket.0.as_str()), ("key", &object.key), ("version", value("x-amz-version-id"))];
        buttons.extend(["retention", "legal_hold"].map(|action| OBJECTS.button(action, &params)));
    }
    let rule =
        parameter(&headers, "rule-id").map(|id| percent_decode_str(id).decode_utf8_lossy().into_owned());
    facts.extend([(t("Expires"), expiry(&headers, swift)), (t("Lifecycle rule"), rule.into())]);
    facts.retain(|(_, cell)| !matches!(cell, Cell::Empty));
    Ok(Facts::new(t("Protection and expiry"), facts).section(buttons))
}

/// The form shows only the day. If that is unchanged, the time of day is kept, or the retention would be shortened.
fn retention_of(input: &Input, stored_date: &str) -> Element {
    let mut retention = Element::new(RETENTION.root);
    let is_unchanged = stored_date.starts_with(input.text("until"));
    let date = match input.text("until") {
        "" => String::new(),
        _ if is_unchanged && input.text("mode").is_empty() => String::new(),
        _ if is_unchanged => stored_date.to_owned(),
        day => format!("{day}T00:00:00Z"),
    };
    retention.set("Mode", input.text("mode"));
    retention.set("RetainUntilDate", &date);
    retention
}

pub async fn retention(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    let target = object.target(&cx);
    let stored = RETENTION.get(&cx, &target).await?;
    let date = stored.get("RetainUntilDate").to_owned();
    let mode = Field::select("mode", t("Mode"), Choice::including(&MODES, []))
        .optional()
        .value(stored.get("Mode"))
        .hint(t(
            "In compliance mode, not even an administrator can delete a version before its retention ends.",
        ));
    let bypass = Field::check("bypass", t("Bypass governance mode"), false)
        .hint(t("Needed to shorten or remove the retention."));
    let (shown_target, shown_date) = (target.clone(), date.clone());
    Ok(Form::edit(t("Retention"), &object.key)
        .warning(t("This version cannot be deleted before the date."))
        .fields([
            mode,
            Field::date("until", t("Retain until (UTC)")).optional().value(date.get(..10).unwrap_or("")),
        ])
        .fields((stored.get("Mode") == "GOVERNANCE").then_some(bypass))
        .computed_command(move |input| {
            let bypass = if input.is_checked("bypass") { " --bypass-governance-retention" } else { "" };
            RETENTION.command(&shown_target, &retention_of(input, &shown_date)) + bypass
        })
        .request(move |input| {
            let call = RETENTION.call(&target, &retention_of(&input, &date));
            if input.is_checked("bypass") {
                call.header("x-amz-bypass-governance-retention", "true")
            } else {
                call
            }
        }))
}

pub async fn legal_hold(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    let target = object.target(&cx);
    let hold = LEGAL_HOLD.get(&cx, &target).await?;
    let field =
        Field::check("held", t("Keep this version until the hold is removed"), hold.get("Status") == "ON");
    let form = Form::edit(t("Legal hold"), &object.key).field(field);
    Ok(LEGAL_HOLD.save(form, target, hold, |hold, input| {
        hold.set("Status", if input.is_checked("held") { "ON" } else { "OFF" });
    }))
}

//! Default encryption and object lock.

use super::{button, status, target};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::pages::object_protection::{ALGORITHMS, LOCK, MODES, label};
use crate::s3::{Element, Setting};
use crate::ui::{Cell, Choice, Facts, Field, Form, Html, Input};

static ENCRYPTION: Setting = Setting {
    resource: "encryption",
    root: "ServerSideEncryptionConfiguration",
    operation: "bucket-encryption",
    option: "--server-side-encryption-configuration",
    is_deletable: true,
};
const ALGORITHM: &str = "Rule/ApplyServerSideEncryptionByDefault/SSEAlgorithm";
const KEY: &str = "Rule/ApplyServerSideEncryptionByDefault/KMSMasterKeyID";

const MODE: &str = "Rule/DefaultRetention/Mode";
const DAYS: &str = "Rule/DefaultRetention/Days";
const YEARS: &str = "Rule/DefaultRetention/Years";

pub async fn encryption_section(cx: Context) -> Result<Html> {
    let setting = ENCRYPTION.get(&cx, &target(&cx)?).await?;
    let mut facts = vec![(t("Encryption"), label(&ALGORITHMS, setting.get(ALGORITHM)))];
    facts.extend(setting.find(KEY).map(|key| (t("Key name"), Cell::code(&key.text))));
    Ok(Html::of(&Facts::new(t("Default encryption"), facts).section([button(&cx, "encryption")])))
}

pub async fn encryption(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let setting = ENCRYPTION.get(&cx, &target).await?;
    let choices = Choice::including(&ALGORITHMS, [setting.get(ALGORITHM)]);
    let key = Field::text("key", t("Key name")).optional().value(setting.get(KEY));
    let form = Form::edit(t("Default encryption"), cx.param("id"))
        .note(t(
            "New objects are encrypted unless a request chooses otherwise. Existing objects do not change.",
        ))
        .field(Field::select("algorithm", t("Encryption"), choices).optional().value(setting.get(ALGORITHM)))
        .field(key.hint(t("For SSE-KMS only: a key in the operator's keyring.")));
    Ok(ENCRYPTION.save(form, target, setting, set_encryption))
}

fn set_encryption(setting: &mut Element, input: &Input) {
    let algorithm = input.text("algorithm");
    // A stored key goes away with SSE-KMS. A newly entered one is sent, so that S3 can refuse it.
    let is_obsolete = !algorithm.starts_with("aws:kms") && input.text("key") == setting.get(KEY);
    setting.set(ALGORITHM, algorithm);
    setting.set(KEY, if is_obsolete { "" } else { input.text("key") });
    if algorithm.is_empty() {
        setting.set("Rule/BucketKeyEnabled", "");
    }
}

pub async fn lock_section(cx: Context) -> Result<Html> {
    let lock = LOCK.get(&cx, &target(&cx)?).await?;
    let mut facts = vec![
        (t("Status"), status(lock.get("ObjectLockEnabled") == "Enabled")),
        (t("Default retention"), label(&MODES, lock.get(MODE))),
    ];
    for (path, unit) in [(DAYS, t("Days")), (YEARS, t("Years"))] {
        facts.extend(lock.find(path).map(|period| (unit, period.text.clone().into())));
    }
    Ok(Html::of(&Facts::new(t("Object lock"), facts).section([button(&cx, "object_lock")])))
}

pub async fn object_lock(cx: Context) -> Result<Form> {
    let target = target(&cx)?;
    let lock = LOCK.get(&cx, &target).await?;
    let (unit, period) = lock.find(YEARS).map_or(("Days", lock.get(DAYS)), |years| ("Years", &years.text));
    let mode = Field::select("mode", t("Default retention"), Choice::including(&MODES, []))
        .optional()
        .value(lock.get(MODE))
        .hint(t(
            "In compliance mode, not even an administrator can delete a version before its retention ends.",
        ));
    let units = [Choice::new("Days", t("Days")), Choice::new("Years", t("Years"))];
    let mut form = Form::edit(t("Object lock"), cx.param("id")).fields([
        mode,
        Field::number("period", t("Period"), 1).optional().value(period),
        Field::select("unit", t("Unit"), units).value(unit),
    ]);
    if lock.children.is_empty() {
        form = form
            .warning(t("Saving turns on object lock permanently. Versioning must be on, and then stays on."));
    }
    Ok(LOCK.save(form, target, lock, |lock, input| {
        let had_mode = lock.find(MODE).is_some();
        lock.set("ObjectLockEnabled", "Enabled");
        lock.remove("Rule");
        if !had_mode || !input.text("mode").is_empty() {
            lock.set(MODE, input.text("mode"));
            lock.set(if input.text("unit") == "Years" { YEARS } else { DAYS }, &input.digits("period"));
        }
    }))
}

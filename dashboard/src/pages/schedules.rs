//! Backup schedules, which servers and volumes keep in their metadata.

use std::collections::BTreeMap;

use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::api::Service::Cinder;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::{Text, t};
use crate::resource::Kind;
use crate::ui::{Cell, Field, Form};

pub const SCHEDULE: &str = "kodiak:backup_schedule";
/// Older volumes have this key, which takes precedence. On a server it belongs to other tools.
pub const LEGACY_SCHEDULE: &str = "backup_schedule";
const PRESET_DAYS: u64 = 7;

struct Period {
    name: &'static str,
    label: Text,
    summary: Text,
}

const PERIODS: [Period; 4] = [
    Period { name: "hourly", label: t("Hourly backups to keep"), summary: t("{} hourly") },
    Period { name: "daily", label: t("Daily backups to keep"), summary: t("{} daily") },
    Period { name: "weekly", label: t("Weekly backups to keep"), summary: t("{} weekly") },
    Period { name: "monthly", label: t("Monthly backups to keep"), summary: t("{} monthly") },
];

fn key(kind: &Kind, metadata: &BTreeMap<String, String>) -> &'static str {
    if kind.service == Cinder && metadata.contains_key(LEGACY_SCHEDULE) { LEGACY_SCHEDULE } else { SCHEDULE }
}

/// How many backups of each period are kept.
#[derive(Clone, Copy)]
pub struct Schedule([u64; PERIODS.len()]);

impl Schedule {
    pub fn of(kind: &Kind, metadata: &BTreeMap<String, String>) -> Schedule {
        Schedule::parse(metadata.get(key(kind, metadata)).map_or("", String::as_str))
    }

    fn parse(text: &str) -> Schedule {
        Schedule(PERIODS.map(|period| {
            let count = |rule: &str| -> Option<u64> {
                rule.trim().strip_prefix(period.name)?.strip_prefix(['=', ':'])?.trim().parse().ok()
            };
            text.split(',').find_map(count).unwrap_or(0)
        }))
    }

    pub fn is_set(self) -> bool {
        self.0.iter().any(|count| *count > 0)
    }
}

impl From<Schedule> for Cell {
    fn from(schedule: Schedule) -> Cell {
        let rules = PERIODS.into_iter().zip(schedule.0).filter(|(_, count)| *count > 0);
        let rules: Vec<String> = rules.map(|(period, count)| period.summary.with(count)).collect();
        if rules.is_empty() { t("Not set").into() } else { t("Keeps {}").with(rules.join(", ")).into() }
    }
}

/// A server or a volume.
#[derive(Deserialize)]
struct Subject {
    #[serde(flatten)]
    named: Named,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
    #[serde(default, rename = "os-extended-volumes:volumes_attached")]
    attached: Vec<Named>,
    /// Only a volume has one.
    size: Option<u64>,
}

/// Daily backups for a week, or for as many days as fit the project's quotas.
async fn preset(cx: &Context, subject: &Subject) -> Schedule {
    let attached: Vec<&Id> = subject.attached.iter().map(|volume| &volume.id).collect();
    for days in (2..=PRESET_DAYS).rev() {
        let schedule = format!("daily={days}");
        // A volume's own schedule adds to that of its server, as a new volume would.
        let body =
            json!({ "schedule": schedule, "volumes": attached, "new_volumes": subject.size.as_slice() });
        let check = Cinder.post(format!("/os-quota-sets/{}/schedule-check", cx.project())).json(body);
        // Any other failure says nothing about the quota. Saving the form checks it again.
        let is_refused = cx.send(check).await.is_err_and(|error| error.status == StatusCode::BAD_REQUEST);
        if !is_refused {
            return Schedule::parse(&schedule);
        }
    }
    Schedule::parse("daily=1")
}

/// Edits the schedule of the server or volume that the request is about.
pub async fn form(cx: &Context, kind: &Kind) -> Result<Form> {
    let subject: Subject = kind.get(cx).await?;
    let mut schedule = Schedule::of(kind, &subject.metadata);
    if !schedule.is_set() {
        schedule = preset(cx, &subject).await;
    }

    let fields = PERIODS.into_iter().zip(schedule.0).map(|(period, count)| {
        let field = Field::number(period.name, period.label, 1).optional();
        if count > 0 { field.value(count) } else { field }
    });
    let key = key(kind, &subject.metadata);
    let form = Form::edit(t("Schedule backups"), subject.named.label())
        .note(t("Older scheduled backups are deleted. Leave every field empty to stop making new ones."))
        .fields(fields)
        .bind("kind", kind.one)
        .bind("key", key)
        .command("openstack {kind} set --property {key}={hourly,daily,weekly,monthly|none} {id}");

    let call = kind.service.post(kind.item_path(cx, &cx.id()) + "/metadata");
    Ok(form.request(move |input| {
        let rule = |period: Period| Some(format!("{}={}", period.name, input.number(period.name)?));
        let rules: Vec<String> = PERIODS.into_iter().filter_map(rule).collect();
        let schedule = if rules.is_empty() { "none".to_owned() } else { rules.join(",") };
        call.json(json!({ "metadata": { key: schedule } }))
    }))
}

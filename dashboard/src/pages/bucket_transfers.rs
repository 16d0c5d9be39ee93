//! The state of a bucket's import and replication.

use http::{Method, StatusCode};
use serde::Deserialize;

use crate::api::{Id, Service};
use crate::context::Context;
use crate::i18n::t;
use crate::s3::Target;
use crate::ui::{Badge, Cell, Facts, Html, Meter, Notice, Tone, count};

const MAX_NAMED: usize = 5;

#[derive(Deserialize)]
struct Transfers {
    reports: Vec<Report>,
    replica: bool,
}

#[derive(Deserialize)]
struct Report {
    state: String,
    remote: Option<String>,
    remote_bucket: String,
    error: Option<String>,
    total: Option<Total>,
    pass: Option<Pass>,
    backlog: u64,
    oldest_seconds: u64,
    failures: Vec<Problem>,
}

#[derive(Deserialize)]
struct Total {
    versions: i64,
}

#[derive(Default, Deserialize)]
struct Pass {
    done: bool,
    versions: u64,
    problems: Vec<Problem>,
}

#[derive(Deserialize)]
struct Problem {
    key: String,
    reason: String,
}

/// Empty for an ordinary bucket, and for a user who may not read the replication rules.
pub async fn blocks(cx: &Context, bucket: &Id) -> Vec<Html> {
    if !cx.has(Service::S3) || !cx.param("prefix").is_empty() {
        return Vec::new();
    }
    let call = Target::bucket(cx, bucket).call(Method::GET).flag("kodiak-transfer");
    let Transfers { reports, replica } = match cx.fetch(call, "").await {
        Ok(transfers) => transfers,
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            return vec![Html::of(&Facts::failed(t("Replication"), &error))];
        }
        Err(_) => return Vec::new(),
    };
    let text = t("This bucket is a read-only replica. An administrator can promote it.").into();
    let notice = replica.then(|| Html::of(&Notice { tone: Tone::Neutral, text }));
    notice
        .into_iter()
        .chain(reports.into_iter().filter(|report| report.state != "finished").map(card))
        .collect()
}

fn card(report: Report) -> Html {
    let remote = report.remote.map(|remote| remote + "/").unwrap_or_default();
    let place = Cell::code(remote + &report.remote_bucket);
    let is_waiting = report.backlog > 0 || report.pass.as_ref().is_some_and(|pass| !pass.done);
    let (title, mut facts, problems) = if report.state == "replicating" {
        let facts = vec![
            (t("Destination"), place),
            (t("Backlog"), count(report.backlog).into()),
            (
                t("Oldest change"),
                is_waiting.then(|| t("{} seconds").with(count(report.oldest_seconds))).into(),
            ),
        ];
        (t("Replication"), facts, report.failures)
    } else {
        let (pass, total) =
            (report.pass.unwrap_or_default(), report.total.map_or(-1, |total| total.versions));
        let meter = Meter::new(t("Versions"), pass.versions, total, count).without_warning();
        (t("Import"), vec![(t("Source"), place), (t("Versions"), Cell::Meter(meter))], pass.problems)
    };
    let status = match report.state.as_str() {
        _ if report.error.is_some() || !problems.is_empty() => Badge::new(t("Error"), Tone::Bad),
        "copied" => Badge::new(t("Ready to finish"), Tone::Good),
        "replicating" if !is_waiting => Badge::new(t("Caught up"), Tone::Good),
        _ => Badge::new(t("In progress"), Tone::Neutral),
    };
    facts.insert(0, (t("Status"), Cell::Badge(status)));
    let named = problems.iter().take(MAX_NAMED).map(|Problem { key, reason }| format!("{key}: {reason}"));
    let errors: Vec<String> = report.error.into_iter().chain(named).collect();
    Html::of(&Facts::new(title, facts).document(errors.join("\n")).section([]))
}

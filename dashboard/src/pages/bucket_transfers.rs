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

/// One import or replication.
#[derive(Deserialize)]
pub struct Report {
    pub account: String,
    pub bucket: String,
    state: String,
    remote: Option<String>,
    remote_bucket: String,
    error: Option<String>,
    warning: Option<String>,
    #[serde(default)]
    lacks_hidden_keys: bool,
    total: Option<Total>,
    /// An import reports its verification here, in place of its copy.
    pass: Option<Pass>,
    verification: Option<Pass>,
    backlog: u64,
    oldest_seconds: u64,
    failures: Vec<Problem>,
}

#[derive(Deserialize)]
struct Total {
    versions: i64,
}

#[derive(Deserialize)]
struct Pass {
    done: bool,
    versions: u64,
    problem_count: u64,
    problems: Vec<Problem>,
    #[serde(default)]
    left_out_count: u64,
    #[serde(default)]
    may_hide_keys: bool,
    #[serde(default)]
    checks: Unchecked,
}

/// The versions that a verification could not compare.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Unchecked {
    /// A MinIO destination does not list them.
    hidden: u64,
    /// The destination has refused to read them.
    denied: u64,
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
    notice.into_iter().chain(reports.into_iter().filter(|report| !report.is_finished()).map(card)).collect()
}

impl Report {
    pub fn is_replication(&self) -> bool {
        self.state == "replicating"
    }

    pub fn is_finished(&self) -> bool {
        self.state == "finished"
    }

    /// The source of an import, or the destination of a replication.
    pub fn place(&self) -> String {
        let remote = self.remote.as_ref().map(|remote| format!("{remote}/")).unwrap_or_default();
        remote + &self.remote_bucket
    }

    fn is_waiting(&self) -> bool {
        self.backlog > 0 || self.pass.as_ref().is_some_and(|pass| !pass.done)
    }

    /// The pass whose problems stay until the operator acts. Replication retries those of its own passes.
    fn checked_pass(&self) -> Option<&Pass> {
        if self.is_replication() { self.verification.as_ref() } else { self.pass.as_ref() }
    }

    fn errors(&self) -> Vec<String> {
        let found =
            self.checked_pass().filter(|_| !self.is_finished()).into_iter().flat_map(|it| &it.problems);
        let named = self.failures.iter().chain(found).take(MAX_NAMED);
        let mut errors = Vec::from_iter(self.error.clone());
        errors.extend(named.map(|Problem { key, reason }| format!("{key}: {reason}")));

        if let Some(denied @ 1..) = self.checked_pass().map(|pass| pass.checks.denied) {
            let text =
                t("The destination refused to read {} versions. Allow the remote's key s3:GetObjectVersion.");
            errors.push(text.with(count(denied)));
        }
        if self.lacks_hidden_keys {
            errors.push(t("A scan has found keys that were not imported. Keep the source running, and import it again.").into());
        }
        errors
    }

    /// What the copy lacks or may lack, although nothing has failed.
    fn caveats(&self) -> Vec<String> {
        let mut caveats = Vec::from_iter(self.warning.clone());
        let Some(pass) = self.checked_pass() else { return caveats };
        if pass.checks.hidden > 0 {
            caveats.push(
                t("{} older versions were not verified, because MinIO hides them.")
                    .with(count(pass.checks.hidden)),
            );
        }
        if pass.may_hide_keys && !self.lacks_hidden_keys {
            caveats.push(t("MinIO may have keys that it does not list. Run kodiak import scan.").into());
        }
        if pass.left_out_count > 0 {
            let text = t("{} versions were left out, because they were deleted at the destination.");
            caveats.push(text.with(count(pass.left_out_count)));
        }
        caveats
    }

    /// The errors, the caveats and the result of the last verification.
    pub fn notes(&self) -> Vec<String> {
        let verified =
            self.verification.as_ref().filter(|_| self.is_replication()).map(|pass| match pass.done {
                true => t("Differences in the last verification: {}").with(count(pass.problem_count)),
                false => t("Versions verified so far: {}").with(count(pass.versions)),
            });
        self.errors().into_iter().chain(self.caveats()).chain(verified).collect()
    }

    pub fn status(&self) -> Badge {
        match self.state.as_str() {
            _ if !self.errors().is_empty() => Badge::new(t("Error"), Tone::Bad),
            "finished" if self.caveats().is_empty() => Badge::new(t("Finished"), Tone::Good),
            "finished" => Badge::new(t("May be incomplete"), Tone::Warning),
            "copied" => Badge::new(t("Ready to finish"), Tone::Good),
            "replicating" if !self.is_waiting() => Badge::new(t("Caught up"), Tone::Good),
            _ => Badge::new(t("In progress"), Tone::Neutral),
        }
    }

    pub fn progress(&self) -> Cell {
        if self.is_replication() {
            return t("{} waiting").with(count(self.backlog)).into();
        }
        let copied = self.pass.as_ref().map_or(0, |pass| pass.versions);
        let total = self.total.as_ref().map_or(-1, |total| total.versions);
        Cell::Meter(Meter::new(t("Versions"), copied, total, count).without_warning())
    }
}

fn card(report: Report) -> Html {
    let place = Cell::code(report.place());
    let mut facts = vec![(t("Status"), Cell::Badge(report.status()))];
    let title = if report.is_replication() {
        let oldest = report.is_waiting().then(|| t("{} seconds").with(count(report.oldest_seconds)));
        facts.extend([
            (t("Destination"), place),
            (t("Backlog"), count(report.backlog).into()),
            (t("Oldest change"), oldest.into()),
        ]);
        t("Replication")
    } else {
        facts.extend([(t("Source"), place), (t("Versions"), report.progress())]);
        t("Import")
    };
    Html::of(&Facts::new(title, facts).document(report.notes().join("\n")).section([]))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The status and the first note of a report with these further fields, and these in its last pass.
    fn shown(state: &str, mut report: Value, mut pass: Value) -> (String, String) {
        let extend = |object: &mut Value, more: Value| {
            object.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        };
        extend(&mut pass, json!({ "done": true, "versions": 3, "problem_count": 0, "problems": [] }));
        extend(&mut report, json!({ "account": "a", "bucket": "b", "remote_bucket": "b", "state": state }));
        extend(&mut report, json!({ "backlog": 0, "oldest_seconds": 0, "failures": [] }));
        extend(&mut report, json!({ "pass": pass, "verification": pass }));

        let report: Report = serde_json::from_value(report).unwrap();
        (report.status().label, report.notes().into_iter().next().unwrap_or_default())
    }

    #[test]
    fn a_verification_that_could_not_read_is_an_error() {
        assert_eq!(shown("replicating", json!({}), json!({})).0, "Caught up");

        let (status, note) = shown("replicating", json!({}), json!({ "checks": { "denied": 3 } }));
        assert_eq!(status, "Error");
        assert!(note.contains("refused to read 3 versions"), "{note}");
    }

    #[test]
    fn an_import_is_finished_only_if_it_can_lack_nothing() {
        let unscanned = json!({ "may_hide_keys": true });
        assert_eq!(shown("finished", json!({}), json!({})).0, "Finished");
        assert_eq!(shown("finished", json!({}), unscanned.clone()).0, "May be incomplete");
        assert_eq!(shown("finished", json!({ "warning": "forced" }), json!({})).0, "May be incomplete");
        assert_eq!(shown("finished", json!({ "lacks_hidden_keys": true }), unscanned).0, "Error");
    }
}

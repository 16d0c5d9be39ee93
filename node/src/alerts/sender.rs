//! The work of the one node that sends: it turns assessments into alerts, and retries failed deliveries.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::destination::Destination;
use super::ledger::Ledger;
use super::message::Alert;
use super::tracker::{Observation, Rules, Tracker, View};
use crate::config::settings::{AlertSettings, AlertSeverity};
use crate::finding::{Code, Finding, Severity};

const MAX_RETRY_PAUSE: Duration = Duration::from_secs(300);

/// It exists while this node is the sender.
#[derive(Default)]
pub(super) struct Sender {
    tracker: Tracker,
    was_in_minority: bool,
    /// The last attempt of each destination.
    attempts: BTreeMap<&'static str, Attempt>,
    /// The settings of those attempts, as JSON.
    settings: String,
}

struct Attempt {
    at: Instant,
    /// In a row.
    failures: u32,
    error: Option<String>,
}

impl Attempt {
    /// The pause after a success gathers a cascade of findings into few alerts.
    fn pause(&self, settings: &AlertSettings) -> Duration {
        match self.failures {
            0 => Duration::from_secs(settings.delay),
            failures => MAX_RETRY_PAUSE.min(super::interval(settings) * (1u32 << (failures - 1).min(16))),
        }
    }
}

impl Sender {
    /// Sends what is due, and returns the new ledger.
    pub async fn act(
        &mut self,
        node: &str,
        settings: &AlertSettings,
        old: Ledger,
        seen: &Observation,
    ) -> Ledger {
        let is_in_minority = seen.view == View::Minority;
        if std::mem::replace(&mut self.was_in_minority, is_in_minority) && !is_in_minority {
            self.tracker = Tracker::default();
        }
        let text = serde_json::json!(settings).to_string();
        if std::mem::replace(&mut self.settings, text) != self.settings {
            self.attempts.clear();
        }

        let mut ledger = old.clone();
        self.tracker.advance(&mut ledger, seen, &rules(settings));
        let has_delivered = self.deliver(node, settings, &mut ledger, seen).await;

        // A node whose own cable was pulled must not report later that all the others were down.
        if is_in_minority && !has_delivered { old } else { ledger }
    }

    /// Returns whether any destination has accepted an alert.
    async fn deliver(
        &mut self,
        node: &str,
        settings: &AlertSettings,
        ledger: &mut Ledger,
        seen: &Observation,
    ) -> bool {
        // Nothing can fail where nothing waits, as after another sender has delivered it.
        self.attempts.retain(|name, attempt| attempt.failures == 0 || ledger.has_news(name));

        let mut deliveries = Vec::new();
        for destination in Destination::all(settings) {
            let last = self.attempts.get(destination.name());
            let is_due = last.is_none_or(|last| last.at.elapsed() >= last.pause(settings));
            let (keys, changes): (Vec<_>, Vec<_>) =
                ledger.news(destination.name(), &seen.problems).into_iter().unzip();
            if is_due && !keys.is_empty() {
                let alert = Alert {
                    cloud: settings.name.clone(),
                    node: node.to_owned(),
                    changes,
                    open: ledger.open().count(),
                    is_from_minority: seen.view == View::Minority,
                };
                deliveries.push(async move { (destination.name(), keys, destination.send(&alert).await) });
            }
        }

        let mut has_delivered = false;
        for (destination, keys, sent) in join_all(deliveries).await {
            let mut attempt = Attempt { at: Instant::now(), failures: 0, error: sent.err() };
            if let Some(error) = &attempt.error {
                tracing::warn!(destination, error, "failed to send an alert");
                let earlier = self.attempts.get(destination).map_or(0, |last| last.failures);
                attempt.failures = earlier.saturating_add(1);
            } else {
                tracing::info!(destination, findings = keys.len(), "sent an alert");
                keys.iter().for_each(|key| ledger.note_delivery(key, destination));
                has_delivered = true;
            }
            self.attempts.insert(destination, attempt);
        }
        has_delivered
    }

    pub fn findings(&self) -> Vec<Finding> {
        let finding = |(destination, attempt): (&&str, &Attempt)| {
            let error = attempt.error.as_ref()?;
            Some(Code::ALERTS_FAILING.finding(format!(
                "it cannot send alerts by {destination} ({error}). Correct [alerts.{destination}], and run \
                 `kodiak alerts test`"
            )))
        };
        self.attempts.iter().filter_map(finding).collect()
    }
}

fn rules(settings: &AlertSettings) -> Rules {
    let severity = match settings.severity {
        AlertSeverity::Notice => Severity::Notice,
        AlertSeverity::Unprotected => Severity::Unprotected,
        AlertSeverity::Degraded => Severity::Degraded,
        AlertSeverity::Critical => Severity::Critical,
    };
    let used = Destination::all(settings);
    let unused = Destination::NAMES.into_iter().filter(|name| used.iter().all(|it| it.name() != *name));
    Rules {
        severity,
        delay: Duration::from_secs(settings.delay),
        unused: unused.map(str::to_owned).collect(),
    }
}

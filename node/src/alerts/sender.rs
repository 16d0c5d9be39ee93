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
/// One failure can be chance, and a new sender starts the tracker's waits again.
const FAILURES_BEFORE_HANDOVER: u32 = 2;
/// The least length of a term, in delays, after each handover. If no node reaches a destination, the terms must outlast the
/// tracker's longest wait.
const TERM_DELAYS: [u32; 4] = [2, 8, 32, 128];

/// Its failed attempts outlast a term, so that each node reports them once while the nodes take turns.
#[derive(Default)]
pub(super) struct Sender {
    /// When this node became the sender, if it is.
    elected: Option<Instant>,
    /// Since its deliveries have begun to fail.
    handovers: usize,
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
    pub fn is_elected(&self) -> bool {
        self.elected.is_some()
    }

    pub fn begin_term(&mut self) {
        self.elected = Some(Instant::now());
        self.tracker = Tracker::default();
        self.was_in_minority = false;
    }

    /// For a round in which another node sends.
    pub fn stand_by(&mut self, settings: &AlertSettings, ledger: &Ledger) {
        self.elected = None;
        self.forget_outdated_failures(settings, ledger);
    }

    /// Whether another node should try, because a destination keeps failing in this term.
    pub fn is_stuck(&self, settings: &AlertSettings) -> bool {
        let Some(elected) = self.elected else { return false };
        let delays = TERM_DELAYS[self.handovers.min(TERM_DELAYS.len() - 1)];
        elected.elapsed() >= Duration::from_secs(settings.delay) * delays
            && self.attempts.values().any(|it| it.failures >= FAILURES_BEFORE_HANDOVER && it.at >= elected)
    }

    pub fn note_handover(&mut self) {
        self.elected = None;
        self.handovers += 1;
    }

    fn forget_outdated_failures(&mut self, settings: &AlertSettings, ledger: &Ledger) {
        let text = serde_json::json!(settings).to_string();
        if std::mem::replace(&mut self.settings, text) != self.settings {
            self.attempts.clear();
        }
        // Nothing can fail where nothing waits, as after another sender has delivered it.
        self.attempts.retain(|name, attempt| attempt.failures == 0 || ledger.has_news(name));
        if self.attempts.values().all(|attempt| attempt.failures == 0) {
            self.handovers = 0;
        }
    }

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
        self.forget_outdated_failures(settings, ledger);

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
            )).about(*destination))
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

//! Sends findings to people, by mail or to a webhook, when they begin and when they end.
//!
//! It uses neither the store nor the database, because it reports their outages. The nodes choose a sender among
//! themselves (`election`), and each keeps a copy of what has been sent (`ledger`) in a file. The `sender` assesses the
//! health, recognises findings by their `subject`, lets the `tracker` decide what has changed, and gives a `message`
//! to each `destination`.
//!
//! A delivery is recorded after it has succeeded, so a crash in between repeats one alert and loses none.

mod destination;
mod election;
mod ledger;
mod message;
mod sender;
mod subject;
mod tracker;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures_util::future::join_all;
use kodiak_cluster::{Member, Membership, TlsPeers};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::config::data::write_secret;
use crate::config::settings::{AlertSettings, Settings};
use crate::finding::{Code, Finding};
use crate::query::Query;
pub(crate) use destination::Destination;
pub use destination::check;
use election::Standing;
use ledger::{Ledger, Time};
pub(crate) use message::Alert;
use sender::Sender;
use tracker::{Observation, View};

const FILE: &str = "alerts.json";
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(15);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// A survey of the replicas can take a minute.
const ASSESSMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The findings of `kodiak status`, once they are known.
pub(crate) type Assessment = oneshot::Receiver<Result<Vec<Finding>>>;

/// One node's part in sending alerts.
pub(crate) struct Alerter {
    node: String,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    file: PathBuf,
    state: Mutex<Exchange>,
    /// What the file has. Locked while it is written.
    saved: tokio::sync::Mutex<Ledger>,
    findings: Mutex<Vec<Finding>>,
}

/// Both the question to another member and its response.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Exchange {
    standing: Standing,
    ledger: Ledger,
}

/// The pause between two rounds.
fn interval(settings: &AlertSettings) -> Duration {
    (Duration::from_secs(settings.delay) / 4).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// Without the file, a member gets the ledger from the others, and a single node repeats its open findings.
fn load(file: &Path) -> Ledger {
    let read = || match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Ledger::default()),
        read => anyhow::Ok(serde_json::from_slice(&read?)?),
    };
    read().inspect_err(|error| tracing::warn!(%error, "ignoring {}", file.display())).unwrap_or_default()
}

impl Alerter {
    pub fn new(settings: &Settings, cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>) -> Alerter {
        let file = settings.state_file(FILE);
        let ledger = load(&file);
        Alerter {
            node: settings.cluster.node.clone(),
            cluster,
            file,
            saved: ledger.clone().into(),
            state: Mutex::new(Exchange { standing: Standing::default(), ledger }),
            findings: Mutex::default(),
        }
    }

    /// The deliveries that fail on this node.
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Responds to [`Query::Alerts`].
    pub async fn respond(&self, caller: &str, question: Value) -> serde_json::Result<String> {
        let theirs: Exchange = serde_json::from_value(question)?;
        let response = {
            let mut state = self.state.lock();
            state.ledger.merge(theirs.ledger, Time::now());
            let Standing { can_send, sender, .. } = &mut state.standing;
            if *can_send
                && theirs.standing.names(caller)
                && sender.as_deref().is_none_or(|known| caller < known)
            {
                *sender = Some(caller.to_owned());
            }
            serde_json::to_string(&*state)
        };
        self.save().await;
        response
    }

    /// Takes part until the future is dropped. `settings` returns the current ones.
    pub async fn run(
        &self,
        settings: impl Fn() -> Arc<Settings>,
        assess: impl Fn() -> Assessment,
    ) -> Infallible {
        let _resignation = Resignation(self);
        let mut sender = Sender::default();
        let mut assessment = None;
        loop {
            let current = settings();
            let Some(alerts) = current.alerts.as_ref().filter(|it| !Destination::all(it).is_empty()) else {
                self.resign();
                (sender, assessment) = (Sender::default(), None);
                sleep(MIN_INTERVAL).await;
                continue;
            };
            self.state.lock().standing.can_send = true;

            // The election comes second, because another node may have taken over during a slow assessment.
            let seen = match sender.is_elected() {
                true => Some(self.observe(&mut assessment, &assess).await),
                false => None,
            };
            let others = self.elect().await;
            if !self.is_sender() {
                assessment = None;
                sender.stand_by(alerts, &self.state.lock().ledger);
                *self.findings.lock() = sender.findings();
            } else if let Some(seen) = seen {
                // Otherwise the others have just returned, and the assessment is outdated.
                if seen.view != View::Minority || self.is_minority(others.len() + 1) {
                    self.send(&mut sender, alerts, &seen).await;
                }
                if sender.is_stuck(alerts) && self.state.lock().standing.hand_over(&others) {
                    tracing::warn!(
                        "another node takes over the alerts, because this one cannot deliver them"
                    );
                    sender.note_handover();
                }
            } else {
                tracing::info!("this node sends the alerts");
                sender.begin_term();
            }

            let resume = Instant::now() + interval(alerts);
            while Instant::now() < resume && Arc::ptr_eq(&current, &settings()) {
                sleep(MIN_INTERVAL).await;
            }
        }
    }

    fn resign(&self) {
        self.state.lock().standing = Standing::default();
        self.findings.lock().clear();
    }

    fn is_sender(&self) -> bool {
        self.state.lock().standing.names(&self.node)
    }

    fn member_count(&self) -> usize {
        self.cluster.as_ref().map_or(1, |(membership, _)| membership.map().members.len())
    }

    fn is_minority(&self, nodes: usize) -> bool {
        2 * nodes < self.member_count()
    }

    /// An assessment that hangs stays in `running`, so that no further threads pile up behind it.
    async fn observe(
        &self,
        running: &mut Option<Assessment>,
        assess: impl Fn() -> Assessment,
    ) -> Observation {
        let assessed = match timeout(ASSESSMENT_TIMEOUT, running.get_or_insert_with(assess)).await {
            Ok(received) => {
                *running = None;
                received.unwrap_or_else(|_| Err(anyhow!("its thread has failed")))
            }
            Err(_) => Err(anyhow!("it does not finish")),
        };

        let (findings, view) = match assessed {
            Ok(findings) => {
                let down = findings.iter().filter(|finding| finding.is(Code::NODE_DOWN)).count();
                let is_minority = self.is_minority(self.member_count().saturating_sub(down));
                (findings, if is_minority { View::Minority } else { View::Complete })
            }
            Err(error) => {
                let message = format!("The health cannot be assessed ({error:#}). Check node {}.", self.node);
                (vec![Code::STATE_UNKNOWN.finding(message)], View::Nothing)
            }
        };
        Observation { problems: subject::problems(&findings), view, at: Instant::now(), time: Time::now() }
    }

    async fn send(&self, sender: &mut Sender, settings: &AlertSettings, seen: &Observation) {
        let old = self.state.lock().ledger.clone();
        let new = sender.act(&self.node, settings, old.clone(), seen).await;
        *self.findings.lock() = sender.findings();

        if new != old {
            self.state.lock().ledger.merge(new, Time::now());
            tokio::join!(self.save(), self.exchange(|_| true));
        }
    }

    /// Returns the members that have responded. While the sender responds, a node asks no other.
    async fn elect(&self) -> BTreeMap<String, Standing> {
        let known = self.state.lock().standing.sender.clone().filter(|name| *name != self.node);
        let mut others = self.exchange(|member| known.as_ref() == Some(&member.name)).await;
        if !others.iter().any(|(name, standing)| standing.names(name)) {
            others.extend(self.exchange(|member| known.as_ref() != Some(&member.name)).await);
        }
        self.save().await;

        let standing = &mut self.state.lock().standing;
        standing.sender = election::elect(&self.node, standing, &others);
        others
    }

    /// Merges ledgers with the chosen members, and returns the standing of those that have responded.
    async fn exchange(&self, is_chosen: impl Fn(&Member) -> bool) -> BTreeMap<String, Standing> {
        let Some((membership, peers)) = &self.cluster else { return BTreeMap::new() };
        let map = membership.map();
        let question = json!(*self.state.lock());

        let mut calls = Vec::new();
        for member in
            map.members.iter().filter(|it| it.name != self.node && it.has_started() && is_chosen(it))
        {
            calls.push(async {
                let call = Query::Alerts(question.clone()).send::<Exchange>(peers, member);
                let theirs = timeout(PEER_TIMEOUT, call).await.ok()?.ok()??;
                self.state.lock().ledger.merge(theirs.ledger, Time::now());
                Some((member.name.clone(), theirs.standing))
            });
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// A full disk must not stop the alert about it, so a failure is only logged.
    async fn save(&self) {
        let mut saved = self.saved.lock().await;
        let ledger = self.state.lock().ledger.clone();
        if ledger == *saved {
            return;
        }

        let file = self.file.clone();
        let text = json!(ledger).to_string();
        match tokio::task::spawn_blocking(move || write_secret(&file, text.as_bytes())).await {
            Ok(Ok(())) => *saved = ledger,
            Ok(Err(error)) => tracing::warn!("failed to record the sent alerts: {error:#}"),
            Err(_) => {}
        }
    }
}

/// Lets another node take over while this one is still stopping.
struct Resignation<'a>(&'a Alerter);

impl Drop for Resignation<'_> {
    fn drop(&mut self) {
        self.0.resign();
    }
}

//! Applies changed remotes, issuers, webhooks, rate limits, alerts and log levels to a running node.

use std::convert::Infallible;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_cluster::Membership;
use kodiak_proxy::rate_limits::RateLimits;
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::store::Store;
use kodiak_service::log::Log;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix::Signal;

use crate::checkpoint::scheduler::Checkpoints;
use crate::config::layers::entries::{Entries, dotted, is_within};
use crate::config::layers::listing::{Row, values};
use crate::config::layers::shared::history::History;
use crate::config::layers::{Layers, POLICY_KEYS};
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::object_plane::devices::blocking;
use crate::object_plane::issuers::{self, AllowedIssuers};
use crate::object_plane::shared::Shared;
use crate::object_plane::{remote_stores, webhooks};

const REMOTES: &str = "proxy.remote";
const ISSUERS: &str = "proxy.issuer";
const WEBHOOKS: &str = "proxy.webhook";
const RATE_LIMITS: &str = "proxy.rate_limit";
const LOG: &str = "log";
const ALERTS: &str = "alerts";
const SECTIONS: [&str; 6] = [REMOTES, ISSUERS, WEBHOOKS, RATE_LIMITS, LOG, ALERTS];
const POLL: Duration = Duration::from_secs(1);

/// How the sources differ from what the node uses.
#[derive(Default, Serialize, Deserialize)]
pub struct Changes {
    /// The sections that a reload applies.
    pub reload: Vec<String>,
    /// The keys that only a restart applies.
    pub restart: Vec<String>,
    /// The values that the server has from its command line and `KODIAK_LOG`.
    pub process: Vec<Row>,
}

/// The parts of the node that a reload changes, besides the proxy's front end.
pub(crate) struct Targets {
    pub store: Arc<Store>,
    pub membership: Option<Arc<Membership>>,
    pub checkpoints: Arc<OnceLock<Arc<Checkpoints>>>,
}

pub struct Reloader {
    targets: Targets,
    log: Log,
    pub(crate) issuers: Arc<AllowedIssuers>,
    pub(crate) rate_limits: Arc<RateLimits>,
    /// Weak, because the front end holds the running node, which holds this.
    pub(crate) front: OnceLock<Weak<S3Front>>,
    settings: Mutex<Arc<Settings>>,
    /// Locked during a reload.
    applied: Mutex<Applied>,
    /// Why the last reload failed.
    error: Mutex<Option<String>>,
    /// The keys that the last reload could not apply.
    restart: Mutex<Vec<String>>,
    /// The shared settings.
    history: Mutex<History>,
}

struct Applied {
    /// The [`values`] at the start.
    values: Entries,
    /// See [`sections`].
    sections: [Value; 6],
}

/// Each of the [`SECTIONS`], with the contents of the files that it names.
fn sections(Settings { proxy, log, alerts, .. }: &Settings) -> [Value; 6] {
    let read = |file: &Option<PathBuf>| file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
    let remotes: Vec<_> = proxy.remotes.values().map(|it| read(&it.ca_file)).collect();
    let issuers: Vec<_> = proxy.issuers.values().map(|it| [read(&it.ca_file), read(&it.jwks_file)]).collect();
    let webhooks: Vec<_> = proxy.webhooks.values().map(|it| read(&it.ca_file)).collect();
    [
        json!([proxy.remotes, remotes]),
        json!([proxy.issuers, issuers]),
        json!([proxy.webhooks, webhooks]),
        json!(proxy.rate_limits),
        json!(log),
        // Each delivery reads its files.
        json!(alerts),
    ]
}

/// A node without the proxy role need not have the issuers' files.
fn build_issuers(settings: &Settings) -> Result<AllowedIssuers> {
    let none = Default::default();
    issuers::build(if settings.roles.has(Role::Proxy) { &settings.proxy.issuers } else { &none })
}

impl Reloader {
    pub(crate) fn new(settings: &Settings, log: Log, targets: Targets) -> Result<Reloader> {
        let applied = Applied { values: values(&settings.layers.settings()?)?, sections: sections(settings) };
        let rate_limits = Arc::new(RateLimits::default());
        rate_limits.replace(settings.proxy.rate_limit_rules()?);
        Ok(Reloader {
            targets,
            log,
            issuers: Arc::new(build_issuers(settings)?),
            rate_limits,
            front: OnceLock::new(),
            settings: Mutex::new(Arc::new(settings.clone())),
            applied: Mutex::new(applied),
            error: Mutex::default(),
            restart: Mutex::default(),
            history: Mutex::new(settings.layers.shared().history.clone()),
        })
    }

    /// The settings of the start, with the reloaded sections.
    pub fn settings(&self) -> Arc<Settings> {
        self.settings.lock().clone()
    }

    /// Why the last reload failed.
    pub(crate) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    pub(crate) fn pending_restart(&self) -> Vec<String> {
        self.restart.lock().clone()
    }

    pub(crate) fn history(&self) -> History {
        self.history.lock().clone()
    }

    /// The next reload applies it.
    pub(crate) fn set_history(&self, history: History) {
        *self.history.lock() = history;
    }

    /// What the sources say now. Blocks.
    pub(crate) fn load(&self) -> Result<Settings> {
        let (own, history) = (Settings::load_own(self.settings().layers.file())?, self.history());
        if history.is_empty() { Ok(own) } else { own.with_shared(history) }
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if let Some(error) = self.error() {
            findings.push(Code::SETTINGS_NOT_APPLIED.finding(format!(
                "it keeps its previous settings, because the new ones are invalid ({error}). Correct them, and run \
                 `kodiak config reload`"
            )));
        }
        for (section, problem) in &self.settings().layers.shared().invalid {
            findings.push(Code::SETTINGS_NOT_APPLIED.finding(format!(
                "it leaves out the shared settings of {section} ({problem}). Correct them with `kodiak config set`, \
                 `unset` or `undo`"
            )));
        }
        let restart = self.pending_restart();
        if !restart.is_empty() {
            findings
                .push(Code::RESTART_NEEDED.finding(format!("restart it to apply {}", restart.join(", "))));
        }
        findings
    }

    /// `devices` has the devices and policies in use, which commands change without a restart.
    fn compare(&self, applied: &Applied, new: &Settings, devices: Option<&Settings>) -> Result<Changes> {
        let running = self.settings();
        let mut changes = Changes::default();
        for ((name, old), new) in SECTIONS.into_iter().zip(&applied.sections).zip(sections(new)) {
            changes.reload.extend((*old != new).then(|| name.to_owned()));
        }

        let layout = |settings: &Settings| {
            let paths: Vec<_> =
                settings.storage.devices.iter().map(|it| std::path::absolute(&it.path).ok()).collect();
            (paths, settings.proxy.swift.policies.clone())
        };
        let has_followed =
            devices.is_none_or(|now| layout(now) != layout(&running) && layout(now) == layout(new));
        for key in applied.values.differences(&values(&new.layers.settings()?)?) {
            let is_layout = is_within(&key, POLICY_KEYS) || is_within(&key, &["storage.devices"]);
            if !(is_within(&key, &SECTIONS) || is_layout && has_followed) {
                changes.restart.push(dotted(&key));
            }
        }

        for entry in values(&running)?.0 {
            let key = dotted(&entry.key);
            if key.ends_with(".listen") && applied.values.value(&entry.key) != Some(&entry.value) {
                changes.process.push(Row { key, value: entry.value, source: "command line".into() });
            }
        }
        if let Some(filter) = new.log.variable() {
            let source = "variable KODIAK_LOG".into();
            changes.process.push(Row { key: "log.level".into(), value: filter.into(), source });
        }
        Ok(changes)
    }

    /// Blocks. Everything that can fail comes before the first change.
    fn apply_settings(&self, devices: Option<&Settings>, dry_run: bool) -> Result<Changes> {
        let mut applied = self.applied.lock();
        let mut settings = Settings::clone(&self.settings());
        let new = self.load()?;
        let mut changes = self.compare(&applied, &new, devices)?;
        settings.layers = Arc::new(settings.layers.with_sections(&new.layers, &SECTIONS));
        settings.proxy.remotes = new.proxy.remotes;
        settings.proxy.issuers = new.proxy.issuers;
        settings.proxy.webhooks = new.proxy.webhooks;
        settings.proxy.rate_limits = new.proxy.rate_limits;
        settings.log = new.log;
        settings.alerts = new.alerts;

        let contents = sections(&settings);
        let remotes = remote_stores::build(&settings)?;
        let issuers = build_issuers(&settings)?;
        let webhooks = webhooks::build(&settings.proxy.webhooks)?;
        let rate_limits = settings.proxy.rate_limit_rules()?;
        settings.alerts.iter().try_for_each(crate::alerts::check)?;
        let shared = self.targets.membership.as_ref().map(|_| Shared::of(&settings)?.text()).transpose()?;
        let front = self.front.get().and_then(Weak::upgrade).context("the node is stopping")?;
        let mut checkpoints = self.targets.checkpoints.get();
        if checkpoints.take_if(|checkpoints| !checkpoints.can_reconnect(&settings)).is_some() {
            changes.restart.push("the endpoint of checkpoint.remote".into());
        }
        if dry_run {
            return Ok(changes);
        }

        let has_changed = |section: &str| changes.reload.iter().any(|name| name == section);
        if has_changed(REMOTES) {
            checkpoints.map(|checkpoints| checkpoints.reconnect(&settings)).transpose()?;
            front.replace_remotes(remotes);
        }
        if has_changed(ISSUERS) {
            self.issuers.replace(issuers);
        }
        if has_changed(WEBHOOKS) {
            self.targets.store.replace_webhooks(webhooks);
        }
        if has_changed(RATE_LIMITS) {
            self.rate_limits.replace(rate_limits);
        }
        if has_changed(LOG) {
            crate::process::set_log_filter(&self.log, &settings.log);
        }
        if let Some((membership, shared)) = self.targets.membership.as_ref().zip(shared) {
            membership.set_settings(shared);
        }
        applied.sections = contents;
        self.restart.lock().clone_from(&changes.restart);
        *self.settings.lock() = Arc::new(settings);
        Ok(changes)
    }

    /// What a reload would do.
    pub(crate) async fn pending_changes(self: &Arc<Self>, devices: Option<Box<Settings>>) -> Result<Changes> {
        let reloader = self.clone();
        blocking(move || reloader.apply_settings(devices.as_deref(), true)).await
    }

    /// Reads all sources again. After an error, nothing has changed.
    pub(crate) async fn reload(self: &Arc<Self>, devices: Option<Box<Settings>>) -> Result<Changes> {
        let reloader = self.clone();
        let result = blocking(move || reloader.apply_settings(devices.as_deref(), false)).await;
        let error = result.as_ref().err().map(crate::output::with_causes);
        if let Some(error) = &error {
            tracing::error!("keeping the previous settings: {error}");
        }
        *self.error.lock() = error;

        let changes = result?;
        if !changes.restart.is_empty() {
            tracing::warn!("restart the node to apply: {}", changes.restart.join(", "));
        }
        tracing::info!(changed = changes.reload.join(", "), "reloaded the settings");
        Ok(changes)
    }
}

/// Differs after any change in the watched directories.
async fn stamps(layers: Arc<Layers>) -> Option<String> {
    let stamp = |file: PathBuf| {
        let state = file.metadata().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec()));
        format!("{file:?} {state:?}")
    };
    blocking(move || Ok(layers.watched_files().into_iter().map(stamp).collect::<String>())).await.ok()
}

/// Reloads on SIGHUP, and after a change in a watched directory.
pub(crate) async fn run(
    reloader: &Arc<Reloader>,
    mut hangups: Signal,
    devices: impl Fn() -> Option<Box<Settings>>,
) -> Infallible {
    let layers = reloader.settings().layers.clone();
    let mut seen = None;
    // The files may have changed while the devices were being opened.
    let mut loaded = None;
    loop {
        tokio::select! {
            Some(()) = hangups.recv() => {}
            () = tokio::time::sleep(POLL), if layers.is_watched() => {
                let before = std::mem::replace(&mut seen, stamps(layers.clone()).await);
                // A file that is still being written gets more time.
                if seen != before || seen == loaded {
                    continue;
                }
                loaded.clone_from(&seen);
            }
            else => std::future::pending::<!>().await,
        }
        // The outcome is logged.
        let _ = reloader.reload(devices()).await;
    }
}

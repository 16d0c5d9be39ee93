//! Changes of the root key pair, which is that of the user `kodiak:admin`.
//!
//! Once a node has had `admin_key.overlap`, a [`History`] decides which pairs work. Every member keeps a copy on disk.
//! A starting node first merges the copies of its peers. It then appends its configured pair, if that has changed since
//! its last start and is not in the history. An old configuration therefore never brings a pair back.

pub(crate) mod exchange;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use kodiak_adapters::root_key::{Accepted, ConfiguredUsers, USER};
use kodiak_auth::{ClusterSecret, FixedUser, FixedUsers, TokenLife};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::data;
use crate::config::endpoints::Endpoints;
use crate::config::settings::Settings;
use crate::finding::{Code, Finding};
use crate::local::Order;
use crate::placement::key_bytes;
use crate::query::root_key_history::{History, Pair};

pub(crate) const FILE: &str = "admin-keys.json";

/// The content of [`FILE`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct State {
    /// The pair in the configuration at the last start.
    configured: Option<Pair>,
    history: History,
}

impl State {
    /// Whether an access key is that of any pair here, or of the one that is `configured` now.
    fn has_access_key(&self, configured: Option<&Pair>, access_key: &str) -> bool {
        let old = self.history.replaced().into_iter().map(|(pair, _)| pair);
        let mut pairs = old.chain(self.history.current()).chain(configured).chain(&self.configured);
        pairs.any(|pair| pair.access_key.as_deref() == Some(access_key))
    }
}

/// What `kodiak key root` prints.
#[derive(Serialize, Deserialize)]
pub struct Summary {
    pub access_key: String,
    pub old: Vec<OldPair>,
    /// Whether this node's configuration has the current pair.
    pub is_configured: bool,
    /// The members that have not confirmed this state.
    pub unreached: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct OldPair {
    pub access_key: String,
    /// RFC 3339.
    pub ends: String,
    pub has_ended: bool,
}

/// Tells its authenticator which root key pairs are valid now.
pub struct RootKey {
    users: Vec<FixedUser>,
    configured: Option<Pair>,
    overlap: Option<u64>,
    token_life: TokenLife,
    placement_key: [u8; 32],
    file: PathBuf,
    state: watch::Sender<State>,
    /// What the file holds. Locked during a change.
    saved: Mutex<State>,
    pub(crate) authenticator: Arc<ConfiguredUsers>,
}

fn is_root(user: &FixedUser) -> bool {
    USER.split_once(':') == Some((user.account.as_str(), user.name.as_str()))
}

fn configured_pair(settings: &Settings) -> Result<Option<Pair>> {
    let key = key_bytes(settings)?;
    Ok(settings.users.iter().rfind(|user| is_root(user)).map(|user| Pair::of(user, key)))
}

fn now() -> u64 {
    crate::clock::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn load(settings: &Settings) -> Result<State> {
    // The second place is that of a node that was standalone before.
    for file in [settings.state_file(FILE), settings.cluster.placement_key.with_file_name(FILE)] {
        let text = match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            text => text.with_context(|| format!("cannot read {}", file.display()))?,
        };
        return serde_json::from_slice(&text).ok().with_context(|| {
            format!(
                "{} is damaged. Check that the node has the current root key pair, and delete it",
                file.display()
            )
        });
    }
    Ok(State::default())
}

/// Notes the pair in `kodiak.toml` before it is overwritten, in case the last start was of an older release.
pub(crate) fn remember_configured(settings: &Settings) -> Result<()> {
    let mut state = load(settings)?;
    if state.configured.is_some() || settings.admin_key.is_default() {
        return Ok(());
    }
    state.configured = configured_pair(settings)?;
    data::write_secret(&settings.state_file(FILE), &serde_json::to_vec(&state)?)
}

impl RootKey {
    pub(crate) fn open(settings: &Settings) -> Result<Arc<RootKey>> {
        let state = load(settings)?;
        let token_life = TokenLife(Duration::from_secs(settings.proxy.token_life));
        let placement_key = key_bytes(settings)?;
        let nobody = FixedUsers::new(&[], token_life, &ClusterSecret::new(placement_key));
        let configured = configured_pair(settings)?;
        let (sender, watched) = watch::channel(state.clone());
        let pair = configured.clone();
        let is_root_key = move |access_key: &str| watched.borrow().has_access_key(pair.as_ref(), access_key);
        let root_key = RootKey {
            users: settings.users.clone(),
            configured,
            overlap: settings.admin_key.overlap,
            token_life,
            placement_key,
            file: settings.state_file(FILE),
            state: sender,
            saved: Mutex::new(state.clone()),
            authenticator: Arc::new(ConfiguredUsers::new(nobody, is_root_key)),
        };
        root_key.accept(&state.history);
        Ok(Arc::new(root_key))
    }

    fn accept(&self, history: &History) {
        let secret = ClusterSecret::new(self.placement_key);
        let build = |users: &[FixedUser]| {
            FixedUsers::new(users, self.token_life, &secret).with_clock(crate::clock::now)
        };
        let mut users = self.users.clone();
        if let Some(pair) = history.current() {
            users.retain(|user| !is_root(user));
            users.extend(self.with_pair(pair));
        }
        let old = history
            .replaced()
            .into_iter()
            .filter_map(|(pair, end)| Some((build(&[self.with_pair(pair)?]), end)));
        self.authenticator.accept(Accepted { current: build(&users), old: old.collect() });
    }

    fn history(&self) -> History {
        self.state.borrow().history.clone()
    }

    fn has_history(&self) -> bool {
        self.overlap.is_some() || self.state.borrow().history.current().is_some()
    }

    fn with_pair(&self, pair: &Pair) -> Option<FixedUser> {
        let user = self.users.iter().rfind(|user| is_root(user))?.clone();
        Some(FixedUser { access_key: pair.access_key.clone(), key: pair.secret.clone()?, ..user })
    }

    /// The root user with its current pair, which may not be the configured one.
    pub fn current(&self) -> Option<FixedUser> {
        self.with_pair(self.history().current().or(self.configured.as_ref())?)
    }

    /// The change applies even if it cannot be saved. The next call then tries again.
    async fn update(
        self: &Arc<Self>,
        change: impl FnOnce(&RootKey, &mut State) + Send + 'static,
    ) -> Result<()> {
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut saved = this.saved.lock();
            let before = this.state.borrow().clone();
            let mut state = before.clone();
            change(&this, &mut state);
            state.history.erase_ended(now());
            if state != before {
                this.accept(&state.history);
                this.state.send_replace(state.clone());
            }
            if let Some(old) = old_pairs(&state.history).first().filter(|_| state.history != before.history) {
                let verb = if old.has_ended { "ended" } else { "ends" };
                tracing::info!(access_key = old.access_key, "the old root key pair {verb} at {}", old.ends);
            }
            if state != *saved {
                data::write_secret(&this.file, &serde_json::to_vec(&state)?)?;
                *saved = state;
            }
            Ok(())
        })
        .await?
    }

    /// Makes the configured pair current if the operator has just set it.
    fn adopt_configured(&self, state: &mut State) {
        let before = std::mem::replace(&mut state.configured, self.configured.clone());
        let Some(pair) = self.configured.clone().filter(|_| self.has_history()) else { return };
        let overlap = self.overlap.unwrap_or(0);
        if state.history.current().is_none() {
            state.history.make_current(before.clone().unwrap_or_else(|| pair.clone()), now(), overlap);
        }
        // Without a record of the last start, the pair may be one that ended before the history began.
        if before.is_some_and(|before| before != pair) && !state.history.contains(&pair) {
            state.history.make_current(pair, now(), overlap);
        }
    }

    async fn obey(self: &Arc<Self>, order: Order) -> Result<()> {
        if let Some(time) = order.end_old.filter(|time| *time > now() && !order.use_configured) {
            ensure!(
                self.history().replaced().first().is_some_and(|(_, end)| time <= *end),
                "no old root key pair lasts until {}, and its end can only move to an earlier time",
                date(time)
            );
        }
        self.update(move |this, state| {
            if let Some(pair) = this.configured.clone().filter(|_| order.use_configured && this.has_history())
            {
                state.history.make_current(pair, now(), this.overlap.unwrap_or(0));
            }
            if let Some(time) = order.end_old {
                state.history.end_replaced(time.max(now()));
            }
        })
        .await
    }

    /// Whether the node has yet to learn which pairs are valid.
    pub(crate) fn is_waiting(&self) -> bool {
        self.has_history() && !*self.authenticator.is_informed.borrow()
    }

    fn is_configured(&self) -> bool {
        self.history().current().zip(self.configured.as_ref()).is_none_or(|(current, own)| current == own)
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        let message = "its configuration has a root key pair that was replaced. Restart it with the current pair, or \
                       see `kodiak key root`";
        (*self.authenticator.is_informed.borrow() && !self.is_configured())
            .then(|| Code::SETTINGS_NOT_APPLIED.finding(message))
    }

    /// Commands sign with the published pair, so it must be the current one.
    pub(crate) fn publish(&self, mut endpoints: Endpoints) -> Endpoints {
        if let (Some(swift), Some(s3), Some(user)) = (&mut endpoints.swift, &mut endpoints.s3, self.current())
            && swift.user == USER
        {
            swift.key = user.key.expose().into();
            s3.secret_key = user.key.expose().into();
            s3.access_key = user.access_key.unwrap_or_else(|| USER.into());
        }
        endpoints
    }

    pub(crate) fn changes(&self) -> watch::Receiver<impl Sized + use<>> {
        self.state.subscribe()
    }
}

fn date(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
}

fn old_pairs(history: &History) -> Vec<OldPair> {
    let describe = |(pair, end): (&Pair, u64)| OldPair {
        access_key: pair.access_key.clone().unwrap_or_else(|| USER.into()),
        ends: date(end),
        has_ended: end <= now() || pair.secret.is_none(),
    };
    history.replaced().into_iter().map(describe).collect()
}

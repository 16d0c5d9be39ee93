//! What an operator does with hosts on a control node: invite, list and remove them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::{Error, Result, heartbeat};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::authority::{der, digest};
use super::{HostToken, revocations, store};
use crate::model::host::HostState;
use crate::store::hosts;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Manages the hosts that join through a gateway. It needs only the database.
#[derive(Clone)]
pub struct Hosts {
    db: Database,
}

/// Where a host is in its life.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HostStatus {
    /// It has a token and has not joined.
    Invited,
    /// Its compute service is up.
    Up,
    /// It has joined, but its compute service is down or has never started.
    Down,
    /// It was removed while it had servers, and is still listed as a hypervisor.
    Revoked,
}

/// One line of `kodiak host list`.
#[derive(Clone, Debug, Serialize)]
pub struct HostSummary {
    /// The host's name.
    pub name: String,
    /// Whether it has joined and is up.
    pub state: HostStatus,
    /// False if its compute service is disabled, as after a drain.
    pub enabled: bool,
    /// The servers that are on it or moving to it.
    pub servers: i64,
    /// The gateway of its newest session.
    pub gateway: Option<String>,
    /// The epoch of its newest session.
    pub session: i64,
    /// When its certificate expires unless it is renewed.
    pub certificate_expires: Option<Timestamp>,
}

impl HostSummary {
    fn new(name: &str, state: HostStatus, known: Option<&HostState>) -> HostSummary {
        HostSummary {
            name: name.to_owned(),
            state,
            enabled: known.is_none_or(|known| !known.service.disabled),
            servers: known.map_or(0, |known| known.host.servers),
            gateway: None,
            session: 0,
            certificate_expires: None,
        }
    }
}

impl Hosts {
    /// Uses the control plane's database.
    pub fn new(db: Database) -> Hosts {
        Hosts { db: db.with_own_lock("compute") }
    }

    /// A token with which one host can join under this name. It replaces an earlier token for the name.
    pub async fn token(&self, name: &str, life: Duration) -> Result<HostToken> {
        check_name(name)?;
        let mut db = self.db.write().await?;
        let Some(authority) = store::authority(&mut db).await? else {
            let advice = "Set compute.hosts.listen in kodiak.toml and restart Kodiak.";
            return Err(Error::Conflict(format!("No gateway for hosts has been started. {advice}")));
        };
        if store::is_enrolled(&mut db, name).await? {
            return Err(Error::Conflict(format!(
                "Host {name} has already joined. To enrol it again, first run `kodiak host remove {name}`."
            )));
        }
        hosts::check_name_is_free(&mut db, name).await?;
        let gateways = store::gateways(&mut db).await?;
        let token = HostToken {
            name: name.to_owned(),
            gateways: gateways.into_iter().map(|gateway| gateway.address).collect(),
            expires_at: Timestamp::now().after(life),
            authority: digest(&der(&authority.certificate)?),
            secret: hex::encode(rand::random::<[u8; 32]>()),
        };
        // The secret has 256 random bits, so its hash needs no salt.
        store::put_token(&mut db, name, &digest(token.secret.as_bytes()), token.expires_at).await?;
        db.commit().await?;
        Ok(token)
    }

    /// The hosts by name. The hypervisors of control nodes are not among them.
    pub async fn list(&self) -> Result<Vec<HostSummary>> {
        let mut db = self.db.read().await?;
        let states = hosts::states(&mut db).await?;
        let states: HashMap<&str, &HostState> = states.iter().map(|it| (it.host.name.as_str(), it)).collect();
        let mut list = BTreeMap::new();
        for identity in store::identities(&mut db).await? {
            let known = states.get(identity.name.as_str()).copied();
            let state = match (&identity.key_digest, known) {
                (None, None) => continue,
                (None, Some(_)) => HostStatus::Revoked,
                (Some(_), Some(known)) if known.service.is_up() => HostStatus::Up,
                (Some(_), _) => HostStatus::Down,
            };
            let summary = HostSummary {
                gateway: identity.gateway,
                session: identity.session,
                certificate_expires: identity.key_digest.map(|_| identity.certificate_expires_at),
                ..HostSummary::new(&identity.name, state, known)
            };
            list.insert(identity.name, summary);
        }
        for name in store::invited(&mut db).await? {
            let summary = HostSummary::new(&name, HostStatus::Invited, states.get(name.as_str()).copied());
            list.insert(name, summary);
        }
        Ok(list.into_values().collect())
    }

    /// Like [`Hosts::list`], with the hypervisors of control nodes. Those have no gateway and no certificate.
    pub async fn list_all(&self) -> Result<Vec<HostSummary>> {
        let mut list: BTreeMap<_, _> =
            self.list().await?.into_iter().map(|it| (it.name.clone(), it)).collect();
        let states = hosts::states(&mut *self.db.read().await?).await?;
        for known in states.iter().filter(|known| known.service.node.is_some()) {
            let state = if known.service.is_up() { HostStatus::Up } else { HostStatus::Down };
            list.insert(known.host.name.clone(), HostSummary::new(&known.host.name, state, Some(known)));
        }
        Ok(list.into_values().collect())
    }

    /// Revokes the host's certificate and token, and returns how many servers it still has. With servers it needs
    /// `force`, and then stays listed as a hypervisor that is down. Open connections can remain until
    /// [`Hosts::wait_until_disconnected`] succeeds.
    pub async fn remove(&self, name: &str, force: bool) -> Result<i64> {
        let is_tracked = self.tracks_removals().await?;
        let mut db = self.db.write().await?;
        let has_joined = store::identity(&mut db, name).await?.is_some();
        let known = if has_joined { hosts::state(&mut db, name).await? } else { None };

        let is_pending = is_tracked && revocations::pending(&mut db).await?.iter().any(|it| it.host == name);
        if !store::revoke(&mut db, name).await? && known.is_none() && !is_pending {
            return Err(Error::not_found("joined or invited host", name));
        }
        if is_tracked {
            revocations::request(&mut db, name).await?;
        }
        let servers = known.as_ref().map_or(0, |known| known.host.servers);
        if servers > 0 && !force {
            return Err(Error::Conflict(format!(
                "Host {name} has {servers} servers. Move them with `kodiak host drain {name}`, or revoke the host \
                 with --force and evacuate them."
            )));
        }
        if servers > 0 {
            hosts::disconnect(&mut db, name).await?;
        } else if known.is_some() {
            // A control node may have taken the name since the host was removed.
            hosts::check_name_is_free(&mut db, name).await?;
            hosts::forget(&mut db, name).await?;
        }
        db.commit().await?;
        Ok(servers)
    }

    /// False until a control node of this release has migrated the database.
    async fn tracks_removals(&self) -> Result<bool> {
        Ok(self.db.has_table("compute_revocations").await?)
    }

    /// By the name of a removed host, the gateways that may still have its connections.
    pub async fn unconfirmed_removals(&self) -> Result<BTreeMap<String, BTreeSet<String>>> {
        let mut by_host = BTreeMap::<_, BTreeSet<_>>::new();
        if !self.tracks_removals().await? {
            return Ok(by_host);
        }
        for pending in revocations::pending(&mut *self.db.read().await?).await? {
            by_host.entry(pending.host).or_default().insert(pending.gateway);
        }
        Ok(by_host)
    }

    /// Waits until every gateway has closed a removed host's connections. The error names those that have not confirmed it.
    pub async fn wait_until_disconnected(&self, name: &str, timeout: Duration) -> Result<()> {
        if !self.tracks_removals().await? {
            return Err(Error::Unavailable(format!(
                "Host {name} cannot open new connections. The gateways run an older release, and cannot confirm \
                 that its open ones are closed. Restart them with this release."
            )));
        }
        let start = Instant::now();
        while let Some(gateways) = self.unconfirmed_removals().await?.remove(name) {
            if start.elapsed() >= timeout {
                return Err(Error::Unavailable(format!(
                    "Host {name} cannot open new connections, but may still reach its volumes through these gateways: \
                     {}. They are down, cannot reach the database, or run an older release. Fix that, or make sure \
                     that they are stopped and repeat this command with `--stopped-gateway ADDRESS`.",
                    Vec::from_iter(gateways).join(", ")
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Records the operator's statement that a gateway is not running, so that removals do not wait for it.
    pub async fn declare_gateway_stopped(&self, address: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        if !revocations::is_gateway(&mut db, address).await? {
            return Err(Error::not_found("gateway", address));
        }
        let silence = 2 * heartbeat::INTERVAL;
        if revocations::was_running(&mut db, address, Timestamp::now().before(silence)).await? {
            return Err(Error::Conflict(format!(
                "Gateway {address} sent a heartbeat in the last {} seconds. Stop it, wait that long, and try again.",
                silence.as_secs()
            )));
        }
        revocations::mark_stopped(&mut db, address).await?;
        db.commit().await?;
        Ok(())
    }
}

/// The name also goes into queue topics, certificates and OVN, where `kodiak` is the control node's chassis.
fn check_name(name: &str) -> Result<()> {
    let is_alphanumeric = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    let is_valid = name.starts_with(is_alphanumeric)
        && name.len() <= 63
        && name.chars().all(|it| is_alphanumeric(it) || it == '-' || it == '.');
    if !is_valid || name == "kodiak" {
        return Err(Error::invalid(format!(
            "Invalid host name {name:?}. Use up to 63 of a-z, 0-9, '-' and '.', begin with a letter or digit, and \
             do not use \"kodiak\"."
        )));
    }
    Ok(())
}

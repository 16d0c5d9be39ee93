//! Holds back features that a node of an older release would ignore.
//!
//! Each member records its feature level when it starts, in a header of a hidden account. An older release records
//! nothing. The record stays readable while its member is down.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use kodiak_storage_api::{Directory, Timestamp};
use tokio::time::{Instant, sleep};

use super::{Store, StoreError};

const ACCOUNT: &str = "\0cluster";
/// The level that enforces policies, object lock, encryption and notifications.
const PROTECTIONS: u32 = 1;
/// The level that understands the journal records of versioned keys.
const JOURNAL: u32 = 2;
/// The level that accepts the credentials of IAM and STS.
const IAM: u32 = 3;
/// The level that closes a write before it deletes the write's blocks.
const CLOSES_WRITES: u32 = 4;
/// The level that reads, frees and collects blocks in another policy than their record's.
const MOVES: u32 = 5;
/// This build's level.
const LEVEL: u32 = MOVES;
/// Set once any member has used journal records. From then on every member must, whichever nodes join.
const JOURNAL_IN_USE: &str = "x-account-sysmeta-version-journal";
const RETRY: Duration = Duration::from_millis(250);
/// How long after a change of members a request waits for a missing record. A new member appears in the map just
/// before it writes its record.
const GRACE: Duration = Duration::from_secs(3);

/// Another member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    name: String,
    clock: u32,
}

impl Peer {
    /// `clock` is the number of the member's clock. Unlike a name, it is never used twice.
    pub fn new(name: &str, clock: u32) -> Peer {
        Peer { name: name.to_owned(), clock }
    }
}

#[derive(Default)]
struct Peers {
    peers: Vec<Peer>,
    /// Whether all of them have been seen to have the level [`PROTECTIONS`].
    upgraded: AtomicBool,
    /// The same for [`IAM`].
    current: AtomicBool,
    /// The same for [`MOVES`].
    moves: AtomicBool,
    /// A time at which all of them had the level [`CLOSES_WRITES`].
    close_writes_since: OnceLock<Timestamp>,
    /// Whether [`JOURNAL_IN_USE`] has been seen.
    journal: AtomicBool,
    grace_ends: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Gate(ArcSwap<Peers>);

fn header(clock: u32) -> String {
    format!("x-account-sysmeta-feature-level-{clock}")
}

impl Store {
    /// Names the other members of the cluster. A store without peers is never held back.
    pub fn set_peers(&self, peers: Vec<Peer>) {
        if self.upgrade.0.load().peers != peers {
            let grace_ends = Some(Instant::now() + GRACE);
            self.upgrade.0.store(Arc::new(Peers { peers, grace_ends, ..Peers::default() }));
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.upgrade.0.load().peers.is_empty()
    }

    /// Records the feature level of the member with this clock number, and retries until that succeeds.
    pub async fn record_features(self: Arc<Self>, clock: u32) {
        let mut logged = false;
        while let Err(error) = self.create_account(ACCOUNT, vec![(header(clock), LEVEL.to_string())]).await {
            if !std::mem::replace(&mut logged, true) {
                tracing::info!(%error, "this node's feature level is not recorded yet; will retry");
            }
            sleep(RETRY).await;
        }
    }

    /// Fails until every member enforces `feature`. After one success it does no I/O until the members change.
    #[doc(hidden)]
    pub async fn require_upgraded(&self, feature: &str) -> Result<(), StoreError> {
        self.require_level(PROTECTIONS, feature).await
    }

    /// [`Store::require_upgraded`] for a feature of the level [`IAM`].
    #[doc(hidden)]
    pub async fn require_current_level(&self, feature: &str) -> Result<(), StoreError> {
        self.require_level(IAM, feature).await
    }

    /// [`Store::require_upgraded`] for blocks outside their bucket's policy.
    #[doc(hidden)]
    pub async fn require_moves(&self) -> Result<(), StoreError> {
        self.require_level(MOVES, "storage classes for objects and moves between policies").await
    }

    /// Fails until every member has this build's level. It reads the levels on each call.
    #[doc(hidden)]
    pub async fn require_latest_level(&self, feature: &str) -> Result<(), StoreError> {
        let known = self.upgrade.0.load_full();
        let nodes = behind(self.levels().await?.as_ref(), &known.peers, LEVEL).join(", ");
        if nodes.is_empty() {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "Not every node supports {feature} yet. Upgrade and start these nodes, or remove them: {nodes}."
        )))
    }

    async fn require_level(&self, level: u32, feature: &str) -> Result<(), StoreError> {
        let known = self.upgrade.0.load_full();
        let seen = match level {
            PROTECTIONS => &known.upgraded,
            MOVES => &known.moves,
            _ => &known.current,
        };
        if known.peers.is_empty() || seen.load(Ordering::Relaxed) {
            return Ok(());
        }
        loop {
            let behind = behind(Box::pin(self.levels()).await?.as_ref(), &known.peers, level);
            if behind.is_empty() {
                seen.store(true, Ordering::Relaxed);
                return Ok(());
            }
            if known.grace_ends.is_none_or(|end| Instant::now() >= end) {
                let nodes = behind.join(", ");
                return Err(StoreError::Refused(format!(
                    "Not every node supports {feature} yet. Upgrade and start these nodes, or remove them: {nodes}."
                )));
            }
            sleep(RETRY).await;
        }
    }

    /// Whether every member runs a release after e5b74ca. False while that cannot be read.
    pub async fn members_are_upgraded(&self) -> bool {
        let known = self.upgrade.0.load_full();
        known.peers.is_empty()
            || self
                .levels()
                .await
                .is_ok_and(|levels| behind(levels.as_ref(), &known.peers, JOURNAL).is_empty())
    }

    /// Whether every member has had the level [`CLOSES_WRITES`] since before `origin`.
    pub(super) async fn members_close_writes(&self, origin: Timestamp) -> bool {
        let known = self.upgrade.0.load_full();
        if known.peers.is_empty() {
            return true;
        }
        if known.close_writes_since.get().is_none()
            && let Ok(Some(levels)) = Box::pin(self.levels()).await
            && behind(Some(&levels), &known.peers, CLOSES_WRITES).is_empty()
        {
            let recorded = known.peers.iter().filter_map(|peer| levels.headers.get(&header(peer.clock)));
            known
                .close_writes_since
                .get_or_init(|| recorded.map(|level| level.timestamp).max().unwrap_or(origin));
        }
        known.close_writes_since.get().is_some_and(|since| *since < origin)
    }

    /// Whether every member understands journal records. After one `true` it does no I/O until the members change.
    pub(super) async fn has_journal(&self) -> Result<bool, StoreError> {
        let known = self.upgrade.0.load_full();
        while !known.peers.is_empty() && !known.journal.load(Ordering::Relaxed) {
            let levels = Box::pin(self.levels()).await?;
            if levels.as_ref().is_some_and(|levels| levels.header(JOURNAL_IN_USE).is_some()) {
                known.journal.store(true, Ordering::Relaxed);
            } else if behind(levels.as_ref(), &known.peers, JOURNAL).is_empty() {
                Box::pin(self.create_account(ACCOUNT, vec![(JOURNAL_IN_USE.into(), "True".into())])).await?;
                known.journal.store(true, Ordering::Relaxed);
            } else if known.grace_ends.is_none_or(|end| Instant::now() >= end) {
                return Ok(false);
            } else {
                sleep(RETRY).await;
            }
        }
        Ok(true)
    }

    /// The record with the members' levels.
    async fn levels(&self) -> Result<Option<Directory>, StoreError> {
        match self.account(ACCOUNT).await {
            Err(StoreError::NoAccount) => Ok(None),
            info => Ok(Some(info?.directory)),
        }
    }
}

/// The names of the peers that have not recorded the level `needed`.
fn behind<'a>(levels: Option<&Directory>, peers: &'a [Peer], needed: u32) -> Vec<&'a str> {
    let level = |peer: &Peer| levels?.header(&header(peer.clock))?.parse::<u32>().ok();
    peers.iter().filter(|peer| level(peer) < Some(needed)).map(|peer| peer.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fixture::Fixture;

    async fn refusal(store: &Store) -> String {
        store.require_upgraded("object lock").await.unwrap_err().to_string()
    }

    #[tokio::test(start_paused = true)]
    async fn every_peer_must_have_recorded_its_level() {
        let store = Fixture::with(|_| {}).await.store;
        store.require_upgraded("object lock").await.unwrap();
        store.set_peers(vec![Peer::new("n2", 2), Peer::new("n3", 3)]);
        assert!(refusal(&store).await.ends_with(": n2, n3."));
        store.clone().record_features(2).await;
        assert!(refusal(&store).await.ends_with(": n3."));
        store.clone().record_features(3).await;
        store.require_upgraded("object lock").await.unwrap();
        // Another machine has joined under an old name.
        store.set_peers(vec![Peer::new("n2", 2), Peer::new("n3", 4)]);
        assert!(refusal(&store).await.ends_with(": n3."));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_write_that_began_after_the_upgrade_is_retried_with_its_blocks() {
        let store = Fixture::with(|_| {}).await.store;
        store.set_peers(vec![Peer::new("n2", 2)]);
        store.create_account(ACCOUNT, vec![(header(2), IAM.to_string())]).await.unwrap();
        let before = store.clock.now();
        assert!(!store.members_close_writes(before).await);

        store.clone().record_features(2).await;
        assert!(!store.members_close_writes(before).await);
        assert!(store.members_close_writes(store.clock.now()).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_journal_waits_for_every_peer_and_then_stays_in_use() {
        let store = Fixture::with(|_| {}).await.store;
        store.set_peers(vec![Peer::new("n2", 2)]);
        store.create_account(ACCOUNT, vec![(header(2), PROTECTIONS.to_string())]).await.unwrap();
        store.require_upgraded("object lock").await.unwrap();
        assert_eq!(store.has_journal().await, Ok(false));
        store.clone().record_features(2).await;
        assert_eq!(store.has_journal().await, Ok(true));
        store.set_peers(vec![Peer::new("n2", 2), Peer::new("n3", 3)]);
        assert_eq!(store.has_journal().await, Ok(true));
    }
}

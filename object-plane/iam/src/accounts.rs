//! Caches and changes the IAM records of accounts.
//!
//! A node uses its copy for [`LEASE`] after it asked a quorum for the revision. A change is acknowledged only after every
//! such lease has ended, so it then holds on every node.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kodiak_auth::{Principal, Secret};
use kodiak_aws::S3Error;
use kodiak_storage_api::{Timestamp, budget};
use kodiak_store::policy::{
    Entity, Identity, Malformed, NamedPolicy, Policy, PolicyKind, account_id, account_number,
};
use kodiak_store::store::{ADMIN_KEYS_RECORD, LEASE, OUTLAST, StoreError};
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::Result;
use super::api::limit_exceeded;
use super::keys::ROTATIONS;
use super::records::{Kind, Record, Records};
use crate::Iam;

/// The stored size of one account's records.
const MAX_BYTES: usize = 4 << 20;
/// The stored size of all cached records, above which those without a lease are dropped.
const CACHE_BYTES: usize = 32 << 20;
/// What a cache entry counts for besides its records.
const ENTRY_BYTES: usize = 1 << 10;
const ATTEMPTS: u64 = 30;
const MAX_UNDECIDED: usize = 5;
const KEPT_CHANGES: usize = 128;
/// Through groups, few records can give many users many policies each.
const CACHED_ATTACHMENTS: usize = 50_000;
const LOCKS: usize = 4096;

/// One revision of an account's records. Policies are compiled when they are first used.
#[derive(Default)]
pub struct Account {
    pub records: Records,
    revision: Option<Timestamp>,
    pub bytes: usize,
    /// The user ID of each active access key, and its secret once it has been used.
    pub keys: HashMap<String, (String, OnceLock<Secret>)>,
    identities: RwLock<HashMap<String, Arc<Identity>>>,
    /// By document, so that the users of a group or a managed policy share one copy.
    policies: RwLock<HashMap<String, Arc<Policy>>>,
}

#[derive(Default)]
pub(crate) struct Cache {
    leases: RwLock<Leases>,
    reading: Locks,
    /// These only reduce conflicts. The compare-and-set orders changes.
    changing: Locks,
}

struct Locks(Vec<Mutex<()>>);

impl Default for Locks {
    fn default() -> Locks {
        Locks((0..LOCKS).map(|_| Mutex::default()).collect())
    }
}

#[derive(Default)]
struct Leases {
    accounts: HashMap<u64, (Arc<Account>, Instant)>,
    bytes: usize,
}

pub fn damaged(why: impl std::fmt::Display) -> S3Error {
    StoreError::Corrupt(format!("IAM records: {why}")).into()
}

/// `before` is the stored size of the previous revision.
pub fn encode(records: &Records, before: usize) -> Result<Vec<u8>> {
    let stored = serde_json::to_vec(records).map_err(damaged)?;
    // A full account must still be able to deactivate a key, which adds a few bytes.
    if stored.len() > (before + 32).clamp(MAX_BYTES, MAX_BYTES + (64 << 10)) {
        return Err(limit_exceeded("MiB of IAM records for an account", MAX_BYTES >> 20));
    }
    Ok(stored)
}

impl Account {
    pub fn decode(revision: Timestamp, stored: &[u8]) -> Result<Account> {
        let records: Records = serde_json::from_slice(stored).map_err(damaged)?;
        let mut keys = HashMap::new();
        for user in records.all(Kind::User) {
            for (access_key, _) in user.keys.iter().filter(|(_, key)| key.active) {
                keys.insert(access_key.clone(), (user.id.clone(), OnceLock::new()));
            }
        }
        Ok(Account { records, revision: Some(revision), bytes: stored.len(), keys, ..Account::default() })
    }

    /// The user or role with this ID, with all its policies.
    pub(crate) fn identity(&self, id: &str) -> Result<Option<Arc<Identity>>> {
        if let Some(known) = self.identities.read().get(id) {
            return Ok(Some(known.clone()));
        }
        let Some(record) = self.records.get(id) else { return Ok(None) };
        let entity = self.entity(record)?;
        let policies = entity.policies.len();
        let identity = Arc::new(Identity { entity: Some(Arc::new(entity)), ..Identity::default() });
        let mut identities = self.identities.write();
        if identities.len() * policies > CACHED_ATTACHMENTS {
            identities.clear();
        }
        identities.insert(id.to_owned(), identity.clone());
        Ok(Some(identity))
    }

    pub fn entity(&self, record: &Record) -> Result<Entity> {
        let find = |id: &String| self.records.get(id).ok_or_else(|| damaged(format!("{id} is missing")));
        let mut policies = Vec::new();
        for holder in [Ok(record)].into_iter().chain(record.groups.iter().map(find)) {
            let holder = holder?;
            for (name, document) in &holder.inline {
                let name = format!("the inline policy {name} of the {} {}", holder.kind.noun(), holder.name);
                policies.push(NamedPolicy { name, policy: self.compiled(document)? });
            }
            for id in &holder.attached {
                policies.push(self.managed(find(id)?)?);
            }
        }
        let Records { account, account_aliases, .. } = &self.records;
        let user = format!("{}:{}", account_id(account), record.id);
        Ok(Entity {
            principal: Principal { user, account: account.clone(), ..Principal::default() },
            is_role: record.kind == Kind::Role,
            id: record.id.clone(),
            name: record.name.clone(),
            arn: self.records.arn(record),
            account_aliases: account_aliases.clone(),
            tags: record.tags.iter().map(|(key, value)| (key.to_lowercase(), value.clone())).collect(),
            policies,
        })
    }

    /// The default version of a managed policy.
    pub(crate) fn managed(&self, Record { name, versions, .. }: &Record) -> Result<NamedPolicy> {
        let version = versions
            .all
            .get(&versions.default)
            .ok_or_else(|| damaged(format!("{name} has no default version")))?;
        Ok(NamedPolicy {
            name: format!("the managed policy {name}"),
            policy: self.compiled(&version.document)?,
        })
    }

    pub(crate) fn compiled(&self, document: &str) -> Result<Arc<Policy>> {
        if let Some(known) = self.policies.read().get(document) {
            return Ok(known.clone());
        }
        let policy = Arc::new(
            Policy::parse_as(document, PolicyKind::Identity).map_err(|Malformed(why)| damaged(why))?,
        );
        self.policies.write().insert(document.to_owned(), policy.clone());
        Ok(policy)
    }
}

impl Cache {
    fn get(&self, number: u64) -> Option<(Arc<Account>, Instant)> {
        self.leases.read().accounts.get(&number).cloned()
    }

    fn leased(&self, number: u64, at: Instant) -> Option<Arc<Account>> {
        self.get(number).filter(|(_, until)| *until > at).map(|(account, _)| account)
    }

    fn keep(&self, number: u64, account: Arc<Account>, until: Instant) {
        let Leases { accounts, bytes } = &mut *self.leases.write();
        *bytes += account.bytes + ENTRY_BYTES;
        *bytes -= accounts.insert(number, (account, until)).map_or(0, |(old, _)| old.bytes + ENTRY_BYTES);
        if *bytes > budget::scaled(CACHE_BYTES).max(2 * MAX_BYTES) {
            let now = Instant::now();
            accounts.retain(|kept, (_, until)| [number, ADMIN_KEYS_RECORD].contains(kept) || *until > now);
            *bytes = accounts.values().map(|(account, _)| account.bytes + ENTRY_BYTES).sum();
        }
    }
}

impl Iam {
    /// The account's records, with every change that was acknowledged before this call. They may be empty.
    pub async fn iam_account(&self, number: u64) -> Result<Arc<Account>> {
        let (cache, asked) = (&self.accounts, Instant::now());
        if let Some(account) = cache.leased(number, asked) {
            return Ok(account);
        }
        let renew = async {
            let _reading = cache.reading.0[number as usize % LOCKS].lock().await;
            match cache.leased(number, asked) {
                Some(account) => Ok(account),
                None => self.latest_account(number).await,
            }
        };
        Box::pin(renew).await
    }

    /// The last copy that this node has read, however old it is.
    pub(crate) fn last_known_account(&self, number: u64) -> Option<Arc<Account>> {
        self.accounts.get(number).map(|(account, _)| account)
    }

    /// The numbers of the accounts that have IAM records.
    pub(crate) async fn accounts_with_records(&self) -> Result<Vec<u64>> {
        let mut numbers = self.store.iam_numbers().await?;
        numbers.retain(|number| *number < ROTATIONS);
        Ok(numbers)
    }

    pub async fn latest_account(&self, number: u64) -> Result<Arc<Account>> {
        let asked = Instant::now();
        let account = match (self.store.iam_revision(number).await?, self.accounts.get(number)) {
            (revision, Some((known, _))) if known.revision == revision => known,
            (None, _) => Arc::default(),
            (Some(_), _) => match self.store.read_iam(number).await {
                Ok((revision, stored)) => Arc::new(Account::decode(revision, &stored)?),
                Err(StoreError::NoObject) => Arc::default(),
                Err(error) => return Err(error.into()),
            },
        };
        self.accounts.keep(number, account.clone(), asked + LEASE);
        Ok(account)
    }

    /// Applies `change` atomically. It runs again if another node changes the account first.
    pub(crate) async fn change_account<T>(
        &self,
        account: &str,
        change: impl Fn(&Records) -> Result<(Records, T)>,
    ) -> Result<T> {
        let result = self.swap_records(account_number(account), change).await;
        // Also after an error: a repeated deletion finds nothing, and its client takes that as success.
        sleep(OUTLAST).await;
        result
    }

    pub async fn swap_records<T>(
        &self,
        number: u64,
        change: impl Fn(&Records) -> Result<(Records, T)>,
    ) -> Result<T> {
        let _changing = self.accounts.changing.0[number as usize % LOCKS].lock().await;
        // After a race with another node, the store may not know whether a write took effect. The list of changes tells.
        let (mut undecided, mut first_base) = (HashMap::new(), None);
        for attempt in 1..=ATTEMPTS {
            let current = self.latest_account(number).await?;
            let changes = &current.records.changes;
            if let Some(result) = changes.iter().find_map(|id| undecided.remove(id)) {
                return Ok(result);
            }
            if undecided.is_empty() {
                first_base = changes.first().copied();
            }
            let is_forgotten =
                changes.len() == KEPT_CHANGES && !first_base.is_some_and(|id| changes.contains(&id));
            if is_forgotten || undecided.len() == MAX_UNDECIDED {
                return Err(S3Error::unavailable());
            }
            let ((mut records, result), id) = (change(&current.records)?, rand::random());
            records.changes.insert(0, id);
            records.changes.truncate(KEPT_CHANGES);
            let stored = encode(&records, current.bytes)?;
            let revocations = records.declared.revoked_bytes_since(&current.records.declared);
            match self.store.write_iam(number, current.revision, stored.into(), revocations).await {
                Ok(true) => return Ok(result),
                Ok(false) => {}
                Err(StoreError::Unavailable(why)) => {
                    tracing::debug!(why, "the outcome of an IAM change is unknown");
                    undecided.insert(id, result);
                }
                Err(error) => return Err(error.into()),
            }
            sleep(Duration::from_millis(rand::random_range(0..10 * attempt))).await;
        }
        Err(S3Error::slow_down())
    }
}

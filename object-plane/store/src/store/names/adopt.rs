//! Registers the names of buckets that existed before the registry, or before the switch to global names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use kodiak_storage_api::{BucketSet, ItemKey, ListQuery, NodeError, Replica, ScanQuery, Tree};

use super::{BucketNames, VALUE, is_bucket, is_user_account};
use crate::access::container_acl;
use crate::store::{Precondition, Store, StoreError, quorum};

/// The entry that records which buckets were registered. It is not a valid bucket name.
const ADOPTED: &str = "_adopted";
const ALL: &str = "all";
const PUBLIC: &str = "public";
/// A store with at most this many buckets is scanned at every start instead, and needs no registry until it is used.
const FEW_BUCKETS: usize = 100;
const PAGE: usize = 1000;
const PARTITIONS_AT_ONCE: u32 = 4096;
const COLLISIONS_SHOWN: usize = 20;

/// A bucket name that several accounts use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameCollision {
    /// The bucket name.
    pub name: String,
    /// The accounts that have a bucket of this name.
    pub accounts: Vec<String>,
}

/// Why existing buckets could not be registered.
#[derive(Debug)]
pub enum AdoptError {
    /// Global names need every bucket name to be unique.
    Collisions(Vec<NameCollision>),
    /// The store failed. Try again later.
    Store(StoreError),
}

impl From<StoreError> for AdoptError {
    fn from(error: StoreError) -> AdoptError {
        AdoptError::Store(error)
    }
}

impl fmt::Display for AdoptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let collisions = match self {
            AdoptError::Store(error) => return error.fmt(f),
            AdoptError::Collisions(collisions) => collisions,
        };
        write!(f, "several accounts use the same bucket name:")?;
        for NameCollision { name, accounts } in collisions.iter().take(COLLISIONS_SHOWN) {
            write!(f, " {name} ({})", accounts.join(", "))?;
        }
        match collisions.len().saturating_sub(COLLISIONS_SHOWN) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl std::error::Error for AdoptError {}

/// The accounts that use each bucket name.
type Buckets = BTreeMap<String, Vec<String>>;

impl Store {
    /// Claims the names of existing buckets: all of them with global names, and otherwise those of public buckets.
    /// Several nodes may run this at once.
    pub async fn adopt_bucket_names(self: &Arc<Self>) -> Result<(), AdoptError> {
        let adopted = self.read_name(ADOPTED).await?;
        let done = match (self.bucket_names(), adopted.as_ref().and_then(|entry| entry.header(VALUE))) {
            (BucketNames::Global, Some(ALL)) | (BucketNames::PerAccount, Some(PUBLIC)) => return Ok(()),
            (BucketNames::Global, _) => {
                self.adopt_all().await?;
                ALL
            }
            // New buckets no longer claim their names, so a return to global names must scan again.
            (BucketNames::PerAccount, Some(_)) => PUBLIC,
            (BucketNames::PerAccount, None) if self.adopt_public().await? <= FEW_BUCKETS => return Ok(()),
            (BucketNames::PerAccount, None) => PUBLIC,
        };
        // An older node creates buckets without claiming their names.
        if self.require_upgraded("bucket name claims").await.is_ok() || adopted.is_some() && done == PUBLIC {
            self.write_name(ADOPTED, done, Precondition::None).await?;
        }
        Ok(())
    }

    async fn adopt_all(self: &Arc<Self>) -> Result<(), AdoptError> {
        let buckets = self.all_buckets().await?;
        let collision = |(name, accounts): (&String, &Vec<String>)| NameCollision {
            name: name.clone(),
            accounts: accounts.clone(),
        };
        let mut collisions: Vec<_> =
            buckets.iter().filter(|(_, accounts)| accounts.len() > 1).map(collision).collect();
        if collisions.is_empty() {
            for (name, accounts) in &buckets {
                if !self.claim_bucket_name(&accounts[0], name).await? {
                    collisions.push(collision((name, accounts)));
                }
            }
        }
        if collisions.is_empty() { Ok(()) } else { Err(AdoptError::Collisions(collisions)) }
    }

    /// Gives each name to the oldest public bucket that has it. Returns the number of buckets in the store.
    async fn adopt_public(self: &Arc<Self>) -> Result<usize, StoreError> {
        let buckets = self.all_buckets().await?;
        for (name, accounts) in &buckets {
            let mut public = Vec::new();
            for account in accounts {
                if let Some(bucket) = self.find_bucket(account, name).await?
                    && bucket.header(container_acl::READ).is_some_and(container_acl::is_public)
                {
                    public.push((bucket.created, account));
                }
            }
            public.sort();
            for (_, account) in public {
                if !self.claim_bucket_name(account, name).await? {
                    let advice = "anonymous S3 requests must use its qualified name";
                    tracing::warn!(
                        account,
                        bucket = name,
                        "another account holds this public bucket's name; {advice}"
                    );
                }
            }
        }
        Ok(buckets.values().map(Vec::len).sum())
    }

    async fn all_buckets(&self) -> Result<Buckets, StoreError> {
        let mut buckets = Buckets::new();
        for account in self.all_accounts().await? {
            if self.account_is_deleted(&account).await? {
                continue;
            }
            let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
            loop {
                let page = self.list_containers(&account, query.clone()).await?;
                for entry in page.entries.iter().filter(|entry| is_bucket(&account, entry.name())) {
                    buckets.entry(entry.name().to_owned()).or_default().push(account.clone());
                }
                query.marker = page.entries.last().map(|entry| entry.name().to_owned());
                if !page.truncated || query.marker.is_none() {
                    break;
                }
            }
        }
        Ok(buckets)
    }

    /// The accounts of users.
    #[doc(hidden)]
    pub async fn all_accounts(&self) -> Result<BTreeSet<String>, StoreError> {
        self.accounts_where(is_user_account).await
    }

    /// There is no index of accounts, so this scans the account ring. It needs a majority of every partition.
    pub(crate) async fn accounts_where(
        &self,
        is_wanted: fn(&str) -> bool,
    ) -> Result<BTreeSet<String>, StoreError> {
        let map = self.current_map();
        let devices: Vec<Replica> = map.devices(Tree::Accounts)?.cloned().collect();
        let (mut accounts, mut failed) = (BTreeSet::new(), Vec::new());
        for device in devices {
            if let Err(error) = self.accounts_on(&device, is_wanted, &mut accounts).await {
                failed.push((device, error));
            }
        }
        let Some((_, error)) = failed.first() else { return Ok(accounts) };
        for partition in map.partitions(Tree::Accounts)? {
            let replicas = map.replicas(Tree::Accounts, partition)?;
            let read = replicas.iter().filter(|replica| !failed.iter().any(|(device, _)| device.is(replica)));
            if read.count() < quorum::majority(replicas.len()) {
                return Err(StoreError::Unavailable(format!("cannot list all accounts: {error}")));
            }
        }
        Ok(accounts)
    }

    async fn accounts_on(
        &self,
        replica: &Replica,
        is_wanted: fn(&str) -> bool,
        accounts: &mut BTreeSet<String>,
    ) -> Result<(), NodeError> {
        let (tree, node, device) = (Tree::Accounts, &replica.node, replica.device);
        let all = self.current_map().partitions(tree)?;
        for partitions in all.chunks(PARTITIONS_AT_ONCE) {
            for (partition, _) in node.digests(device, tree, partitions).await? {
                let mut query =
                    ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit: PAGE };
                loop {
                    let page = node.scan(device, query.clone()).await?;
                    for item in page.items.into_iter().filter(|item| !item.deleted) {
                        let ItemKey::Directory(key) = item.key else { continue };
                        let name = node.read_directory(device, key).await?.map(|info| info.directory.name);
                        accounts.extend(name.filter(|name| is_wanted(name)));
                    }
                    query.after = page.next;
                    if query.after.is_none() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }
}

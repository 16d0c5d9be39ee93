//! The S3 client of imports and replication.
//!
//! `client` signs and sends requests over a [`Transport`]. `bucket` implements the store's `RemoteBucket` with
//! `listing`, `download` and `upload`. `replica` has both ends of the protocol between two Kodiaks.

mod acl;
mod bucket;
mod client;
mod download;
mod encryption;
mod limits;
mod listing;
mod local;
mod metadata;
mod replica;
mod seaweedfs;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use http::{Request, Response};
use kodiak_auth::Secret;
use kodiak_storage_api::Clock;
use kodiak_transfer::{Address, Link, RemoteBucket, Remotes, TransferError};
use parking_lot::RwLock;
use quick_cache::sync::Cache;
use tokio::sync::watch;

pub(super) use client::{Client, error_code, failure};
pub(super) use listing::NULL_IDS;
pub(super) use replica::ROUTE as REPLICA_ROUTE;

use super::S3Front;
use super::auth::outgoing::Signer;
use crate::http::ResponseBody;

type Result<T, E = TransferError> = std::result::Result<T, E>;

/// The number of a remote's buckets whose permission checks are remembered.
const CHECKED_BUCKETS: usize = 256;

/// The connections to one remote.
#[async_trait]
pub trait Transport: Send + Sync {
    /// Sends a request whose URI has only a path and a query. It must not normalize the path, follow a redirect or
    /// decode the content. The caller applies timeouts. Bucket owners can see the text of an error.
    async fn send(
        &self,
        request: Request<ResponseBody>,
    ) -> std::result::Result<Response<ResponseBody>, String>;
}

/// Another S3 store that buckets can be imported from or replicated to.
pub struct Remote {
    host: String,
    signer: Signer,
    transport: Arc<dyn Transport>,
    accounts: Vec<String>,
    limits: limits::Limits,
    checkpoint_bucket: Option<String>,
    max_backlog: u64,
    checked: Cache<String, metadata::Checked>,
}

impl Remote {
    /// See [`Remote::with_max_backlog`].
    pub const DEFAULT_BACKLOG: u64 = 1_000_000;

    /// A remote in `us-east-1` that no account may use yet. `host` is sent as the `Host` header.
    pub fn new(host: &str, access_key: &str, secret_key: Secret, transport: Arc<dyn Transport>) -> Remote {
        Remote {
            host: host.to_owned(),
            signer: Signer::new(access_key, secret_key),
            transport,
            accounts: Vec::new(),
            limits: limits::Limits::default(),
            checkpoint_bucket: None,
            max_backlog: Remote::DEFAULT_BACKLOG,
            checked: Cache::new(CHECKED_BUCKETS),
        }
    }

    /// Sets the storage accounts that may use it. `*` allows all.
    pub fn for_accounts(self, accounts: Vec<String>) -> Remote {
        Remote { accounts, ..self }
    }

    /// Refuses to send any request that could change the remote.
    pub fn read_only(mut self) -> Remote {
        self.limits.read_only = true;
        self
    }

    /// Refuses to send requests for other buckets than these.
    pub fn for_buckets(mut self, buckets: Vec<String>) -> Remote {
        self.limits.buckets = Some(buckets);
        self
    }

    /// Names the bucket that holds the operator's checkpoints, so that no new replication rule can write to it.
    pub fn with_checkpoints_in(self, bucket: &str) -> Remote {
        Remote { checkpoint_bucket: Some(bucket.to_owned()), ..self }
    }

    /// Sets the region that signatures name.
    pub fn in_region(mut self, region: &str) -> Remote {
        self.signer.region = region.to_owned();
        self
    }

    /// Sets the number of a bucket's queued changes above which a full comparison replaces the queue.
    pub fn with_max_backlog(self, max_backlog: u64) -> Remote {
        Remote { max_backlog, ..self }
    }
}

pub(super) struct Registry {
    remotes: RwLock<BTreeMap<String, Arc<Remote>>>,
    /// Weak, because the front's store holds the registry.
    front: Weak<S3Front>,
    clock: Arc<Clock>,
}

fn shared(remotes: BTreeMap<String, Remote>) -> BTreeMap<String, Arc<Remote>> {
    remotes.into_iter().map(|(name, remote)| (name, Arc::new(remote))).collect()
}

impl Registry {
    fn get(&self, name: &str) -> Option<Arc<Remote>> {
        self.remotes.read().get(name).cloned()
    }

    fn client(&self, account: &str, name: Option<&str>) -> Result<Client> {
        let remote = match name {
            Some(name) => self.permitted(account, name)?,
            None => {
                let local = local::Local { front: self.front.clone(), account: account.to_owned() };
                Arc::new(Remote::new("", "", Secret::new(String::new()), Arc::new(local)))
            }
        };
        Ok(Client { remote, clock: self.clock.clone(), is_local: name.is_none(), link: None })
    }

    fn permitted(&self, account: &str, name: &str) -> Result<Arc<Remote>> {
        let section = format!("[proxy.remote.{}]", name.escape_debug());
        match self.get(name) {
            Some(remote) if remote.accounts.iter().any(|it| it == account || it == "*") => Ok(remote),
            Some(_) => Err(TransferError::Rejected(format!(
                "the account may not use the remote {name:?}: add accounts = [{account:?}] to {section} on every node"
            ))),
            None => Err(TransferError::Rejected(format!(
                "there is no remote {name:?}: add {section} to kodiak.toml on every node, and run `kodiak config reload`"
            ))),
        }
    }
}

impl Remotes for Registry {
    fn open(&self, account: &str, address: &Address) -> Result<Arc<dyn RemoteBucket>> {
        let client = self.client(account, address.remote.as_deref())?;
        Ok(Arc::new(bucket::Bucket { client, name: address.bucket.clone() }))
    }

    fn open_target(&self, account: &str, address: &Address, link: Link) -> Result<Arc<dyn RemoteBucket>> {
        let mut client = self.client(account, address.remote.as_deref())?;
        // The job then reports one error and keeps its queue, instead of failing each key.
        client.remote.limits.check_writable()?;
        client.link = Some(Arc::new(link));
        Ok(Arc::new(bucket::Bucket { client, name: address.bucket.clone() }))
    }

    fn is_same_store(&self, first: &Address, second: &Address) -> bool {
        let [first, second] = [first, second].map(|address| self.get(address.remote.as_ref()?));
        first.zip(second).is_some_and(|(first, second)| first.host == second.host)
    }

    fn max_backlog(&self, address: &Address) -> u64 {
        let remote = address.remote.as_ref().and_then(|name| self.get(name));
        remote.map_or(Remote::DEFAULT_BACKLOG, |remote| remote.max_backlog)
    }
}

impl S3Front {
    /// Installs the remotes by name, and runs imports and replication until `stop` changes. Call it once before
    /// serving, even without remotes.
    pub fn run_transfers(self: &Arc<Self>, remotes: BTreeMap<String, Remote>, stop: &watch::Receiver<bool>) {
        let remotes = RwLock::new(shared(remotes));
        let registry =
            Arc::new(Registry { remotes, front: Arc::downgrade(self), clock: self.store.shared_clock() });
        if self.remotes.set(registry.clone()).is_err() {
            return;
        }
        self.transfers.run_transfers(registry, stop);
        // On a node without a listener, nothing else keeps the front alive.
        let (front, mut stop) = (self.clone(), stop.clone());
        tokio::spawn(async move {
            let _ = stop.changed().await;
            drop(front);
        });
    }

    /// Replaces the remotes of [`S3Front::run_transfers`]. Running jobs resume with the new ones.
    pub fn replace_remotes(&self, remotes: BTreeMap<String, Remote>) {
        if let Some(registry) = self.remotes.get() {
            *registry.remotes.write() = shared(remotes);
            self.transfers.restart_transfers();
        }
    }

    /// The client of a remote or, without one, a read-only client of the account in this store.
    pub(super) fn remote_client(&self, account: &str, remote: Option<&str>) -> Result<Client> {
        let disabled = || TransferError::Rejected("this server has no remotes".into());
        self.remotes.get().ok_or_else(disabled)?.client(account, remote)
    }
}

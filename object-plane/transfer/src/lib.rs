//! Imports from other stores, and replication to them. `docs/design/transfers.md` has the protocols.
//!
//! [`Transfers`] starts, reports and runs the jobs, and receives versions for a replica. It uses the store as any caller
//! does, and the store calls back only through `hooks`. It sends no request itself: the S3 front end implements
//! [`RemoteBucket`].

// Proving that the jobs' nested futures are `Send` exceeds the default.
#![recursion_limit = "256"]
#![expect(missing_docs, reason = "only kodiak-proxy uses this crate, and it re-exports nothing")]

mod check;
mod hooks;
mod import;
mod job;
mod pass;
mod remote;
mod replication;
mod report;
mod runner;
mod table;

use std::any::Any;
use std::sync::{Arc, OnceLock, Weak};

use http::StatusCode;
use kodiak_aws::S3Error;
use kodiak_store::store::transfer::not_running;
use kodiak_store::store::{Store, StoreError};

use import::Importer;
pub use import::{Drive, Import, ImportRequest, Unlisted, UnlistedVersion};
pub use remote::{Address, Attached, Content, RemoteBucket, RemotePage, RemoteQuery, Remotes, TransferError};
pub use replication::{Approval, Link, Loss, Peer, Replication, Rule, Rules, identity, is_identity};
pub(crate) use report::Report;

/// The imports and replication of one store.
#[derive(Clone)]
pub struct Transfers {
    store: Arc<Store>,
    node: Arc<NodeState>,
}

/// One node's state. The store owns it.
#[derive(Default)]
struct NodeState {
    running: OnceLock<Running>,
    batches: replication::Batches,
    /// Signals a job that a request to this node has started.
    started: tokio::sync::Notify,
    /// Ends the jobs that have opened a remote before the remotes were replaced.
    replaced: tokio::sync::Notify,
}

struct Running {
    store: Weak<Store>,
    remotes: Arc<dyn Remotes>,
}

impl From<TransferError> for StoreError {
    fn from(error: TransferError) -> StoreError {
        match error {
            TransferError::Store(error) => error,
            TransferError::CustomerKey => {
                StoreError::Refused(format!("The import cannot read this object: {error}."))
            }
            error => StoreError::Unavailable(format!("the source of an import failed: {error}")),
        }
    }
}

impl NodeState {
    fn running(&self) -> Result<&Running, StoreError> {
        self.running.get().ok_or_else(not_running)
    }

    fn store(&self) -> Result<Arc<Store>, StoreError> {
        self.running()?.store.upgrade().ok_or_else(not_running)
    }
}

impl Transfers {
    /// All values for one store share their state.
    pub fn of(store: &Arc<Store>) -> Transfers {
        let hooks = store.transfer_hooks().ok().cloned();
        let node = hooks.and_then(|hooks| (hooks as Arc<dyn Any + Send + Sync>).downcast().ok());
        Transfers { store: store.clone(), node: node.unwrap_or_default() }
    }

    pub fn open_remote(&self, account: &str, address: &Address) -> remote::Result<Arc<dyn RemoteBucket>> {
        self.node.running()?.remotes.open(account, address)
    }
}

/// The account and the name of a bucket.
fn names(bucket: &kodiak_storage_api::Directory) -> (&str, &str) {
    bucket.name.split_once('/').unwrap_or_default()
}

impl From<TransferError> for S3Error {
    fn from(error: TransferError) -> S3Error {
        match error {
            TransferError::Store(error) => error.into(),
            TransferError::Unavailable(reason) => {
                S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", reason)
            }
            rejected => S3Error::invalid_request(rejected.to_string()),
        }
    }
}

fn encode(value: &impl serde::Serialize) -> Result<String, StoreError> {
    serde_json::to_string(value).map_err(|error| StoreError::Corrupt(error.to_string()))
}

fn decode<T: serde::de::DeserializeOwned>(stored: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(stored)
        .map_err(|error| StoreError::Corrupt(format!("a transfer's record: {error}")))
}

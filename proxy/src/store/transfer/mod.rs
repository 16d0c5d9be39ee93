//! Imports from other stores, and replication to them. `docs/design/transfers.md` has the protocols.

mod check;
mod description;
mod hooks;
mod import;
mod incoming;
mod job;
mod own_digest;
mod pass;
mod remote;
mod replication;
mod report;
mod runner;
mod table;

use std::sync::{Arc, OnceLock, Weak};

pub(crate) use check::{Check, Digest, etag_parts};
pub(super) use description::field;
pub(crate) use description::{Description, EXACT_TIME, part_sizes};
pub(crate) use import::{Drive, Import, ImportRequest, Unlisted, UnlistedVersion, is_importing};
pub(super) use import::{Importer, is_stub, may_be_imported};
pub(crate) use incoming::original_time;
pub(super) use incoming::{Incoming, ORIGIN, REPLICA, forget_origin};
pub(super) use own_digest::own_digest;
pub(crate) use remote::{
    Address, Attached, Content, Listed, RemoteBucket, RemotePage, RemoteQuery, Remotes, TransferError,
};
pub(crate) use replication::{
    Approval, Link, Loss, Offer, Outcome, Peer, Replication, Rule, Rules, has_replication, identity,
    is_identity, is_replica,
};
pub(super) use replication::{Change, date_edit, needs_versions, refuse_on_replica};
pub(crate) use report::Report;
pub(super) use table::ACCOUNT;

use super::{Store, StoreError};

/// One node's state.
#[derive(Default)]
pub(super) struct Transfers {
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

fn not_running() -> StoreError {
    StoreError::Unavailable("imports and replication are not running in this process".into())
}

impl Store {
    fn running(&self) -> Result<&Running, StoreError> {
        self.transfers.running.get().ok_or_else(not_running)
    }

    fn shared(&self) -> Result<Arc<Store>, StoreError> {
        self.running()?.store.upgrade().ok_or_else(not_running)
    }

    pub(crate) fn open_remote(
        &self,
        account: &str,
        address: &Address,
    ) -> remote::Result<Arc<dyn RemoteBucket>> {
        self.running()?.remotes.open(account, address)
    }
}

/// The account and the name of a bucket.
fn names(bucket: &kodiak_storage_api::Directory) -> (&str, &str) {
    bucket.name.split_once('/').unwrap_or_default()
}

pub(super) fn optional<T>(result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match result {
        Err(StoreError::NoObject) => Ok(None),
        result => result.map(Some),
    }
}

fn encode(value: &impl serde::Serialize) -> Result<String, StoreError> {
    serde_json::to_string(value).map_err(|error| StoreError::Corrupt(error.to_string()))
}

fn decode<T: serde::de::DeserializeOwned>(stored: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(stored)
        .map_err(|error| StoreError::Corrupt(format!("a transfer's record: {error}")))
}

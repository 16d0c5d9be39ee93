//! The only way from a request to a change of a user's object.
//!
//! A handler authorizes the request and then calls [`Store::begin_write`] or [`Store::remove_object`]. These apply
//! the container's quotas, default encryption, versioning, legacy archive, expiry rules and event notifications, so
//! the two APIs cannot differ in them. Object lock is checked further down, atomically with the change.
//!
//! Both read the container's record again just before the change, because a request body can take hours to arrive.
//!
//! A test fails if a handler calls the functions below this module.

#[cfg(test)]
mod failed_write_tests;
mod remove;
mod service;
#[cfg(test)]
mod tests;
mod write;

use kodiak_storage_api::Directory;

pub use remove::Remove;
pub use service::Internal;
pub use write::{Prepared, Write};

use super::{ChangeError, EventOrigin, Mode, Store, StoreError, Versioning};
use crate::access::{Object, Resource};
use crate::policy::{Action, Policy};

/// The API whose rules of versioning a change follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Api {
    S3,
    Swift,
}

impl Api {
    /// What a write or delete does with the object that is there. The APIs differ only while versioning is suspended.
    pub fn mode(self, container: &Directory) -> Mode {
        Versioning::of(container).mode(match self {
            Api::S3 => Mode::ReplaceNull,
            Api::Swift => Mode::Replace,
        })
    }
}

/// The request, service or background job that makes a change.
pub trait Actor: Sync {
    fn api(&self) -> Api;

    /// Called only if the container has notification rules.
    fn origin(&self) -> EventOrigin;

    /// Account quotas do not apply to administrators.
    fn is_admin(&self) -> bool;

    /// Whether a `Deny` statement of the resource's policy matches.
    fn is_denied(&self, store: &Store, action: Action, resource: &Resource<'_>) -> bool;
}

/// Why a change failed. [`StoreError`] is released and cannot gain these variants.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("The upload exceeds the quota of the bucket or its account.")]
    OverQuota { bucket: String },
    /// The request is allowed, but a policy, object lock or the bucket's role as a replica forbids one of its effects.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl WriteError {
    pub fn over_quota(container: &Directory) -> WriteError {
        let (_, bucket) = container.name.split_once('/').unwrap_or_default();
        WriteError::OverQuota { bucket: bucket.to_owned() }
    }

    /// The error for released functions and background jobs. It is not a `From`, because `?` would then silently
    /// turn a client's 403 into another status.
    pub fn into_public(self) -> StoreError {
        match self {
            WriteError::Store(error) => error,
            refusal => StoreError::Refused(refusal.to_string()),
        }
    }
}

impl ChangeError for WriteError {
    fn is_in_doubt(&self) -> bool {
        matches!(self, WriteError::Store(error) if error.is_in_doubt())
    }
}

impl Store {
    /// Whether a policy denies the actor an action on one key.
    pub(super) fn denies(
        &self,
        actor: &dyn Actor,
        action: Action,
        (container, key): (&Directory, &str),
        object: Object<'_>,
    ) -> Result<bool, StoreError> {
        let policy = self.setting::<Policy>(container)?;
        let (account, bucket) = container.name.split_once('/').unwrap_or_default();
        let (key, record, policy) = (Some(key), Some(container), policy.as_deref());
        Ok(actor.is_denied(self, action, &Resource { account, bucket, key, record, policy, object }))
    }
}

//! Removes a user's object or one of its versions.

use std::collections::HashMap;
use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, VersionId};

use super::{Actor, Api, WriteError};
use crate::boxed;
use crate::store::register::Register;
use crate::store::{
    Bypass, Deletion, EventAction, EventRules, Location, Mode, Noncurrent, Precondition, Removal, Store,
    StoreError, Versioning,
};

type IsDue = Box<dyn Fn(&ObjectRecord) -> bool + Send + Sync>;
type IsNoncurrentDue = Box<dyn Fn(&ObjectRecord, Noncurrent) -> bool + Send + Sync>;

/// What to remove of a key.
#[non_exhaustive]
pub enum Remove {
    /// The current object. Versioning keeps it behind a delete marker.
    Current(Precondition),
    /// One version, for good.
    Version(VersionId, Bypass),
    /// S3's `null` version, for good. The condition applies where that can only be the current object.
    Null(Precondition, Bypass),
    /// Swift's `version-id=null`: what the key holds, without a delete marker. A version with an ID only becomes
    /// noncurrent. An object from before versioning is destroyed, which needs the permission to delete versions.
    Unlink { may_delete_versions: bool },
    /// The current object, if a lifecycle rule expires it.
    DueCurrent(IsDue),
    /// A noncurrent version, if a lifecycle rule expires it.
    DueNoncurrent(VersionId, IsNoncurrentDue),
    /// A delete marker, if its key has no other version.
    DueMarker(VersionId),
}

impl Remove {
    fn action(&self) -> EventAction {
        match self {
            Remove::Current(_) | Remove::Null(..) | Remove::Unlink { .. } => EventAction::Delete(None),
            Remove::Version(id, _) => EventAction::Delete(Some(*id)),
            Remove::DueCurrent(_) => EventAction::Expire(None),
            Remove::DueNoncurrent(id, _) | Remove::DueMarker(id) => EventAction::Expire(Some(*id)),
        }
    }

    /// A copy, if the removal tells the client that the object is gone whether or not it found one.
    fn if_unconditional(&self) -> Option<Remove> {
        match *self {
            Remove::Current(Precondition::None) => Some(Remove::Current(Precondition::None)),
            Remove::Null(Precondition::None, bypass) => Some(Remove::Null(Precondition::None, bypass)),
            Remove::Unlink { may_delete_versions } => Some(Remove::Unlink { may_delete_versions }),
            _ => None,
        }
    }
}

impl Store {
    /// Makes a removal that the handler has authorized. A `null` delete marker is returned without a version.
    #[doc(hidden)]
    pub async fn remove_object(
        self: &Arc<Self>,
        actor: &dyn Actor,
        path: &ObjectPath,
        what: Remove,
    ) -> Result<Deletion, WriteError> {
        let container = self.container_record(path.account(), path.container()).await?;
        if matches!(what.action(), EventAction::Delete(_)) {
            crate::store::transfer::refuse_on_replica(&container)?;
        }
        let adds_null =
            actor.api().mode(&container) == Mode::ReplaceNull && matches!(what, Remove::Current(_));
        let event = self.notifications().announce(&container, path, what.action(), || actor.origin()).await?;
        let deletion =
            event.settle(self.remove_with_failed_writes(actor, &container, path, what).await).await?;
        Ok(Deletion { version: deletion.version.filter(|_| !adds_null), ..deletion })
    }

    /// A faster way to remove many authorized versions of one key. Returns those that it has removed. The caller must
    /// pass each of the others to [`Store::remove_object`], which also reports the errors.
    #[doc(hidden)]
    pub async fn try_remove_versions(
        self: &Arc<Self>,
        actor: &dyn Actor,
        path: &ObjectPath,
        ids: &[VersionId],
        bypass: Bypass,
    ) -> HashMap<VersionId, Deletion> {
        let Ok(container) = self.container_record(path.account(), path.container()).await else {
            return HashMap::new();
        };
        // An event is queued before its own change, and confirmed after it.
        let may_notify = !matches!(self.setting::<EventRules>(&container), Ok(None));
        if may_notify || Versioning::of(&container) == Versioning::Never {
            return HashMap::new();
        }

        let removal = Removal { promote: actor.api() == Api::S3, bypass };
        self.delete_versions(path, container.policy, ids, removal).await
    }

    /// A removal that finds nothing writes nothing, so a write that had failed could still take effect after it.
    async fn remove_with_failed_writes(
        self: &Arc<Self>,
        actor: &dyn Actor,
        container: &Directory,
        path: &ObjectPath,
        what: Remove,
    ) -> Result<Deletion, WriteError> {
        let again = what.if_unconditional();
        let removed = self.remove_announced(actor, container, path, what).await;
        let found_nothing = matches!(
            removed,
            Ok(Deletion { existed: false, marker: false, .. }) | Err(WriteError::Store(StoreError::NoObject))
        );
        let Some(again) = again.filter(|_| found_nothing) else { return removed };

        Box::pin(async move {
            let register = Register::of(self, path, container.policy).map_err(StoreError::from)?;
            if register.supersede_failed_writes().await? {
                return self.remove_announced(actor, container, path, again).await;
            }
            removed
        })
        .await
    }

    #[boxed]
    async fn remove_announced<'s>(
        self: &'s Arc<Self>,
        actor: &'s dyn Actor,
        container: &Directory,
        path: &ObjectPath,
        what: Remove,
    ) -> Result<Deletion, WriteError> {
        let (policy, mode) = (container.policy, actor.api().mode(container));
        let versioned = Versioning::of(container) != Versioning::Never;
        let condition = match what {
            Remove::Version(..) if !versioned => return Err(StoreError::NoObject.into()),
            Remove::Version(id, bypass) => {
                let removal = Removal { promote: actor.api() == Api::S3, bypass };
                return self.delete_version_with(path, policy, id, removal).await;
            }
            Remove::Null(_, bypass) if versioned => {
                return self.delete_null_with(path, policy, bypass).await;
            }
            Remove::Unlink { may_delete_versions } if mode == Mode::Keep => {
                return Box::pin(self.unlink_or_destroy(container, path, may_delete_versions)).await;
            }
            Remove::DueCurrent(due) => return Ok(self.expire_current(path, policy, mode, due).await?),
            Remove::DueNoncurrent(id, due) => {
                return self.expire_noncurrent(path, policy, id, due).await;
            }
            Remove::DueMarker(id) => return self.expire_marker(path, policy, id).await,
            Remove::Unlink { .. } => Precondition::None,
            Remove::Current(condition) | Remove::Null(condition, _) => condition,
        };
        if Location::of(container).is_some()
            && Box::pin(self.delete_archived_for(actor, container, path, &condition)).await?
        {
            return Ok(Deletion::PLAIN);
        }
        self.delete_in_mode(mode, path, policy, condition).await
    }

    async fn unlink_or_destroy(
        self: &Arc<Self>,
        container: &Directory,
        path: &ObjectPath,
        may_delete_versions: bool,
    ) -> Result<Deletion, WriteError> {
        let written = match self.open_null(path, container.policy).await {
            Ok(object) => object.record().timestamp,
            Err(StoreError::NoObject) => return self.unlink(path, container.policy).await,
            Err(error) => return Err(error.into()),
        };
        if !may_delete_versions {
            let message =
                "Deleting the null version requires s3:DeleteObjectVersion. Omit version-id to keep it.";
            return Err(WriteError::Denied(message.into()));
        }
        match self.delete_in_mode(Mode::Replace, path, container.policy, Precondition::Is(written)).await {
            // The key changed meanwhile. The client's retry decides again.
            Err(WriteError::Store(StoreError::PreconditionFailed)) => Err(StoreError::lost_race().into()),
            deleted => deleted,
        }
    }
}

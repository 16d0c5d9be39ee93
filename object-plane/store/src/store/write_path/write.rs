//! Creates or replaces a user's object, or changes when it expires.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, PolicyIndex, VersionId};

use super::{Actor, WriteError};
use crate::access::Object;
use crate::policy::Action;
use crate::store::encryption::DataKey;
use crate::store::quota::Growth;
use crate::store::transfer::{is_importing, needs_versions, refuse_on_replica};
use crate::store::{
    Announced, DELETE_MARKER, DataLocation, EventAction, Location, Mode, NewObject, Precondition, Staged,
    Store, StoreError, Upload, Versioning, Written, refuse_marker_type,
};

/// One write of one key.
pub struct Write<'a> {
    store: &'a Arc<Store>,
    actor: &'a dyn Actor,
    /// The record with which the request was authorized.
    container: &'a Directory,
    path: ObjectPath,
    /// The size that has passed the quota check.
    admitted: Option<u64>,
    /// The policy that the client has chosen for the content, instead of the container's.
    class: Option<PolicyIndex>,
}

/// A write that has passed every step before its commit.
#[must_use = "commit the object in this mode, then settle the event"]
pub struct Prepared {
    pub mode: Mode,
    pub event: Announced,
    /// Whether the container has never had versions.
    is_plain: bool,
}

impl Store {
    /// Begins a write that the handler has authorized.
    #[doc(hidden)]
    pub fn begin_write<'a>(
        self: &'a Arc<Self>,
        actor: &'a dyn Actor,
        container: &'a Directory,
        path: ObjectPath,
    ) -> Write<'a> {
        Write { store: self, actor, container, path, admitted: None, class: None }
    }
}

impl Write<'_> {
    pub fn path(&self) -> &ObjectPath {
        &self.path
    }

    pub fn in_class(self, class: Option<PolicyIndex>) -> Self {
        Write { class, ..self }
    }

    /// Checks the quotas before the content is read. The commit checks them if the content is larger.
    pub async fn admit(&mut self, bytes: u64) -> Result<(), WriteError> {
        if self.admitted < Some(bytes) {
            refuse_on_replica(self.container)?;
            let growth = Growth { bytes, is_part: false, by_admin: self.actor.is_admin() };
            if !self.store.fits_quotas(self.container, growth).await? {
                return Err(WriteError::over_quota(self.container));
            }
            self.admitted = Some(bytes);
        }
        Ok(())
    }

    /// Takes the content. It is encrypted with `key`, or else by the container's default.
    pub fn upload(&self, key: Option<DataKey>) -> Result<Upload, StoreError> {
        let upload = self.store.upload(self.path.clone(), self.container.policy, false);
        let upload = upload.at(DataLocation::for_write(self.container, self.class));
        if key.is_some() { Ok(upload.with_key(key)) } else { upload.in_container(self.container) }
    }

    /// The expiry that a copy takes from its source: none where the actor may not delete the copy.
    pub fn inherited_expiry(&self, source: &ObjectRecord) -> Result<Option<u64>, StoreError> {
        match source.expires_at {
            Some(_) if self.denies_delete(self.container)? => Ok(None),
            expiry => Ok(expiry),
        }
    }

    /// Stores the content of [`Write::upload`]. Also returns the mode, by which S3 names the version.
    pub async fn commit(
        &mut self,
        action: EventAction,
        staged: Staged,
        object: NewObject,
        condition: Precondition,
    ) -> Result<(Written, Mode), WriteError> {
        let Prepared { mode, event, is_plain } =
            self.prepare(action, staged.size(), &object, &condition).await?;
        let written = match is_plain {
            true => self
                .store
                .commit(staged, object, condition)
                .await
                .map(|record| Written { record, version: None })
                .map_err(WriteError::Store),
            false => Box::pin(self.store.commit_in_mode(mode, staged, object, condition)).await,
        };
        let written = event.settle(written).await?;
        self.store.recheck_written(&self.path, &written.record).await?;
        Ok((written, mode))
    }

    /// The steps of [`Write::commit`] before the commit itself, for a multipart upload, which has its own retries.
    pub async fn prepare(
        &mut self,
        action: EventAction,
        size: u64,
        object: &NewObject,
        condition: &Precondition,
    ) -> Result<Prepared, WriteError> {
        self.admit(size).await?;
        let container = self.current_container().await?;
        self.check_metadata(&container, Some(&object.content_type), object.expires_at)?;
        if *condition != Precondition::None && is_importing(&container) {
            self.store.import_key(&self.path).await?;
        }
        let event = self.announce(&container, action).await?;
        if Location::of(&container).is_some() {
            // Boxed, to keep the future of a plain write small.
            let archived = Box::pin(self.store.archive_for(self.actor, &container, &self.path, condition));
            if let Err(error) = archived.await {
                return Err(event.fail(error).await);
            }
        }
        let is_plain = Versioning::of(&container) == Versioning::Never;
        Ok(Prepared { mode: self.actor.api().mode(&container), event, is_plain })
    }

    /// Makes an existing version the current one.
    pub async fn restore(&self, id: VersionId) -> Result<Written, WriteError> {
        let container = self.current_container().await?;
        let event = self.announce(&container, EventAction::Put).await?;
        event.settle(self.store.restore_version(&self.path, container.policy, id).await).await
    }

    /// Replaces the current object's expiry and, if one is given, its content type. `edit` changes its headers.
    pub async fn update(
        &self,
        content_type: Option<String>,
        expires_at: Option<u64>,
        edit: impl Fn(&mut Vec<(String, String)>) + Send + 'static,
    ) -> Result<ObjectRecord, WriteError> {
        let container = self.current_container().await?;
        self.check_metadata(&container, content_type.as_deref(), expires_at)?;
        if expires_at.is_some() && Versioning::of(&container) == Versioning::Enabled
            || needs_versions(&container)
        {
            // Expiry would destroy an object from before versioning. It only hides a version. Replication needs a stable id.
            self.store.give_id(&self.path, container.policy).await?;
        }
        let update = move |record: &mut ObjectRecord| {
            edit(&mut record.headers);
            record.expires_at = expires_at;
            if let Some(content_type) = &content_type {
                record.content_type = content_type.clone();
            }
            Ok(())
        };
        self.store.update_metadata(&self.path, container.policy, update).await
    }

    /// Fails for metadata that would delete the object in effect.
    fn check_metadata(
        &self,
        container: &Directory,
        content_type: Option<&str>,
        expires_at: Option<u64>,
    ) -> Result<(), WriteError> {
        if content_type == Some(DELETE_MARKER) && Versioning::of(container) != Versioning::Never {
            refuse_marker_type(container, DELETE_MARKER)?;
            let message = format!("The content type {DELETE_MARKER} is reserved for delete markers.");
            return Err(WriteError::Invalid(message));
        }
        if expires_at.is_some() && self.denies_delete(container)? {
            let message = "The object cannot have an expiry, because a policy denies s3:DeleteObject.";
            return Err(WriteError::Denied(message.into()));
        }
        Ok(())
    }

    fn denies_delete(&self, container: &Directory) -> Result<bool, StoreError> {
        self.store.denies(self.actor, Action::DeleteObject, (container, self.path.object()), Object::Absent)
    }

    async fn current_container(&self) -> Result<Arc<Directory>, WriteError> {
        let container = self.store.container_record(self.path.account(), self.path.container()).await?;
        refuse_on_replica(&container)?;
        // A container with another storage policy has taken the name, and could not read the content.
        if container.policy == self.container.policy {
            Ok(container)
        } else {
            Err(StoreError::NoContainer.into())
        }
    }

    async fn announce(&self, container: &Directory, action: EventAction) -> Result<Announced, StoreError> {
        self.store.notifications().announce(container, &self.path, action, || self.actor.origin()).await
    }
}

//! Object ACLs at a target that is not a Kodiak.
//!
//! Only `private` and `public-read` mean the same there: it has other users, and anyone can be authenticated at AWS. A
//! copy is uploaded without an ACL, and is made public only with the requests that can also make it private again.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ObjectRecord, VersionId};
use kodiak_store::access::{Acl, Grant, Grantee, OBJECT_ACL, ObjectOwner, Permission};
use kodiak_store::policy::Policy;

use super::Loss;
use super::sender::{Sender, Task, differs};
use crate::TransferError;
use crate::remote::Result;

/// Whether anyone may read a version by its own ACL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Visibility {
    Private,
    Public,
    /// The bucket's ACL grants the same, so a copy without an ACL has lost nothing.
    PublicLikeBucket,
}

impl Sender {
    /// The bucket's settings may have changed since the job began.
    pub(super) async fn current_bucket(&self) -> Result<Arc<Directory>> {
        let (account, name) = self.job.names();
        Ok(Box::pin(self.job.store.container_record(account, name)).await?)
    }

    /// Whether the bucket's policy, which the target lacks, limits a public ACL.
    pub(super) fn is_restricted(&self, bucket: &Directory, key: &str) -> bool {
        let Ok(policy) = self.job.store.setting::<Policy>(bucket) else { return true };
        policy.is_some_and(|policy| policy.may_deny_anonymous_read(key))
    }

    pub(super) async fn is_public(&self, key: &str, record: &ObjectRecord) -> Result<bool> {
        let bucket = self.current_bucket().await?;
        let acl = Acl::of_object(&bucket, record).effective(&bucket);
        Ok(acl.is_readable_by_everyone() && !self.is_restricted(&bucket, key))
    }

    pub(super) async fn has_public_copies(&self) -> Result<bool> {
        Ok(Box::pin(self.job.read()).await?.0.has_public_copies)
    }

    pub(super) async fn target_keeps_acl(
        &self,
        bucket: &Directory,
        key: &str,
        record: &ObjectRecord,
    ) -> Result<bool> {
        let mut acl = Acl::of_object(bucket, record).effective(bucket);
        let is_public = self.is_public(key, record).await?;
        acl.grants.retain(|grant| *grant != Grant::new(Grantee::Everyone, Permission::Read));
        if self.replication.rules.is_kodiak || acl.is_shared() || ObjectOwner::of(bucket, record).is_some() {
            return Ok(false);
        }
        self.target.keeps_acl(is_public).await
    }

    /// `None` if the copies keep the ACL that they have.
    pub(super) async fn visibility(&self, key: &str, record: &ObjectRecord) -> Result<Option<Visibility>> {
        let rules = &self.replication.rules;
        if record.header(OBJECT_ACL).is_none() || rules.approval.is_none() {
            return Ok(None);
        }
        let bucket = self.current_bucket().await?;
        Ok(if !self.is_public(key, record).await? {
            Some(Visibility::Private)
        } else if rules.allows(Loss::Acl) {
            None
        } else if Acl::differs_from_inherited(&bucket, record) {
            Some(Visibility::Public)
        } else {
            Some(Visibility::PublicLikeBucket)
        })
    }

    /// `copy` is the target's id for a copy of the version `id`.
    pub(super) async fn sync_acl(
        &self,
        key: &str,
        id: VersionId,
        copy: &str,
        wanted: Visibility,
        task: Task<'_>,
    ) -> Result<()> {
        let _slot = self.slots.take(0).await;
        let is_public = wanted != Visibility::Private;
        let result = match self.target.is_public(key, copy).await {
            Ok(held) if held == is_public => Ok(()),
            Ok(_) if matches!(task, Task::Compare) => Err(differs(id, "has another ACL")),
            Ok(_) => {
                Box::pin(self.job.update(|state| state.has_public_copies |= is_public)).await?;
                self.write_plain(key, self.target.set_public(key, copy, is_public)).await
            }
            // The key needs no permission for ACLs while all copies are private.
            Err(error @ TransferError::Rejected(_)) if !is_public => {
                if self.has_public_copies().await? {
                    Err(error)
                } else {
                    Ok(())
                }
            }
            Err(error) => Err(error),
        };
        match (result, wanted) {
            (Err(TransferError::Rejected(_)), Visibility::PublicLikeBucket) => Ok(()),
            (Err(TransferError::Rejected(cause)), Visibility::Public) => {
                Err(TransferError::Rejected(format!(
                    "the copy is not public; `kodiak replication confirm --allow-loss acl` accepts that: {cause}"
                )))
            }
            (result, _) => result,
        }
    }
}

//! Gives a target one source, whatever names the two buckets go by.
//!
//! A Kodiak target records the identity of its source. The source also compares a new target with those of its other
//! buckets, which covers targets that record nothing.

use std::sync::Arc;

use kodiak_storage_api::Directory;
use kodiak_store::store::{StoreError, has_object_lock};

use super::replica::incarnation;
use super::{Loss, Replication, Rules};
use crate::job::{Active, Job};
use crate::remote::Result;
use crate::{RemoteBucket, Transfers, names};

/// Holds the result of [`identity`], because concurrent creations can still change a bucket's time of creation.
pub(super) const IDENTITY: &str = "x-container-sysmeta-replica-identity";
const IDENTITY_BYTES: usize = 16;
/// `INCARNATION SOURCE USER`. A promotion or demotion changes the incarnation, and so frees the replica.
const CLAIM: &str = "x-container-sysmeta-replica-source";

/// Tells a bucket from those of other sites, and from earlier ones of its name.
pub fn identity(bucket: &Directory) -> String {
    if let Some(stored) = bucket.header(IDENTITY) {
        return stored.to_owned();
    }
    let digest = blake3::hash(format!("{}@{}", bucket.name, bucket.created.micros()).as_bytes());
    hex::encode(&digest.as_bytes()[..IDENTITY_BYTES])
}

pub fn is_identity(text: &str) -> bool {
    hex::decode_to_slice(text, &mut [0; IDENTITY_BYTES]).is_ok()
}

/// How a source's client treats its target.
#[derive(Clone)]
pub struct Link {
    /// The source's [`identity`].
    pub source: String,
    pub claims_target: bool,
    pub needs_object_lock: bool,
    pub may_weaken_encryption: bool,
}

impl Link {
    pub(super) fn of(bucket: &Directory, rules: &Rules) -> Link {
        Link {
            source: identity(bucket),
            // Rules that may be forged must not lock out the real source.
            claims_target: rules.approval.is_some(),
            needs_object_lock: false,
            may_weaken_encryption: rules.allows(Loss::Encryption),
        }
    }
}

/// The sender of a request to a replica.
#[derive(Clone, Copy)]
pub struct Peer<'a> {
    /// The source's [`identity`]. An earlier release sends none.
    pub source: Option<&'a str>,
    pub user: &'a str,
}

impl Peer<'_> {
    /// Fails if another source has claimed the replica.
    pub(super) fn check(self, replica: &Directory) -> std::result::Result<(), StoreError> {
        let claim = replica.header(CLAIM).and_then(|claim| claim.strip_prefix(&incarnation(replica)));
        let Some((source, user)) = claim.and_then(|claim| claim.trim_start().split_once(' ')) else {
            return Ok(());
        };
        // During the source's upgrade, its older nodes are known only by their key.
        if self.source.map_or(self.user == user, |own| own == source) {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "The target bucket is the replica of another bucket. To change its source, delete that bucket's rules, \
             and run `kodiak replication demote {}` at the target.",
            names(replica).1
        )))
    }
}

impl Transfers {
    /// Makes the peer the only source of a replica.
    pub async fn claim_replica(&self, bucket: &Directory, peer: Peer<'_>) -> Result<()> {
        let Some(source) = peer.source else { return Ok(()) };
        let replica = self.replica_record(bucket, peer).await?;
        let claim = format!("{} {source} {}", incarnation(&replica), peer.user);
        if replica.header(CLAIM) != Some(claim.as_str()) {
            let (account, name) = names(bucket);
            self.store.update_container(account, name, vec![(CLAIM.into(), claim)]).await?;
            // The later of two concurrent claims wins.
            self.replica_record(bucket, peer).await?;
        }
        Ok(())
    }

    pub(super) fn open_target(
        &self,
        bucket: &Directory,
        rules: &Rules,
        link: Link,
    ) -> Result<Arc<dyn RemoteBucket>> {
        self.node.running()?.remotes.open_target(names(bucket).0, &rules.target, link)
    }

    fn is_new_target(&self, bucket: &Directory, rules: &Rules) -> Result<bool> {
        let old = self.store.setting::<Replication>(bucket)?;
        Ok(old.is_none_or(|old| old.rules.target != rules.target || old.rules.approval.is_none()))
    }

    /// The account and rules of each other bucket whose target has the name of this new one, and is not a Kodiak's.
    pub async fn rules_with_target_name(
        &self,
        bucket: &Directory,
        rules: &Rules,
    ) -> Result<Vec<(String, Rules)>> {
        let mut found = Vec::new();
        if !self.is_new_target(bucket, rules)? {
            return Ok(found);
        }
        for job in Job::all(&self.store, String::new()).await? {
            let Some(Active::Replication(_, other)) = job.active().await? else { continue };
            if job.bucket != bucket.name
                && !other.rules.is_kodiak
                && other.rules.target.bucket == rules.target.bucket
            {
                found.push((job.names().0.to_owned(), other.rules.clone()));
            }
        }
        Ok(found)
    }

    /// Finds the refusals of [`Transfers::attach_target`] without changing the target.
    pub async fn check_target(&self, bucket: &Directory, rules: &Rules, is_kodiak: bool) -> Result<()> {
        if self.is_new_target(bucket, rules)? {
            self.refuse_shared_target(bucket, &Rules { is_kodiak, ..rules.clone() }, None).await?;
        }
        let link = Link { needs_object_lock: has_object_lock(bucket), ..Link::of(bucket, rules) };
        self.open_target(bucket, rules, link)?.check_attach(is_kodiak).await
    }

    /// Prepares the target of rules that are about to be stored. A Kodiak's bucket becomes read-only.
    pub async fn attach_target(&self, bucket: &Directory, rules: &Rules) -> Result<()> {
        let link = Link { needs_object_lock: has_object_lock(bucket), ..Link::of(bucket, rules) };
        if self.is_new_target(bucket, rules)? {
            let unclaimed = self.open_target(bucket, rules, Link { claims_target: false, ..link.clone() })?;
            let attached = unclaimed.attach(rules.is_kodiak).await?;
            self.refuse_shared_target(bucket, rules, Some(&attached.incarnation)).await?;
            if !rules.is_kodiak {
                // A store can have versioning, but no listing of versions in S3's format.
                let prefix = rules.rules.first().map_or("", |rule| rule.prefix.as_str());
                unclaimed.versions_of(&format!("{prefix}kodiak"), 1).await?;
            }
        }
        self.open_target(bucket, rules, link)?.attach(rules.is_kodiak).await.map(drop)
    }

    /// Otherwise a caller who controls any bucket could write into the copy of another.
    async fn refuse_shared_target(
        &self,
        bucket: &Directory,
        rules: &Rules,
        incarnation: Option<&str>,
    ) -> Result<()> {
        let target = &rules.target;
        for job in Job::all(&self.store, String::new()).await? {
            let Some(Active::Replication(_, other)) = job.active().await? else { continue };
            let other = &other.rules.target;
            let is_shared = if rules.is_kodiak {
                other == target
                    || (incarnation.is_some() && job.read().await?.0.incarnation.as_deref() == incarnation)
            } else {
                other.bucket == target.bucket && self.node.running()?.remotes.is_same_store(other, target)
            };
            if is_shared && job.bucket != bucket.name {
                let message = format!("Another bucket already replicates to {}.", target.bucket);
                return Err(StoreError::Refused(message).into());
            }
        }
        Ok(())
    }
}

//! Storage classes: storage policies, as S3 says them.
//!
//! The default policy is `STANDARD`, any other is known by its name in upper case, `-` as `_`. A bucket gets
//! its policy when it is made: by `x-amz-storage-class`, or as Ceph has it by a location constraint
//! `REGION:policy`. Objects have their bucket's, unless a write or a lifecycle rule chooses another.

use http::StatusCode;
use kodiak_storage_api::{Directory, Policies, PolicyIndex, PolicyLabel};

use super::S3Front;
use super::call::Call;
use super::error::S3Error;
use crate::access::account_of;
use crate::store::{DataLocation, OpenObject, Stored, data_policy};

pub(super) const HEADER: &str = "x-amz-storage-class";
pub(super) const STANDARD: &str = "STANDARD";
/// The policy that a first start gives the hard disks of a node that also has SSDs.
const BULK: &str = "bulk";

/// The storage class of a policy.
fn class_of(policies: &Policies, policy: PolicyIndex) -> String {
    match policy == policies.default_index() {
        true => STANDARD.to_owned(),
        false => policies.name(policy).to_uppercase().replace('-', "_"),
    }
}

/// The policy of a storage class. The default policy has its name's class as well.
fn find<'p>(policies: &'p Policies, class: &str) -> Option<(PolicyIndex, &'p PolicyLabel)> {
    match class {
        STANDARD => policies.find(policies.name(policies.default_index())),
        // `aws s3 cp` and Terraform accept only the names of AWS's classes.
        "STANDARD_IA" => policies.find("standard-ia").or_else(|| policies.find(BULK)),
        _ if class.bytes().any(|byte| byte.is_ascii_lowercase()) => None,
        _ => policies.find(&class.replace('_', "-")),
    }
}

pub(super) fn policy_of(policies: &Policies, class: &str) -> Option<PolicyIndex> {
    find(policies, class).map(|(index, _)| index)
}

impl S3Front {
    /// The storage class of a policy.
    pub(super) fn class(&self, policy: PolicyIndex) -> String {
        class_of(&self.store.policies(), policy)
    }

    /// The storage class that a read reports. `object` may be the target of a symlink in `bucket`.
    pub(super) fn class_of_object(&self, bucket: Option<&Directory>, object: &OpenObject) -> String {
        let policy = match bucket.filter(|bucket| bucket.name == object.path().container_path()) {
            Some(bucket) => self.store.object_policy(bucket, Stored::of_record(object.record())),
            None => DataLocation::of(&object.record().listing).named().unwrap_or(object.policy()),
        };
        self.class(policy)
    }

    /// The policy that a write asks for, unless that is its bucket's. `STANDARD`, which many tools say unasked, means
    /// the bucket's. So does `REDUCED_REDUNDANCY`, MinIO's only other class.
    pub(super) async fn requested_class(
        &self,
        call: &Call,
        bucket: &Directory,
    ) -> Result<Option<PolicyIndex>, S3Error> {
        let class = match call.header(HEADER) {
            None | Some(STANDARD | "REDUCED_REDUNDANCY") => return Ok(None),
            Some(class) => class,
        };
        if policy_of(&self.store.policies(), class) == Some(data_policy(bucket)) {
            return Ok(None);
        }
        Box::pin(self.usable_class(account_of(bucket), bucket.policy, class)).await.map(Some)
    }

    /// The policy of a class, if objects whose records are in the policy `own` can have it.
    pub(super) async fn usable_class(
        &self,
        account: &str,
        own: PolicyIndex,
        class: &str,
    ) -> Result<PolicyIndex, S3Error> {
        let policies = self.store.policies();
        let is_usable = |policy: PolicyIndex, label: &PolicyLabel| {
            policy == own || !label.deprecated && self.store.moves().require_strict(own, policy).is_ok()
        };
        let Some((policy, _)) = find(&policies, class).filter(|(policy, label)| is_usable(*policy, label))
        else {
            let usable = policies.iter().filter(|(policy, label)| is_usable(*policy, label));
            let names: Vec<String> =
                usable.map(|(_, label)| label.name.to_uppercase().replace('-', "_")).collect();
            let names = names.join(", ");
            return Err(invalid(format!(
                "The storage class is not valid. This bucket can use: STANDARD, {names}."
            )));
        };

        self.store.require_moves().await?;
        if self.store.has_policy_quota(account, policy).await? {
            return Err(invalid(format!(
                "The account has a quota in the storage class {class}, which counts whole buckets. Use a bucket of that class."
            )));
        }
        Ok(policy)
    }

    /// The policy of a bucket that is to be made.
    pub(super) fn chosen_policy(&self, call: &Call, location: Option<&str>) -> Result<PolicyIndex, S3Error> {
        let (region, named) = location.unwrap_or("").split_once(':').unwrap_or((location.unwrap_or(""), ""));
        if !region.is_empty() && !self.accepts_region(region) {
            return Err(bad_location("The location constraint is not this cluster's region."));
        }
        let policies = self.store.policies();
        let named =
            Some(named).filter(|name| !name.is_empty()).map(|name| name.to_uppercase().replace('-', "_"));
        let index = |class: &str| find(&policies, class).map(|(index, _)| index);
        let (found, refusal) = match (call.header(HEADER), named) {
            (None, None) => return Ok(policies.default_index()),
            (None, Some(class)) => (
                find(&policies, &class),
                bad_location("The storage policy in the location constraint is unknown or deprecated."),
            ),
            (Some(class), Some(named)) if index(class) != index(&named) => {
                return Err(bad_location(
                    "The location constraint and the storage class name different policies.",
                ));
            }
            (Some(class), _) => {
                let taking = policies.iter().filter(|(_, policy)| !policy.deprecated);
                let known: Vec<String> = taking.map(|(index, _)| class_of(&policies, index)).collect();
                let message = format!("The storage class is not valid. Valid classes: {}.", known.join(", "));
                (find(&policies, class), invalid(message))
            }
        };
        found.filter(|(_, policy)| !policy.deprecated).map(|(index, _)| index).ok_or(refusal)
    }
}

fn invalid(message: String) -> S3Error {
    S3Error::new(StatusCode::BAD_REQUEST, "InvalidStorageClass", message)
}

fn bad_location(message: &'static str) -> S3Error {
    S3Error::new(StatusCode::BAD_REQUEST, "InvalidLocationConstraint", message)
}

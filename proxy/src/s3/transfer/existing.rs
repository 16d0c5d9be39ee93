//! Keeps an import from replacing or weakening the settings that its destination already has.

use kodiak_storage_api::Directory;

use super::settings::{Setting, Survey};
use crate::access::{Ownership, PublicAccessBlock};
use crate::policy::Policy;
use crate::s3::access::settings::{has_grants, parse_block, parse_ownership};
use crate::s3::cors::Cors;
use crate::s3::error::S3Error;
use crate::s3::lifecycle::{self, Lifecycle};
use crate::s3::operation::Operation;
use crate::s3::website::Website;
use crate::s3::{encryption, lock, policy, tags};
use crate::store::encryption::BucketEncryption;
use crate::store::{BucketSetting, LockConfiguration};

/// Drops the source's settings that differ from the bucket's own, except those in `replaced`.
pub(super) fn keep_own(survey: &mut Survey, bucket: &Directory, replaced: &[String]) -> Result<(), S3Error> {
    for setting in std::mem::take(&mut survey.settings) {
        let name = setting.name;
        if differs(&setting, bucket)? && !replaced.iter().any(|replaced| replaced == name) {
            survey.warnings.push(format!(
                "The bucket keeps its own setting {name}, which differs from the source's. To take the source's, add \
                 --replace-setting {name}."
            ));
        } else {
            survey.settings.push(setting);
        }
    }

    let brings_block = survey.settings.iter().any(|it| it.operation == Operation::PutPublicAccessBlock);
    let blocks_policy = !brings_block && PublicAccessBlock::of(bucket).block_public_policy;
    for setting in &survey.settings {
        let text = setting.document.as_bytes();
        let conflict = match setting.operation {
            Operation::PutBucketPolicy
                if blocks_policy && policy::parse_body(text, name_of(bucket))?.0.is_public() =>
            {
                "it is public, and the bucket has BlockPublicPolicy enabled"
            }
            Operation::PutBucketOwnershipControls
                if parse_ownership(text)? == Ownership::BucketOwnerEnforced && has_grants(bucket) =>
            {
                "it disables ACLs, and the bucket's ACL has grants"
            }
            _ => continue,
        };
        survey.errors.push(super::settings::refusal(setting.name, conflict));
    }
    Ok(())
}

fn name_of(bucket: &Directory) -> &str {
    bucket.name.split_once('/').map_or("", |(_, name)| name)
}

/// Whether the bucket has another value. An interrupted start of the same import has left equal ones.
fn differs(setting: &Setting, bucket: &Directory) -> Result<bool, S3Error> {
    let text = setting.document.as_bytes();
    let json = |encoded: serde_json::Result<String>| encoded.map_err(|_| S3Error::internal());
    let (header, imported) = match setting.operation {
        Operation::PutObjectLockConfiguration => {
            // A default retention only adds to a lock that has none.
            if bucket.header(LockConfiguration::HEADER) == Some(&LockConfiguration::default().encode()) {
                return Ok(false);
            }
            (LockConfiguration::HEADER, lock::parse_configuration(text)?.encode())
        }
        Operation::PutBucketEncryption => {
            (BucketEncryption::HEADER, json(serde_json::to_string(&encryption::configuration::parse(text)?))?)
        }
        Operation::PutBucketLifecycleConfiguration => {
            (Lifecycle::HEADER, json(serde_json::to_string(&lifecycle::parse(text)?))?)
        }
        Operation::PutBucketCors => (Cors::HEADER, Cors::parse(text)?.encode()),
        Operation::PutBucketTagging => (tags::BUCKET, tags::parse(text, tags::MAX_BUCKET)?),
        Operation::PutBucketWebsite => (Website::HEADER, Website::parse(text)?.encode()?),
        Operation::PutBucketOwnershipControls => {
            (Ownership::HEADER, parse_ownership(text)?.name().to_owned())
        }
        Operation::PutBucketPolicy => (Policy::HEADER, policy::parse_body(text, name_of(bucket))?.1),
        Operation::PutPublicAccessBlock => (PublicAccessBlock::HEADER, parse_block(text)?.encode()),
        // Other versioning prevents the import.
        _ => return Ok(false),
    };
    Ok(bucket.header(header).is_some_and(|own| own != imported))
}

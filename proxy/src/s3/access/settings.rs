//! The `?ownershipControls` and `?publicAccessBlock` subresources.

use http::{Response, StatusCode};
use kodiak_storage_api::Directory;
use serde::Deserialize;

use crate::access::{Acl, Ownership, PublicAccessBlock, container_acl};
use crate::http::{RequestBody, empty};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::response::gone;
use crate::s3::xml::{self, Xml};

const OWNERSHIP: &str = "OwnershipControls";
const BLOCK: &str = "PublicAccessBlockConfiguration";

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct OwnershipControls {
    rule: OwnershipRule,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct OwnershipRule {
    object_ownership: String,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "PascalCase")]
struct BlockConfiguration {
    block_public_acls: Option<String>,
    ignore_public_acls: Option<String>,
    block_public_policy: Option<String>,
    restrict_public_buckets: Option<String>,
}

pub(in crate::s3) fn parse_ownership(text: &[u8]) -> Result<Ownership, S3Error> {
    let controls: OwnershipControls = xml::parse_root(text, OWNERSHIP)?;
    Ownership::parse(controls.rule.object_ownership.trim()).ok_or_else(S3Error::malformed_xml)
}

pub(in crate::s3) fn parse_block(text: &[u8]) -> Result<PublicAccessBlock, S3Error> {
    let sent: BlockConfiguration = xml::parse_root(text, BLOCK)?;
    // AWS's own examples write TRUE and FALSE.
    let flag = |value: Option<String>| match value.map(|value| value.trim().to_ascii_lowercase()).as_deref() {
        Some("true" | "1") => Ok(true),
        None | Some("false" | "0") => Ok(false),
        Some(_) => Err(S3Error::malformed_xml()),
    };
    Ok(PublicAccessBlock {
        block_public_acls: flag(sent.block_public_acls)?,
        ignore_public_acls: flag(sent.ignore_public_acls)?,
        block_public_policy: flag(sent.block_public_policy)?,
        restrict_public_buckets: flag(sent.restrict_public_buckets)?,
    })
}

pub(in crate::s3) fn acl_conflicts_with_ownership() -> S3Error {
    let message = "BucketOwnerEnforced requires a private bucket ACL.";
    S3Error::new(StatusCode::BAD_REQUEST, "InvalidBucketAclWithObjectOwnership", message)
}

/// Includes the container ACL elements that S3 cannot show, such as roles and referrers.
pub(in crate::s3) fn has_grants(bucket: &Directory) -> bool {
    Acl::of_bucket(bucket).is_shared()
        || [container_acl::READ, container_acl::WRITE].into_iter().any(|name| bucket.header(name).is_some())
}

fn not_found(call: &Call, code: &'static str, message: &'static str) -> S3Error {
    S3Error::new(StatusCode::NOT_FOUND, code, message).with("BucketName", call.bucket_as_sent())
}

impl S3Front {
    pub(in crate::s3) async fn get_ownership(&self, call: &Call) -> Answer {
        let ownership = Ownership::of(&*self.bucket_record(call).await?).ok_or_else(|| {
            not_found(call, "OwnershipControlsNotFoundError", "The bucket has no ownership controls.")
        })?;
        let mut xml = Xml::root(OWNERSHIP);
        xml.open("Rule");
        xml.element("ObjectOwnership", ownership.name());
        xml.close("Rule");
        xml.answer(OWNERSHIP)
    }

    pub(in crate::s3) async fn put_ownership(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let ownership = parse_ownership(&self.receive_xml(call, body).await?)?;
        if ownership == Ownership::BucketOwnerEnforced && has_grants(&bucket) {
            return Err(acl_conflicts_with_ownership());
        }
        self.store.require_upgraded("ownership controls").await?;
        self.set_header(call, Ownership::HEADER, ownership.name().into()).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(in crate::s3) async fn delete_ownership(&self, call: &Call) -> Answer {
        self.set_header(call, Ownership::HEADER, String::new()).await?;
        gone()
    }

    pub(in crate::s3) async fn get_public_access_block(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        if bucket.header(PublicAccessBlock::HEADER).is_none() {
            let message = "The bucket has no public access block.";
            return Err(not_found(call, "NoSuchPublicAccessBlockConfiguration", message));
        }
        let mut xml = Xml::root(BLOCK);
        for (name, on) in PublicAccessBlock::of(&bucket).settings() {
            xml.value(name, on);
        }
        xml.answer(BLOCK)
    }

    pub(in crate::s3) async fn put_public_access_block(&self, call: &Call, body: &mut RequestBody) -> Answer {
        self.bucket_record(call).await?;
        let block = parse_block(&self.receive_xml(call, body).await?)?;
        self.store.require_upgraded("public access blocks").await?;
        self.set_header(call, PublicAccessBlock::HEADER, block.encode()).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(in crate::s3) async fn delete_public_access_block(&self, call: &Call) -> Answer {
        self.set_header(call, PublicAccessBlock::HEADER, String::new()).await?;
        gone()
    }

    async fn set_header(&self, call: &Call, name: &str, value: String) -> Result<(), S3Error> {
        self.bucket_record(call).await?;
        Ok(self.store.update_container(call.account(), call.bucket(), vec![(name.into(), value)]).await?)
    }
}

//! MinIO's `metadata=true`, which adds each object's metadata and tags to a listing.
//!
//! `mc find --tags` needs it, and `mc mirror` sends it too, so it cannot be refused. Listing entries hold neither
//! metadata nor tags, so it costs one read for each object.

use futures_util::future::try_join_all;
use http::Method;
use kodiak_storage_api::ObjectRecord;

use crate::http::value_bytes;
use crate::policy::{Action, SignaturePlace};
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::object::metadata::KEPT;
use crate::s3::object::versions::Requested;
use crate::s3::xml::Xml;
use crate::s3::{S3Front, tags};

const CONCURRENT_READS: usize = 16;

/// The metadata and tags of one object, as far as the caller may read them.
#[derive(Default)]
pub(super) struct ListedMetadata {
    headers: Vec<(String, String)>,
    tags: Option<String>,
}

impl ListedMetadata {
    pub(super) fn write(self, xml: &mut Xml) {
        if !self.headers.is_empty() {
            xml.open("UserMetadata");
            for (name, value) in &self.headers {
                xml.element(name, value);
            }
            xml.close("UserMetadata");
        }
        if let Some(tags) = &self.tags {
            xml.element("UserTags", tags);
        }
    }
}

impl S3Front {
    /// One item for each of `objects`, in order. Empty unless the request has `metadata=true`.
    pub(super) async fn listed_metadata<'a>(
        &self,
        call: &Call,
        objects: impl FnOnce() -> Vec<(&'a str, Option<Requested>)>,
    ) -> Result<Vec<ListedMetadata>, S3Error> {
        let mut listed = Vec::new();
        if call.query("metadata") != Some("true") {
            return Ok(listed);
        }
        // Version 2 does not sign the parameter, so the holder of a presigned URL could append it.
        if call.signature.is_some_and(|signed| !signed.v4 && signed.place == SignaturePlace::Query) {
            return Err(S3Error::denied("A presigned URL with metadata=true requires signature version 4."));
        }
        for batch in objects().chunks(CONCURRENT_READS) {
            let reads = batch.iter().map(|&(key, version)| self.metadata_of(call, key, version));
            listed.extend(try_join_all(reads).await?);
        }
        Ok(listed)
    }

    /// Reveals no more than HeadObject and GetObjectTagging would.
    async fn metadata_of(
        &self,
        call: &Call,
        key: &str,
        version: Option<Requested>,
    ) -> Result<ListedMetadata, S3Error> {
        let mut listed = ListedMetadata::default();
        let mut read = self.source_call(call, call.bucket_as_sent(), key, version).await?;
        read.method = Method::HEAD;
        let Some(mut object) = self.stored_version(&read).await? else { return Ok(listed) };
        if self.check_object(&read, Some(object.record())).is_ok()
            && self.unlock(&read, &mut object).await.is_ok()
        {
            listed.headers = headers(object.record());
        }
        read.action =
            Some(if version.is_some() { Action::GetObjectVersionTagging } else { Action::GetObjectTagging });
        if self.check_object(&read, Some(object.record())).is_ok() {
            listed.tags = object.record().header(tags::OBJECT).map(str::to_owned);
        }
        Ok(listed)
    }
}

fn headers(record: &ObjectRecord) -> Vec<(String, String)> {
    let stored = record.headers.iter().filter_map(|(name, value)| Some((element_name(name)?, value)));
    let all = stored.chain([("content-type".to_owned(), &record.content_type)]);
    all.map(|(name, value)| (name, String::from_utf8_lossy(&value_bytes(value)).into_owned())).collect()
}

/// Clients expect MinIO's capitalization. `None` for system metadata, and for a name that XML does not allow.
fn element_name(stored: &str) -> Option<String> {
    let Some(name) = stored.strip_prefix("x-object-meta-") else {
        return (KEPT.contains(&stored) || stored == "content-encoding").then(|| stored.to_owned());
    };
    let mut element = "X-Amz-Meta-".to_owned();
    for c in name.chars() {
        if !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.') {
            return None;
        }
        element.push(if element.ends_with('-') { c.to_ascii_uppercase() } else { c });
    }
    Some(element)
}

//! Listings of a bucket, version 1 and 2.

use kodiak_storage_api::{Directory, Entry, ListQuery, Page, PolicyIndex, Row};

use super::list_metadata::ListedMetadata;
use crate::access::{LISTED_OWNER, Ownership};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::object::metadata::row_modified;
use crate::s3::paging::{decode_token, encode_token, max, url_encoded};
use crate::s3::response::{encoded, exact_millis, iso_millis, owner, user};
use crate::s3::xml::Xml;
use crate::store::transfer::EXACT_TIME;
use crate::store::{Stored, data_policy};

/// What a listing asks for.
pub(super) struct Listing<'a> {
    front: &'a S3Front,
    call: &'a Call,
    bucket: &'a Directory,
    /// The bucket's policy and its class, which most entries have.
    class: (PolicyIndex, String),
    pub(super) max_keys: usize,
    url: bool,
}

impl<'a> Listing<'a> {
    pub(super) fn of(
        front: &'a S3Front,
        call: &'a Call,
        bucket: &'a Directory,
    ) -> Result<Listing<'a>, S3Error> {
        let policy = data_policy(bucket);
        let class = (policy, front.class(policy));
        Ok(Listing { front, call, bucket, class, max_keys: max(call, "max-keys")?, url: url_encoded(call)? })
    }

    pub(super) fn text<'t>(&self, text: &'t str) -> std::borrow::Cow<'t, str> {
        encoded(text, self.url)
    }

    fn query(&self, marker: Option<String>) -> ListQuery {
        ListQuery {
            prefix: self.call.query("prefix").unwrap_or("").to_owned(),
            delimiter: self.call.query("delimiter").filter(|d| !d.is_empty()).map(str::to_owned),
            marker: marker.filter(|marker| !marker.is_empty()),
            limit: self.max_keys,
            ..ListQuery::default()
        }
    }

    /// The beginning of a listing, in the order that Swift's clients check; `between`: what one form of it
    /// has of its own.
    pub(super) fn head(&self, xml: &mut Xml, truncated: bool, between: impl FnOnce(&mut Xml)) {
        xml.element("Name", self.call.bucket_as_sent());
        xml.element("Prefix", &self.text(self.call.query("prefix").unwrap_or("")));
        between(xml);
        xml.value("MaxKeys", self.max_keys);
        let delimiter = self.call.query("delimiter").filter(|d| !d.is_empty() || self.call.has("versions"));
        if let Some(delimiter) = delimiter {
            xml.element("Delimiter", &self.text(delimiter));
        }
        if self.url {
            xml.element("EncodingType", "url");
        }
        xml.value("IsTruncated", truncated);
    }

    fn entries(&self, xml: &mut Xml, page: &Page, with_owner: bool, metadata: Vec<ListedMetadata>) {
        let mut metadata = metadata.into_iter();
        for entry in &page.entries {
            if let Entry::Row(row) = entry {
                xml.open("Contents");
                self.fields(xml, row, with_owner);
                metadata.next().unwrap_or_default().write(xml);
                xml.close("Contents");
            }
        }
        for entry in &page.entries {
            if let Entry::Prefix(prefix) = entry {
                xml.open("CommonPrefixes");
                xml.element("Prefix", &self.text(prefix));
                xml.close("CommonPrefixes");
            }
        }
    }

    pub(super) fn fields(&self, xml: &mut Xml, row: &Row, with_owner: bool) {
        xml.element("Key", &self.text(&row.name));
        xml.element("LastModified", &last_modified(row));
        let etag = row.extra("slo_etag").map_or(row.etag.as_str(), |etag| etag.trim_matches('"'));
        xml.open("ETag");
        xml.text("\"");
        xml.text(etag);
        if row.extra("slo_etag").is_some() {
            xml.text(crate::store::LARGE_ETAG_SUFFIX);
        }
        xml.text("\"");
        xml.close("ETag");
        if let Some(algorithm) = row.extra("-checksum") {
            xml.element("ChecksumAlgorithm", algorithm);
            xml.element("ChecksumType", row.extra("-checksum-type").unwrap_or("FULL_OBJECT"));
        }
        let size = row.extra("slo_bytes").and_then(|size| size.parse().ok()).unwrap_or_else(|| row.size());
        xml.value("Size", size);
        if with_owner {
            let enforced = || self.call.record.as_deref().is_some_and(Ownership::disables_acls);
            let writer = row.extra(LISTED_OWNER).filter(|_| !enforced());
            user(xml, "Owner", writer.unwrap_or(self.call.owner_id()));
        }
        let (usual, class) = &self.class;
        match self.front.store.object_policy(self.bucket, Stored::of_row(row)) {
            policy if policy == *usual => xml.element("StorageClass", class),
            policy => xml.element("StorageClass", &self.front.class(policy)),
        }
    }

    /// What is shown of a delete marker.
    pub(super) fn marker_fields(&self, xml: &mut Xml, row: &Row) {
        xml.element("Key", &self.text(&row.name));
        xml.element("LastModified", &last_modified(row));
        owner(xml, "Owner", self.call);
    }
}

fn last_modified(row: &Row) -> String {
    if row.extra(EXACT_TIME).is_some() {
        exact_millis(row_modified(row).micros() / 1000)
    } else {
        iso_millis(row_modified(row))
    }
}

impl S3Front {
    async fn page(&self, listing: &Listing<'_>, marker: Option<String>) -> Result<Page, S3Error> {
        if listing.max_keys == 0 {
            return Ok(Page::default());
        }
        let (account, bucket) = (listing.call.account(), listing.call.bucket());
        Ok(self.store.list_objects(account, bucket, listing.query(marker)).await?)
    }

    pub(in crate::s3) async fn list_v1(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let listing = Listing::of(self, call, &bucket)?;
        let marker = call.query("marker").unwrap_or("");
        let page = self.page(&listing, Some(marker.to_owned())).await?;
        let mut xml = Xml::root("ListBucketResult");
        let next = page.entries.last().filter(|_| page.truncated);
        listing.head(&mut xml, page.truncated, |xml| {
            xml.element("Marker", &listing.text(marker));
            if let Some(last) = next {
                xml.element("NextMarker", &listing.text(last.name()));
            }
        });
        listing.entries(&mut xml, &page, true, Vec::new());
        xml.answer("ListBucketResult")
    }

    pub(in crate::s3) async fn list_v2(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let listing = Listing::of(self, call, &bucket)?;
        let token = call.query("continuation-token").filter(|token| !token.is_empty());
        let after = call.query("start-after");
        let marker = match token {
            Some(token) => Some(decode_token(token)?),
            None => after.map(str::to_owned),
        };
        let page = self.page(&listing, marker).await?;
        let objects = || {
            let rows = page.entries.iter().filter(|entry| matches!(entry, Entry::Row(_)));
            rows.map(|entry| (entry.name(), None)).collect()
        };
        let metadata = self.listed_metadata(call, objects).await?;
        let mut xml = Xml::root("ListBucketResult");
        let next = page.entries.last().filter(|_| page.truncated);
        listing.head(&mut xml, page.truncated, |xml| {
            if let Some(last) = next {
                xml.element("NextContinuationToken", &encode_token(last.name()));
            }
            if let Some(token) = token {
                xml.element("ContinuationToken", token);
            }
            if let Some(after) = after {
                xml.element("StartAfter", &listing.text(after));
            }
            xml.value("KeyCount", page.entries.len());
        });
        listing.entries(&mut xml, &page, call.query("fetch-owner") == Some("true"), metadata);
        xml.answer("ListBucketResult")
    }
}

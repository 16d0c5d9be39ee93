//! A version's metadata in the form that moves between stores.

use kodiak_storage_api::{Layout, ObjectRecord};
use serde::{Deserialize, Serialize};

use super::Protection;
use crate::store::encryption::{is_encrypted, part_size};
use crate::store::{DELETE_MARKER, LISTED_MODIFIED, MODIFIED};

/// The sizes of a copied multipart object's parts, separated by commas. Its content is one extent.
pub const PARTS: &str = "x-object-sysmeta-transfer-parts";
/// The listing field of a version whose time S3 lists as its source did. Sync tools would take a rounded one for newer.
pub const EXACT_TIME: &str = "-transfer-exact-time";
/// Marks a stub whose content is encrypted at the source.
pub const ENCRYPTED: &str = "x-object-sysmeta-transfer-encrypted";
pub(crate) const TAGS: &str = "x-object-sysmeta-s3-tagging";

/// Data keys stay behind. Owners and ACLs move only as a [`Protection`].
const HEADER_PREFIXES: [&str; 3] =
    ["x-object-meta-", "x-object-sysmeta-s3-checksum-", "x-object-sysmeta-symlink-"];
const HEADERS: [&str; 11] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
    "x-robots-tag",
    "x-object-manifest",
    TAGS,
    "x-object-sysmeta-s3-lock-retention",
    "x-object-sysmeta-s3-lock-legal-hold",
    "x-object-sysmeta-s3-website-redirect",
];

pub(crate) type Fields = Vec<(String, String)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    pub content_type: String,
    /// `Last-Modified`, in microseconds since 1970.
    pub modified: u64,
    /// The time in listings, if it is known and can differ.
    pub listed_modified: Option<u64>,
    /// As in an [`ObjectRecord`]: metadata, tags, checksums and the lock.
    pub headers: Fields,
    pub listing: Fields,
    /// Swift's expiry, in seconds since 1970.
    pub expires_at: Option<u64>,
    pub is_encrypted: bool,
    /// Empty unless it is a multipart object.
    pub parts: Vec<u64>,
    /// Whether the remote that described it is known to derive such an object's ETag from the content.
    #[serde(skip)]
    pub has_digest_etag: bool,
    /// Whether that remote has said that the checksum is of the content, and not of its parts' checksums.
    #[serde(skip)]
    pub has_full_checksum: bool,
    /// Set only by replication.
    #[serde(default)]
    pub protection: Protection,
}

fn is_portable(name: &str) -> bool {
    HEADERS.contains(&name) || HEADER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn is_portable_field(name: &str) -> bool {
    name.starts_with("-checksum") || name.starts_with("symlink_") || name == EXACT_TIME
}

fn select(fields: &Fields, keep: fn(&str) -> bool) -> Fields {
    let mut kept: Fields = fields.iter().filter(|(name, _)| keep(name)).cloned().collect();
    kept.sort();
    kept
}

pub fn field<'a>(fields: &'a Fields, name: &str) -> Option<&'a str> {
    fields.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

pub fn set(fields: &mut Fields, name: &str, value: impl ToString) {
    fields.retain(|(known, _)| known != name);
    fields.push((name.to_owned(), value.to_string()));
}

/// The sizes of the parts of a multipart object. Empty for any other.
pub fn part_sizes(record: &ObjectRecord) -> Vec<u64> {
    match (record.header(PARTS), &record.layout) {
        (Some(sizes), _) => sizes.split(',').filter_map(|size| size.parse().ok()).collect(),
        (None, Layout::Extents(extents)) if record.etag.contains('-') => {
            extents.iter().map(part_size(record)).collect()
        }
        _ => Vec::new(),
    }
}

impl Description {
    pub fn of(record: &ObjectRecord) -> Description {
        let modified = record.header(MODIFIED).and_then(|micros| micros.parse().ok());
        Description {
            size: record.size,
            etag: record.etag.clone(),
            content_type: record.content_type.clone(),
            modified: modified.unwrap_or(record.timestamp.micros()),
            listed_modified: field(&record.listing, LISTED_MODIFIED).and_then(|micros| micros.parse().ok()),
            headers: select(&record.headers, is_portable),
            listing: select(&record.listing, is_portable_field),
            expires_at: record.expires_at,
            is_encrypted: is_encrypted(record) || record.header(ENCRYPTED).is_some(),
            parts: part_sizes(record),
            has_digest_etag: false,
            has_full_checksum: false,
            protection: Protection::default(),
        }
    }

    pub fn is_marker(&self) -> bool {
        self.content_type == DELETE_MARKER
    }

    /// Replaces the metadata that can change after an upload.
    pub(crate) fn write_metadata(&self, record: &mut ObjectRecord) {
        record.content_type.clone_from(&self.content_type);
        record.headers.retain(|(name, _)| !is_portable(name));
        record.headers.extend(select(&self.headers, is_portable));
        record.listing.retain(|(name, _)| !is_portable_field(name));
        record.listing.extend(select(&self.listing, is_portable_field));
        set(&mut record.headers, MODIFIED, self.modified);
        set(&mut record.listing, LISTED_MODIFIED, self.listed_modified.unwrap_or(self.modified));
    }

    pub(crate) fn has_valid_parts(&self) -> bool {
        let total = self.parts.iter().try_fold(0u64, |total, size| total.checked_add(*size));
        (1..=10_000).contains(&self.parts.len()) && total == Some(self.size)
    }

    pub(crate) fn write_parts(&self, record: &mut ObjectRecord) {
        if self.has_valid_parts() {
            let sizes: Vec<String> = self.parts.iter().map(u64::to_string).collect();
            set(&mut record.headers, PARTS, sizes.join(","));
        }
    }

    /// A digest of the content's identity and the metadata.
    pub fn fingerprint(&self) -> String {
        let mut headers = select(&self.headers, is_portable);
        headers.retain(|(name, _)| name != TAGS && !name.starts_with("x-object-sysmeta-s3-checksum-"));
        let text = serde_json::json!([self.size, self.etag, self.content_type, headers, self.tags()]);
        hex::encode(&blake3::hash(text.to_string().as_bytes()).as_bytes()[..8])
    }

    /// The metadata that S3 cannot change after an upload.
    pub fn fixed_metadata(&self) -> (&str, Fields) {
        (
            &self.content_type,
            select(&self.headers, |name| is_portable(name) && !name.starts_with("x-object-sysmeta-s3-")),
        )
    }

    /// Sorted by name.
    pub fn tags(&self) -> Fields {
        tags(&self.headers)
    }
}

pub fn tags(headers: &Fields) -> Fields {
    let decode = |text: &str| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
    let pairs = field(headers, TAGS).unwrap_or("").split('&').filter_map(|pair| pair.split_once('='));
    let mut tags: Fields = pairs.map(|(name, value)| (decode(name), decode(value))).collect();
    tags.sort();
    tags
}

//! Reads the listing of a bucket.

mod by_key;

use serde::{Deserialize, Serialize};

use super::buckets::BUCKETS;
use super::objects::Object;
use crate::api::{self, Call, Id, Service};
use crate::context::Context;
use crate::error::Result;
use crate::ui::Link;

/// The content type with which Swift lists a delete marker.
const DELETE_MARKER: &str = "application/x-deleted";

/// An entry of a listing: an object, a version, or a folder.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Entry {
    pub name: String,
    pub subdir: Option<String>,
    pub bytes: u64,
    pub content_type: String,
    pub last_modified: Option<String>,
    pub version_id: String,
    pub is_latest: bool,
    /// S3's marker after this version. Unlike the id `null`, it stays valid when the version is deleted.
    version_marker: Option<String>,
}

impl Entry {
    pub fn key(&self) -> &str {
        self.subdir.as_deref().unwrap_or(&self.name)
    }

    pub fn is_delete_marker(&self) -> bool {
        self.content_type.starts_with(DELETE_MARKER)
    }

    /// Continues a listing after this entry. Version ids contain no slash.
    pub fn marker(&self, with_versions: bool) -> String {
        let version = self.version_marker.as_ref().unwrap_or(&self.version_id);
        if with_versions { format!("{version}/{}", self.key()) } else { self.key().to_owned() }
    }

    pub fn object(&self, bucket: &Id) -> Object {
        Object { bucket: bucket.clone(), key: self.key().to_owned(), version: self.version_id.clone() }
    }

    /// Leads to the object's page, or to the folder's tab `tab`. The label omits `prefix`.
    pub fn link(&self, bucket: &Id, prefix: &str, tab: &str) -> Link {
        let label = self.key().strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or(self.key());
        let base = BUCKETS.href(bucket);
        match &self.subdir {
            Some(folder) => {
                Link::new(label, api::url(&base, &[("prefix", folder), ("tab", tab)])).icon("folder")
            }
            None => {
                Link::new(label, api::url(&format!("{base}/object"), &[("key", &self.name)])).icon("file")
            }
        }
    }

    pub fn item(&self) -> Item {
        Item::new(self.key(), self.subdir.is_some())
    }
}

/// One object, as `o` and its key, or everything in a folder, as `f` and its prefix. An object's key can end in a slash too.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Item(String);

impl TryFrom<String> for Item {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Item, Self::Error> {
        match text.split_at_checked(1) {
            Some(("o", key)) if !key.is_empty() => Ok(Item(text)),
            Some(("f", prefix)) if prefix.is_empty() || prefix.ends_with('/') => Ok(Item(text)),
            _ => Err("expected an object or a folder"),
        }
    }
}

impl Item {
    pub fn new(key: &str, is_folder: bool) -> Item {
        Item(format!("{}{key}", if is_folder { 'f' } else { 'o' }))
    }

    pub fn encoded(&self) -> &str {
        &self.0
    }

    pub fn key(&self) -> &str {
        &self.0[1..]
    }

    pub fn is_folder(&self) -> bool {
        self.0.starts_with('f')
    }

    /// Up to `limit` of its objects or versions after `marker`. Fewer mean that there are no more.
    pub async fn entries(
        &self,
        cx: &Context,
        bucket: &Id,
        with_versions: bool,
        (marker, limit): (&str, usize),
    ) -> Result<Vec<Entry>> {
        let limit = if self.is_folder() || with_versions { limit } else { 1 };
        let listing = Listing { bucket, prefix: self.key(), with_versions };
        let mut entries = listing.fetch(cx, "", marker, limit).await?;
        entries.retain(|entry| self.is_folder() || entry.name == self.key());
        Ok(entries)
    }
}

pub struct Listing<'a> {
    pub bucket: &'a Id,
    pub prefix: &'a str,
    pub with_versions: bool,
}

impl Listing<'_> {
    fn call(&self, marker: &str, limit: usize) -> Call {
        let call = Service::Swift.get(format!("/{}", self.bucket)).query("format", "json");
        let call = call.query("prefix", self.prefix).query("limit", limit.to_string());
        if !self.with_versions {
            return call.query("marker", marker);
        }
        let (version, key) = marker.split_once('/').unwrap_or_default();
        call.query("versions", "true").query("marker", key).query("version_marker", version)
    }

    /// Objects and folders, without the folders' contents.
    pub async fn level(&self, cx: &Context, marker: &str, limit: usize) -> Result<Vec<Entry>> {
        self.fetch(cx, "/", marker, limit).await
    }

    async fn fetch(&self, cx: &Context, delimiter: &str, marker: &str, limit: usize) -> Result<Vec<Entry>> {
        if cx.key().is_some() {
            return Box::pin(by_key::list(cx, self, delimiter, marker, limit)).await;
        }
        cx.fetch(self.call(marker, limit).query("delimiter", delimiter), "").await
    }
}

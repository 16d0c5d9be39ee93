//! Uploads to an S3 bucket, with a checksum header if the bucket requires one.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kodiak_sql::error::Result;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutResult};

use super::uplink::UPLINK;
use super::{is_refusal, store_failed};

/// AWS and B2 require a checksum in a bucket with default retention. Other stores refuse the header, so it is sent
/// only after the store has asked for it.
pub(super) struct Uploader {
    plain: AmazonS3,
    with_checksum: AmazonS3,
    needs_checksum: AtomicBool,
}

impl Uploader {
    pub(super) fn new(bucket: AmazonS3Builder) -> object_store::Result<Uploader> {
        Ok(Uploader {
            plain: bucket.clone().build()?,
            with_checksum: bucket.with_checksum_algorithm(Checksum::SHA256).build()?,
            needs_checksum: AtomicBool::new(false),
        })
    }

    pub(super) async fn put(&self, path: &Path, bytes: Bytes) -> Result<PutResult> {
        let size = bytes.len() as u64;
        if !self.needs_checksum.load(Ordering::Relaxed) {
            match UPLINK.upload(size, self.plain.put(path, bytes.clone().into())).await? {
                // The code is the general InvalidRequest, so only the message identifies this error.
                Err(error) if is_refusal(&error) && error.to_string().contains("Content-MD5") => {}
                stored => return stored.map_err(store_failed),
            }
        }
        let upload = self.with_checksum.put(path, bytes.into());
        let stored = UPLINK.upload(size, upload).await?.map_err(store_failed)?;
        self.needs_checksum.store(true, Ordering::Relaxed);
        Ok(stored)
    }
}

//! Copies and verifies one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, TryStreamExt};
use kodiak_storage_api::jobs::Pace;
use parking_lot::Mutex;

use super::Importer;
use super::adopt::{FINGERPRINT, Wanted, is_imported, vanished};
use super::checksum::{MultipartEtag, is_md5};
use super::stub::is_stub;
use crate::store::transfer::pass::Key;
use crate::store::transfer::remote::Result;
use crate::store::transfer::{Description, TransferError};
use crate::store::{ByteStream, Staged};

/// The source's `Date` header is rounded down and can be cached, while its listings can round up. In microseconds.
const ROUNDING: u64 = 2_000_000;

pub(super) struct Options {
    pub(super) pace: Option<Arc<Pace>>,
    pub(super) ignore_checksum: bool,
    pub(super) received: Arc<AtomicU64>,
}

fn differs(reason: &str) -> Result<()> {
    Err(TransferError::Rejected(reason.into()))
}

impl Importer {
    pub(super) async fn copy(&self, key: &Key, options: &Options) -> Result<()> {
        let versions = self.wanted(&key.name, key.versions.clone()).await?;
        let mut failure = None;
        for wanted in &versions {
            match self.copy_version(wanted, options).await {
                Ok(()) => {}
                Err(error @ TransferError::Store(_)) => return Err(error),
                Err(error) if failure.is_none() && versions.len() > 1 => {
                    // The current version must not be stored while an older one has no record.
                    Box::pin(self.add_stubs(&key.name, &versions)).await?;
                    failure = Some(error);
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)?;
        Ok(self.claim_if_hidden(&versions).await?)
    }

    async fn copy_version(&self, wanted: &Wanted, options: &Options) -> Result<()> {
        let listed = &wanted.listed;
        let is_needed = match self.local(wanted).await? {
            Some(held) => {
                is_stub(&held) || !self.import.has_versions && is_imported(&held) && held.etag != listed.etag
            }
            None => !self.is_claimed(&listed.key).await?,
        };
        if !is_needed {
            return Ok(());
        }
        if listed.is_marker {
            return self.store_version(wanted, None, None).await;
        }
        let fetched = self.source()?.fetch(&listed.key, listed.version.as_deref()).await?;
        let (description, content) = fetched.ok_or_else(vanished)?;
        let staged = self.download(&listed.key, &description, content, options).await?;
        self.store_version(wanted, Some(description), Some(staged)).await
    }

    async fn download(
        &self,
        key: &str,
        description: &Description,
        content: ByteStream,
        options: &Options,
    ) -> Result<Staged> {
        // The ETag of an encrypted object need not be a digest of its content.
        let checks = !options.ignore_checksum && !description.is_encrypted;
        let multipart = Arc::new(Mutex::new(MultipartEtag::of(description).filter(|_| checks)));
        let (broken, received) = (Arc::new(Mutex::new(None)), options.received.clone());
        let (hash, failure, pace) = (multipart.clone(), broken.clone(), options.pace.clone());
        let content =
            content.inspect_err(move |error| *failure.lock() = Some(error.clone())).and_then(move |bytes| {
                hash.lock().iter_mut().for_each(|hash| hash.update(&bytes));
                received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                let pace = pace.clone();
                async move {
                    if let Some(pace) = pace {
                        pace.take(bytes.len()).await;
                    }
                    Ok(bytes)
                }
            });
        let (path, needs_md5) = (self.path(key), checks && is_md5(&description.etag));
        let staged =
            self.store.stage_incoming((&self.bucket, &path), description, content.boxed(), needs_md5).await;
        match broken.lock().take() {
            Some(crate::store::StoreError::Unavailable(why)) => return Err(TransferError::Unavailable(why)),
            Some(error) => return Err(TransferError::Unavailable(error.to_string())),
            None => {}
        }
        let staged = staged?;
        let computed = multipart.lock().take().map(MultipartEtag::finish);
        let computed = computed.or_else(|| needs_md5.then(|| hex::encode(staged.md5())));
        if computed.is_some_and(|computed| !computed.eq_ignore_ascii_case(&description.etag)) {
            differs(
                "the content at the source does not match its ETag; --ignore-checksum copies it as it is",
            )?;
        }
        Ok(staged)
    }

    /// Fails unless each of the source's versions has a record here, or a client has replaced or deleted it.
    pub(super) async fn verify(&self, key: &Key) -> Result<()> {
        for wanted in self.wanted(&key.name, key.versions.clone()).await? {
            let listed = &wanted.listed;
            let held = match self.local(&wanted).await? {
                Some(held) if is_imported(&held) => held,
                None if !self.is_claimed(&key.name).await? => return differs("it has not been copied"),
                _ if listed.modified > self.import.source_time + ROUNDING => {
                    return differs(
                        "it changed at the source after the start, and was also replaced or deleted here",
                    );
                }
                _ => continue,
            };
            if listed.is_marker {
                continue;
            }
            let now =
                self.source()?.describe(&key.name, listed.version.as_deref()).await?.ok_or_else(vanished)?;
            if (now.size, &now.etag) != (held.size, &held.etag) {
                return differs("its content changed at the source after it was copied");
            }
            self.source()?.check_permissions(&key.name, listed.version.as_deref()).await?;
            // An operator resolves a difference by making the same change here.
            let fingerprint = now.fingerprint();
            if held.header(FINGERPRINT) != Some(&fingerprint)
                && Description::of(&held).fingerprint() != fingerprint
            {
                return differs("its metadata, tags or lock changed at the source after it was copied");
            }
        }
        Ok(())
    }

    /// Fails if the source has fewer versions of a key than were imported.
    pub(super) async fn verify_kept(&self, key: &Key) -> Result<()> {
        if (self.wanted(&key.name, Vec::new()).await?.len() as u64) < key.count {
            return differs("it was deleted at the source after it was copied");
        }
        Ok(())
    }
}

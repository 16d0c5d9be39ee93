//! Copies one key.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, TryStreamExt};
use kodiak_storage_api::jobs::Pace;
use kodiak_store::store::transfer::{Check, Description, etag_parts, is_imported, is_stub};
use kodiak_store::store::{ByteStream, Staged};
use parking_lot::Mutex;

use super::Importer;
use super::adopt::{Wanted, vanished};
use crate::TransferError;
use crate::check::remote_failure;
use crate::pass::Key;
use crate::remote::Result;

pub(super) struct Options {
    pub(super) pace: Option<Arc<Pace>>,
    pub(super) ignore_checksum: bool,
    pub(super) received: Arc<AtomicU64>,
    /// When the oldest scan of the source's drives began, in microseconds since 1970.
    pub(super) oldest_scan: Option<u64>,
}

impl Options {
    /// Counts the source's bytes, and limits their rate.
    pub(super) fn throttle(&self, content: ByteStream) -> ByteStream {
        let received = self.received.clone();
        let pace = self.pace.clone();
        let paced = content.and_then(move |bytes| {
            received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            let pace = pace.clone();
            async move {
                if let Some(pace) = pace {
                    pace.take(bytes.len()).await;
                }
                Ok(bytes)
            }
        });
        paced.boxed()
    }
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
    ) -> Result<(Staged, Check)> {
        // The upload computes the MD5 of a whole object itself, on other threads.
        let needs_md5 = !options.ignore_checksum && etag_parts(&description.etag) == Some(0);
        let source = self.source()?;
        let mut digests = Vec::new();
        for check in [Check::Etag, Check::Checksum] {
            if !(options.ignore_checksum || check == Check::Etag && needs_md5) {
                digests.extend(source.digest(description, check).map(|digest| (check, digest)));
            }
        }

        let digests = Arc::new(Mutex::new(digests));
        let broken = Arc::new(Mutex::new(None));
        let content = options.throttle(content).inspect({
            let digests = digests.clone();
            let broken = broken.clone();
            move |piece| match piece {
                Ok(bytes) => digests.lock().iter_mut().for_each(|(_, digest)| digest.update(bytes)),
                Err(error) => *broken.lock() = Some(error.clone()),
            }
        });
        let path = self.path(key);
        let staged =
            self.store.stage_incoming((&self.bucket, &path), description, content.boxed(), needs_md5).await;
        if let Some(error) = broken.lock().take() {
            return Err(remote_failure(error));
        }
        let staged = staged?;

        let mut results: Vec<_> =
            digests.lock().drain(..).map(|(check, digest)| (check, digest.matches())).collect();
        if needs_md5 {
            results.push((Check::Etag, hex::encode(staged.md5()).eq_ignore_ascii_case(&description.etag)));
        }
        Ok((staged, strongest(description, &results)?))
    }
}

/// The strongest check that has passed. Fails if another shows that the content is damaged.
fn strongest(description: &Description, results: &[(Check, bool)]) -> Result<Check> {
    let mut strongest = Check::Size;
    for &(check, has_passed) in results {
        if has_passed {
            strongest = strongest.max(check);
        } else if check != Check::Etag || description.has_digest_etag {
            return Err(TransferError::Rejected(format!(
                "the content at the source does not match its {}; --ignore-checksum copies it as it is",
                check.name()
            )));
        }
    }
    Ok(strongest)
}

//! Compares one key with the source.

use kodiak_storage_api::ObjectRecord;
use kodiak_store::store::Payload;
use kodiak_store::store::transfer::{
    CHECKED, Check, Description, FINGERPRINT, is_imported, is_stub, optional,
};

use super::Importer;
use super::adopt::{Wanted, vanished};
use super::copy::Options;
use crate::TransferError;
use crate::check::{Comparison, has_same_bytes};
use crate::pass::Key;
use crate::remote::Result;

pub(super) const NO_CONTENT: &str = "its content has not been copied";
/// The source's `Date` header is rounded down and can be cached, while its listings can round up. In microseconds.
const ROUNDING: u64 = 2_000_000;

fn differs(reason: &str) -> Result<()> {
    Err(TransferError::Rejected(reason.into()))
}

/// Earlier releases did not record their check.
fn check_of_copy(record: &ObjectRecord) -> Check {
    let is_recorded = |check: &Check| record.header(CHECKED) == Some(check.name());
    [Check::Checksum, Check::Etag].into_iter().find(is_recorded).unwrap_or(Check::Size)
}

impl Importer {
    /// Fails unless each of the source's versions has a record here, or a client has replaced or deleted it.
    pub(super) async fn verify(&self, key: &Key, options: &Options, comparison: &Comparison) -> Result<()> {
        comparison.reset();
        for wanted in self.wanted(&key.name, key.versions.clone()).await? {
            let listed = &wanted.listed;
            if options.oldest_scan.is_some_and(|scan| self.was_written_since(listed.modified, scan)) {
                return differs(
                    "it was written at the source after the scan, so hidden keys may have been too. Stop the \
                     writes, and run `kodiak import start` and `kodiak import scan` again",
                );
            }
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

            if is_stub(&held) {
                return differs(NO_CONTENT);
            }
            if comparison.is_deep {
                Box::pin(self.compare_bytes(&wanted, options, comparison)).await?;
            } else {
                comparison.passed(check_of_copy(&held));
            }
        }
        Ok(())
    }

    /// `modified` is by the source's clock, and `since` by this store's. A date in the future is no evidence.
    fn was_written_since(&self, modified: u64, since: u64) -> bool {
        let at_source =
            |time: u64| self.import.source_time + time.saturating_sub(self.import.started) + ROUNDING;
        (at_source(since)..at_source(self.store.clock().wall_micros())).contains(&modified)
    }

    async fn compare_bytes(&self, wanted: &Wanted, options: &Options, comparison: &Comparison) -> Result<()> {
        let listed = &wanted.listed;
        let path = self.path(&listed.key);
        let opened = if self.import.has_versions {
            let key = self.store.own_key(&path, self.bucket.policy).await?;
            self.store.open_own(&key, wanted.id).await
        } else {
            self.store.open(&path, self.bucket.policy).await
        };
        // A client may just have replaced or deleted it.
        let Some(object) = optional(opened)?.filter(|object| is_imported(object.record())) else {
            return Ok(());
        };

        let ObjectRecord { size, etag, .. } = object.record();
        if *size > 0 {
            let remote = self.source()?.read(&listed.key, listed.version.as_deref(), etag, 0..*size).await?;
            if !has_same_bytes(object.stream(0..*size), options.throttle(remote)).await? {
                return differs(
                    "its bytes differ from the source's; delete the copy, and upload the right content",
                );
            }
        }
        comparison.passed(Check::Bytes);
        Ok(())
    }

    /// Fails if the source has fewer versions of a key than were imported.
    pub(super) async fn verify_kept(&self, key: &Key) -> Result<()> {
        let wanted = self.wanted(&key.name, Vec::new()).await?;
        if (wanted.len() as u64) < key.count {
            self.require_current_scan(&key.name, &wanted).await?;
            return differs("it was deleted at the source after it was copied");
        }
        Ok(())
    }
}

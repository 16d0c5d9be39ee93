//! Compares the content of a version with its copy at the target.

use futures_util::TryStreamExt;
use kodiak_storage_api::{ObjectRecord, VersionId};
use kodiak_store::large;
use kodiak_store::store::transfer::{Check, Description, Offer};

use super::sender::{Sender, Source, differs};
use crate::check::has_same_bytes;
use crate::remote::Result;
use crate::{Content, TransferError};

impl Sender {
    /// For a version that a Kodiak target has found equal in size, ETag and metadata.
    pub(super) async fn check_replica(
        &self,
        source: &Source<'_>,
        offer: &Offer,
        record: &ObjectRecord,
    ) -> Result<()> {
        // These have no content of their own.
        if offer.description.is_marker()
            || record.header(large::DYNAMIC).is_some()
            || large::symlink::is_link(record)
        {
            return Ok(());
        }
        if !source.comparison.is_deep {
            source.comparison.passed(Check::Etag);
            return Ok(());
        }

        let version = if offer.is_null { "null".to_owned() } else { offer.id.to_string() };
        let _slot = self.slots.take(offer.description.size).await;
        let content = self.content(source, offer.id, record).await?;
        match self.compare_bytes(source, &content, &version, &offer.description).await {
            Ok(false) => Err(differs(offer.id, "has other content")),
            // A key that can only replicate cannot read. That is no difference, and a repair would not help.
            Err(TransferError::Rejected(_)) => {
                source.comparison.passed(Check::Etag);
                source.comparison.count_denied();
                Ok(())
            }
            compared => compared.map(drop),
        }
    }

    /// Whether a copy at another store passes the best check that its digests allow.
    pub(super) async fn has_same_content(
        &self,
        source: &Source<'_>,
        (id, record): (VersionId, &ObjectRecord),
        wanted: &Description,
        (version, copy): &(String, Description),
    ) -> Result<bool> {
        if copy.size != wanted.size {
            return Ok(false);
        }
        let comparison = source.comparison;
        if !comparison.is_deep && copy.etag.eq_ignore_ascii_case(&wanted.etag) {
            comparison.passed(Check::Etag);
            return Ok(true);
        }

        // Different ETags prove nothing yet: that of an imported object or a Swift large object need not be an MD5.
        let sent = Description { parts: self.target.upload_parts(wanted), ..copy.clone() };
        let check = if copy.has_digest_etag { Check::Etag } else { Check::Checksum };
        let digest = self.target.digest(&sent, check).filter(|_| !comparison.is_deep);
        if digest.is_none() && !copy.has_digest_etag && !comparison.is_deep {
            comparison.passed(Check::Size);
            return Ok(true);
        }

        let _slot = self.slots.take(copy.size).await;
        let content = self.content(source, id, record).await?;
        if let Some(mut digest) = digest {
            let mut pieces = content(0..copy.size);
            while let Some(piece) = pieces.try_next().await? {
                digest.update(&piece);
            }
            if digest.matches() {
                comparison.passed(check);
                return Ok(true);
            }
        }
        // A store that computes its ETags in another way must not get the same version again and again.
        self.compare_bytes(source, &content, version, copy).await
    }

    async fn compare_bytes(
        &self,
        source: &Source<'_>,
        content: &Content,
        version: &str,
        copy: &Description,
    ) -> Result<bool> {
        if copy.size > 0 {
            let remote = self.target.read(source.name, Some(version), &copy.etag, 0..copy.size).await?;
            if !has_same_bytes(content(0..copy.size), remote).await? {
                return Ok(false);
            }
        }
        source.comparison.passed(Check::Bytes);
        Ok(true)
    }
}

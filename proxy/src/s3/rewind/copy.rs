//! Writes an earlier version again. Unlike CopyObject, this has no size limit and keeps the ACL and encryption.

use std::collections::BTreeSet;

use http::HeaderValue;
use kodiak_storage_api::ObjectRecord;

use super::Rewind;
use crate::access::{Acl, OBJECT_ACL};
use crate::large::symlink;
use crate::policy::Action;
use crate::s3::access::{grants, upload};
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::object::copy::pump;
use crate::s3::object::metadata::{checksum, keep_checksum};
use crate::s3::operation::Operation;
use crate::s3::{tags, website};
use crate::store::encryption::{Envelope, Scheme};
use crate::store::{EventAction, NewObject, OpenObject, Precondition};

const ENCRYPTION: &str = "x-amz-server-side-encryption";

/// The copy of a multipart object has one part, and so another ETag. This header keeps the original's.
const ORIGINAL_ETAG: &str = "x-object-sysmeta-s3-rewound-etag";

fn original_etag(record: &ObjectRecord) -> &str {
    record.header(ORIGINAL_ETAG).unwrap_or(&record.etag)
}

/// The stored headers that describe the object. The others, such as locks and times, belong to one version.
fn kept_headers(record: &ObjectRecord) -> impl Iterator<Item = &(String, String)> {
    record.headers.iter().filter(|(name, _)| {
        !name.starts_with("x-object-sysmeta-")
            || name.starts_with(symlink::TARGET)
            || name.starts_with("x-object-sysmeta-slo-")
            || [tags::OBJECT, website::STORED_REDIRECT, OBJECT_ACL].contains(&name.as_str())
    })
}

fn scheme(record: &ObjectRecord) -> Result<Option<Scheme>, S3Error> {
    Ok(Envelope::of(record)?.map(|envelope| envelope.scheme))
}

/// Whether copying `old` over `current` would change nothing.
pub(super) fn is_restored(old: &ObjectRecord, current: &ObjectRecord) -> Result<bool, S3Error> {
    let is_encrypted_alike = match (scheme(old)?, scheme(current)?) {
        // Ransomware copies objects onto themselves with a key of its own.
        (_, Some(Scheme::Customer)) => false,
        (Some(Scheme::Kms(old)), Some(Scheme::Kms(current))) => old.key_id == current.key_id,
        (old, current) => old.is_none() || old == current,
    };
    Ok(is_encrypted_alike
        && current.expires_at.is_none()
        && (original_etag(old), old.size, &old.content_type)
            == (original_etag(current), current.size, &current.content_type)
        && kept_headers(old).collect::<BTreeSet<_>>() == kept_headers(current).collect())
}

/// Adds the headers that a client would send to upload this version, so that policies see them.
fn add_options(call: &mut Call, record: &ObjectRecord) -> Result<(), S3Error> {
    let scheme = scheme(record)?;
    let mut options = match &scheme {
        None => Vec::new(),
        Some(Scheme::Managed) => vec![(ENCRYPTION, "AES256")],
        Some(Scheme::Kms(kms)) => vec![
            (ENCRYPTION, "aws:kms"),
            ("x-amz-server-side-encryption-aws-kms-key-id", kms.key_id.as_str()),
            ("x-amz-server-side-encryption-context", kms.context.as_str()),
        ],
        Some(Scheme::Customer) => {
            return Err(S3Error::invalid_request(
                "The version is encrypted with SSE-C. Copy it with its key.",
            ));
        }
    };
    options.extend(record.header(tags::OBJECT).map(|tags| ("x-amz-tagging", tags)));
    options.extend(record.header(website::STORED_REDIRECT).map(|to| (website::REDIRECT_HEADER, to)));
    for (name, value) in options.into_iter().filter(|(_, value)| !value.is_empty()) {
        call.headers.insert(name, HeaderValue::from_str(value).map_err(|_| S3Error::internal())?);
    }
    Ok(())
}

fn new_object(call: &Call, record: &ObjectRecord) -> NewObject {
    let mut object = NewObject {
        content_type: record.content_type.clone(),
        // Swift's fields of manifests and symlinks. Internal ones begin with a dash.
        listing: record.listing.iter().filter(|(name, _)| !name.starts_with('-')).cloned().collect(),
        ..NewObject::default()
    };
    upload::stamp(call, &mut object);
    object.headers.extend(kept_headers(record).cloned());
    object.headers.push((ORIGINAL_ETAG.into(), original_etag(record).into()));
    object
}

impl Rewind<'_> {
    pub(super) async fn copy(
        &self,
        mut call: Call,
        mut source: OpenObject,
        condition: Precondition,
    ) -> Result<(), S3Error> {
        let (front, size) = (self.front, source.record().size);
        let bucket = front.bucket_record(&call).await?;
        add_options(&mut call, source.record())?;
        front.authorize(&mut call, Operation::PutObject).await?;
        let acl = source.record().header(OBJECT_ACL).map(|_| Acl::of_object(&bucket, source.record()));
        if let Some(acl) = acl.filter(Acl::is_shared) {
            front.permit(&call, Action::PutObjectAcl, call.key())?;
            grants::check_allowed(&bucket, &acl)?;
        }
        source.unlock(None).await?;
        let mut write = front.store.begin_write(&call, &bucket, call.path());
        write.admit(size).await?;
        if self.dry_run {
            return Ok(());
        }
        let upload = write.upload(front.new_data_key(&call, &bucket).await?)?;
        let algorithm = checksum(source.record()).map(|(algorithm, _)| algorithm);
        let (upload, value) = pump(upload, source.read(0..size), algorithm).await?;
        let (staged, mut object) = (upload.finish().await?, new_object(&call, source.record()));
        if let Some((algorithm, value)) = algorithm.zip(value) {
            keep_checksum(&mut object, algorithm, value, true);
        }
        self.require_versioning().await?;
        write.commit(EventAction::Copy, staged, object, condition).await?;
        front.log_copy(&call);
        Ok(())
    }
}

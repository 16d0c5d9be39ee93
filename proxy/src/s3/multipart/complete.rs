//! Completing multipart uploads.
//!
//! A completion marks the upload with a timestamp `T`, writes the object at `T` with the parts' extents, and removes
//! the records of the parts and the upload. The write succeeds only if the key has not changed at `T` or later, so
//! all requests with one mark together write the object at most once. A request that finds the key changed moves
//! the mark to a later time and tries again. `mark` has the upload's side of this.

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::{Directory, Extent, Layout, ObjectPath, ObjectRecord, Timestamp, VersionId};
use md5_simd::Md5;

use super::cleanup::ABORTING;
use super::completion::{self, CompleteMultipartUpload, NamedPart};
use super::mark::{CONDITION, FINISHED, Overtaken, completing};
use super::{ALGORITHM, Begun, part_checksum, part_path};
use crate::http::RequestBody;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::checksum::{Algorithm, Expected, of_parts};
use crate::s3::encryption;
use crate::s3::error::{Answer, S3Error};
use crate::s3::object::delete::AT_ONCE;
use crate::s3::object::metadata::{self, keep_checksum};
use crate::s3::object::put::condition;
use crate::s3::object::versions;
use crate::s3::xml::{self, Xml};
use crate::store::{
    COMPLETING, Changed, Effect, EventAction, Mode, NewObject, Precondition, Prepared, StoreError,
    WriteError, Written,
};

/// Times a completion tries again because other writes of its key came first.
const ATTEMPTS: usize = 32;
/// Smallest part but the last.
const MIN_PART: u64 = 5 << 20;
/// Stored with an object: the upload that it was.
const UPLOAD_ID: &str = "x-object-sysmeta-s3-upload-id";

/// The parts of an object, checked.
#[derive(Default)]
struct Assembly {
    extents: Vec<Extent>,
    /// The path of each part, and its timestamp when it was read.
    read: Vec<(ObjectPath, Timestamp)>,
    etags: Md5,
    parts: u32,
    size: u64,
    /// The algorithm of the object's checksum, and whether that is of the full object.
    checksum: Option<(Algorithm, bool)>,
    /// Values and lengths, if every part has one.
    checksums: Vec<(String, u64)>,
}

/// What a completion has come to.
struct Assembled {
    /// The object that it made.
    written: Written,
    /// The mark under which it was written.
    at: Timestamp,
}

impl Changed for Assembled {
    fn effect(&self) -> Effect<'_> {
        self.written.effect()
    }
}

/// The record that an assembly writes.
fn meant(object: &NewObject, extents: &[Extent], at: Timestamp) -> ObjectRecord {
    ObjectRecord {
        timestamp: at,
        size: object.content_length(extents),
        etag: object.etag.clone().unwrap_or_default(),
        content_type: object.content_type.clone(),
        headers: object.headers.clone(),
        listing: object.listing.clone(),
        expires_at: object.expires_at,
        layout: Layout::Extents(extents.to_vec()),
    }
}

impl S3Front {
    pub(in crate::s3) async fn complete(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let mut begun = match self.begun(call).await {
            Ok(begun) => begun,
            Err(error) if error.code == "NoSuchUpload" => return self.completed_before(call, error).await,
            Err(error) => return Err(error),
        };
        self.check_upload_key(call, &begun.record).await?;
        // A checksum header describes the object here, not the XML.
        let text = self.receive_xml_with(call, body, Expected::in_trailer(&call.headers)?).await?;
        let wanted: CompleteMultipartUpload = xml::parse(&text)?;
        if wanted.parts.is_empty() || wanted.parts.len() > 10_000 {
            return Err(S3Error::malformed_xml());
        }
        if wanted.parts.windows(2).any(|pair| pair[1].number <= pair[0].number) {
            return Err(S3Error::invalid_part_order());
        }
        if let Some(at) = completing(&begun.record)
            && self.is_assembled(call, &begun, at).await?
            && self.finish_mark(&begun, at).await?
        {
            let written = self.assembled(call, &begun, at).await?;
            if let Some(own) = written.clone().filter(|written| is_of(&written.record, &begun.id)) {
                // The earlier attempt may have ended before it confirmed the event.
                let event =
                    self.announce(call, &begun.bucket, &call.path(), EventAction::CompleteUpload).await?;
                let own = event.settle(Ok::<_, S3Error>(own)).await?;
                self.store.recheck_written(&call.path(), &own.record).await?;
            }
            self.clean_up(call, &begun, written.as_ref()).await?;
            return match written.filter(|written| is_of(&written.record, &begun.id)) {
                Some(Written { record, version }) => {
                    completion::check_object(call, &record)?;
                    let checksum = owned_checksum(&record);
                    self.completed(
                        call,
                        &begun.bucket,
                        &record,
                        checksum,
                        versions::stored(begun.mode, &record, version),
                    )
                }
                None => Err(S3Error::no_such_upload()),
            };
        }
        let mut assembly = self.assembly(call, &begun, &wanted.parts).await?;
        let condition = condition(call)?;
        let object = self.object_of(call, &begun, &mut assembly).await?;
        let mut write = self.store.begin_write(call, &begun.bucket, call.path());
        let Prepared { mode, event, .. } =
            write.prepare(EventAction::CompleteUpload, assembly.size, &object, &condition).await?;
        begun.mode = mode;
        let Assembled { written, at } =
            event.settle(self.assemble(call, &begun, assembly, object, condition).await).await?;
        self.store.recheck_written(&call.path(), &written.record).await?;
        // If the mark has moved, another request is completing the upload again and needs its parts.
        if self.finish_mark(&begun, at).await? {
            self.clean_up(call, &begun, Some(&written)).await?;
        }
        let version = versions::stored(begun.mode, &written.record, written.version);
        self.completed(call, &begun.bucket, &written.record, owned_checksum(&written.record), version)
    }

    /// Whether an earlier attempt may have written the object, at the time that it chose.
    async fn is_assembled(&self, call: &Call, begun: &Begun, at: Timestamp) -> Result<bool, S3Error> {
        let (path, policy) = (call.path(), begun.policy);
        let last = self.store.last_content(&path, policy).await?;
        if begun.mode == Mode::Replace {
            return Ok(last >= Some(at));
        }
        let id = VersionId(at);
        if self.store.last_write_of_version(&path, policy, id).await?.is_none() {
            return Ok(if begun.mode == Mode::Keep { last == Some(at) } else { last >= Some(at) });
        }
        if last < Some(at) {
            // A node without journal records has stored the version, but not the link.
            match self.store.link_interrupted(&path, policy, id).await {
                Ok(_) | Err(WriteError::Store(StoreError::NoObject | StoreError::PreconditionFailed)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    /// What a completion at this time has written, or what has taken its place since.
    async fn assembled(&self, call: &Call, begun: &Begun, at: Timestamp) -> Result<Option<Written>, S3Error> {
        let (path, policy) = (call.path(), begun.policy);
        if begun.mode != Mode::Replace {
            match self.store.head_version(&path, policy, VersionId(at)).await {
                Ok(record) => return Ok(Some(Written { record, version: Some(VersionId(at)) })),
                Err(StoreError::NoObject) => {}
                Err(error) => return Err(error.into()),
            }
        }
        match self.store.open(&path, policy).await {
            Ok(object) => {
                let (record, version) = (object.record().clone(), object.version());
                Ok(Some(Written { record, version }))
            }
            Err(StoreError::NoObject) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// An upload that is gone may be one whose completion was answered to nobody.
    async fn completed_before(&self, call: &Call, error: S3Error) -> Answer {
        let bucket = self.bucket_record(call).await?;
        match self.store.open(&call.path(), bucket.policy).await {
            Ok(object) if is_of(object.record(), call.query("uploadId").unwrap_or("")) => {
                completion::check_object(call, object.record())?;
                let version = versions::stored(versions::mode(&bucket), object.record(), object.version());
                self.completed(call, &bucket, object.record(), owned_checksum(object.record()), version)
            }
            _ => Err(error),
        }
    }

    fn completed(
        &self,
        call: &Call,
        bucket: &Directory,
        record: &ObjectRecord,
        checksum: Option<(Algorithm, String)>,
        version: Option<String>,
    ) -> Answer {
        let mut xml = Xml::root("CompleteMultipartUploadResult");
        xml.element("Location", &self.location(call));
        xml.element("Bucket", call.bucket_as_sent());
        xml.element("Key", call.key());
        xml.element("ETag", &format!("\"{}\"", record.etag));
        if let Some((algorithm, value)) = checksum {
            xml.element(algorithm.element(), &value);
            xml.element("ChecksumType", record.header(metadata::CHECKSUM_TYPE).unwrap_or("COMPOSITE"));
        }
        let mut response = xml.answer("CompleteMultipartUploadResult")?;
        versions::insert_version(&mut response, version.as_deref());
        self.add_expiration(call, bucket, record, response.headers_mut());
        encryption::reported(response, call, record)
    }

    /// Looks up and checks the parts that a completion names.
    async fn assembly(&self, call: &Call, begun: &Begun, wanted: &[NamedPart]) -> Result<Assembly, S3Error> {
        let checksum = begun.checksum().or(completion::late_checksum(call)?);
        let algorithm = checksum.map(|(algorithm, _)| algorithm);
        let mut assembly = Assembly { checksum, ..Assembly::default() };
        for (index, named) in wanted.iter().enumerate() {
            let path = part_path(call, &begun.id, named.number);
            let record = match self.store.head(&path, begun.policy).await {
                Ok(record) => record,
                Err(StoreError::NoObject) => return Err(S3Error::invalid_part()),
                Err(error) => return Err(error.into()),
            };
            if !named.describes(&record) {
                return Err(S3Error::invalid_part());
            }
            if record.size < MIN_PART && index + 1 < wanted.len() {
                return Err(S3Error::entity_too_small()
                    .with("PartNumber", named.number.to_string())
                    .with("ProposedSize", record.size.to_string())
                    .with("MinSizeAllowed", MIN_PART.to_string()));
            }
            if let Some((_, value)) = part_checksum(&record).filter(|(a, _)| Some(*a) == algorithm) {
                assembly.checksums.push((value, record.size));
            }
            let mut md5 = [0; 16];
            hex::decode_to_slice(&record.etag, &mut md5).map_err(|_| S3Error::internal())?;
            assembly.etags.update(&md5);
            assembly.read.push((path, record.timestamp));
            assembly.parts += 1;
            assembly.size += record.size;
            if let Layout::Extents(extents) = record.layout {
                assembly.extents.extend(extents);
            }
        }
        Ok(assembly)
    }

    /// The metadata of the completed object, checked against the request.
    async fn object_of(
        &self,
        call: &Call,
        begun: &Begun,
        assembly: &mut Assembly,
    ) -> Result<NewObject, S3Error> {
        let etags = std::mem::take(&mut assembly.etags);
        let mut object = NewObject {
            content_type: begun.record.content_type.clone(),
            headers: begun.record.headers.clone(),
            etag: Some(format!("{}-{}", hex::encode(etags.finalize()), assembly.parts)),
            expires_at: begun.record.expires_at,
            ..NewObject::default()
        };
        crate::s3::access::upload::complete(&mut object);
        begun.location().write(&mut object.listing);
        object.headers.retain(|(name, _)| {
            !matches!(name.as_str(), ALGORITHM | COMPLETING | CONDITION | FINISHED | ABORTING)
                && name != metadata::CHECKSUM_TYPE
        });
        object.headers.push((UPLOAD_ID.into(), begun.id.clone()));
        self.store.sign_parts(&begun.record, &mut object, &assembly.extents).await?;
        if let Some((algorithm, full)) = assembly.checksum
            && assembly.checksums.len() == assembly.parts as usize
            && let Some(value) = of_parts(algorithm, &assembly.checksums, full)
        {
            keep_checksum(&mut object, algorithm, value, full);
            if !full {
                let values: Vec<&str> = assembly.checksums.iter().map(|(value, _)| value.as_str()).collect();
                object.headers.push((metadata::PART_CHECKSUMS.into(), values.join(",")));
            }
        }
        completion::check_object(call, &meant(&object, &assembly.extents, Timestamp::ZERO))?;
        Ok(object)
    }

    /// Writes the object, or finds that a concurrent retry has.
    async fn assemble(
        &self,
        call: &Call,
        begun: &Begun,
        assembly: Assembly,
        object: NewObject,
        condition: Precondition,
    ) -> Result<Assembled, S3Error> {
        let (extents, parts) = (&assembly.extents[..], &assembly.read[..]);
        let (path, policy) = (call.path(), begun.policy);
        let mut mark = self.mark(begun, &path, &condition, None).await?;
        for attempt in 0..ATTEMPTS {
            let at = mark.at;
            // The mark keeps the parts' blocks from being freed. A part that was replaced before it may have lost them.
            if (attempt == 0 || !mark.is_own())
                && let Err(error) = self.check_parts(begun, parts).await
            {
                if let Some(written) = self.written_by_retry(call, begun, (&object, extents), at).await? {
                    return Ok(Assembled { written, at });
                }
                self.unmark(begun, &mark, None).await?;
                return Err(error.into());
            }
            let (place, made) = ((path.clone(), policy), (object.clone(), at));
            match self
                .store
                .assemble_in_mode(begun.mode, place, extents.to_vec(), made, condition.clone())
                .await
            {
                Ok(written) => return Ok(Assembled { written, at }),
                Err(WriteError::Store(StoreError::Conflict(_))) => {}
                // The object may still take effect, and needs its parts. The upload can no longer be aborted.
                Err(
                    error @ WriteError::Store(
                        StoreError::Unavailable(_)
                        | StoreError::OldMap
                        | StoreError::Overloaded
                        | StoreError::Full,
                    ),
                ) => {
                    return Err(error.into());
                }
                Err(error) => {
                    self.unmark(begun, &mark, Some(&condition)).await?;
                    return Err(error.into());
                }
            }
            if let Some(written) = self.written_by_retry(call, begun, (&object, extents), at).await? {
                return Ok(Assembled { written, at });
            }
            let maybe_written = self.is_assembled(call, begun, at).await?;
            mark = self.mark(begun, &path, &condition, Some(Overtaken { mark, maybe_written })).await?;
            if mark.at == at {
                return Err(S3Error::no_such_upload());
            }
        }
        self.unmark(begun, &mark, None).await?;
        Err(StoreError::lost_race().into())
    }

    async fn check_parts(&self, begun: &Begun, parts: &[(ObjectPath, Timestamp)]) -> Result<(), StoreError> {
        let checks: Vec<_> = parts.iter().map(|(path, seen)| self.check_part(path, begun, *seen)).collect();
        stream::iter(checks).buffer_unordered(AT_ONCE).try_collect().await
    }

    /// The object, if another request has written it under the mark `at`.
    async fn written_by_retry(
        &self,
        call: &Call,
        begun: &Begun,
        (object, extents): (&NewObject, &[Extent]),
        at: Timestamp,
    ) -> Result<Option<Written>, S3Error> {
        let stored = self.assembled(call, begun, at).await?.filter(|stored| is_of(&stored.record, &begun.id));
        if stored.is_some() || begun.mode != Mode::Keep {
            return Ok(stored);
        }
        // It may have been deleted since.
        let id = VersionId(at);
        let was_written = self.store.last_write_of_version(&call.path(), begun.policy, id).await?.is_some();
        Ok(was_written.then(|| Written { record: meant(object, extents, at), version: Some(id) }))
    }

    async fn check_part(&self, path: &ObjectPath, begun: &Begun, seen: Timestamp) -> Result<(), StoreError> {
        match self.store.head(path, begun.policy).await {
            Ok(part) if part.timestamp == seen => Ok(()),
            Ok(_) | Err(StoreError::NoObject) => Err(StoreError::lost_race()),
            Err(error) => Err(error),
        }
    }
}

/// Whether an object is what became of an upload.
fn is_of(record: &ObjectRecord, upload: &str) -> bool {
    record.header(UPLOAD_ID) == Some(upload)
}

fn owned_checksum(record: &ObjectRecord) -> Option<(Algorithm, String)> {
    metadata::checksum(record).map(|(algorithm, value)| (algorithm, value.to_owned()))
}

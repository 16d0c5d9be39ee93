//! Multipart uploads but for their completion.
//!
//! An upload and its parts are objects of accounts that no client can name (they begin with NUL): the
//! upload `key NUL id` in the container of its bucket's name of the account [`UPLOADS`], its parts
//! `id NUL number` in that of [`PARTS`]. A part's bytes are always blocks, so that completing takes them over as they are.

mod cleanup;
mod complete;
pub(super) mod completion;
mod listing;
mod mark;

use std::sync::Arc;

use http::Response;
use kodiak_storage_api::{Directory, Entry, ListQuery, ObjectPath, ObjectRecord, PolicyIndex, Row};

pub(super) use cleanup::mark_aborting;

use super::S3Front;
use super::call::Call;
use super::checksum::Algorithm;
use super::encryption;
use super::error::{Answer, S3Error};
use super::object::copy::pump;
use super::object::metadata::{self, CHECKSUM_TYPE, checksum};
use super::object::versions;
use super::paging::{max, url_encoded};
use super::quota::declared_size;
use super::response::{encoded, iso_millis, user};
use super::xml::Xml;
use crate::access::{LISTED_OWNER, Ownership};
use crate::http::{Ranges, RequestBody, RequestedRanges, empty, http_date};
use crate::store::{DataLocation, Mode, NewObject, PARTS, Precondition, Staged, StoreError, UPLOADS, Upload};

/// Stored with an upload: the algorithm of its checksums.
pub(super) const ALGORITHM: &str = "x-object-sysmeta-s3-upload-algorithm";
/// Listing field of an upload: the user that created it.
const INITIATOR: &str = "-initiator";
/// What Swift says of bodies that are empty.
const NO_CONTENT_TYPE: &str = "text/html; charset=UTF-8";
/// Highest part number.
const MAX_PART: u32 = 10_000;

/// A multipart upload that was begun.
pub(super) struct Begun {
    pub(super) path: ObjectPath,
    pub(super) record: ObjectRecord,
    /// Policy of the records of the bucket, of the parts, and of the object.
    pub(super) policy: PolicyIndex,
    /// The bucket.
    pub(super) bucket: Arc<Directory>,
    /// How its writes treat what is there.
    pub(super) mode: Mode,
    pub(super) id: String,
}

impl Begun {
    /// Where the blocks of all its parts go. That is fixed when it begins.
    pub(super) fn location(&self) -> DataLocation {
        DataLocation::of(&self.record.listing)
    }

    /// The algorithm of its checksums, and whether they are of the whole object.
    pub(super) fn checksum(&self) -> Option<(Algorithm, bool)> {
        let algorithm = Algorithm::parse(self.record.header(ALGORITHM)?)?;
        Some((algorithm, self.record.header(CHECKSUM_TYPE) == Some("FULL_OBJECT")))
    }
}

fn uploads_account(call: &Call) -> String {
    format!("{UPLOADS}{}", call.account())
}

fn parts_account(call: &Call) -> String {
    format!("{PARTS}{}", call.account())
}

/// Where a part lies.
pub(super) fn part_path(call: &Call, id: &str, number: u32) -> ObjectPath {
    ObjectPath::new(&parts_account(call), call.bucket(), &format!("{id}\0{number:05}"))
}

/// The number of a part's row.
pub(super) fn part_number(row: &Row) -> u32 {
    row.name.rsplit_once('\0').and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
}

impl S3Front {
    pub(super) async fn begin_upload(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let policy = bucket.policy;
        let location = DataLocation::for_write(&bucket, self.requested_class(call, &bucket).await?);
        let mut object = metadata::new_object(call, self.store.latest_now())?;
        self.lock_upload(call, &bucket, &mut object)?;
        if !call.is_anonymous() {
            object.listing.push((INITIATOR.into(), call.principal.user.clone()));
        }
        let chosen = chosen_checksum(call)?;
        if let Some((algorithm, full)) = chosen {
            let kind = if full { "FULL_OBJECT" } else { "COMPOSITE" };
            object.headers.push((ALGORITHM.into(), algorithm.name().into()));
            object.headers.push((CHECKSUM_TYPE.into(), kind.into()));
        }
        let key = self.new_data_key(call, &bucket).await?;
        if let Some(key) = &key {
            key.prepare_multipart(&mut object);
        }
        for account in [uploads_account(call), parts_account(call)] {
            self.ensure_container(call, &account, policy).await?;
        }
        let mut id = self.store.random_id();
        // An id starts with the time, so that a key's uploads are listed oldest first.
        id[..8].copy_from_slice(&self.store.clock().now().to_bytes()[..8]);
        let id = hex::encode(id);
        let path = ObjectPath::new(&uploads_account(call), call.bucket(), &format!("{}\0{id}", call.key()));
        let staged = self.store.upload(path, policy, false).at(location).with_key(key).finish().await?;
        let record = self.store.commit(staged, object, Precondition::Absent).await?;
        let mut xml = Xml::root("InitiateMultipartUploadResult");
        xml.element("Bucket", call.bucket_as_sent());
        xml.element("Key", call.key());
        xml.element("UploadId", &id);
        let mut response = xml.answer("InitiateMultipartUploadResult")?;
        self.add_abort_date(call, &bucket, record.timestamp, response.headers_mut());
        if let Some((algorithm, full)) = chosen {
            let headers = response.headers_mut();
            headers.insert("x-amz-checksum-algorithm", http::HeaderValue::from_static(algorithm.name()));
            let kind = if full { "FULL_OBJECT" } else { "COMPOSITE" };
            headers.insert("x-amz-checksum-type", http::HeaderValue::from_static(kind));
        }
        encryption::reported(response, call, &record)
    }

    async fn ensure_container(
        &self,
        call: &Call,
        account: &str,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        self.store.ensure_hidden((call.account(), call.bucket()), (account, call.bucket()), policy).await
    }

    /// The upload that a request names.
    pub(super) async fn begun(&self, call: &Call) -> Result<Begun, S3Error> {
        let id = call.query("uploadId").unwrap_or("").to_owned();
        let bucket = self.bucket_record(call).await?;
        let (policy, mode) = (bucket.policy, versions::mode(&bucket));
        let missing = || S3Error::no_such_upload().with("UploadId", call.query("uploadId").unwrap_or(""));
        if id.is_empty() || id.contains('\0') {
            return Err(missing());
        }
        let path = ObjectPath::new(&uploads_account(call), call.bucket(), &format!("{}\0{id}", call.key()));
        match self.store.head(&path, policy).await {
            Ok(record) => Ok(Begun { path, record, policy, bucket, mode, id }),
            Err(StoreError::NoObject) => Err(missing()),
            Err(error) => Err(error.into()),
        }
    }

    /// Begins to store a part. Its bytes always go to blocks, so that they can be assembled.
    async fn upload_part(&self, call: &Call, begun: &Begun, number: u32) -> Result<Upload, S3Error> {
        let key = self.part_key(call, &begun.record).await?;
        // The deletion of an earlier bucket of this name may have removed it since the upload began.
        self.ensure_container(call, &parts_account(call), begun.policy).await?;
        let upload = self.store.upload(part_path(call, &begun.id, number), begun.policy, true);
        Ok(upload.part_of(&call.path()).at(begun.location()).with_key(key))
    }

    /// Stores a part. If its upload has ended meanwhile, nothing else would ever remove the part.
    async fn commit_part(
        &self,
        begun: &Begun,
        staged: Staged,
        object: NewObject,
    ) -> Result<ObjectRecord, S3Error> {
        let path = staged.path().clone();
        let part = self.store.commit(staged, object, Precondition::None).await?;
        match self.store.head(&begun.path, begun.policy).await {
            Ok(upload) if upload.header(cleanup::ABORTING).is_none() => return Ok(part),
            Ok(_) | Err(StoreError::NoObject) => {}
            Err(error) => return Err(error.into()),
        }
        match self.store.delete_object(&path, begun.policy, Precondition::Is(part.timestamp)).await {
            Ok(_) | Err(StoreError::NoObject | StoreError::PreconditionFailed) => {
                Err(S3Error::no_such_upload().with("UploadId", &begun.id))
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn put_part(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let number = number(call)?;
        let begun = self.begun(call).await?;
        self.check_quotas(call, &begun.bucket, declared_size(call).unwrap_or(0)).await?;
        let algorithm = begun.checksum().map(|(algorithm, _)| algorithm);
        let upload = self.upload_part(call, &begun, number).await?;
        let received = self.receive(call, body, upload, algorithm).await?;
        if let (Some(wanted), Some((given, _))) = (algorithm, &received.checksum)
            && wanted != *given
        {
            let message =
                format!("Checksum Type mismatch occurred, expected checksum Type: {}", wanted.name());
            return Err(S3Error::invalid_request(message));
        }
        let checksum = received.checksum;
        let object = part_object(&checksum);
        let record = self.commit_part(&begun, received.staged, object).await?;
        let mut builder = Response::builder()
            .header("etag", format!("\"{}\"", record.etag))
            .header("last-modified", http_date(record.timestamp))
            .header("content-type", NO_CONTENT_TYPE)
            .header("content-length", 0);
        if let Some((algorithm, value)) = checksum {
            builder = builder.header(algorithm.header(), value);
        }
        encryption::reported(builder.body(empty())?, call, &record)
    }

    pub(super) async fn copy_part(&self, call: &Call) -> Answer {
        let number = number(call)?;
        let begun = self.begun(call).await?;
        let source = self.source(call).await?;
        let length = source.length();
        let range = match call.header("x-amz-copy-source-range") {
            None => 0..length,
            Some(text) => {
                let wrong = || {
                    S3Error::invalid_argument(
                        "The x-amz-copy-source-range value must be of the form bytes=first-last",
                    )
                };
                let requested = RequestedRanges::parse(text).ok_or_else(wrong)?;
                let outside = || {
                    S3Error::invalid_argument(format!(
                        "Range specified is not valid for source object of size: {length}"
                    ))
                };
                match requested.of(length) {
                    Ranges::Parts(parts)
                        if parts.len() == 1 && text.ends_with(&format!("-{}", parts[0].end - 1)) =>
                    {
                        parts[0].clone()
                    }
                    Ranges::Parts(_) | Ranges::Unsatisfiable => return Err(outside()),
                    Ranges::Whole => return Err(wrong()),
                }
            }
        };
        self.check_quotas(call, &begun.bucket, range.end - range.start).await?;
        let algorithm = begun.checksum().map(|(algorithm, _)| algorithm);
        let upload = self.upload_part(call, &begun, number).await?;
        let (upload, value) = pump(upload, source.stream(range), algorithm).await?;
        let checksum = algorithm.zip(value);
        let object = part_object(&checksum);
        let record = self.commit_part(&begun, upload.finish().await?, object).await?;
        let mut xml = Xml::root("CopyPartResult");
        xml.element("LastModified", &iso_millis(record.timestamp));
        xml.element("ETag", &format!("\"{}\"", record.etag));
        if let Some((algorithm, value)) = checksum {
            xml.element(algorithm.element(), &value);
        }
        let mut response = xml.answer("CopyPartResult")?;
        versions::insert_source(&mut response, source.version.as_deref());
        encryption::reported(response, call, &record)
    }

    /// All parts of an upload from after `marker`, in order.
    pub(super) async fn parts(
        &self,
        call: &Call,
        begun: &Begun,
        marker: u32,
        limit: usize,
    ) -> Result<(Vec<Row>, bool), S3Error> {
        let query = ListQuery {
            prefix: format!("{}\0", begun.id),
            marker: Some(format!("{}\0{marker:05}", begun.id)),
            limit,
            ..ListQuery::default()
        };
        let page = match self.store.list_objects(&parts_account(call), call.bucket(), query).await {
            Err(StoreError::NoContainer) => Default::default(),
            page => page?,
        };
        let row = |entry| match entry {
            Entry::Row(row) => Some(row),
            Entry::Prefix(_) => None,
        };
        Ok((page.entries.into_iter().filter_map(row).collect(), page.truncated))
    }

    pub(super) async fn list_parts(&self, call: &Call) -> Answer {
        let begun = self.begun(call).await?;
        self.check_upload_key(call, &begun.record).await?;
        let limit = max(call, "max-parts")?;
        let marker = match call.query("part-number-marker").filter(|text| !text.is_empty()) {
            None => 0,
            Some(text) => text.parse::<u32>().map_err(|_| {
                S3Error::invalid_argument(
                    "Provided part-number-marker not an integer or within integer range",
                )
            })?,
        };
        let url = url_encoded(call)?;
        let (rows, truncated) = match limit {
            0 => (Vec::new(), false),
            _ => self.parts(call, &begun, marker, limit).await?,
        };
        let mut xml = Xml::root("ListPartsResult");
        xml.element("Bucket", call.bucket_as_sent());
        xml.element("Key", &encoded(call.key(), url));
        xml.element("UploadId", &begun.id);
        initiator_and_owner(&mut xml, call, &begun.record.listing);
        xml.element("StorageClass", &self.class(begun.location().blocks(begun.policy)));
        xml.value("PartNumberMarker", marker);
        xml.value("NextPartNumberMarker", rows.last().map_or(0, part_number));
        xml.value("MaxParts", limit);
        if url {
            xml.element("EncodingType", "url");
        }
        xml.value("IsTruncated", truncated);
        if let Some((algorithm, full)) = begun.checksum() {
            xml.element("ChecksumAlgorithm", algorithm.name());
            xml.element("ChecksumType", if full { "FULL_OBJECT" } else { "COMPOSITE" });
        }
        for row in &rows {
            xml.open("Part");
            xml.value("PartNumber", part_number(row));
            xml.element("LastModified", &iso_millis(row.timestamp));
            xml.element("ETag", &format!("\"{}\"", row.etag));
            xml.value("Size", row.bytes);
            if let (Some(algorithm), Some(value)) =
                (row.extra("-algorithm").and_then(Algorithm::parse), row.extra("-value"))
            {
                xml.element(algorithm.element(), value);
            }
            xml.close("Part");
        }
        let mut response = xml.answer("ListPartsResult")?;
        self.add_abort_date(call, &begun.bucket, begun.record.timestamp, response.headers_mut());
        Ok(response)
    }

    pub(super) async fn list_uploads(&self, call: &Call) -> Answer {
        let policy = self.bucket_record(call).await?.policy;
        let limit = max(call, "max-uploads")?;
        let url = url_encoded(call)?;
        let (key_marker, id_marker) =
            (call.query("key-marker").unwrap_or(""), call.query("upload-id-marker").unwrap_or(""));
        let marker = match (key_marker, id_marker) {
            ("", _) => None,
            (key, "") => Some(format!("{key}\0\u{10ffff}")),
            (key, id) => Some(format!("{key}\0{id}")),
        };
        let query = ListQuery {
            prefix: call.query("prefix").unwrap_or("").to_owned(),
            delimiter: call.query("delimiter").filter(|d| !d.is_empty()).map(str::to_owned),
            marker,
            limit: limit.max(1),
            ..ListQuery::default()
        };
        let page = match self.upload_page(&uploads_account(call), call.bucket(), query).await {
            Err(StoreError::NoContainer) => Default::default(),
            Ok(_) if limit == 0 => Default::default(),
            other => other?,
        };
        let split = |name: &str| {
            name.split_once('\0')
                .map_or((name.to_owned(), String::new()), |(k, i)| (k.to_owned(), i.to_owned()))
        };
        // As Swift and AWS do: a page says where the next begins even if there is none, unless it has one
        // upload only.
        let next = page.entries.last().filter(|_| page.truncated || page.entries.len() > 1);
        let (next_key, next_id) = next.map(|entry| split(entry.name())).unwrap_or_default();
        let mut xml = Xml::root("ListMultipartUploadsResult");
        xml.element("Bucket", call.bucket_as_sent());
        xml.element("KeyMarker", &encoded(key_marker, url));
        xml.element("UploadIdMarker", id_marker);
        xml.element("NextKeyMarker", &encoded(&next_key, url));
        xml.element("NextUploadIdMarker", &next_id);
        if let Some(delimiter) = call.query("delimiter").filter(|d| !d.is_empty()) {
            xml.element("Delimiter", &encoded(delimiter, url));
        }
        xml.element("Prefix", &encoded(call.query("prefix").unwrap_or(""), url));
        xml.value("MaxUploads", limit);
        if url {
            xml.element("EncodingType", "url");
        }
        xml.value("IsTruncated", page.truncated);
        for entry in &page.entries {
            match entry {
                Entry::Prefix(prefix) => {
                    xml.open("CommonPrefixes");
                    xml.element("Prefix", &encoded(prefix, url));
                    xml.close("CommonPrefixes");
                }
                Entry::Row(row) => {
                    let (key, id) = split(&row.name);
                    xml.open("Upload");
                    xml.element("Key", &encoded(&key, url));
                    xml.element("UploadId", &id);
                    initiator_and_owner(&mut xml, call, &row.extra);
                    xml.element("StorageClass", &self.class(DataLocation::of(&row.extra).blocks(policy)));
                    xml.element("Initiated", &iso_millis(row.timestamp));
                    xml.close("Upload");
                }
            }
        }
        xml.answer("ListMultipartUploadsResult")
    }
}

/// The owner is that of the future object. It is also shown as the initiator where none was recorded.
fn initiator_and_owner(xml: &mut Xml, call: &Call, listing: &[(String, String)]) {
    let field = |wanted| listing.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let enforced = call.record.as_deref().is_some_and(Ownership::disables_acls);
    let owner = field(LISTED_OWNER).filter(|_| !enforced).unwrap_or(call.owner_id());
    user(xml, "Initiator", field(INITIATOR).unwrap_or(owner));
    user(xml, "Owner", owner);
}

fn part_object(checksum: &Option<(Algorithm, String)>) -> NewObject {
    let mut object = NewObject { content_type: "application/octet-stream".into(), ..NewObject::default() };
    if let Some((algorithm, value)) = checksum {
        object.headers.push((algorithm.stored().into(), value.clone()));
        object.listing.push(("-algorithm".into(), algorithm.name().into()));
        object.listing.push(("-value".into(), value.clone()));
    }
    object
}

fn number(call: &Call) -> Result<u32, S3Error> {
    let wrong = || {
        S3Error::invalid_argument(format!(
            "Part number must be an integer between 1 and {MAX_PART}, inclusive"
        ))
        .with("ArgumentName", "partNumber")
        .with("ArgumentValue", call.query("partNumber").unwrap_or(""))
    };
    let number = call.query("partNumber").and_then(|text| text.parse::<u32>().ok()).ok_or_else(wrong)?;
    if (1..=MAX_PART).contains(&number) { Ok(number) } else { Err(wrong()) }
}

/// The checksum that an upload's creation asks for, and whether it is of the whole object.
fn chosen_checksum(call: &Call) -> Result<Option<(Algorithm, bool)>, S3Error> {
    let Some(name) = call.header("x-amz-checksum-algorithm") else {
        return match call.header("x-amz-checksum-type") {
            Some(_) => {
                Err(S3Error::invalid_request("x-amz-checksum-type requires x-amz-checksum-algorithm."))
            }
            None => Ok(None),
        };
    };
    let algorithm = Algorithm::parse(name)
        .ok_or_else(|| S3Error::invalid_request("Checksum algorithm provided is unsupported."))?;
    let full = match call.header("x-amz-checksum-type") {
        None => algorithm == Algorithm::Crc64Nvme,
        Some("FULL_OBJECT") if algorithm.combines() => true,
        Some("COMPOSITE") if algorithm != Algorithm::Crc64Nvme => false,
        Some(_) => {
            let message =
                format!("The checksum type cannot be used with the {} checksum algorithm.", algorithm.name());
            return Err(S3Error::invalid_request(message));
        }
    };
    Ok(Some((algorithm, full)))
}

/// The checksum that a part's record has.
pub(super) fn part_checksum(record: &ObjectRecord) -> Option<(Algorithm, String)> {
    checksum(record).map(|(algorithm, value)| (algorithm, value.to_owned()))
}

//! CopyObject, and the sources of part copies.

use futures_util::StreamExt;
use kodiak_storage_api::ObjectRecord;
use percent_encoding::percent_decode_str;

use super::metadata::{self, checksum, keep_checksum};
use super::put::condition;
use super::versions::{self, Opened, Requested};
use crate::http::{Conditions, Decision, Payload};
use crate::large::Large;
use crate::s3::S3Front;
use crate::s3::body::MAX_PUT;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::checksum::{Algorithm, Hasher};
use crate::s3::encryption;
use crate::s3::error::{Answer, S3Error};
use crate::s3::response::iso_millis;
use crate::s3::storage_class;
use crate::s3::tags;
use crate::s3::website;
use crate::s3::xml::Xml;
use crate::store::{ByteStream, EventAction, LARGE_ETAG_SUFFIX, NewObject, OpenObject, Upload};

/// What is copied.
pub(in crate::s3) struct Source {
    object: OpenObject,
    large: Option<Large>,
    named: Named,
    /// The version's name, in buckets that have versions.
    pub(in crate::s3) version: Option<String>,
}

/// What an `x-amz-copy-source` names.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Named {
    bucket: String,
    key: String,
    version: Option<Requested>,
}

impl Source {
    pub(in crate::s3) fn record(&self) -> &ObjectRecord {
        self.object.record()
    }

    fn payload(&self) -> &dyn Payload {
        self.large.as_ref().map_or(&self.object as &dyn Payload, |large| &large.segments)
    }

    /// Bytes of the source.
    pub(in crate::s3) fn length(&self) -> u64 {
        self.payload().length()
    }

    pub(in crate::s3) fn stream(&self, range: std::ops::Range<u64>) -> ByteStream {
        self.payload().stream(range)
    }
}

impl S3Front {
    /// Opens the `x-amz-copy-source` of a request, if its conditions hold.
    pub(in crate::s3) async fn source(&self, call: &Call) -> Result<Source, S3Error> {
        let named = parse_source(call.header("x-amz-copy-source").unwrap_or(""))?;
        let of = self.source_call(call, &named.bucket, &named.key, named.version).await?;
        let opened = self.open_requested(&of, named.version).await;
        // A marker cannot be copied; nor does the answer tell of it as of what was asked for.
        let marker = |error: S3Error| match error.code {
            "MethodNotAllowed" => S3Error::invalid_request(
                "The source of a copy request may not specifically refer to a delete marker by version id.",
            ),
            _ => error,
        };
        let Opened { mut object, large, version } = opened.map_err(marker)?;
        self.unlock_source(call, &mut object).await?;
        let record = object.record();
        let etag = large.as_ref().map_or(record.etag.as_str(), |large| large.etag.as_str());
        let modified = metadata::modified(record).micros().div_ceil(1_000_000);
        let conditions = Conditions::from_headers(&call.headers, "x-amz-copy-source-");
        if conditions.decide(&[etag, etag.trim_end_matches(LARGE_ETAG_SUFFIX)], modified) != Decision::Proceed
        {
            return Err(S3Error::precondition_failed());
        }
        Ok(Source { object, large, named, version })
    }

    pub(in crate::s3) async fn copy_object(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let class = self.requested_class(call, &bucket).await?;
        let condition = condition(call)?;
        let source = self.source(call).await?;
        let replace = replaces(call, "x-amz-metadata-directive")?;
        let same = source.named.bucket == call.bucket_as_sent()
            && source.named.key == call.key()
            && source.named.version.is_none()
            && call.header(website::REDIRECT_HEADER).is_none();
        let key = self.new_data_key(call, &bucket).await?;
        let reencrypts = || encryption::is_changed_by_copy(call, &bucket, source.record(), key.as_ref());
        let is_unchanged = same && !replace && call.header("x-amz-checksum-algorithm").is_none();
        // As on AWS, naming a class counts as a change even if the object has it.
        if is_unchanged && !reencrypts() && call.header(storage_class::HEADER).is_none() {
            return Err(S3Error::invalid_request(
                "This copy request is illegal because it is trying to copy an object to itself without changing the object's metadata.",
            ));
        }
        if source.length() > MAX_PUT {
            return Err(S3Error::invalid_request(
                "The specified copy source is larger than the maximum allowable size for a copy source: 5368709120",
            ));
        }
        let mut write = self.store.begin_write(call, &bucket, call.path()).in_class(class);
        write.admit(source.length()).await?;
        let mut object =
            copied(metadata::new_object(call, self.store.latest_now())?, source.record(), replace);
        if !replace && object.expires_at.is_none() {
            object.expires_at = write.inherited_expiry(source.record())?;
        }
        crate::s3::access::upload::stamp(call, &mut object);
        self.lock_upload(call, &bucket, &mut object)?;
        if !replaces(call, "x-amz-tagging-directive")? {
            object.headers.retain(|(name, _)| name != tags::OBJECT);
            let kept = source.record().headers.iter().find(|(name, _)| name == tags::OBJECT);
            object.headers.extend(kept.cloned());
        }
        let algorithm = match call.header("x-amz-checksum-algorithm") {
            Some(name) => Some(
                Algorithm::parse(name)
                    .ok_or_else(|| S3Error::invalid_argument("Unknown checksum algorithm."))?,
            ),
            None => checksum(source.record()).map(|(algorithm, _)| algorithm),
        };
        let upload = write.upload(key)?;
        let length = source.length();
        let (upload, value) = pump(upload, source.stream(0..length), algorithm).await?;
        if let (Some(algorithm), Some(value)) = (algorithm, &value) {
            keep_checksum(&mut object, algorithm, value.clone(), true);
        }
        let staged = upload.finish().await?;
        let (written, mode) = write.commit(EventAction::Copy, staged, object, condition).await?;
        let record = written.record;
        let mut xml = Xml::root("CopyObjectResult");
        xml.element("LastModified", &iso_millis(record.timestamp));
        xml.element("ETag", &format!("\"{}\"", record.etag));
        if let (Some(algorithm), Some(value)) = (algorithm, value) {
            xml.element(algorithm.element(), &value);
            xml.element("ChecksumType", "FULL_OBJECT");
        }
        let mut response = xml.answer("CopyObjectResult")?;
        versions::insert_version(&mut response, versions::written(mode, written.version).as_deref());
        versions::insert_source(&mut response, source.version.as_deref());
        self.add_expiration(call, &bucket, &record, response.headers_mut());
        encryption::reported(response, call, &record)
    }
}

/// Writes a stream into an upload; the checksum of what passed, if one is wanted.
pub(in crate::s3) async fn pump(
    mut upload: Upload,
    mut stream: ByteStream,
    algorithm: Option<Algorithm>,
) -> Result<(Upload, Option<String>), S3Error> {
    let mut hasher = algorithm.map(Hasher::new);
    while let Some(data) = upload.wait_for(stream.next()).await? {
        let data = data?;
        if let Some(hasher) = &mut hasher {
            hasher.update(&data);
        }
        upload.write(data).await?;
    }
    Ok((upload, hasher.map(Hasher::finish)))
}

/// Whether a directive says to take what the request has instead of what the source has.
fn replaces(call: &Call, directive: &'static str) -> Result<bool, S3Error> {
    match call.header(directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => Err(S3Error::invalid_argument("The directive must be COPY or REPLACE.")
            .with("ArgumentName", directive)
            .with("ArgumentValue", other)),
    }
}

/// What a copy stores: what the request has, or else what the source has. Tags and expiry are apart.
fn copied(new: NewObject, record: &ObjectRecord, replace: bool) -> NewObject {
    if replace {
        return new;
    }
    let kept = |name: &str| {
        !name.starts_with("x-object-sysmeta-")
            && name != crate::large::STATIC
            && name != crate::large::DYNAMIC
    };
    let tags =
        new.headers.into_iter().filter(|(name, _)| name == tags::OBJECT || name == website::STORED_REDIRECT);
    NewObject {
        content_type: record.content_type.clone(),
        headers: record.headers.iter().filter(|(name, _)| kept(name)).cloned().chain(tags).collect(),
        expires_at: new.expires_at,
        ..NewObject::default()
    }
}

fn parse_source(value: &str) -> Result<Named, S3Error> {
    let wrong = || {
        S3Error::invalid_argument(
            "Copy Source must mention the source bucket and key: sourcebucket/sourcekey",
        )
    };
    let (path, version) = match value.split_once('?') {
        None => (value, None),
        Some((path, query)) => {
            let version = query.strip_prefix("versionId=").ok_or_else(wrong)?;
            (path, Some(Requested::parse(version)?))
        }
    };
    let path = percent_decode_str(path).decode_utf8().map_err(|_| wrong())?;
    let path = path.strip_prefix('/').unwrap_or(&path);
    let (bucket, key) = path.split_once('/').ok_or_else(wrong)?;
    if bucket.is_empty() || key.is_empty() || key.len() > MAX_KEY || path.contains('\0') {
        return Err(wrong());
    }
    Ok(Named { bucket: bucket.to_owned(), key: key.to_owned(), version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_a_bucket_and_a_key_and_takes_no_parameter_but_a_version() {
        let source = |version| Named { bucket: "b".to_owned(), key: "k/ü?".to_owned(), version };
        for text in ["/b/k/%C3%BC%3F", "b/k/ü%3F"] {
            assert_eq!(parse_source(text), Ok(source(None)), "{text}");
        }
        assert_eq!(parse_source("b/k/ü%3F?versionId=null"), Ok(source(Some(Requested::Null))));
        for text in [
            "",
            "/",
            "b",
            "b/",
            "/b",
            "b/k?x",
            "b/k?versionId=null&x",
            "b/k?versionId=x",
            "b/k?x&versionId=null",
            "b/%ff",
        ] {
            assert_eq!(parse_source(text).expect_err(text).code, "InvalidArgument");
        }
        assert!(parse_source("b/k?versionId=1234567890.12345").is_ok());
    }
}

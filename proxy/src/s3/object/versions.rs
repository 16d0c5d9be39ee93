//! Versions of objects: `versionId`, and the headers that name a version.
//!
//! A suspended bucket has one version without an id, `null`; what is written replaces it, and a deletion
//! leaves a marker in its place.

use http::response::Builder;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord, VersionId};

use crate::http::http_date;
use crate::large::Large;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::store::{
    Api, Bypass, Deletion, Edited, Mode, OpenObject, Precondition, Remove, StoreError, Versioning,
    WhichVersion, WriteError, is_delete_marker, is_null, is_null_row,
};

const VERSION_ID: &str = "x-amz-version-id";
pub(super) const DELETE_MARKER: &str = "x-amz-delete-marker";

/// The version that a request names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::s3) enum Requested {
    /// The one without an id.
    Null,
    Id(VersionId),
}

impl Requested {
    pub(in crate::s3) fn parse(text: &str) -> Result<Requested, S3Error> {
        if text == "null" {
            return Ok(Requested::Null);
        }
        let wrong = |message| {
            S3Error::invalid_argument(message).with("ArgumentName", "versionId").with("ArgumentValue", text)
        };
        if text.is_empty() {
            return Err(wrong("Version id cannot be the empty string"));
        }
        text.parse().map(Requested::Id).map_err(|_| wrong("Invalid version id specified"))
    }

    /// That of the query, if there is one.
    pub(in crate::s3) fn of(call: &Call) -> Result<Option<Requested>, S3Error> {
        call.query("versionId").map(Requested::parse).transpose()
    }
}

/// The version that a request selects: the current one if it names none.
pub(in crate::s3) fn which(call: &Call) -> Result<WhichVersion, S3Error> {
    Ok(match Requested::of(call)? {
        None => WhichVersion::Current,
        Some(Requested::Null) => WhichVersion::Null,
        Some(Requested::Id(id)) => WhichVersion::Id(id),
    })
}

/// The `x-amz-version-id` of an edited version, in buckets that have versions.
pub(in crate::s3) fn edited_version(bucket: &Directory, edited: &Edited) -> Option<String> {
    (Versioning::of(bucket) != Versioning::Never).then(|| match edited.version {
        Some(id) if !is_null(&edited.record) => id.to_string(),
        _ => "null".to_owned(),
    })
}

impl std::fmt::Display for Requested {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Requested::Null => f.write_str("null"),
            Requested::Id(id) => id.fmt(f),
        }
    }
}

/// An object that a request reads.
pub(in crate::s3) struct Opened {
    pub(in crate::s3) object: OpenObject,
    /// Its segments, if it is a Swift manifest.
    pub(in crate::s3) large: Option<Large>,
    /// The version's name, in buckets that have versions.
    pub(in crate::s3) version: Option<String>,
}

/// How writes treat what a bucket has.
pub(in crate::s3) fn mode(bucket: &Directory) -> Mode {
    Api::S3.mode(bucket)
}

/// The name of a version that was written in this way, as answers show it.
pub(in crate::s3) fn written(mode: Mode, version: Option<VersionId>) -> Option<String> {
    match (mode, version) {
        (Mode::Keep, Some(id)) => Some(id.to_string()),
        (Mode::ReplaceNull, _) => Some("null".into()),
        _ => None,
    }
}

/// The name of a version that is stored, which an earlier request may have written in another mode.
pub(in crate::s3) fn stored(mode: Mode, record: &ObjectRecord, version: Option<VersionId>) -> Option<String> {
    match version.filter(|_| !is_null(record)) {
        Some(id) => Some(id.to_string()),
        None => (mode != Mode::Replace).then(|| "null".to_owned()),
    }
}

/// Adds the version's name to an answer.
pub(in crate::s3) fn with_version(builder: Builder, version: Option<&str>) -> Builder {
    match version {
        Some(version) => builder.header(VERSION_ID, version),
        None => builder,
    }
}

/// Adds a header with a version's name to an answer that is made already.
pub(in crate::s3) fn insert<B>(response: &mut Response<B>, name: &'static str, version: Option<&str>) {
    if let Some(version) = version.and_then(|version| HeaderValue::from_str(version).ok()) {
        response.headers_mut().insert(HeaderName::from_static(name), version);
    }
}

/// Adds the name of the version that an answer, made already, is about.
pub(in crate::s3) fn insert_version<B>(response: &mut Response<B>, version: Option<&str>) {
    insert(response, VERSION_ID, version);
}

/// Adds the name of the version that was copied.
pub(in crate::s3) fn insert_source<B>(response: &mut Response<B>, version: Option<&str>) {
    insert(response, "x-amz-copy-source-version-id", version);
}

impl S3Front {
    /// Opens a key or one of its versions.
    pub(in crate::s3) async fn open_requested(
        &self,
        call: &Call,
        requested: Option<Requested>,
    ) -> Result<Opened, S3Error> {
        let bucket = self.bucket_record(call).await?;
        let (path, policy) = (call.path(), bucket.policy);
        let versioned = Versioning::of(&bucket) != Versioning::Never;
        let opened = match requested {
            None => self.store.open(&path, policy).await,
            Some(Requested::Null) if versioned => Box::pin(self.store.open_null_version(&path, policy)).await,
            Some(Requested::Null) => Box::pin(self.store.open_null(&path, policy)).await,
            Some(Requested::Id(id)) if versioned => {
                Box::pin(self.store.open_version(&path, policy, id)).await
            }
            Some(Requested::Id(_)) => Err(StoreError::NoObject),
        };
        self.check_opened(call, &opened)?;
        let object = match (opened, requested) {
            (Ok(object), Some(requested)) if is_delete_marker(object.record()) => {
                return Err(S3Error::method_not_allowed()
                    .with_header("allow", "DELETE")
                    .with_header("last-modified", http_date(super::metadata::modified(object.record())))
                    .with_header(DELETE_MARKER, "true")
                    .with_header(VERSION_ID, requested.to_string()));
            }
            (Ok(object), _) => object,
            (Err(StoreError::NoObject), Some(requested)) => {
                let message = "The specified version does not exist.";
                return Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchVersion", message)
                    .with("Key", call.key())
                    .with("VersionId", requested.to_string()));
            }
            (Err(StoreError::NoObject), None) => {
                return Err(Box::pin(self.missing(call, &path, versioned)).await?);
            }
            (Err(error), _) => return Err(error.into()),
        };
        let version = versioned.then(|| match object.version() {
            Some(id) if !is_null(object.record()) => id.to_string(),
            _ => "null".to_owned(),
        });
        let object = self.followed(call, object).await?;
        let large = self.large(call, &object).await?;
        Ok(Opened { object, large, version })
    }

    /// Edits the headers of the version that the request selects, and returns its `x-amz-version-id`.
    pub(in crate::s3) async fn edit_requested<F>(
        &self,
        call: &Call,
        mut edit: F,
    ) -> Result<Option<String>, S3Error>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        let bucket = self.bucket_record(call).await?;
        let (store, request) = (self.store.clone(), call.clone());
        let unless_marker = move |record: &mut ObjectRecord| {
            // The version may have been replaced since the request was authorized.
            crate::s3::access::check_object(&store, &request, Some(record))
                .map_err(|_| StoreError::Denied)?;
            if is_delete_marker(record) { Err(StoreError::NoObject) } else { edit(record) }
        };
        match self.store.edit_version(&call.path(), bucket.policy, which(call)?, unless_marker).await {
            Ok(edited) => Ok(edited_version(&bucket, &edited)),
            Err(error) => Err(self.version_error(call, error).await),
        }
    }

    /// Converts a store error about the selected version. A missing key, a missing version and a delete marker get
    /// the same errors as in GetObject.
    pub(in crate::s3) async fn version_error(&self, call: &Call, error: impl Into<WriteError>) -> S3Error {
        match error.into() {
            WriteError::Store(StoreError::NoObject) => {
                self.open(call).await.err().unwrap_or_else(S3Error::no_such_key)
            }
            other => other.into(),
        }
    }

    /// The answer for a key without an object, which says whether a delete marker hides it.
    async fn missing(&self, call: &Call, path: &ObjectPath, versioned: bool) -> Result<S3Error, S3Error> {
        let missing = S3Error::no_such_key().with("Key", call.key());
        let marker = if versioned { self.store.hiding_marker(path).await? } else { None };
        Ok(match marker {
            Some((id, row)) => {
                let version = if is_null_row(&row) { "null".to_owned() } else { id.to_string() };
                missing.with_header(DELETE_MARKER, "true").with_header(VERSION_ID, version)
            }
            None => missing,
        })
    }

    /// Deletes a key, or one of its versions. What is not there is deleted already.
    pub(in crate::s3) async fn delete_requested(
        &self,
        call: &Call,
        path: &ObjectPath,
        requested: Option<Requested>,
        condition: Precondition,
        bypass: Bypass,
    ) -> Result<Deletion, S3Error> {
        let any = matches!(&condition, Precondition::Matches(etags) if etags.iter().any(|etag| etag == "*"));
        let needed = matches!(condition, Precondition::Matches(_)) && requested.is_none();
        let what = match requested {
            Some(Requested::Id(id)) => Remove::Version(id, bypass),
            Some(Requested::Null) => Remove::Null(condition, bypass),
            None => Remove::Current(condition),
        };
        let deletion = match self.store.remove_object(call, path, what).await {
            Err(WriteError::Store(StoreError::NoObject)) => {
                Deletion { existed: false, version: None, marker: false }
            }
            deleted => deleted?,
        };
        match deletion.existed {
            false if needed && any => Err(S3Error::precondition_failed()),
            false if needed => Err(S3Error::no_such_key()),
            _ => Ok(deletion),
        }
    }
}

/// The version that the answer to a deletion names: the one that is gone, or the marker.
pub(in crate::s3) fn deleted_version(requested: Option<Requested>, deletion: &Deletion) -> Option<String> {
    match requested {
        Some(requested) => Some(requested.to_string()),
        None => {
            deletion.marker.then(|| deletion.version.map_or_else(|| "null".to_owned(), |id| id.to_string()))
        }
    }
}

//! Stores beside the cloud's own: a bucket of any S3, or a folder, such as a share that is mounted.

#[cfg(test)]
mod s3_tests;
mod transport;
mod uplink;
mod uploader;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use kodiak_auth::Secret;
use kodiak_listener::Trust;
use kodiak_sql::error::{Error, Result};
use object_store::aws::AmazonS3Builder;
use object_store::client::HttpError;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use self::transport::Transport;
use self::uploader::Uploader;
use crate::objects::Objects;

/// For so long a request that fails is tried again. Whoever asks does so later if that is worth it.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long an S3 server may send nothing, when no upload is keeping it waiting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a HEAD that only explains the response to another request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// A store elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, tag = "kind", rename_all = "lowercase")]
pub enum StoreSettings {
    /// A bucket, which is there already.
    S3(S3Settings),
    /// A folder, which is there already.
    Folder {
        /// Its path.
        path: PathBuf,
    },
}

impl StoreSettings {
    /// The file or folder that it names.
    pub fn path_mut(&mut self) -> Option<&mut PathBuf> {
        match self {
            StoreSettings::S3(settings) => settings.ca_file.as_mut(),
            StoreSettings::Folder { path } => Some(path),
        }
    }

    /// As the configuration calls what it is.
    pub fn kind(&self) -> &'static str {
        match self {
            StoreSettings::S3(_) => "s3",
            StoreSettings::Folder { .. } => "folder",
        }
    }
}

/// A bucket of an S3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct S3Settings {
    /// `https://HOST`; its buckets are the first part of paths there.
    pub endpoint: String,
    /// Default `us-east-1`.
    #[serde(default = "region")]
    pub region: String,
    /// The bucket.
    pub bucket: String,
    /// Who asks.
    pub access_key: String,
    /// By which they prove it.
    pub secret_key: Secret,
    /// File of certificates, in PEM, that are trusted beside the usual ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

fn region() -> String {
    "us-east-1".into()
}

/// The kind of configuration section that names an S3 store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    ExternalStore,
    Remote,
}

/// An open one.
pub struct Elsewhere {
    store: Box<dyn ObjectStore>,
    /// The S3 client for uploads. It has no idle timeout, because the server sends nothing during an upload.
    uploads: Option<Uploader>,
    /// Whether it lists names in the order of their bytes.
    is_ordered: bool,
    is_versioned: AtomicBool,
    /// Whether reads return the version IDs that uploads get. R2 has no versions, but gives each upload an ID.
    has_real_versions: OnceCell<bool>,
}

impl Elsewhere {
    /// Opens a store. Whether it answers shows when it is used.
    pub fn open(settings: &StoreSettings) -> Result<Elsewhere> {
        Elsewhere::open_as(settings, Origin::ExternalStore)
    }

    /// Opens a bucket of a `[proxy.remote.NAME]`. Its `ca_file` replaces the system's CAs, and an HTTP proxy is used
    /// only if no direct connection succeeds.
    pub fn open_remote(settings: &StoreSettings) -> Result<Elsewhere> {
        Elsewhere::open_as(settings, Origin::Remote)
    }

    fn open_as(settings: &StoreSettings, origin: Origin) -> Result<Elsewhere> {
        let invalid =
            |error: &dyn fmt::Display| Error::invalid(format!("cannot open external store: {error}"));
        let (store, uploads) = match settings {
            StoreSettings::S3(settings) => {
                let (store, uploads) = s3(settings, origin).map_err(|error| invalid(&error))?;
                (store, Some(uploads))
            }
            StoreSettings::Folder { path } => {
                let store = LocalFileSystem::new_with_prefix(path).map_err(|error| invalid(&error))?;
                let store: Box<dyn ObjectStore> = Box::new(store.with_fsync(true));
                (store, None)
            }
        };
        Ok(Elsewhere {
            store,
            uploads,
            is_ordered: matches!(settings, StoreSettings::S3(_)),
            is_versioned: AtomicBool::new(false),
            has_real_versions: OnceCell::new(),
        })
    }

    /// Whether the last upload created a version. Deletions in such a bucket free no space.
    pub fn is_versioned(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }

    /// False only if the store returns the object without a version ID.
    async fn may_have_version(&self, path: &Path) -> bool {
        let head = tokio::time::timeout(HEAD_TIMEOUT, self.store.head(path)).await;
        !matches!(head, Ok(Ok(object)) if !is_version(object.version.as_deref()))
    }

    /// Whether the store confirms that the object exists and has no bytes.
    async fn is_empty(&self, path: &Path) -> bool {
        let head = tokio::time::timeout(HEAD_TIMEOUT, self.store.head(path)).await;
        matches!(head, Ok(Ok(object)) if object.size == 0)
    }
}

fn is_version(id: Option<&str>) -> bool {
    id.is_some_and(|id| !id.is_empty() && id != "null")
}

/// Whether the store has responded with an error that the client has no variant for.
fn is_refusal(error: &object_store::Error) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    matches!(error, object_store::Error::Generic { .. }) && !causes.any(|cause| cause.is::<HttpError>())
}

fn s3(
    settings: &S3Settings,
    origin: Origin,
) -> std::result::Result<(Box<dyn ObjectStore>, Uploader), Box<dyn std::error::Error>> {
    // Whoever was first has installed the same.
    let _ = kodiak_listener::crypto_provider().install_default();
    let mut trust = Trust::new(settings.ca_file.as_deref())?;
    if origin == Origin::ExternalStore || settings.ca_file.is_none() {
        trust.add_system();
    }
    let tls = trust.client_config()?;
    let transport = |read_timeout| Transport::new(&settings.endpoint, &tls, origin, read_timeout);

    let retry = RetryConfig { retry_timeout: PATIENCE, ..RetryConfig::default() };
    let bucket = AmazonS3Builder::new()
        .with_endpoint(settings.endpoint.trim_end_matches('/'))
        .with_region(&settings.region)
        .with_bucket_name(&settings.bucket)
        .with_access_key_id(&settings.access_key)
        .with_secret_access_key(settings.secret_key.expose())
        // Some providers lack DeleteObjects.
        .with_disable_bulk_delete(true)
        .with_retry(retry);
    let store = bucket.clone().with_http_connector(transport(Some(IDLE_TIMEOUT))?).build()?;
    let uploads = Uploader::new(bucket.with_http_connector(transport(None)?))?;
    Ok((Box::new(store), uploads))
}

/// What time may mend is said to be so.
fn failed(name: &str, error: object_store::Error) -> Error {
    match error {
        object_store::Error::NotFound { .. } => Error::not_found("object", name),
        error => store_failed(error),
    }
}

/// For writes and listings, where "not found" is about the bucket or folder and not about an object.
fn store_failed(error: object_store::Error) -> Error {
    match error {
        object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
            Error::internal(error)
        }
        error => {
            // The client's own text is the same for every failure to connect.
            let (text, mut root) = (error.to_string(), &error as &dyn std::error::Error);
            while let Some(source) = root.source() {
                root = source;
            }
            let cause = if text.contains(&root.to_string()) { String::new() } else { format!("{root}: ") };
            Error::Unavailable(format!("External store request failed: {cause}{text}"))
        }
    }
}

#[async_trait]
impl Objects for Elsewhere {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let path = Path::from(name);
        let stored = match &self.uploads {
            Some(uploads) => uploads.put(&path, bytes).await?,
            None => self.store.put(&path, bytes.into()).await.map_err(store_failed)?,
        };
        let is_versioned = is_version(stored.version.as_deref())
            && *self.has_real_versions.get_or_init(|| self.may_have_version(&path)).await;
        self.is_versioned.store(is_versioned, Ordering::Relaxed);
        Ok(())
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let path = Path::from(name);
        if range.is_empty() {
            // No store has a range for that.
            return match self.store.head(&path).await {
                Ok(_) => Ok(Bytes::new()),
                Err(error) => Err(failed(name, error)),
            };
        }
        match self.store.get_range(&path, range.clone()).await {
            Ok(bytes) => Ok(bytes),
            // An empty object has no range at all. The client's error does not expose the status that says so.
            Err(error) if range.start == 0 && is_refusal(&error) && self.is_empty(&path).await => {
                Ok(Bytes::new())
            }
            Err(error) => Err(failed(name, error)),
        }
    }

    async fn delete(&self, name: &str) -> Result<()> {
        match self.store.delete(&Path::from(name)).await {
            // A wrong bucket is no evidence that the object is gone.
            Err(error) if error.to_string().contains("NoSuchBucket") => Err(store_failed(error)),
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failed(name, error)),
        }
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        let (folder, offset) = (Path::from(prefix), Path::from(after));
        let names = self.store.list_with_offset(Some(&folder), &offset);
        // In a versioned bucket, SeaweedFS also lists the offset itself.
        let names = names.try_filter(move |found| std::future::ready(found.location != offset));
        let names = names.map_ok(|found| String::from(found.location)).map_err(store_failed);
        if self.is_ordered {
            return futures_util::StreamExt::take(names, limit).try_collect().await;
        }
        let mut names: Vec<String> = names.try_collect().await?;
        names.sort_unstable();
        names.truncate(limit);
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_folder_keeps_objects() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Elsewhere::open(&StoreSettings::Folder { path: folder.path().into() });
        let store = open().unwrap();
        for name in ["a/3", "a/1", "b/1", "a/2"] {
            store.put(name, Bytes::from_static(b"0123456789")).await.unwrap();
        }
        assert_eq!(store.get("a/1", 2..5).await.unwrap(), "234");
        assert_eq!(store.get("a/1", 8..50).await.unwrap(), "89");
        assert_eq!(store.get("a/1", 0..0).await.unwrap(), "");
        store.put("empty", Bytes::new()).await.unwrap();
        assert_eq!(store.get("empty", 0..9).await.unwrap(), "");
        for range in [0..0, 0..9] {
            assert!(matches!(store.get("a/9", range).await, Err(Error::NotFound { .. })));
        }
        assert_eq!(store.list("a/", "", 2).await.unwrap(), ["a/1", "a/2"]);
        assert_eq!(store.list("a/", "a/2", 2).await.unwrap(), ["a/3"]);
        for _ in 0..2 {
            store.delete("a/1").await.unwrap();
        }
        assert_eq!(open().unwrap().list("a/", "", 9).await.unwrap(), ["a/2", "a/3"]);
        let missing = StoreSettings::Folder { path: folder.path().join("missing") };
        assert!(matches!(Elsewhere::open(&missing), Err(Error::Invalid(_))));
    }

    #[test]
    fn a_secret_is_not_shown() {
        let text =
            "kind = 's3'\nendpoint = 'https://s3'\nbucket = 'b'\naccess_key = 'a'\nsecret_key = 'hidden'";
        let settings: StoreSettings = toml::from_str(text).unwrap();
        assert!(Elsewhere::open(&settings).is_ok() && !format!("{settings:?}").contains("hidden"));
    }
}

//! What imports and replication need of another store. `s3::remote` implements it.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_store::store::transfer::{Check, Description, Digest, Listed, Offer, Outcome};
use kodiak_store::store::{ByteStream, StoreError};
use serde::{Deserialize, Serialize};

use super::Link;

/// The text is shown to the operator and the bucket's owner, so it holds no secret and no URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// No response, a timeout, throttling, a server error or a response that cannot be parsed.
    #[error("{0}")]
    Unavailable(String),
    /// The same request will fail again until a setting or the object changes.
    #[error("{0}")]
    Rejected(String),
    #[error("the object is encrypted with a customer's key (SSE-C)")]
    CustomerKey,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(crate) type Result<T> = std::result::Result<T, TransferError>;

/// A bucket of a remote or, without one, of the same account in this store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    pub remote: Option<String>,
    pub bucket: String,
}

#[derive(Clone, Debug, Default)]
pub struct RemoteQuery {
    pub versions: bool,
    pub prefix: String,
    pub delimiter: Option<String>,
    /// Only keys and prefixes that sort after this text, which need not be a key or begin with the prefix.
    pub after: Option<String>,
    /// [`RemotePage::next`] of the same query.
    pub token: Option<String>,
    /// From 1 to 1,000.
    pub limit: usize,
}

#[derive(Debug, Default)]
pub struct RemotePage {
    /// By key. A key's versions and markers are in one sequence, newest first, and can continue on the next page.
    pub objects: Vec<Listed>,
    pub prefixes: Vec<String>,
    /// Set if more may follow, even after an empty page.
    pub next: Option<String>,
}

/// Reads a range of an object's content, as often as needed.
pub type Content = Arc<dyn Fn(Range<u64>) -> ByteStream + Send + Sync>;

/// A replication target that is ready for writes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Attached {
    /// Changes when the bucket is created again. Empty if the store does not tell.
    pub incarnation: String,
    /// Whether the remote's key could make a Kodiak target writable.
    pub is_admin: bool,
    /// The bucket's identity. Only a Kodiak that keeps ACLs and SSE-KMS tells it.
    #[serde(default)]
    pub identity: Option<String>,
    /// When the bucket was created, in microseconds since 1970, if it has ever had replication rules.
    #[serde(default)]
    pub former_source_created: Option<u64>,
}

/// Every call and every read of a stream ends in a bounded time without progress. A stream has its full length or
/// ends with an error.
///
/// `None` and empty listings need positive evidence: the bucket exists, and lacks the key or cannot hold such a name.
#[async_trait]
pub trait RemoteBucket: Send + Sync {
    /// Succeeds if the bucket can be reached with the remote's key.
    async fn probe(&self) -> Result<()>;

    async fn list(&self, query: &RemoteQuery) -> Result<RemotePage>;

    /// Whether the store omits `a/b` from its listings while it has any version of `a`, as MinIO does.
    async fn hides_keys(&self) -> Result<bool>;

    /// The versions and delete markers of exactly this key, newest first. Stops after `limit`.
    async fn versions_of(&self, key: &str, limit: usize) -> Result<Vec<Listed>>;

    /// Everything but the content and the sizes of the parts. A delete marker is `None`.
    async fn describe(&self, key: &str, version: Option<&str>) -> Result<Option<Description>>;

    /// Fails if the remote's key may not read this version's tags or lock, which a description then omits.
    async fn check_permissions(&self, key: &str, version: Option<&str>) -> Result<()>;

    /// The description and the content. It has the sizes of the parts if the store tells them.
    async fn fetch(&self, key: &str, version: Option<&str>) -> Result<Option<(Description, ByteStream)>>;

    /// A range that is not empty. Fails if the ETag has changed.
    async fn read(
        &self,
        key: &str,
        version: Option<&str>,
        etag: &str,
        range: Range<u64>,
    ) -> Result<ByteStream>;

    /// Recomputes the description's ETag or checksum, if it has one that can be derived from the content.
    fn digest(&self, description: &Description, check: Check) -> Option<Box<dyn Digest>>;

    /// The sizes of the parts in which `put` sends this version.
    fn upload_parts(&self, description: &Description) -> Vec<u64>;

    /// Checks that a replication target keeps versions. An empty bucket of a Kodiak becomes a replica.
    async fn attach(&self, is_kodiak: bool) -> Result<Attached>;

    /// Fails where `attach` would, without changing the target. A Kodiak 0.3.0 cannot tell, and passes.
    async fn check_attach(&self, is_kodiak: bool) -> Result<()>;

    /// Calls `Transfers::receive` of a Kodiak target.
    async fn offer(&self, offer: &Offer, content: Option<ByteStream>) -> Result<Outcome>;

    /// Writes a new version with plain S3 requests, which the target checks against the content's MD5.
    async fn put(&self, key: &str, description: &Description, content: Content) -> Result<()>;

    /// Gives a version the tags, retention and legal hold of `wanted`. A retention is never shortened.
    async fn update(&self, key: &str, version: &str, held: &Description, wanted: &Description) -> Result<()>;

    /// Whether the ACL `public-read`, or else `private`, would decide who can read a copy.
    async fn keeps_acl(&self, is_public: bool) -> Result<bool>;

    /// Whether a version's ACL has a grant for everyone. Rejected if the store does not enforce ACLs.
    async fn is_public(&self, key: &str, version: &str) -> Result<bool>;

    /// Sets a version's ACL to `public-read` or `private`.
    async fn set_public(&self, key: &str, version: &str, is_public: bool) -> Result<()>;

    /// Adds a delete marker.
    async fn hide(&self, key: &str) -> Result<()>;
}

/// The remotes in this node's configuration.
pub trait Remotes: Send + Sync {
    /// Does no I/O. Fails if the remote is unknown or `account` may not use it.
    fn open(&self, account: &str, address: &Address) -> Result<Arc<dyn RemoteBucket>>;

    /// Like `open`, for the bucket that replicates to `address`.
    fn open_target(&self, account: &str, address: &Address, link: Link) -> Result<Arc<dyn RemoteBucket>>;

    /// Whether the remotes of both addresses have one endpoint.
    fn is_same_store(&self, first: &Address, second: &Address) -> bool;

    /// The number of queued changes of one bucket above which a comparison replaces the queue.
    fn max_backlog(&self, address: &Address) -> u64;
}

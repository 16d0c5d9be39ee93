//! The kinds of bucket, and the requests that set them up.

use http::Method;

use super::Api;
use super::session::{Call, Session};
use crate::history::{Rules, Versioning};

/// The storage policy that erasure-coded buckets ask for.
pub const ERASURE_POLICY: &str = "erasure";
/// The storage class of [`ERASURE_POLICY`].
pub const ERASURE_CLASS: &str = "ERASURE";
/// The policy of the other buckets.
pub const REPLICATED_POLICY: &str = "Policy-0";

const ENCRYPTION: &str = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>\
    <SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule>\
    </ServerSideEncryptionConfiguration>";
const LOCK: &str =
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>";
const NONCURRENT: &str = "<Filter/><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>\
    </NoncurrentVersionExpiration><Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
const ODD_TAGS: &str = "<Filter><Tag><Key>odd</Key><Value>true</Value></Tag></Filter>\
    <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration>";
/// For the first key of a moving bucket.
const TRANSITIONS: &str = "<Filter><Prefix>key000</Prefix></Filter>\
    <Transition><Days>1</Days><StorageClass>ERASURE</StorageClass></Transition>\
    <NoncurrentVersionTransition><NoncurrentDays>1</NoncurrentDays><StorageClass>ERASURE</StorageClass>\
    </NoncurrentVersionTransition>";

/// A kind of bucket.
#[derive(Clone, Copy, Debug)]
pub struct Bucket {
    /// Begins the name of each bucket of this kind.
    pub name: &'static str,
    /// Whether it needs the storage policy [`ERASURE_POLICY`].
    pub erasure: bool,
    pub(super) versioning: Versioning,
    pub(super) locked: bool,
    pub(super) rules: Rules,
    encrypted: bool,
    pub(super) moving: bool,
}

const PLAIN: Bucket = Bucket {
    name: "plain",
    erasure: false,
    versioning: Versioning::Never,
    locked: false,
    rules: Rules::None,
    encrypted: false,
    moving: false,
};
const VERSIONED: Bucket = Bucket { name: "versioned", versioning: Versioning::Enabled, ..PLAIN };

/// Every kind. Those with lifecycle rules expect a day to last one second.
pub const BUCKETS: [Bucket; 11] = [
    PLAIN,
    VERSIONED,
    Bucket { name: "suspended", versioning: Versioning::Suspended, ..PLAIN },
    Bucket { name: "toggled", versioning: Versioning::Changing, ..PLAIN },
    Bucket { name: "locked", locked: true, ..VERSIONED },
    Bucket { name: "encrypted", encrypted: true, ..VERSIONED },
    Bucket { name: "erasure", erasure: true, ..VERSIONED },
    Bucket { name: "plain-encrypted-erasure", encrypted: true, erasure: true, ..PLAIN },
    Bucket { name: "noncurrent-expiry", rules: Rules::Noncurrent, locked: true, ..VERSIONED },
    Bucket { name: "versioned-expiry", rules: Rules::OddTags, ..VERSIONED },
    Bucket { name: "plain-expiry", rules: Rules::OddTags, ..PLAIN },
];

impl Bucket {
    /// Whether it has versions, or has had them.
    pub fn is_versioned(&self) -> bool {
        self.versioning != Versioning::Never
    }

    /// The same kind with more blocks, writes that choose a class, and a transition rule. It needs [`ERASURE_POLICY`].
    #[must_use]
    pub fn moving(self) -> Bucket {
        Bucket { moving: true, ..self }
    }

    pub(super) fn has_lifecycle(&self) -> bool {
        self.rules != Rules::None || self.moving
    }

    /// Creates it without versioning.
    pub(super) async fn create(&self, session: &Session, name: &str) -> Result<(), String> {
        let create = Call::new(Api::Swift, Method::PUT, name);
        session.insist(&create.header_if(self.erasure, "x-storage-policy", ERASURE_POLICY)).await?;
        if self.encrypted {
            session.insist(&configure(name, "encryption", ENCRYPTION)).await?;
        }
        Ok(())
    }

    /// Applies the remaining settings, once its keys have their first versions.
    pub(super) async fn finish(&self, session: &Session, name: &str) -> Result<(), String> {
        if self.versioning == Versioning::Suspended {
            session.insist(&set_versioning(name, false)).await?;
        }
        if self.locked {
            session.insist(&configure(name, "object-lock", LOCK)).await?;
        }
        if !self.has_lifecycle() {
            return Ok(());
        }

        let rule = |id, rule| format!("<Rule><ID>{id}</ID><Status>Enabled</Status>{rule}</Rule>");
        let expiry = match self.rules {
            Rules::None => String::new(),
            Rules::Noncurrent => rule("rule", NONCURRENT),
            Rules::OddTags => rule("rule", ODD_TAGS),
        };
        let transitions = if self.moving { rule("transitions", TRANSITIONS) } else { String::new() };
        let rules = format!("<LifecycleConfiguration>{expiry}{transitions}</LifecycleConfiguration>");
        session.insist(&configure(name, "lifecycle", &rules)).await
    }

    /// Stops the scans of a bucket that is no longer used.
    pub(super) async fn retire(&self, session: &Session, name: &str) -> Result<(), String> {
        if !self.has_lifecycle() {
            return Ok(());
        }
        session.insist(&Call::new(Api::S3, Method::DELETE, name).query("lifecycle")).await
    }
}

pub(super) fn set_versioning(bucket: &str, enabled: bool) -> Call {
    let status = if enabled { "Enabled" } else { "Suspended" };
    let document = format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    configure(bucket, "versioning", &document)
}

fn configure(bucket: &str, subresource: &str, document: &str) -> Call {
    Call::new(Api::S3, Method::PUT, bucket).query(subresource).body(document.to_owned())
}

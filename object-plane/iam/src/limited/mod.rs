//! Limited keys: S3 access keys that reach only one bucket or prefix.
//!
//! Each key is an empty container in a hidden account, so it is replicated, cached and revoked like a bucket setting.
//! Its record holds no secret. The secret is derived from the credential key and the access key.
//!
//! A key acts as the user that created it. It stops working when it expires, or when the access key that created it
//! does.

pub mod manage;

use std::sync::Arc;

use http::StatusCode;
use kodiak_auth::{Credential, Principal, Secret};
use kodiak_aws::S3Error;
use kodiak_store::policy::Scope;
use kodiak_store::store::{BucketSetting, Store, StoreError};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use zeroize::Zeroizing;

use crate::{Iam, KeyVersion, OldKey};

/// Clients cannot name an account that starts with a dot.
const ACCOUNT: &str = ".kodiak-keys";
/// An access key is this, a digest of its account, and a random part, all in uppercase.
const ID_PREFIX: &str = "KDLK";
const ACCOUNT_DIGEST_BYTES: usize = 6;
const RANDOM_BYTES: usize = 8;
const ID_LENGTH: usize = ID_PREFIX.len() + 2 * (ACCOUNT_DIGEST_BYTES + RANDOM_BYTES);
/// 40 characters in hex, the length of a secret key of AWS.
const SECRET_BYTES: usize = 20;

/// What a key may do.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyLimits {
    /// A bucket in the caller's account.
    pub bucket: String,
    /// Object keys must start with this text.
    #[serde(default)]
    pub prefix: String,
    /// Forbids uploads and deletions.
    #[serde(default)]
    pub read_only: bool,
    /// A note for the operator.
    #[serde(default)]
    pub description: String,
}

/// A key, as the routes return it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitedKey {
    /// The S3 access key ID.
    pub access_key: String,
    /// Present only in the response that creates the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<Secret>,
    /// What the key may do.
    #[serde(flatten)]
    pub limits: KeyLimits,
    /// The user that the key acts as.
    pub user: String,
    /// The time of creation, in ISO 8601.
    pub created: String,
}

/// A key's limits and expiry. This is the body of a request to create one.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Terms {
    #[serde(flatten)]
    limits: KeyLimits,
    /// In RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

impl Terms {
    fn expiry(&self) -> Result<Option<OffsetDateTime>, String> {
        let parse = |text: &str| {
            OffsetDateTime::parse(text, &Rfc3339)
                .map_err(|_| format!("expires must be a time such as 2030-01-31T00:00:00Z, not {text:?}"))
        };
        self.expires.as_deref().map(parse).transpose()
    }
}

/// The stored form of a key.
#[derive(Serialize, Deserialize)]
struct KeyRecord {
    account: String,
    user: String,
    /// The access key that created this one.
    parent: String,
    /// Earlier releases refuse unknown fields here, so they reject a key instead of ignoring its expiry.
    #[serde(rename = "limits")]
    terms: Terms,
    created: String,
    #[serde(default)]
    key_version: KeyVersion,
}

/// A key's record, with its scope ready to share between requests.
struct StoredKey {
    record: KeyRecord,
    scope: Arc<Scope>,
    expiry: Option<OffsetDateTime>,
}

impl BucketSetting for StoredKey {
    const HEADER: &'static str = "x-container-sysmeta-limited-key";

    fn decode(stored: &str) -> Result<StoredKey, String> {
        let record: KeyRecord = serde_json::from_str(stored).map_err(|error| error.to_string())?;
        let KeyLimits { bucket, prefix, read_only, .. } = record.terms.limits.clone();
        Ok(StoredKey {
            scope: Arc::new(Scope { account: record.account.clone(), bucket, prefix, read_only }),
            expiry: record.terms.expiry()?,
            record,
        })
    }
}

/// The key from which the secrets of one kind of access key are derived.
pub(crate) struct RootKey(Zeroizing<[u8; 32]>);

impl RootKey {
    pub(crate) fn derive(context: &str, cluster_secret: &[u8; 32]) -> RootKey {
        RootKey(blake3::derive_key(context, cluster_secret).into())
    }

    pub(crate) fn secret_of(&self, access_key: &str) -> Secret {
        let digest = blake3::keyed_hash(&self.0, access_key.as_bytes());
        Secret::new(hex::encode(&digest.as_bytes()[..SECRET_BYTES]))
    }
}

/// The start of every access key of an account, which lets one listing find them.
fn id_prefix(account: &str) -> String {
    let digest = blake3::hash(account.as_bytes());
    format!("{ID_PREFIX}{}", hex::encode_upper(&digest.as_bytes()[..ACCOUNT_DIGEST_BYTES]))
}

impl Iam {
    /// The credential and scope of a limited key. `None` for any other access key, and for a revoked one.
    pub(crate) async fn limited_key(
        &self,
        access_key: &str,
    ) -> Result<Option<(Credential, Arc<Scope>)>, S3Error> {
        if !self.is_enabled() {
            return Ok(None);
        }
        let Some(key) = stored_key(&self.store, access_key).await? else { return Ok(None) };
        if key.expiry.is_some_and(|expiry| has_passed(&self.store, expiry)) {
            let expires = key.record.terms.expires.as_deref().unwrap_or_default();
            let message = format!("The access key expired at {expires}. Create a new one.");
            return Err(S3Error::new(StatusCode::FORBIDDEN, "InvalidAccessKeyId", message));
        }
        let Some(principal) = self.creator_of(&key.record).await? else { return Ok(None) };
        let secret = self.keys_of(&key.record.key_version).await?.limited.secret_of(access_key);
        Ok(Some((Credential { secret, principal }, key.scope.clone())))
    }

    /// `None` once the access key that created this one has ended.
    async fn creator_of(&self, record: &KeyRecord) -> Result<Option<Principal>, S3Error> {
        let principal = match self.credential(&record.parent).await {
            Ok(parent) => parent.principal,
            Err(error) if error.status.is_server_error() => return Err(error),
            Err(_) => return Ok(None),
        };
        // The configuration may have given the parent's access key to another user since.
        Ok((principal.user == record.user && principal.account == record.account).then_some(principal))
    }

    /// The unexpired keys of all accounts whose secrets come from certain versions of the credential key.
    pub(crate) async fn limited_keys_of(
        &self,
        is_wanted: impl Fn(&KeyVersion) -> bool,
    ) -> Result<Vec<OldKey>, StoreError> {
        let mut found = Vec::new();
        for access_key in self.store.container_names(ACCOUNT).await? {
            let Some(key) = stored_key(&self.store, &access_key).await? else { continue };
            if is_wanted(&key.record.key_version)
                && !key.expiry.is_some_and(|expiry| has_passed(&self.store, expiry))
            {
                let holder = format!("bucket {}", key.scope.bucket);
                found.push(OldKey { access_key, account: key.record.account.clone(), holder });
            }
        }
        Ok(found)
    }
}

/// Counts the unexpired limited keys that `user` has created with an access key other than the `current` ones.
///
/// # Errors
/// If the store cannot be read.
pub async fn limited_keys_of_other_access_keys(
    store: &Store,
    account: &str,
    user: &str,
    current: &[&str],
) -> Result<usize, StoreError> {
    let mut count = 0;
    for access_key in manage::key_names(store, account).await? {
        let Some(key) = stored_key(store, &access_key).await? else { continue };
        let has_expired = key.expiry.is_some_and(|expiry| has_passed(store, expiry));
        let is_affected = key.record.user == user && !current.contains(&key.record.parent.as_str());
        count += usize::from(is_affected && !has_expired);
    }
    Ok(count)
}

fn has_passed(store: &Store, time: OffsetDateTime) -> bool {
    i128::from(time.unix_timestamp()) <= i128::from(store.now())
}

async fn stored_key(store: &Store, access_key: &str) -> Result<Option<Arc<StoredKey>>, StoreError> {
    if !is_limited(access_key) {
        return Ok(None);
    }
    match store.container_record(ACCOUNT, access_key).await {
        Ok(container) => store.setting(&container),
        Err(StoreError::NoContainer) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether an access key has the form of a limited key.
pub fn is_limited(access_key: &str) -> bool {
    access_key.len() == ID_LENGTH
        && access_key
            .strip_prefix(ID_PREFIX)
            .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

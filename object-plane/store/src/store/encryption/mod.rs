//! Encryption at rest, below both APIs. `docs/design/encryption.md` specifies the format.
//!
//! A root key wraps the master keys, a master key or a customer's key wraps each object's data key, and each extent
//! has a key derived from the data key. `upload/encrypt.rs` and `open/decrypt.rs` apply them to the data path.

pub(super) mod chunks;
mod envelope;
mod key;
mod keyring;
pub mod root;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kodiak_storage_api::{Directory, Extent, ObjectRecord};
use serde::{Deserialize, Serialize};

pub use envelope::{DataKey, Envelope};
pub use key::Key;
pub use keyring::KeyVersion;

use super::{BucketSetting, NewObject, Store, StoreError};
use envelope::{ENVELOPE, LAYOUT};
use keyring::{DEFAULT_KEY, KeyringCache, VersionId};

/// In the record of an SSE-C multipart upload: the key of the layout MAC, which decrypts nothing. Clients may complete
/// an upload without sending their key.
const UPLOAD_LAYOUT_KEY: &str = "x-object-sysmeta-upload-layout-key";

/// The `[proxy.encryption]` section.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct EncryptionSettings {
    /// Encrypts every new object for which neither the request nor the bucket chooses an encryption.
    pub always: bool,
    /// File with root keys, one a line. Default: a key derived from the placement key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub root_key: Option<PathBuf>,
    /// Accepts SSE-C keys on connections without TLS.
    pub customer_keys_over_http: bool,
}

impl EncryptionSettings {
    /// Whether nothing is set.
    pub fn is_default(&self) -> bool {
        !self.always && self.root_key.is_none() && !self.customer_keys_over_http
    }

    /// Reads the root key file, if one is set.
    ///
    /// # Errors
    /// If the file is unreadable or holds no valid key.
    pub fn check(&self) -> Result<(), KeyError> {
        self.root_key.as_deref().map(root::read).transpose().map(drop)
    }
}

/// Why a key cannot be used or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The keyring has no key of this name.
    #[error("The key '{0}' does not exist. An operator can create it with `kodiak keyring create`.")]
    NoSuchKey(String),
    /// The object uses SSE-C, and the request has no key.
    #[error(
        "The object is encrypted with a customer-provided key (SSE-C). Use the S3 API and send that key."
    )]
    CustomerKeyMissing,
    /// The object uses SSE-C with another key.
    #[error("The customer-provided key is not the one that the data was encrypted with.")]
    CustomerKeyWrong,
    /// The request has an SSE-C key, but the object does not use one.
    #[error("The request has a customer-provided key, but the data is not encrypted with one.")]
    CustomerKeyUnused,
    /// A change of the keyring was refused.
    #[error("{0}")]
    Invalid(String),
    /// A root key or a master key is missing or wrong. The text is for operators and can contain paths.
    #[error("{0}")]
    Unavailable(String),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl KeyError {
    /// Logs why a key is unavailable, and returns what clients are told instead.
    #[doc(hidden)]
    pub fn report(reason: &str) -> &'static str {
        tracing::error!(reason, "encryption key unavailable");
        "The server cannot load the encryption key. Its log says why."
    }
}

impl From<KeyError> for StoreError {
    fn from(error: KeyError) -> StoreError {
        match error {
            KeyError::Store(error) => error,
            KeyError::Unavailable(reason) => StoreError::Unavailable(KeyError::report(&reason).into()),
            refusal => StoreError::Refused(refusal.to_string()),
        }
    }
}

/// Which key wraps an object's data key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    /// SSE-S3: the default master key.
    Managed,
    /// SSE-KMS: a named master key.
    Kms(KmsOptions),
    /// SSE-C: a key that the client sends with each request.
    Customer,
}

/// The options of SSE-KMS. All are authenticated with the data key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KmsOptions {
    /// As the client wrote it. Empty for the default key.
    pub key_id: String,
    /// The encryption context as the client sent it, in Base64. Empty if there is none.
    pub context: String,
    /// Reported back to clients. A local keyring has no KMS calls to save.
    pub bucket_key: bool,
}

/// A bucket's encryption configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketEncryption {
    pub default: Option<Scheme>,
    pub bucket_key: Option<bool>,
    /// Whether new objects may not use SSE-C, if the configuration says.
    pub blocks_customer_keys: Option<bool>,
}

impl BucketSetting for BucketEncryption {
    const HEADER: &'static str = "x-container-sysmeta-encryption";

    fn decode(stored: &str) -> Result<Self, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

#[derive(Default)]
struct Configured {
    settings: EncryptionSettings,
    cluster_secret: Option<Key>,
}

/// A store's encryption settings and cached keys.
#[derive(Default)]
pub(super) struct EncryptionState {
    configured: ArcSwap<Configured>,
    keyring: KeyringCache,
}

impl EncryptionState {
    fn root_keys(&self) -> Result<Vec<Key>, KeyError> {
        let configured = self.configured.load();
        root::root_keys(configured.settings.root_key.as_deref(), configured.cluster_secret.as_ref())
    }
}

impl Store {
    /// Configures encryption. `cluster_secret` must be the same on all nodes and must not be stored on the devices.
    ///
    /// # Errors
    /// If the settings name a root key file that cannot be used.
    pub fn set_encryption(
        &self,
        settings: EncryptionSettings,
        cluster_secret: &[u8; 32],
    ) -> Result<(), KeyError> {
        settings.root_key.as_deref().map(root::read).transpose()?;
        let cluster_secret = Key::from_slice(cluster_secret);
        self.encryption.configured.store(Arc::new(Configured { settings, cluster_secret }));
        Ok(())
    }

    pub(crate) fn always_encrypts(&self) -> bool {
        self.encryption.configured.load().settings.always
    }

    #[doc(hidden)]
    pub fn takes_customer_keys_over_http(&self) -> bool {
        self.encryption.configured.load().settings.customer_keys_over_http
    }

    /// How a write to this container is encrypted if the request does not say.
    #[doc(hidden)]
    pub fn default_scheme(&self, container: &Directory) -> Result<Option<Scheme>, StoreError> {
        let configured =
            self.setting::<BucketEncryption>(container)?.and_then(|setting| setting.default.clone());
        Ok(configured.or_else(|| self.always_encrypts().then_some(Scheme::Managed)))
    }

    /// Generates the key of a new object. [`Scheme::Customer`] requires `customer`.
    #[doc(hidden)]
    pub async fn new_data_key(&self, scheme: Scheme, customer: Option<&Key>) -> Result<DataKey, KeyError> {
        self.require_upgraded("encryption").await?;
        let (version, wrapping) = match &scheme {
            Scheme::Managed => self.current_key(DEFAULT_KEY).await?,
            Scheme::Kms(options) => self.current_key(keyring::name_of(&options.key_id)).await?,
            Scheme::Customer => (VersionId::default(), customer.ok_or(KeyError::CustomerKeyMissing)?.clone()),
        };
        Ok(DataKey::generate(scheme, version, &wrapping))
    }

    /// Unwraps the key of an object or a multipart upload. Returns `None` if it is not encrypted.
    #[doc(hidden)]
    pub async fn data_key(
        &self,
        record: &ObjectRecord,
        customer: Option<&Key>,
    ) -> Result<Option<DataKey>, KeyError> {
        match (Envelope::of(record)?, customer) {
            (None, None) => Ok(None),
            (Some(envelope), customer) if envelope.scheme == Scheme::Customer => {
                let customer = customer.ok_or(KeyError::CustomerKeyMissing)?;
                envelope.open(customer).map(Some).ok_or(KeyError::CustomerKeyWrong)
            }
            (_, Some(_)) => Err(KeyError::CustomerKeyUnused),
            (Some(envelope), None) => {
                let master = Box::pin(self.master_key(envelope.version)).await?;
                let altered = || StoreError::Corrupt("a data key failed authentication".into());
                Ok(Some(envelope.open(&master).ok_or_else(altered)?))
            }
        }
    }

    /// Authenticates the extents of a completed multipart upload. `object` has the headers of the record `upload`.
    #[doc(hidden)]
    pub async fn sign_parts(
        &self,
        upload: &ObjectRecord,
        object: &mut NewObject,
        extents: &[Extent],
    ) -> Result<(), KeyError> {
        let layout_key = match upload.header(UPLOAD_LAYOUT_KEY).and_then(Key::from_hex) {
            Some(key) => key,
            None => match self.data_key(upload, None).await? {
                Some(key) => key.layout_key(),
                None => return Ok(()),
            },
        };
        object.headers.retain(|(name, _)| name != LAYOUT && name != UPLOAD_LAYOUT_KEY);
        object.headers.push((LAYOUT.into(), envelope::layout_mac(&layout_key, extents)));
        Ok(())
    }
}

impl DataKey {
    /// Adds what [`Store::sign_parts`] will need to the record of a new multipart upload.
    pub fn prepare_multipart(&self, upload: &mut NewObject) {
        if *self.scheme() == Scheme::Customer {
            upload.headers.push((UPLOAD_LAYOUT_KEY.into(), hex::encode(self.layout_key().expose())));
        }
    }
}

impl NewObject {
    /// The size of an object that is assembled from these extents, without the tags of encrypted chunks.
    #[doc(hidden)]
    pub fn content_length(&self, extents: &[Extent]) -> u64 {
        let encrypted = self.headers.iter().any(|(name, _)| name == ENVELOPE);
        extents
            .iter()
            .map(|extent| if encrypted { chunks::content_len(extent.len) } else { extent.len })
            .sum()
    }

    /// Drops the encryption headers that a copy has taken from its source, and adds those of its own bytes.
    pub(super) fn replace_encryption(&mut self, headers: Vec<(String, String)>) {
        self.headers.retain(|(name, _)| name != ENVELOPE && name != LAYOUT);
        self.headers.extend(headers);
    }
}

pub fn is_encrypted(record: &ObjectRecord) -> bool {
    record.header(ENVELOPE).is_some()
}

/// Fails for an SSE-C object. Swift has no way to send the key.
pub fn refuse_customer_key(record: &ObjectRecord) -> Result<(), StoreError> {
    match Envelope::of(record)? {
        Some(envelope) if envelope.scheme == Scheme::Customer => Err(KeyError::CustomerKeyMissing.into()),
        _ => Ok(()),
    }
}

/// The bytes of content in one of an object's extents.
pub(crate) fn part_size(record: &ObjectRecord) -> fn(&Extent) -> u64 {
    match is_encrypted(record) {
        true => |extent| chunks::content_len(extent.len),
        false => |extent| extent.len,
    }
}

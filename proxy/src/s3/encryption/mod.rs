//! Server-side encryption: which key a request uses, and what its response reports.
//!
//! The store does the encrypting. See [`crate::store::encryption`].

pub(super) mod configuration;
mod keyring;
mod request;

use http::{HeaderMap, HeaderName, HeaderValue, Response};
use kodiak_storage_api::{Directory, ObjectRecord};

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use crate::http::ResponseBody;
use crate::store::encryption::{self, BucketEncryption, DataKey, Envelope, Key, Scheme};
use crate::store::{BucketSetting, KeyError, Location, OpenObject};
pub use keyring::KEYRING_ROUTE;
pub(super) use request::is_option;
use request::{
    AES256, ALGORITHM, BUCKET_KEY, CONTEXT, CustomerHeaders, KEY_ID, KMS, Requested, SOURCE, TARGET, invalid,
};

/// Names the version of the master key, as `kodiak keyring list` shows it.
const KEY_VERSION: &str = "x-kodiak-key-version";
/// How responses name the default key.
const DEFAULT_KEY_ID: &str = "alias/aws/s3";

impl S3Front {
    /// The key of a new object or multipart upload: as the request says, or else the bucket, or else the settings.
    pub(super) async fn new_data_key(
        &self,
        call: &Call,
        bucket: &Directory,
    ) -> Result<Option<DataKey>, S3Error> {
        let Requested { scheme, customer, bucket_key } = self.requested_encryption(call)?;
        let scheme = if scheme.is_some() { scheme } else { self.store.default_scheme(bucket)? };
        let Some(mut scheme) = scheme else { return Ok(None) };
        let setting = self.store.setting::<BucketEncryption>(bucket)?.unwrap_or_default();
        match &mut scheme {
            Scheme::Kms(options) => options.bucket_key = bucket_key.or(setting.bucket_key) == Some(true),
            Scheme::Customer if setting.blocks_customer_keys == Some(true) => {
                return Err(S3Error::denied("The bucket's encryption configuration blocks SSE-C."));
            }
            // Overwriting the object would have to copy it, without its key.
            Scheme::Customer if Location::of(bucket).is_some() => {
                return Err(S3Error::invalid_request("SSE-C cannot be used with Swift's legacy versioning."));
            }
            Scheme::Customer | Scheme::Managed => {}
        }
        Ok(Some(Box::pin(self.store.new_data_key(scheme, customer.as_ref())).await?))
    }

    /// The key of a part, which is that of its multipart upload.
    pub(super) async fn part_key(
        &self,
        call: &Call,
        upload: &ObjectRecord,
    ) -> Result<Option<DataKey>, S3Error> {
        let customer = self.repeated_encryption(call, upload)?;
        Ok(self.store.data_key(upload, customer.as_ref()).await?)
    }

    /// Checks a request that lists or completes a multipart upload. An SSE-C key is optional, but must be right.
    pub(super) async fn check_upload_key(&self, call: &Call, upload: &ObjectRecord) -> Result<(), S3Error> {
        if let Some(customer) = self.repeated_encryption(call, upload)? {
            self.store.data_key(upload, Some(&customer)).await?;
        }
        Ok(())
    }

    /// Prepares an object for a read. Metadata needs no master key, but an SSE-C object always needs its key.
    pub(super) async fn unlock(&self, call: &Call, object: &mut OpenObject) -> Result<(), S3Error> {
        if let Some(name) =
            [ALGORITHM, KEY_ID, CONTEXT].into_iter().find(|name| crate::http::has_header(&call.headers, name))
        {
            return Err(invalid(name, format!("{name} is not valid for reading an object.")));
        }
        match self.customer_key(call, &TARGET)? {
            None if call.is_head() => match Envelope::of(object.record())? {
                Some(envelope) if envelope.scheme == Scheme::Customer => {
                    Err(KeyError::CustomerKeyMissing.into())
                }
                _ => Ok(()),
            },
            customer => Ok(object.unlock(customer.as_ref()).await?),
        }
    }

    /// Prepares the source of a copy.
    pub(super) async fn unlock_source(&self, call: &Call, object: &mut OpenObject) -> Result<(), S3Error> {
        Ok(object.unlock(self.customer_key(call, &SOURCE)?.as_ref()).await?)
    }

    fn customer_key(&self, call: &Call, names: &CustomerHeaders) -> Result<Option<Key>, S3Error> {
        let key = names.parse(&call.headers)?;
        key.as_ref().map_or(Ok(()), |_| self.require_https(call))?;
        Ok(key)
    }

    fn requested_encryption(&self, call: &Call) -> Result<Requested, S3Error> {
        let requested = Requested::parse(&call.headers)?;
        requested.customer.as_ref().map_or(Ok(()), |_| self.require_https(call))?;
        Ok(requested)
    }

    /// Some clients repeat the encryption headers of a multipart upload on its later requests. Returns the SSE-C key.
    fn repeated_encryption(&self, call: &Call, upload: &ObjectRecord) -> Result<Option<Key>, S3Error> {
        let Requested { scheme, customer, .. } = self.requested_encryption(call)?;
        let chosen = Envelope::of(upload)?.map(|envelope| std::mem::discriminant(&envelope.scheme));
        if customer.is_none() && scheme.is_some_and(|scheme| Some(std::mem::discriminant(&scheme)) != chosen)
        {
            return Err(invalid(
                ALGORITHM,
                "The multipart upload was created with another encryption, or none.",
            ));
        }
        Ok(customer)
    }

    fn require_https(&self, call: &Call) -> Result<(), S3Error> {
        match call.client.secure || self.store.takes_customer_keys_over_http() {
            true => Ok(()),
            false => Err(invalid(TARGET.algorithm, "A customer-provided key must be sent over HTTPS.")),
        }
    }
}

/// Whether copying an object onto itself with `key` serves to change its encryption.
pub(super) fn is_changed_by_copy(
    call: &Call,
    bucket: &Directory,
    source: &ObjectRecord,
    key: Option<&DataKey>,
) -> bool {
    call.headers.contains_key(ALGORITHM)
        || call.headers.contains_key(TARGET.algorithm)
        || call.headers.contains_key(SOURCE.algorithm)
        || bucket.header(BucketEncryption::HEADER).is_some()
        || key.is_some() != encryption::is_encrypted(source)
}

/// Adds the headers that say how `record` is encrypted.
pub(super) fn reported(mut response: Response<ResponseBody>, call: &Call, record: &ObjectRecord) -> Answer {
    let Some(Envelope { scheme, version, .. }) = Envelope::of(record)? else { return Ok(response) };
    let mut add = |name: &'static str, value: &str| {
        let value = HeaderValue::from_str(value).ok().filter(|value| !value.is_empty());
        response.headers_mut().extend(value.map(|value| (HeaderName::from_static(name), value)));
    };
    match &scheme {
        Scheme::Customer => {
            add(TARGET.algorithm, AES256);
            add(TARGET.md5, call.header(TARGET.md5).unwrap_or(""));
        }
        Scheme::Managed => add(ALGORITHM, AES256),
        Scheme::Kms(options) => {
            add(ALGORITHM, KMS);
            add(KEY_ID, if options.key_id.is_empty() { DEFAULT_KEY_ID } else { &options.key_id });
            add(BUCKET_KEY, if options.bucket_key { "true" } else { "" });
            // S3 returns the context only to the request that sets it.
            add(CONTEXT, if call.headers.contains_key(CONTEXT) { &options.context } else { "" });
        }
    }
    if scheme != Scheme::Customer {
        add(KEY_VERSION, &version.to_string());
    }
    Ok(response)
}

/// Runs every parser of encryption on `data`. Lines of the form `name: value` serve as request headers.
pub(super) fn fuzz(data: &[u8]) {
    let _ = configuration::parse(data);
    let text = String::from_utf8_lossy(data);
    let _ = (Envelope::parse(&text), encryption::root::parse(&text));
    let header = |line: &str| {
        let (name, value) = line.split_once(": ")?;
        Some((name.parse::<HeaderName>().ok()?, value.parse::<HeaderValue>().ok()?))
    };
    let headers: HeaderMap = text.lines().take(100).filter_map(header).collect();
    let _ = (Requested::parse(&headers), SOURCE.parse(&headers));
}

//! Parses and validates the encryption headers of a request.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, StatusCode};
use zeroize::Zeroizing;

use crate::s3::error::S3Error;
use crate::store::encryption::{Key, KmsOptions, Scheme};

pub(super) const ALGORITHM: &str = "x-amz-server-side-encryption";
pub(super) const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
pub(super) const CONTEXT: &str = "x-amz-server-side-encryption-context";
pub(super) const BUCKET_KEY: &str = "x-amz-server-side-encryption-bucket-key-enabled";
pub(super) const AES256: &str = "AES256";
pub(super) const KMS: &str = "aws:kms";
/// The limit of AWS KMS.
const MAX_KEY_ID: usize = 2048;
/// In Base64, as it is sent and stored.
const MAX_CONTEXT: usize = 8192;

/// The names of the three headers that carry an SSE-C key.
pub(super) struct CustomerHeaders {
    pub(super) algorithm: &'static str,
    key: &'static str,
    pub(super) md5: &'static str,
}

/// For the object that the request addresses.
pub(super) const TARGET: CustomerHeaders = CustomerHeaders {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    md5: "x-amz-server-side-encryption-customer-key-md5",
};
/// For the source of a copy.
pub(super) const SOURCE: CustomerHeaders = CustomerHeaders {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    md5: "x-amz-copy-source-server-side-encryption-customer-key-md5",
};

/// Whether this module reads the header.
pub(in crate::s3) fn is_option(name: &str) -> bool {
    [ALGORITHM, KEY_ID, CONTEXT, BUCKET_KEY].contains(&name)
        || [TARGET, SOURCE].iter().any(|names| [names.algorithm, names.key, names.md5].contains(&name))
}

/// The error does not repeat the value, which may be a key.
pub(super) fn invalid(name: &str, message: impl Into<String>) -> S3Error {
    S3Error::invalid_argument(message.into()).with("ArgumentName", name)
}

fn single<'h>(headers: &'h HeaderMap, name: &str) -> Result<Option<&'h str>, S3Error> {
    if !crate::http::has_header(headers, name) {
        return Ok(None);
    }
    let mut values = headers.get_all(name).iter();
    let Some(first) = values.next() else { return Ok(None) };
    match first.to_str() {
        Ok(text) if values.all(|value| value == first) => Ok(Some(text)),
        _ => Err(invalid(name, format!("{name} must have one value, in ASCII."))),
    }
}

impl CustomerHeaders {
    pub(super) fn parse(&self, headers: &HeaderMap) -> Result<Option<Key>, S3Error> {
        let given =
            (single(headers, self.algorithm)?, single(headers, self.key)?, single(headers, self.md5)?);
        let missing = |name| invalid(name, format!("A request with a customer-provided key needs {name}."));
        let (key, md5) = match given {
            (None, None, None) => return Ok(None),
            (None, _, _) => return Err(missing(self.algorithm)),
            (_, None, _) => return Err(missing(self.key)),
            (Some(AES256), Some(key), md5) => (key, md5.ok_or_else(|| missing(self.md5))?),
            _ => {
                let message = "The algorithm of a customer-provided key must be AES256.";
                let error = S3Error::new(StatusCode::BAD_REQUEST, "InvalidEncryptionAlgorithmError", message);
                return Err(error.with("ArgumentName", self.algorithm));
            }
        };
        let bytes = Zeroizing::new(STANDARD.decode(key).unwrap_or_default());
        let key = Key::from_slice(&bytes)
            .ok_or_else(|| invalid(self.key, "The key must be 32 bytes in Base64."))?;
        if !STANDARD.decode(md5).is_ok_and(|md5| md5 == md5_simd::digest(&bytes)) {
            return Err(invalid(self.md5, "The MD5 does not match the customer-provided key."));
        }
        Ok(Some(key))
    }
}

/// What a write asks for.
#[derive(Debug)]
pub(super) struct Requested {
    pub(super) scheme: Option<Scheme>,
    pub(super) customer: Option<Key>,
    pub(super) bucket_key: Option<bool>,
}

impl Requested {
    pub(super) fn parse(headers: &HeaderMap) -> Result<Requested, S3Error> {
        let customer = TARGET.parse(headers)?;
        let (key_id, context) = (single(headers, KEY_ID)?, single(headers, CONTEXT)?);
        let mut scheme = match (single(headers, ALGORITHM)?, &customer) {
            (None, None) => None,
            (None, Some(_)) => Some(Scheme::Customer),
            (Some(_), Some(_)) => {
                return Err(invalid(
                    ALGORITHM,
                    format!("{ALGORITHM} conflicts with a customer-provided key."),
                ));
            }
            (Some(algorithm), None) => {
                let unknown = || invalid(ALGORITHM, "The encryption method must be AES256 or aws:kms.");
                Some(scheme_named(algorithm)?.ok_or_else(unknown)?)
            }
        };
        if let Some(Scheme::Kms(options)) = &mut scheme {
            options.key_id = checked_key_id(key_id.unwrap_or(""), KEY_ID)?;
            options.context = context.map(checked_context).transpose()?.unwrap_or_default();
        } else if let Some(name) = key_id.map(|_| KEY_ID).or(context.map(|_| CONTEXT)) {
            return Err(invalid(ALGORITHM, format!("{name} requires {ALGORITHM}: {KMS}.")));
        }
        let not_boolean = |_| invalid(BUCKET_KEY, format!("{BUCKET_KEY} must be true or false."));
        let bucket_key = single(headers, BUCKET_KEY)?.map(|text| text.to_ascii_lowercase().parse());
        Ok(Requested { scheme, customer, bucket_key: bucket_key.transpose().map_err(not_boolean)? })
    }
}

/// Returns `None` for a name that S3 does not define.
pub(super) fn scheme_named(algorithm: &str) -> Result<Option<Scheme>, S3Error> {
    match algorithm {
        AES256 => Ok(Some(Scheme::Managed)),
        KMS => Ok(Some(Scheme::Kms(KmsOptions::default()))),
        "aws:kms:dsse" => {
            let message = "Dual-layer encryption (aws:kms:dsse) is not supported. Use aws:kms.";
            Err(S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message))
        }
        _ => Ok(None),
    }
}

pub(super) fn checked_key_id(key_id: &str, name: &str) -> Result<String, S3Error> {
    if key_id.len() > MAX_KEY_ID || !key_id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid(
            name,
            format!("A key ID has at most {MAX_KEY_ID} ASCII characters and no spaces."),
        ));
    }
    Ok(key_id.to_owned())
}

fn checked_context(text: &str) -> Result<String, S3Error> {
    if text.len() > MAX_CONTEXT {
        return Err(invalid(CONTEXT, format!("The encryption context is longer than {MAX_CONTEXT} bytes.")));
    }
    let json = STANDARD.decode(text).unwrap_or_default();
    match serde_json::from_slice::<BTreeMap<String, String>>(&json) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => {
            Err(invalid(CONTEXT, "The encryption context must be a JSON object of strings, in Base64."))
        }
    }
}

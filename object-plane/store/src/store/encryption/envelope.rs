//! The system headers of an encrypted object: its wrapped data key, and a MAC of its layout.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_storage_api::{DataId, Extent, ObjectRecord};
use subtle::ConstantTimeEq;

use super::chunks::{Cipher, content_len};
use super::key::{Key, WRAPPED_LEN};
use super::keyring::VersionId;
use super::{KmsOptions, Scheme};
use crate::store::StoreError;

pub(super) const ENVELOPE: &str = "x-object-sysmeta-encryption";
pub(super) const LAYOUT: &str = "x-object-sysmeta-encryption-layout";

const FORMAT: u8 = 1;
const SSE_S3: u8 = 1;
const SSE_KMS: u8 = 2;
const SSE_C: u8 = 3;

/// A data key in its stored form.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub scheme: Scheme,
    /// The master key that wraps it. All zeros for SSE-C.
    pub version: VersionId,
    /// The encoding of all fields, then the wrapped key.
    bytes: Vec<u8>,
}

impl Envelope {
    /// Returns `None` for an object that is not encrypted.
    pub fn of(record: &ObjectRecord) -> Result<Option<Envelope>, StoreError> {
        let invalid = || StoreError::Corrupt("the encryption header is invalid".into());
        record.header(ENVELOPE).map(|text| Envelope::parse(text).ok_or_else(invalid)).transpose()
    }

    pub fn parse(text: &str) -> Option<Envelope> {
        let bytes = STANDARD.decode(text).ok()?;
        let (&[FORMAT, scheme, flags], rest) = bytes.split_first_chunk::<3>()? else { return None };
        let (version, mut rest) = rest.split_first_chunk()?;
        let (key_id, context) = (take_text(&mut rest)?, take_text(&mut rest)?);
        let scheme = match scheme {
            SSE_S3 => Scheme::Managed,
            SSE_KMS => Scheme::Kms(KmsOptions { key_id, context, bucket_key: flags & 1 == 1 }),
            SSE_C => Scheme::Customer,
            _ => return None,
        };
        let version = VersionId(*version);
        (rest.len() == WRAPPED_LEN).then_some(Envelope { scheme, version, bytes })
    }

    fn new(scheme: Scheme, version: VersionId, wrapping: &Key, key: &Key) -> Envelope {
        let none = KmsOptions::default();
        let (code, options) = match &scheme {
            Scheme::Managed => (SSE_S3, &none),
            Scheme::Kms(options) => (SSE_KMS, options),
            Scheme::Customer => (SSE_C, &none),
        };
        let mut bytes = vec![FORMAT, code, u8::from(options.bucket_key)];
        bytes.extend_from_slice(&version.0);
        for text in [&options.key_id, &options.context] {
            // The S3 front end limits both to a few KiB.
            bytes.extend_from_slice(&(text.len() as u16).to_be_bytes());
            bytes.extend_from_slice(text.as_bytes());
        }
        let wrapped = wrapping.wrap(key, &bytes);
        bytes.extend_from_slice(&wrapped);
        Envelope { scheme, version, bytes }
    }

    /// Returns `None` if `wrapping` is the wrong key, or if a field was altered.
    pub fn open(self, wrapping: &Key) -> Option<DataKey> {
        let (fields, wrapped) = self.bytes.split_at(self.bytes.len() - WRAPPED_LEN);
        Some(DataKey { key: wrapping.unwrap_key(wrapped, fields)?, envelope: self })
    }
}

fn take_text(bytes: &mut &[u8]) -> Option<String> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (text, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
    *bytes = rest;
    String::from_utf8(text.to_vec()).ok()
}

/// The key of one object, or of one multipart upload and all its parts.
#[derive(Clone, Debug)]
pub struct DataKey {
    key: Key,
    envelope: Envelope,
}

impl DataKey {
    pub(super) fn generate(scheme: Scheme, version: VersionId, wrapping: &Key) -> DataKey {
        let key = Key::random();
        DataKey { envelope: Envelope::new(scheme, version, wrapping, &key), key }
    }

    pub(super) fn scheme(&self) -> &Scheme {
        &self.envelope.scheme
    }

    /// Every upload has a random ID, so a part that is sent twice is encrypted with two different keys.
    pub(in crate::store) fn cipher(&self, extent: DataId) -> Cipher {
        Cipher::new(&self.key.derive("extent", &extent.0))
    }

    pub(super) fn layout_key(&self) -> Key {
        self.key.derive("layout", &[])
    }

    /// The headers of an object that consists of these extents.
    pub fn headers(&self, extents: &[Extent]) -> Vec<(String, String)> {
        vec![
            (ENVELOPE.into(), STANDARD.encode(&self.envelope.bytes)),
            (LAYOUT.into(), layout_mac(&self.layout_key(), extents)),
        ]
    }

    /// Fails if an extent was shortened, removed, added or moved, or if the size does not match the extents.
    pub fn verify(&self, record: &ObjectRecord, extents: &[Extent]) -> Result<(), StoreError> {
        let expected = layout_mac(&self.layout_key(), extents);
        let authentic = expected.as_bytes().ct_eq(record.header(LAYOUT).unwrap_or("").as_bytes());
        let size: u64 = extents.iter().map(|extent| content_len(extent.len)).sum();
        match bool::from(authentic) && size == record.size {
            true => Ok(()),
            false => {
                Err(StoreError::Corrupt("the layout of an encrypted object failed authentication".into()))
            }
        }
    }
}

pub(super) fn layout_mac(layout_key: &Key, extents: &[Extent]) -> String {
    let mut encoded = Vec::with_capacity(24 * extents.len());
    for extent in extents {
        encoded.extend_from_slice(&extent.data.0);
        encoded.extend_from_slice(&extent.len.to_be_bytes());
    }
    STANDARD.encode(layout_key.derive("extents", &encoded).expose())
}

//! 256-bit keys, key derivation and key wrapping.

use std::fmt;

use rand::Rng;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use zeroize::Zeroizing;

const KEY_LEN: usize = 32;
const SALT_LEN: usize = 32;
pub(super) const TAG_LEN: usize = 16;
/// A salt, the encrypted key and its tag.
pub(super) const WRAPPED_LEN: usize = SALT_LEN + KEY_LEN + TAG_LEN;

/// A secret key. It is zeroed when dropped, and `Debug` does not show it.
#[derive(Clone)]
pub struct Key(Zeroizing<[u8; KEY_LEN]>);

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Key(..)")
    }
}

impl Key {
    pub(super) fn random() -> Key {
        let mut key = Key(Zeroizing::default());
        rand::rng().fill_bytes(&mut *key.0);
        key
    }

    /// Returns `None` unless there are exactly 32 bytes.
    pub fn from_slice(bytes: &[u8]) -> Option<Key> {
        bytes.try_into().ok().map(|bytes| Key(Zeroizing::new(bytes)))
    }

    pub(super) fn from_hex(text: &str) -> Option<Key> {
        let mut key = Key(Zeroizing::default());
        hex::decode_to_slice(text, &mut *key.0).ok().map(|()| key)
    }

    pub(super) fn expose(&self) -> &[u8; KEY_LEN] {
        &self.0
    }

    /// HMAC-SHA256 of `purpose`, a NUL byte and `input`.
    pub(super) fn derive(&self, purpose: &str, input: &[u8]) -> Key {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &*self.0));
        for bytes in [purpose.as_bytes(), &[0], input] {
            mac.update(bytes);
        }
        let mut key = Key(Zeroizing::default());
        key.0.copy_from_slice(mac.sign().as_ref());
        key
    }

    pub(super) fn aes(&self) -> LessSafeKey {
        #[expect(clippy::expect_used, reason = "the key has the length that AES-256 takes")]
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*self.0).expect("a 32-byte key"))
    }

    /// Encrypts `key` and authenticates `associated` with it.
    ///
    /// The random salt gives each wrapping an AES key of its own. The nonce can therefore be fixed, and there is no
    /// limit on how many keys one key may wrap.
    pub(super) fn wrap(&self, key: &Key, associated: &[u8]) -> [u8; WRAPPED_LEN] {
        let mut wrapped = [0; WRAPPED_LEN];
        let (salt, sealed) = wrapped.split_at_mut(SALT_LEN);
        rand::rng().fill_bytes(salt);
        sealed[..KEY_LEN].copy_from_slice(&*key.0);
        seal(&self.derive("wrap", salt).aes(), 0, associated, sealed);
        wrapped
    }

    /// Returns `None` if another key did the wrapping, or if any input has changed.
    pub(super) fn unwrap_key(&self, wrapped: &[u8], associated: &[u8]) -> Option<Key> {
        let (salt, sealed) = wrapped.split_at_checked(SALT_LEN)?;
        let mut sealed = Zeroizing::new(sealed.to_vec());
        let aes = self.derive("wrap", salt).aes();
        Key::from_slice(aes.open_in_place(nonce(0), Aad::from(associated), &mut sealed).ok()?)
    }
}

/// Four zero bytes and the big-endian counter.
pub(super) fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts `buffer` in place. Its last [`TAG_LEN`] bytes receive the tag.
pub(super) fn seal(aes: &LessSafeKey, counter: u64, associated: &[u8], buffer: &mut [u8]) {
    let (content, tag) = buffer.split_at_mut(buffer.len() - TAG_LEN);
    let sealed = aes.seal_in_place_separate_tag(nonce(counter), Aad::from(associated), content);
    #[expect(clippy::expect_used, reason = "GCM refuses only messages above 64 GiB")]
    tag.copy_from_slice(sealed.expect("at most one chunk").as_ref());
}

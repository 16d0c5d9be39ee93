//! Session tokens. The server stores nothing of a session, so its token works on every node.
//!
//! A token is [`PREFIX`] and the base64url of a 16-byte salt and the AES-256-GCM encryption of [`Claims`] as deflated
//! JSON. The salt selects the AES key, so the nonce is fixed. The session's access key is the associated data.

use std::collections::BTreeSet;
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use kodiak_auth::{Principal, Secret};
use kodiak_store::policy::{SessionFacts, Tags};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::records::{KeyVersion, is_default};

/// It ends with the format's version.
pub(crate) const PREFIX: &str = "KDST1";
/// Reverse proxies commonly limit a header or a URL to 8 KiB.
pub(crate) const MAX_TOKEN: usize = 6 << 10;
const MAX_CLAIMS: usize = 32 << 10;
const SALT: usize = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claims {
    /// The version that encrypts the token. A session passes it on to those that it starts, so that retiring the version
    /// ends them too.
    #[serde(skip)]
    pub key_version: KeyVersion,
    pub origin: Origin,
    /// The account number and ID of each assumed role. The last one gives the session its permissions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub roles: Vec<(u64, String)>,
    /// Seconds since 1970.
    pub expires: u64,
    pub facts: SessionFacts,
    /// The keys of the tags that pass to the next role.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) transitive: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: Vec<PackedLimit>,
}

/// The credential that a chain of sessions started with. Every request checks that it is still valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Origin {
    /// An access key and its [`TokenKey::fingerprint`].
    Key(String, u64),
    /// The account number and ID of a provider, and the audience of the web identity token.
    Web(u64, String, String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PackedLimit {
    #[serde(skip_serializing_if = "is_default")]
    pub policy: Option<String>,
    /// The IDs of managed policies.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) managed: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tags: Tags,
}

pub struct TokenKey(Zeroizing<[u8; 32]>);

impl TokenKey {
    pub fn derive(context: &str, cluster_secret: &[u8; 32]) -> TokenKey {
        TokenKey(blake3::derive_key(context, cluster_secret).into())
    }

    /// Changes when an access key gets another secret or user.
    pub fn fingerprint(&self, secret: &Secret, principal: &Principal) -> u64 {
        // The first part is longer than a salt, so no fingerprint is part of an AES key.
        let parts = ["fingerprint of a key", &principal.account, &principal.user, secret.expose()];
        let [a, b, c, d, e, f, g, h, ..] =
            *blake3::keyed_hash(&self.0, parts.join("\0").as_bytes()).as_bytes();
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }

    fn cipher(&self, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&AES_256_GCM, blake3::keyed_hash(&self.0, salt).as_bytes()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }

    /// Equal secrets of one access key give equal results, so that a repeated import changes nothing.
    pub fn encrypt_secret(&self, access_key: &str, secret: &Secret) -> Option<String> {
        let parts = Zeroizing::new(["salt of a stored secret", access_key, secret.expose()].join("\0"));
        let digest = blake3::keyed_hash(&self.0, parts.as_bytes());
        self.seal(&digest.as_bytes()[..SALT], access_key, secret.expose().into())
    }

    pub fn decrypt_secret(&self, access_key: &str, stored: &str) -> Option<Secret> {
        String::from_utf8(self.open(access_key, stored)?).ok().map(Secret::new)
    }

    fn seal(&self, salt: &[u8], access_key: &str, mut bytes: Vec<u8>) -> Option<String> {
        let (cipher, nonce) = self.cipher(salt)?;
        cipher.seal_in_place_append_tag(nonce, Aad::from(access_key), &mut bytes).ok()?;
        Some(URL_SAFE_NO_PAD.encode([salt, &bytes].concat()))
    }

    fn open(&self, access_key: &str, text: &str) -> Option<Vec<u8>> {
        let mut bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(text).ok()?);
        let (salt, encrypted) = bytes.split_at_mut_checked(SALT)?;
        let (cipher, nonce) = self.cipher(salt)?;
        Some(cipher.open_in_place(nonce, Aad::from(access_key), encrypted).ok()?.to_vec())
    }

    /// `None` if the claims are too large.
    pub fn encrypt(&self, access_key: &str, claims: &Claims) -> Option<String> {
        let json = serde_json::to_vec(claims).ok().filter(|json| json.len() <= MAX_CLAIMS)?;
        let (salt, mut packed) = (rand::random::<[u8; SALT]>(), Vec::new());
        DeflateEncoder::new(&json[..], Compression::default()).read_to_end(&mut packed).ok()?;
        let token = PREFIX.to_owned() + &self.seal(&salt, access_key, packed)?;
        Some(token).filter(|token| token.len() <= MAX_TOKEN)
    }

    /// The claims and their length. `None` unless this cluster issued the token for this access key.
    pub(crate) fn decrypt(&self, access_key: &str, token: &str) -> Option<(Claims, usize)> {
        let packed =
            self.open(access_key, token.strip_prefix(PREFIX).filter(|_| token.len() <= MAX_TOKEN)?)?;
        let mut json = Vec::new();
        DeflateDecoder::new(&*packed).take(MAX_CLAIMS as u64).read_to_end(&mut json).ok()?;
        Some((serde_json::from_slice(&json).ok()?, json.len()))
    }
}

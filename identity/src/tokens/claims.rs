//! What a token says, and its bytes.
//!
//! | bytes | what |
//! | --- | --- |
//! | 1 | [`Kind`], which is the version too |
//! | 4 | number of the key, big-endian |
//! | 24 | nonce, random |
//! | n | [`Claims`] in postcard, sealed with XChaCha20-Poly1305; the five bytes before the nonce are sealed with them |
//! | 16 | tag |
//!
//! This is written in URL-safe base64 without padding: about 180 letters, never more than [`MAX_TOKEN`].

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use kodiak_service::clock::Timestamp;
use rand::Rng;
use serde::{Deserialize, Serialize};

use crate::model::{DelegationId, ScopeId};

const HEAD: usize = 1 + 4;
const NONCE: usize = 24;
/// Longest token. Some clients and databases have no room for more.
pub const MAX_TOKEN: usize = 255;

/// What a sealed statement is good for. The seal covers it: none passes for another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Acting for the user.
    Token = 1,
    /// Logging in, with another proof.
    Receipt = 2,
}

/// Names one token in the records of who did what.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct AuditId([u8; 16]);

impl AuditId {
    /// The ID under which all tokens with this parent are revoked. Older versions store it like any token's.
    pub(crate) fn descendants(self) -> AuditId {
        AuditId(self.0.map(|byte| !byte))
    }

    /// A new one.
    pub fn random() -> AuditId {
        let mut id = [0; 16];
        rand::rng().fill_bytes(&mut id);
        AuditId(id)
    }
}

impl std::str::FromStr for AuditId {
    type Err = base64::DecodeSliceError;

    fn from_str(text: &str) -> Result<AuditId, base64::DecodeSliceError> {
        let mut id = [0; 16];
        URL_SAFE_NO_PAD.decode_slice(text, &mut id).map(|_| AuditId(id))
    }
}

impl std::fmt::Display for AuditId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&URL_SAFE_NO_PAD.encode(self.0))
    }
}

/// What a token says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claims {
    /// Whose it is.
    pub user: String,
    /// What it is good for.
    pub scope: ScopeId,
    /// How they proved it: a bit for each entry of [`crate::drivers::METHODS`].
    pub methods: u16,
    /// Since when.
    pub issued_at: Timestamp,
    /// Until when.
    pub expires_at: Timestamp,
    /// The user's generation: with the next one it ends.
    pub generation: i64,
    /// Its own id.
    pub audit_id: AuditId,
    /// That of the first token it was got with.
    pub parent: Option<AuditId>,
    /// By whose leave, if the user has not logged in as themselves, or acts with another's roles.
    pub delegation: Option<DelegationId>,
}

/// Ids of hex digits need half of their length. The order of variants and fields is the format.
#[derive(Serialize, Deserialize)]
enum Id {
    Uuid([u8; 16]),
    Digest([u8; 32]),
    Text(String),
}

#[derive(Serialize, Deserialize)]
enum Scope {
    Unscoped,
    Project(Id),
    Domain(Id),
    System,
}

#[derive(Serialize, Deserialize)]
enum Leave {
    Own,
    ApplicationCredential(Id),
    Trust(Id),
}

#[derive(Serialize, Deserialize)]
struct Wire {
    user: Id,
    scope: Scope,
    methods: u16,
    issued_at: i64,
    life: i64,
    generation: i64,
    audit_id: AuditId,
    parent: Option<AuditId>,
    leave: Leave,
}

impl Id {
    fn of(text: &str) -> Id {
        let lower = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        let (mut uuid, mut digest) = ([0; 16], [0; 32]);
        if lower && hex::decode_to_slice(text, &mut uuid).is_ok() {
            Id::Uuid(uuid)
        } else if lower && hex::decode_to_slice(text, &mut digest).is_ok() {
            Id::Digest(digest)
        } else {
            Id::Text(text.to_owned())
        }
    }

    fn text(self) -> String {
        match self {
            Id::Uuid(bytes) => hex::encode(bytes),
            Id::Digest(bytes) => hex::encode(bytes),
            Id::Text(text) => text,
        }
    }
}

impl Claims {
    fn wire(&self) -> Wire {
        Wire {
            user: Id::of(&self.user),
            scope: match &self.scope {
                ScopeId::Unscoped => Scope::Unscoped,
                ScopeId::Project(id) => Scope::Project(Id::of(id)),
                ScopeId::Domain(id) => Scope::Domain(Id::of(id)),
                ScopeId::System => Scope::System,
            },
            methods: self.methods,
            issued_at: self.issued_at.0,
            life: self.expires_at.0.saturating_sub(self.issued_at.0),
            generation: self.generation,
            audit_id: self.audit_id,
            parent: self.parent,
            leave: match &self.delegation {
                None => Leave::Own,
                Some(DelegationId::ApplicationCredential(id)) => Leave::ApplicationCredential(Id::of(id)),
                Some(DelegationId::Trust(id)) => Leave::Trust(Id::of(id)),
            },
        }
    }

    fn read(wire: Wire) -> Claims {
        Claims {
            user: wire.user.text(),
            scope: match wire.scope {
                Scope::Unscoped => ScopeId::Unscoped,
                Scope::Project(id) => ScopeId::Project(id.text()),
                Scope::Domain(id) => ScopeId::Domain(id.text()),
                Scope::System => ScopeId::System,
            },
            methods: wire.methods,
            issued_at: Timestamp(wire.issued_at),
            expires_at: Timestamp(wire.issued_at.saturating_add(wire.life)),
            generation: wire.generation,
            audit_id: wire.audit_id,
            parent: wire.parent,
            delegation: match wire.leave {
                Leave::Own => None,
                Leave::ApplicationCredential(id) => Some(DelegationId::ApplicationCredential(id.text())),
                Leave::Trust(id) => Some(DelegationId::Trust(id.text())),
            },
        }
    }

    /// The token, sealed with this key; none if it would be too long.
    pub(super) fn seal(&self, kind: Kind, key: (u32, &XChaCha20Poly1305)) -> Option<String> {
        let mut bytes = vec![kind as u8];
        bytes.extend(key.0.to_be_bytes());
        let mut nonce = [0; NONCE];
        rand::rng().fill_bytes(&mut nonce);
        let claims = postcard::to_vec(&self.wire()).ok()?;
        let sealed = key.1.encrypt(&XNonce::from(nonce), Payload { msg: &claims, aad: &bytes }).ok()?;
        bytes.extend(nonce);
        bytes.extend(sealed);
        Some(URL_SAFE_NO_PAD.encode(bytes)).filter(|token| token.len() <= MAX_TOKEN)
    }
}

/// A token whose seal was not looked at yet.
pub(super) struct Sealed {
    bytes: Vec<u8>,
    /// The key that it names.
    pub key: u32,
}

impl Sealed {
    /// Reads the outside.
    pub fn read(kind: Kind, token: &str) -> Option<Sealed> {
        if token.len() > MAX_TOKEN {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let key = u32::from_be_bytes(bytes.get(1..HEAD)?.try_into().ok()?);
        Some(Sealed { bytes, key }).filter(|sealed| sealed.bytes[0] == kind as u8)
    }

    /// What it says, if this key sealed it.
    pub fn open(&self, key: &XChaCha20Poly1305) -> Option<Claims> {
        let (head, rest) = self.bytes.split_at_checked(HEAD)?;
        let (nonce, sealed) = rest.split_at_checked(NONCE)?;
        let nonce = XNonce::from(<[u8; NONCE]>::try_from(nonce).ok()?);
        let claims = key.decrypt(&nonce, Payload { msg: sealed, aad: head }).ok()?;
        postcard::from_bytes(&claims).ok().map(Claims::read)
    }
}

#[cfg(test)]
mod tests {
    use chacha20poly1305::aead::KeyInit;

    use super::*;

    fn claims(scope: ScopeId) -> Claims {
        Claims {
            user: "0123456789abcdef0123456789abcdef".into(),
            scope,
            methods: 3,
            issued_at: Timestamp(1_000_000),
            expires_at: Timestamp(4_600_000_000),
            generation: 7,
            audit_id: AuditId([1; 16]),
            parent: Some(AuditId([2; 16])),
            delegation: None,
        }
    }

    fn key(byte: u8) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&[byte; 32].into())
    }

    #[test]
    fn every_scope_survives_and_fits() {
        let longest = "f".repeat(64);
        for scope in [
            ScopeId::Unscoped,
            ScopeId::System,
            ScopeId::Domain("default".into()),
            ScopeId::Domain("ABCDEF0123456789ABCDEF0123456789".into()),
            ScopeId::Project(longest.clone()),
        ] {
            let delegation = Some(DelegationId::Trust(crate::model::new_id()));
            let claims = Claims { user: longest.clone(), delegation, ..claims(scope) };
            let token = claims.seal(Kind::Token, (9, &key(1))).unwrap();
            let sealed = Sealed::read(Kind::Token, &token).unwrap();
            assert_eq!(sealed.key, 9);
            assert_eq!(sealed.open(&key(1)).unwrap(), claims);
            assert!(sealed.open(&key(2)).is_none());
            assert!(Sealed::read(Kind::Receipt, &token).is_none());
        }
    }

    #[test]
    fn a_token_with_any_letter_changed_missing_or_added_is_refused() {
        let token = claims(ScopeId::System).seal(Kind::Token, (1, &key(1))).unwrap();
        let opens = |token: &str| {
            Sealed::read(Kind::Token, token).is_some_and(|sealed| sealed.open(&key(1)).is_some())
        };
        assert!(opens(&token));
        for at in 0..token.len() {
            let mut other = token.clone().into_bytes();
            other[at] = if other[at] == b'A' { b'B' } else { b'A' };
            assert!(!opens(&String::from_utf8(other).unwrap()), "{at}");
            assert!(!opens(&token[..at]), "{at}");
        }
        assert!(!opens(&format!("{token}A")) && !opens(&format!("{token}AAAA")));
    }

    #[test]
    fn the_format_is_the_one_that_is_out_there() {
        let wire = postcard::to_vec(&claims(ScopeId::Domain("default".into())).wire()).unwrap();
        let expected = "000123456789abcdef0123456789abcdef02020764656661756c740380897a80aff9a1220e\
                        01010101010101010101010101010101010202020202020202020202020202020200";
        let expected = expected.replace(' ', "");
        assert_eq!(hex::encode(wire), expected);
    }
}

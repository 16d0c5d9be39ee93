//! Signs requests to other stores.

use http::HeaderValue;
use http::request::Parts;
use kodiak_auth::Secret;
use sha2::{Digest, Sha256};

use super::canonical::{Folding, SignedHeaders, canonical_request};
use super::sigv4::{ALGORITHM, SigningKeys, Verified, amz_time, sign};

pub(in crate::s3) struct Signer {
    pub(in crate::s3) region: String,
    access_key: String,
    secret_key: Secret,
    keys: SigningKeys,
}

impl Signer {
    pub(in crate::s3) fn new(access_key: &str, secret_key: Secret) -> Signer {
        Signer {
            region: "us-east-1".into(),
            access_key: access_key.into(),
            secret_key,
            keys: SigningKeys::default(),
        }
    }

    /// Signs all headers, and returns what the server will derive. Fails if a value is not UTF-8.
    pub(in crate::s3) fn sign(&self, parts: &mut Parts, now: u64) -> Option<Verified> {
        let Signer { region, access_key, secret_key, keys } = self;
        let time = amz_time(Some(now));
        parts.headers.insert("x-amz-date", time.parse().ok()?);
        let mut names: Vec<&str> = parts.headers.keys().map(|name| name.as_str()).collect();
        names.sort_unstable();
        let (names, mut canonical) = (names.join(";"), String::with_capacity(512));
        let signed =
            SignedHeaders { names: &names, presigned: false, folding: Folding::Whitespace, body_hash: None };
        canonical_request(parts, &signed, &mut canonical).ok()?;
        let (date, _) = time.split_once('T')?;
        let scope = format!("{date}/{region}/s3/aws4_request");
        let text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex::encode(Sha256::digest(canonical)));
        let key = keys.get(access_key, secret_key, date, region);
        let signature = sign(&key, text.as_bytes());
        let fields = format!("Credential={access_key}/{scope}, SignedHeaders={names}");
        let value = format!("{ALGORITHM} {fields}, Signature={}", hex::encode(signature));
        parts.headers.insert(http::header::AUTHORIZATION, HeaderValue::try_from(value).ok()?);
        Some(Verified { signature, key, scope, time })
    }
}

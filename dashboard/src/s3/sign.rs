//! Signature Version 4.

use hmac::{Hmac, KeyInit, Mac};
use http::HeaderValue;
use kodiak_auth::Secret;
use percent_encoding::percent_decode_str;
use reqwest::{Request, Url};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use time::macros::format_description;

use crate::api::{encode, header};
use crate::error::{Error, Result};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

#[derive(Clone)]
pub struct KeyPair {
    pub access: String,
    pub secret: Secret,
}

/// Signs for one service, at the time of its creation.
pub struct Signer<'a> {
    key: &'a KeyPair,
    time: String,
    scope: String,
}

/// The store's time, which is corrected if the machine's clock is wrong.
pub fn now() -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + time::Duration::microseconds(kodiak_service::clock::Timestamp::now().0)
}

impl KeyPair {
    pub fn signer(&self, region: &str, service: &str) -> Result<Signer<'_>> {
        let time = now().format(format_description!("[year][month][day]T[hour][minute][second]Z"));
        let time = time.map_err(Error::unexpected)?;
        let scope = format!("{}/{region}/{service}/aws4_request", &time[..8]);
        Ok(Signer { key: self, time, scope })
    }
}

impl Signer<'_> {
    /// Adds the `Authorization` header. A streamed body is left unsigned.
    pub fn sign(&self, request: &mut Request) -> Result<()> {
        let body = request.body().map_or(Some(&[][..]), reqwest::Body::as_bytes);
        let payload = body.map_or(UNSIGNED.to_owned(), |bytes| hex::encode(Sha256::digest(bytes)));
        let host = request.url().authority().to_owned();
        for (name, value) in [("host", &host), ("x-amz-content-sha256", &payload), ("x-amz-date", &self.time)]
        {
            set_header(request, name, value)?;
        }

        let names = request.headers().keys().map(http::HeaderName::as_str);
        let mut names: Vec<&str> =
            names.filter(|name| *name == "host" || name.starts_with("x-amz-")).collect();
        names.sort_unstable();
        let line = |name: &&str| {
            let words = header(request.headers(), name).trim().split(' ').filter(|word| !word.is_empty());
            format!("{name}:{}\n", words.collect::<Vec<_>>().join(" "))
        };
        let headers: String = names.iter().map(line).collect();
        let names = names.join(";");
        let target = canonical_target(request.url());
        let signature =
            self.signature(&format!("{}\n{target}\n{headers}\n{names}\n{payload}", request.method()))?;
        let credential = self.credential();
        let authorization =
            format!("{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}");
        set_header(request, "authorization", &authorization)
    }

    /// A URL with which anyone can GET `url` for some time.
    pub fn presign(&self, url: &str, seconds: &str) -> Result<String> {
        let mut url = Url::parse(url).map_err(Error::unexpected)?;
        url.query_pairs_mut()
            .append_pair("X-Amz-Algorithm", ALGORITHM)
            .append_pair("X-Amz-Credential", &self.credential())
            .append_pair("X-Amz-Date", &self.time)
            .append_pair("X-Amz-Expires", seconds)
            .append_pair("X-Amz-SignedHeaders", "host");
        let request =
            format!("GET\n{}\nhost:{}\n\nhost\n{UNSIGNED}", canonical_target(&url), url.authority());
        Ok(format!("{url}&X-Amz-Signature={}", self.signature(&request)?))
    }

    fn credential(&self) -> String {
        format!("{}/{}", self.key.access, self.scope)
    }

    fn signature(&self, canonical_request: &str) -> Result<String> {
        let Signer { key, time, scope } = self;
        let signing_key =
            scope.split('/').try_fold(format!("AWS4{}", key.secret.expose()).into_bytes(), hmac)?;
        let digest = hex::encode(Sha256::digest(canonical_request));
        Ok(hex::encode(hmac(signing_key, &format!("{ALGORITHM}\n{time}\n{scope}\n{digest}"))?))
    }
}

fn set_header(request: &mut Request, name: &'static str, value: &str) -> Result<()> {
    let value = HeaderValue::from_str(value).map_err(|_| Error::bad_characters())?;
    request.headers_mut().insert(name, value);
    Ok(())
}

/// The path and query lines of a canonical request.
fn canonical_target(url: &Url) -> String {
    let path = encode(&percent_decode_str(url.path()).decode_utf8_lossy()).replace("%2F", "/");
    let mut pairs: Vec<_> = url.query_pairs().map(|(name, value)| (encode(&name), encode(&value))).collect();
    pairs.sort();
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    format!("{path}\n{}", pairs.join("&"))
}

fn hmac(key: Vec<u8>, text: &str) -> Result<Vec<u8>> {
    let mac = Hmac::<Sha256>::new_from_slice(&key).map_err(Error::unexpected)?;
    Ok(mac.chain_update(text).finalize().into_bytes().to_vec())
}

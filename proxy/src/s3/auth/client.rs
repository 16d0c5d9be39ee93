//! Signs the requests that `kodiak` commands send to a running server.

use std::time::{SystemTime, UNIX_EPOCH};

use http::{Method, Request, Uri};
use kodiak_auth::Secret;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::sigv4::{ALGORITHM, amz_time, sign, signing_key};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

/// An S3 endpoint and a key pair for it.
#[derive(Clone, Debug)]
pub struct AdminClient {
    /// The scheme and host. A path is not used.
    pub endpoint: Uri,
    /// The region that the server is configured with.
    pub region: String,
    /// The access key ID.
    pub access_key: String,
    /// Its secret.
    pub secret_key: Secret,
}

impl AdminClient {
    /// A request for `/?route=value` with a version 4 signature.
    pub fn request(
        &self,
        method: Method,
        route: &str,
        value: &str,
        body: Vec<u8>,
    ) -> http::Result<Request<Vec<u8>>> {
        let query = format!("{route}={}", utf8_percent_encode(value, RESERVED));
        self.signed("s3", method, "/", &query, body)
    }

    /// A signed CreateBucket request.
    pub fn create_bucket(&self, name: &str) -> http::Result<Request<Vec<u8>>> {
        self.signed("s3", Method::PUT, &format!("/{}", utf8_percent_encode(name, RESERVED)), "", Vec::new())
    }

    /// A signed request for a path that needs no escaping.
    #[doc(hidden)]
    pub fn sign(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        now: SystemTime,
    ) -> http::Result<Request<Vec<u8>>> {
        self.signed_at(now, "s3", method, (path, ""), body)
    }

    pub(in crate::s3) fn signed(
        &self,
        service: &str,
        method: Method,
        path: &str,
        query: &str,
        body: Vec<u8>,
    ) -> http::Result<Request<Vec<u8>>> {
        self.signed_at(SystemTime::now(), service, method, (path, query), body)
    }

    fn signed_at(
        &self,
        now: SystemTime,
        service: &str,
        method: Method,
        (path, query): (&str, &str),
        body: Vec<u8>,
    ) -> http::Result<Request<Vec<u8>>> {
        let AdminClient { endpoint, region, access_key, secret_key } = self;
        let host = endpoint.authority().map_or("", |authority| authority.as_str());
        let time = amz_time(now.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs()));
        let date = time.split('T').next().unwrap_or("");
        let payload = hex::encode(Sha256::digest(&body));
        let headers = format!("host:{host}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n");
        let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{SIGNED_HEADERS}\n{payload}");
        let scope = format!("{date}/{region}/{service}/aws4_request");
        let to_sign = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex::encode(Sha256::digest(canonical)));
        let key = signing_key(secret_key, date, region, service);
        let signature = hex::encode(sign(&key, to_sign.as_bytes()));
        let authorization = format!(
            "{ALGORITHM} Credential={access_key}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
        );
        Request::builder()
            .method(method)
            .uri(format!("{}://{host}{path}?{query}", endpoint.scheme_str().unwrap_or("https")))
            .header("host", host)
            .header("x-amz-content-sha256", payload)
            .header("x-amz-date", &time)
            .header("authorization", authorization)
            .body(body)
    }

    /// The code and message in the body of an error response.
    pub fn describe_error(body: &[u8]) -> Option<String> {
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Error {
            code: String,
            message: String,
        }
        let Error { code, message } = crate::s3::xml::parse(body).ok()?;
        Some(format!("{code}: {message}"))
    }
}

/// The body of an STS or IAM request.
#[cfg(test)]
pub(in crate::s3) fn form(action: &str, parameters: &[(&str, &str)]) -> Vec<u8> {
    let pairs =
        parameters.iter().map(|(name, value)| format!("&{name}={}", utf8_percent_encode(value, RESERVED)));
    format!("Action={action}{}", pairs.collect::<String>()).into_bytes()
}

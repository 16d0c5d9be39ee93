//! Cross-origin resource sharing: the configuration's operations, preflights and response headers.
//!
//! CORS grants no access. It only tells a browser which pages may send a request and read its response.

mod rules;

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use kodiak_storage_api::Directory;

pub(super) use rules::Cors;

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::response::gone;
use crate::http::{RequestBody, empty, header};
use rules::{METHODS, ROOT, Rule};

const REQUEST_METHOD: &str = "access-control-request-method";
const VARIES_BY: HeaderValue =
    HeaderValue::from_static("Origin, Access-Control-Request-Headers, Access-Control-Request-Method");

/// What is kept of a request until its response gets CORS headers.
pub(super) struct CorsState {
    /// The request's head, if it has an `Origin`.
    cross_origin: Option<Box<Parts>>,
    /// The bucket's record, once the request has been resolved to one.
    pub(super) bucket: Option<Arc<Directory>>,
}

impl CorsState {
    pub(super) fn of(parts: &Parts) -> CorsState {
        let is_cross_origin = parts.method != http::Method::OPTIONS && parts.headers.contains_key(ORIGIN);
        CorsState { cross_origin: is_cross_origin.then(|| Box::new(parts.clone())), bucket: None }
    }
}

impl S3Front {
    pub(super) async fn get_cors(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let cors = self.store.setting::<Cors>(&bucket)?.ok_or_else(|| {
            S3Error::new(
                StatusCode::NOT_FOUND,
                "NoSuchCORSConfiguration",
                "The bucket has no CORS configuration.",
            )
            .with("BucketName", call.bucket())
        })?;
        cors.to_xml().answer(ROOT)
    }

    pub(super) async fn put_cors(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let cors = Cors::parse(&self.receive_xml(call, body).await?)?;
        // A preflight is unsigned, so it finds the bucket by name alone.
        self.claim_name(call).await?;
        self.store.put_setting::<Cors>(&bucket, cors.encode()).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    pub(super) async fn delete_cors(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.store.put_setting::<Cors>(&bucket, String::new()).await?;
        gone()
    }

    /// Responds to an `OPTIONS` request. A signature in its URL belongs to the request that follows, and is ignored.
    pub(super) async fn preflight(&self, parts: Parts) -> Answer {
        self.observe_unverified(&parts);
        let bad_request = |message| S3Error::new(StatusCode::BAD_REQUEST, "BadRequest", message);
        let forbidden = |message| S3Error::new(StatusCode::FORBIDDEN, "AccessForbidden", message);
        let sent = &parts.headers;
        let origin =
            header(sent, "origin").ok_or_else(|| bad_request("A preflight needs an Origin header."))?;
        let method =
            header(sent, REQUEST_METHOD).filter(|method| METHODS.contains(method)).ok_or_else(|| {
                bad_request("Access-Control-Request-Method must be GET, PUT, HEAD, POST or DELETE.")
            })?;
        let lines = sent.get_all(ACCESS_CONTROL_REQUEST_HEADERS).iter().map(HeaderValue::to_str);
        let lines = lines.collect::<Result<Vec<_>, _>>();
        let lines = lines.map_err(|_| bad_request("Access-Control-Request-Headers is not ASCII."))?;
        let names = lines.iter().flat_map(|line| line.split(',')).map(str::trim);
        let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();

        let cors = match self.bucket_by_name(parts.clone()).await {
            Ok(bucket) => self.store.setting::<Cors>(&bucket)?,
            Err(error) if error.status.is_server_error() => return Err(error),
            Err(_) => None,
        };
        let cors = cors.ok_or_else(|| forbidden("CORSResponse: CORS is not enabled for this bucket."))?;
        let rule = cors.find(origin, method, &names).ok_or_else(|| {
            forbidden("CORSResponse: No CORS rule allows this origin, method and set of headers.")
                .with("Method", method)
        })?;
        let mut builder = Response::builder().header("content-length", 0).header(VARY, VARIES_BY);
        if !names.is_empty() {
            builder = builder.header(ACCESS_CONTROL_ALLOW_HEADERS, names.join(", ").to_ascii_lowercase());
        }
        let mut response = builder.body(empty())?;
        grant(rule, origin, response.headers_mut());
        Ok(response)
    }

    /// Adds CORS headers to the response of any other request, whether it succeeded or not.
    pub(super) async fn add_cors_headers(&self, state: CorsState, response: &mut HeaderMap) {
        let bucket = match (state.bucket, &state.cross_origin) {
            (Some(bucket), _) => Some(bucket),
            // A form upload, or an error such as an expired signature. The page must be able to read that too.
            (None, Some(parts)) => Box::pin(self.bucket_by_name(Parts::clone(parts))).await.ok(),
            (None, None) => None,
        };
        let Some(cors) = bucket.and_then(|bucket| self.store.setting::<Cors>(&bucket).ok()?) else { return };
        // Also without an Origin, or a cache would serve this response to a later cross-origin request.
        response.append(VARY, VARIES_BY);
        let Some(parts) = state.cross_origin else { return };
        let method = header(&parts.headers, REQUEST_METHOD).unwrap_or(parts.method.as_str());
        if let Some(origin) = header(&parts.headers, "origin")
            && let Some(rule) = cors.find(origin, method, &[])
        {
            grant(rule, origin, response);
        }
    }

    /// The bucket that this request would reach without a signature.
    async fn bucket_by_name(&self, parts: Parts) -> Result<Arc<Directory>, S3Error> {
        let call = match self.website_bucket(&parts.headers) {
            Some(bucket) => self.anonymous_call_to(parts, &bucket, None).await?,
            None => self.anonymous_call(parts, Vec::new()).await?,
        };
        self.bucket_record(&call).await
    }
}

fn grant(rule: &Rule, origin: &str, response: &mut HeaderMap) {
    let mut set = |name, value: &str| {
        if let Some(value) = HeaderValue::from_str(value).ok().filter(|value| !value.is_empty()) {
            response.insert(name, value);
        }
    };
    if rule.names(origin) {
        set(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        set(ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    } else {
        set(ACCESS_CONTROL_ALLOW_ORIGIN, "*");
    }
    set(ACCESS_CONTROL_ALLOW_METHODS, &rule.methods.join(", "));
    set(ACCESS_CONTROL_EXPOSE_HEADERS, &rule.exposed.join(", "));
    if let Some(seconds) = rule.max_age {
        set(ACCESS_CONTROL_MAX_AGE, &seconds.to_string());
    }
}

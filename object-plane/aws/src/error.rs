//! S3's errors: a code, a status and a message, rendered as XML.

use std::borrow::Cow;

use http::{Response, StatusCode};
use kodiak_store::policy::Malformed;
use kodiak_store::request::{ResponseBody, empty, full};
use kodiak_store::store::{ChangeError, KeyError, StoreError, WriteError};

use super::xml::Xml;

/// An answer that is not a success. Source of codes and statuses: the API's "Error responses".
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Error {
    pub status: StatusCode,
    pub code: &'static str,
    message: Cow<'static, str>,
    /// See [`S3Error::traced_as`].
    summary: Option<&'static str>,
    /// Further elements of the answer.
    details: Vec<(&'static str, String)>,
    /// Further headers of the answer.
    headers: Vec<(&'static str, String)>,
}

pub type Answer = Result<Response<ResponseBody>, S3Error>;

macro_rules! errors {
    ($($name:ident $status:ident $code:literal $message:literal;)*) => {
        impl S3Error {
            $(
                #[doc = concat!("`", $code, "`")]
                pub fn $name() -> S3Error {
                    S3Error::new(StatusCode::$status, $code, $message)
                }
            )*
        }
    };
}

errors! {
    account_problem FORBIDDEN "AccountProblem" "The account was deleted.";
    bad_digest BAD_REQUEST "BadDigest" "The Content-MD5 or checksum does not match the content.";
    bucket_exists CONFLICT "BucketAlreadyOwnedByYou" "The bucket already exists and you own it.";
    bucket_not_empty CONFLICT "BucketNotEmpty" "The bucket is not empty.";
    entity_too_large BAD_REQUEST "EntityTooLarge" "The upload exceeds the maximum size for this request.";
    entity_too_small BAD_REQUEST "EntityTooSmall" "Every part except the last must be at least 5 MiB.";
    file_too_small BAD_REQUEST "EntityTooSmall" "The file is smaller than its policy allows.";
    incomplete_body BAD_REQUEST "IncompleteBody" "The body is shorter than its Content-Length.";
    internal INTERNAL_SERVER_ERROR "InternalError" "An internal error occurred. Try again.";
    invalid_bucket_name BAD_REQUEST "InvalidBucketName" "The bucket name is not valid.";
    invalid_digest BAD_REQUEST "InvalidDigest" "The Content-MD5 is not valid.";
    invalid_part BAD_REQUEST "InvalidPart" "A part was not found, or its ETag does not match.";
    invalid_part_order BAD_REQUEST "InvalidPartOrder" "The parts are not in ascending order.";
    invalid_range RANGE_NOT_SATISFIABLE "InvalidRange" "The range lies outside the object.";
    key_too_long BAD_REQUEST "KeyTooLongError" "The key is too long.";
    malformed_xml BAD_REQUEST "MalformedXML" "The XML is malformed or does not match the schema for this request.";
    metadata_too_large BAD_REQUEST "MetadataTooLarge" "The metadata is longer than 2 KiB.";
    method_not_allowed METHOD_NOT_ALLOWED "MethodNotAllowed" "This method is not allowed on this resource.";
    missing_length LENGTH_REQUIRED "MissingContentLength" "The Content-Length header is required.";
    no_such_bucket NOT_FOUND "NoSuchBucket" "The bucket does not exist.";
    no_such_key NOT_FOUND "NoSuchKey" "The key does not exist.";
    no_such_upload NOT_FOUND "NoSuchUpload" "The multipart upload does not exist. It may have been completed or aborted.";
    no_such_access_key FORBIDDEN "InvalidAccessKeyId" "The access key does not exist.";
    not_implemented NOT_IMPLEMENTED "NotImplemented" "The requested resource is not implemented";
    precondition_failed PRECONDITION_FAILED "PreconditionFailed" "A precondition of the request failed.";
    rate_limited SERVICE_UNAVAILABLE "SlowDown" "The account or access key has reached its rate limit. Reduce the request rate.";
    request_timeout BAD_REQUEST "RequestTimeout" "Timed out reading the request body.";
    slow_down SERVICE_UNAVAILABLE "SlowDown" "The server is overloaded. Reduce the request rate.";
    unavailable SERVICE_UNAVAILABLE "ServiceUnavailable" "The service is unavailable. Try again later.";
    bad_trailer BAD_REQUEST "MalformedTrailerError" "The trailers are malformed or do not match the x-amz-trailer header.";
    invalid_uri BAD_REQUEST "InvalidURI" "The path is not valid UTF-8 or contains a NUL byte.";
    malformed_acl BAD_REQUEST "MalformedACLError" "The ACL is malformed.";
    missing_key BAD_REQUEST "UserKeyMustBeSpecified" "An object key is required.";
    no_room INSUFFICIENT_STORAGE "InsufficientStorage" "Insufficient storage: not enough free space.";
    signature FORBIDDEN "SignatureDoesNotMatch" "The signature does not match the request. Check the secret key and the signing method.";
    skewed FORBIDDEN "RequestTimeTooSkewed" "The request time differs too much from the server time. Check the clock.";
    sha256_mismatch BAD_REQUEST "XAmzContentSHA256Mismatch" "The x-amz-content-sha256 header does not match the content.";
}

impl S3Error {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<Cow<'static, str>>) -> S3Error {
        S3Error {
            status,
            code,
            message: message.into(),
            summary: None,
            details: Vec::new(),
            headers: Vec::new(),
        }
    }

    pub fn invalid_argument(message: impl Into<Cow<'static, str>>) -> S3Error {
        S3Error::new(StatusCode::BAD_REQUEST, "InvalidArgument", message)
    }

    pub fn invalid_request(message: impl Into<Cow<'static, str>>) -> S3Error {
        S3Error::new(StatusCode::BAD_REQUEST, "InvalidRequest", message)
    }

    /// A trace shows the reason for the denial instead.
    pub fn access_denied() -> S3Error {
        S3Error::denied("Access Denied.").traced_as("")
    }

    pub fn denied(message: impl Into<Cow<'static, str>>) -> S3Error {
        S3Error::new(StatusCode::FORBIDDEN, "AccessDenied", message)
    }

    /// `NotImplemented` for an option that the operation cannot honour.
    pub fn unsupported_header(name: &str) -> S3Error {
        let message = format!("The {name} option, or its value, is not supported for this operation.");
        S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message).with("Header", name)
    }

    /// A configuration document that is longer than `max` bytes.
    pub fn too_long(what: &str, max: usize) -> S3Error {
        let message = format!("The {what} is longer than {} KiB.", max >> 10);
        S3Error::new(StatusCode::BAD_REQUEST, "MaxMessageLengthExceeded", message)
    }

    /// `BadDigest` for one of the API's checksums.
    pub fn wrong_checksum(algorithm: &str) -> S3Error {
        let message = format!("The {algorithm} checksum does not match the content.");
        S3Error::new(StatusCode::BAD_REQUEST, "BadDigest", message)
    }

    pub fn with(mut self, element: &'static str, text: impl Into<String>) -> S3Error {
        self.details.push((element, text.into()));
        self
    }

    pub fn with_header(mut self, name: &'static str, value: impl Into<String>) -> S3Error {
        self.headers.push((name, value.into()));
        self
    }

    pub fn details(&self) -> impl Iterator<Item = (&str, &str)> {
        self.details.iter().map(|(name, text)| (*name, text.as_str()))
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    /// Replaces the message in traces.
    pub fn traced_as(self, summary: &'static str) -> S3Error {
        S3Error { summary: Some(summary), ..self }
    }

    /// A message that was put together for this request may quote a secret, unless it explains a denial.
    pub fn message_for_trace(&self) -> &str {
        let is_safe = matches!(self.message, Cow::Borrowed(_)) || self.code == "AccessDenied";
        self.summary.unwrap_or(if is_safe { &self.message } else { "" })
    }

    /// The answer to the request `id`; with `head`, without its body. As AWS's, it does not repeat the path.
    pub fn into_response(self, id: &str, head: bool) -> Response<ResponseBody> {
        let builder = Response::builder().status(self.status);
        if self.status == StatusCode::NOT_MODIFIED {
            return builder.body(empty()).unwrap_or_default_response();
        }
        let mut xml = Xml::document();
        xml.open("Error");
        xml.element("Code", self.code);
        xml.element("Message", &self.message);
        for (name, text) in &self.details {
            xml.element(name, text);
        }
        xml.element("RequestId", id);
        xml.element("HostId", id);
        xml.close("Error");
        let body = xml.finish();
        let mut builder = builder.header("content-type", "application/xml");
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            builder = builder.header("retry-after", "1");
        }
        for (name, value) in &self.headers {
            builder = builder.header(*name, value);
        }
        let builder = builder.header("content-length", if head { 0 } else { body.len() });
        builder.body(if head { empty() } else { full(body) }).unwrap_or_default_response()
    }
}

/// Headers of our own making always fit; this keeps the compiler content without a panic.
trait OrDefault {
    fn unwrap_or_default_response(self) -> Response<ResponseBody>;
}

impl OrDefault for Result<Response<ResponseBody>, http::Error> {
    fn unwrap_or_default_response(self) -> Response<ResponseBody> {
        self.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to build the response");
            let mut response = Response::new(empty());
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }
}

impl From<StoreError> for S3Error {
    fn from(error: StoreError) -> S3Error {
        match error {
            StoreError::AccountDeleted => S3Error::account_problem(),
            StoreError::NoAccount | StoreError::NoContainer => S3Error::no_such_bucket(),
            StoreError::NoObject => S3Error::no_such_key(),
            StoreError::NotEmpty => S3Error::bucket_not_empty(),
            StoreError::PreconditionFailed => S3Error::precondition_failed(),
            StoreError::Conflict(_) => S3Error::new(
                StatusCode::CONFLICT,
                "ConditionalRequestConflict",
                "A newer write of the object exists.",
            ),
            StoreError::Refused(why) => S3Error::new(StatusCode::CONFLICT, "OperationAborted", why),
            StoreError::Denied => S3Error::access_denied(),
            StoreError::Full => S3Error::no_room(),
            StoreError::Corrupt(what) => {
                tracing::error!(what, "stored data is damaged");
                S3Error::internal()
            }
            StoreError::Overloaded => {
                kodiak_store::overload::note_refusal();
                S3Error::slow_down()
            }
            // The client should back off, but the node is not overloaded.
            StoreError::Unavailable(_) if error.is_lost_race() => S3Error::slow_down(),
            StoreError::Unavailable(_) | StoreError::OldMap => {
                tracing::warn!(%error, "object store unavailable");
                S3Error::unavailable()
            }
        }
    }
}

impl From<WriteError> for S3Error {
    fn from(error: WriteError) -> S3Error {
        match error {
            // AWS has no quotas. This is the status and code of Ceph RGW.
            WriteError::OverQuota { ref bucket } => {
                S3Error::new(StatusCode::FORBIDDEN, "QuotaExceeded", error.to_string())
                    .with("BucketName", bucket)
            }
            WriteError::Denied(why) => S3Error::denied(why),
            WriteError::Invalid(why) => S3Error::invalid_argument(why),
            WriteError::Store(error) => error.into(),
        }
    }
}

/// An answer was to be made with a header that cannot be one: a bug, or a damaged record.
impl From<http::Error> for S3Error {
    fn from(error: http::Error) -> S3Error {
        tracing::error!(%error, "failed to build the response");
        S3Error::internal()
    }
}

impl From<KeyError> for S3Error {
    fn from(error: KeyError) -> S3Error {
        match error {
            KeyError::Store(error) => error.into(),
            KeyError::NoSuchKey(_) => {
                S3Error::new(StatusCode::BAD_REQUEST, "KMS.NotFoundException", error.to_string())
            }
            KeyError::Unavailable(reason) => {
                S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", KeyError::report(&reason))
            }
            _ => S3Error::invalid_request(error.to_string()),
        }
    }
}

impl From<Malformed> for S3Error {
    fn from(Malformed(why): Malformed) -> S3Error {
        S3Error::new(StatusCode::BAD_REQUEST, "MalformedPolicy", why)
    }
}

impl ChangeError for S3Error {
    fn is_in_doubt(&self) -> bool {
        self.status.is_server_error() && self.code != "NotImplemented"
    }
}

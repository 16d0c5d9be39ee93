//! POST Object: uploads by a form of a browser, which its maker's policy allows.
//!
//! The form is made a PUT of its file by whoever signed the policy. Source: the S3 API's "POST Object"
//! and "Creating a POST policy".

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use http::header::{ETAG, HOST, LOCATION};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use kodiak_auth::Secret;
use serde_json::Value;
use sha1::Sha1;
use subtle::ConstantTimeEq;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::mpsc;

use super::form::{Fields, Form, boundary};
use crate::http::{RequestBody, decode_text, empty, header};
use crate::policy::{Signature, SignaturePlace};
use crate::s3::S3Front;
use crate::s3::auth::sigv4::{Payload, sign, signed_at};
use crate::s3::auth::{SESSION_TOKEN, Sender};
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::{Answer, S3Error};
use crate::s3::operation::Operation;
use crate::s3::response::encoded;
use crate::s3::xml::Xml;
use crate::s3::{admission, options, tags};

/// Pieces of a file that wait to be stored.
const PIECES: usize = 2;
/// Fields that become headers of the PUT, besides those of Amazon's own.
const HEADERS: [&str; 14] = [
    "content-type",
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
    "content-md5",
    "if-match",
    "if-none-match",
    "if-modified-since",
    "if-unmodified-since",
    "x-delete-after",
    "x-delete-at",
    "x-robots-tag",
];
/// Fields that prove who made the policy; it need not allow them.
const PROOF: [&str; 5] = ["policy", "x-amz-signature", "signature", "awsaccesskeyid", "file"];
/// Fields of Amazon's that say who asks, not what is stored.
const SIGNING: [&str; 5] =
    ["x-amz-signature", "x-amz-credential", "x-amz-algorithm", "x-amz-date", "x-amz-security-token"];

/// Whether a request is a form: such have no other signature.
pub(in crate::s3) fn is_form(parts: &Parts) -> bool {
    parts.method == Method::POST
        && !parts.headers.contains_key("authorization")
        && header(&parts.headers, "content-type").is_some_and(|kind| boundary(kind).is_some())
}

fn refused(why: impl std::fmt::Display) -> S3Error {
    S3Error::denied(format!("Invalid according to Policy: {why}"))
        .traced_as("The form does not meet its policy.")
}

/// A policy whose signature is right: the least and most bytes of the file, if it allows the form.
fn allowed(policy: &[u8], fields: &Fields, bucket: &str, now: u64) -> Result<(u64, u64), S3Error> {
    let invalid = |why: &str| {
        S3Error::new(StatusCode::BAD_REQUEST, "InvalidPolicyDocument", format!("Invalid Policy: {why}."))
    };
    let malformed =
        || invalid("conditions must be a list of exact matches, eq, starts-with and content-length-range");
    let policy = decode_text(policy).ok_or_else(|| invalid("the text is not UTF-8"))?;
    let policy: Value =
        serde_json::from_str(&policy).map_err(|error| invalid(&format!("invalid JSON: {error}")))?;
    let expires = policy["expiration"].as_str().and_then(|text| OffsetDateTime::parse(text, &Rfc3339).ok());
    let expires = expires.ok_or_else(|| invalid("expiration must be a time such as 2030-01-31T12:00:00Z"))?;
    if expires.unix_timestamp() < now as i64 {
        return Err(refused("Policy expired."));
    }
    let mut covered = vec!["bucket".to_owned()];
    let mut range: (u64, u64) = (0, u64::MAX);
    for condition in policy["conditions"].as_array().ok_or_else(malformed)? {
        let (name, wanted, prefix) = match condition {
            Value::Object(one) if one.len() == 1 => {
                let (name, value) = one.iter().next().ok_or_else(malformed)?;
                (name.as_str(), value.as_str().ok_or_else(malformed)?, false)
            }
            Value::Array(three) if three.len() == 3 => {
                let kind = three[0].as_str().ok_or_else(malformed)?.to_ascii_lowercase();
                if kind == "content-length-range" {
                    let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
                    let (least, most) = number(&three[1]).zip(number(&three[2])).ok_or_else(malformed)?;
                    range = (least.max(range.0), most.min(range.1));
                    continue;
                }
                let name = three[1].as_str().and_then(|name| name.strip_prefix('$')).ok_or_else(malformed)?;
                let wanted = three[2].as_str().ok_or_else(malformed)?;
                match kind.as_str() {
                    "eq" => (name, wanted, false),
                    "starts-with" => (name, wanted, true),
                    _ => return Err(malformed()),
                }
            }
            _ => return Err(malformed()),
        };
        let name = name.to_ascii_lowercase();
        let given = if name == "bucket" { bucket } else { fields.get(&name).unwrap_or("") };
        let holds = if prefix { given.starts_with(wanted) } else { given == wanted };
        if !holds {
            return Err(refused(format!("Policy Condition failed: {condition}")));
        }
        covered.push(name);
    }
    let free = |name: &str| PROOF.contains(&name) || name.starts_with("x-ignore-");
    match fields.fields.iter().find(|(name, _)| !free(name) && !covered.contains(name)) {
        Some((name, _)) => Err(refused(format!("Extra input fields: {name}"))),
        None => Ok(range),
    }
}

impl S3Front {
    /// Stores the file of a form.
    pub(in crate::s3) async fn post_object(&self, mut parts: Parts, body: RequestBody) -> Answer {
        self.observe_unverified(&parts);
        let kind = header(&parts.headers, "content-type").and_then(boundary).unwrap_or("").to_owned();
        let mut form = Form::new(body, &kind);
        let fields = form.fields().await?;
        let sender = self.form_sender(&fields).await?;
        let key = fields.get("key").unwrap_or("").to_owned();
        let sent = std::mem::take(&mut parts.headers);
        // Policy conditions test the last two.
        for name in [HOST, http::header::REFERER, http::header::USER_AGENT] {
            parts.headers.extend(sent.get(&name).map(|value| (name.clone(), value.clone())));
        }
        set_headers(&mut parts, &fields)?;
        check_sent_headers(&sent, &parts.headers)?;
        sender.name_in_access_log();
        parts.method = Method::PUT;
        // The `base64` command wraps its output.
        let policy: String = fields.get("policy").unwrap_or("").split_ascii_whitespace().collect();
        let policy = STANDARD.decode(policy).unwrap_or_default();
        // No policy speaks of parameters: there are none.
        let mut call = Call::new(parts, Vec::new(), &self.settings, sender)?;
        crate::s3::observe::call(&call, "");
        let (least, most) = match call.is_anonymous() {
            true => (0, u64::MAX),
            false => allowed(&policy, &fields, call.bucket(), self.store.now())?,
        };
        if call.key.is_some() {
            return Err(S3Error::method_not_allowed());
        }
        if key.is_empty() || key.contains('\0') {
            return Err(S3Error::missing_key());
        }
        if key.len() > MAX_KEY {
            return Err(S3Error::key_too_long());
        }
        admission::admit(&call, "").await?;
        call.key = Some(key);
        call.payload = Payload::Form { least, most };
        options::check(&call, Operation::PutObject)?;
        self.resolve(&mut call).await?;
        self.log_access(&call, call.key(), || "REST.POST.OBJECT".into());
        self.authorize(&mut call, Operation::PutObject).await?;
        if call.is_anonymous() {
            crate::rate_limits::charge(call.account()).await?;
        }
        let (sender, pieces) = mpsc::channel(PIECES);
        let store = async {
            let mut body = RequestBody::pieces(pieces, None);
            self.put_object(&call, &mut body).await
        };
        let (stored, ()) = tokio::join!(store, form.send(sender));
        done(&call, &fields, self.location(&call), stored?)
    }

    /// Verifies the signature of a form's policy. A form with neither is anonymous.
    async fn form_sender(&self, fields: &Fields) -> Result<Sender, S3Error> {
        let proof = ["policy", "signature", "awsaccesskeyid", "x-amz-signature", "x-amz-credential"];
        if proof.into_iter().all(|name| fields.get(name).is_none()) {
            return Ok(Sender::anonymous());
        }
        let signed_at = fields.get("x-amz-date").and_then(signed_at);
        let signature = |v4| Some(Signature { v4, place: SignaturePlace::Form, signed_at });
        let policy = fields.get("policy").ok_or_else(S3Error::access_denied)?;
        let missing = || S3Error::invalid_argument("A signature field is missing or malformed.");
        if let Some(access_key) = fields.get("awsaccesskeyid") {
            let (secret, holder) = self.key_holder(access_key, fields.get(SESSION_TOKEN)).await?;
            let given = STANDARD.decode(fields.get("signature").ok_or_else(missing)?).unwrap_or_default();
            let verify = |secret: &Secret| same_signature(&sha1_mac(secret, policy), &given);
            self.iam.verify_with(access_key, secret, verify).await?;
            return Ok(Sender::of(holder, signature(false)));
        }
        let scope = fields.get("x-amz-credential").ok_or_else(missing)?;
        let scope: Vec<&str> = scope.split('/').collect();
        let [access_key, date, region, "s3", "aws4_request"] = scope[..] else { return Err(missing()) };
        if fields.get("x-amz-algorithm") != Some("AWS4-HMAC-SHA256") || !self.accepts_region(region) {
            return Err(S3Error::invalid_argument(
                "The form must be signed with AWS4-HMAC-SHA256 for this cluster's region.",
            ));
        }
        let (secret, holder) = self.key_holder(access_key, fields.get(SESSION_TOKEN)).await?;
        let mut given = [0; 32];
        hex::decode_to_slice(fields.get("x-amz-signature").ok_or_else(missing)?, &mut given)
            .map_err(|_| S3Error::signature())?;
        let verify = |secret: &Secret| {
            let key = self.keys.get(access_key, secret, date, region);
            same_signature(&sign(&key, policy.as_bytes()), &given)
        };
        self.iam.verify_with(access_key, secret, verify).await?;
        Ok(Sender::of(holder, signature(true)))
    }
}

fn same_signature(expected: &[u8], given: &[u8]) -> Result<(), S3Error> {
    bool::from(expected.ct_eq(given)).then_some(()).ok_or_else(S3Error::signature)
}

fn sha1_mac(secret: &Secret, text: &str) -> Vec<u8> {
    #[expect(clippy::expect_used, reason = "HMAC takes keys of any length")]
    let mut mac = Hmac::<Sha1>::new_from_slice(secret.expose().as_bytes()).expect("a key of any length");
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

/// Gives a request the headers that a form's fields stand for.
fn set_headers(parts: &mut Parts, fields: &Fields) -> Result<(), S3Error> {
    let wrong = |name: &str| {
        S3Error::invalid_argument("A form field is not a valid HTTP header.").with("ArgumentName", name)
    };
    for (name, value) in &fields.fields {
        let (header, value) = match name.as_str() {
            "acl" => ("x-amz-acl", value.clone()),
            "tagging" => ("x-amz-tagging", tags::of_document(value)?),
            name if HEADERS.contains(&name) => (name, value.clone()),
            name if SIGNING.contains(&name) => continue,
            "x-amz-content-sha256" if value == "UNSIGNED-PAYLOAD" => continue,
            name if name.starts_with("x-amz-copy-source") || name == "x-amz-content-sha256" => {
                return Err(S3Error::unsupported_header(name));
            }
            name if name.starts_with("x-amz-") => (name, value.clone()),
            _ => continue,
        };
        let header = HeaderName::from_bytes(header.as_bytes()).map_err(|_| wrong(name))?;
        let value = HeaderValue::from_str(&value).map_err(|_| wrong(name))?;
        // Handlers and the policy check read only the first value.
        if parts.headers.insert(header, value.clone()).is_some_and(|first| first != value) {
            let message = "The form gives two different values for one field.";
            return Err(S3Error::invalid_argument(message).with("ArgumentName", name));
        }
    }
    Ok(())
}

/// The policy does not cover the headers of a form's request, so an option there counts only if a field repeats it.
fn check_sent_headers(sent: &HeaderMap, fields: &HeaderMap) -> Result<(), S3Error> {
    let mut options = sent.iter().filter(|(name, _)| options::is_significant(name.as_str()));
    match options.find(|(name, value)| fields.get(*name) != Some(*value)) {
        Some((name, _)) => {
            Err(S3Error::invalid_argument(format!("Send {name} as a form field, not as a header.")))
        }
        None => Ok(()),
    }
}

/// What the form wants to be answered.
fn done(
    call: &Call,
    fields: &Fields,
    location: String,
    mut stored: Response<crate::http::ResponseBody>,
) -> Answer {
    let etag = stored.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or("").to_owned();
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    if let Some(url) = redirect.filter(|url| url.starts_with("http")) {
        let sign = if url.contains('?') { '&' } else { '?' };
        let pairs = [("bucket", call.bucket_as_sent()), ("key", call.key()), ("etag", &etag)];
        let query: Vec<String> =
            pairs.iter().map(|(name, value)| format!("{name}={}", encoded(value, true))).collect();
        if let Ok(value) = HeaderValue::from_str(&format!("{url}{sign}{}", query.join("&"))) {
            *stored.status_mut() = StatusCode::SEE_OTHER;
            stored.headers_mut().insert(LOCATION, value);
            return Ok(stored);
        }
    }
    if let Ok(value) = HeaderValue::from_str(&location) {
        stored.headers_mut().insert(LOCATION, value);
    }
    match fields.get("success_action_status") {
        Some("200") => Ok(stored),
        Some("201") => {
            let mut xml = Xml::document();
            xml.open("PostResponse");
            xml.element("Location", &location);
            xml.element("Bucket", call.bucket_as_sent());
            xml.element("Key", call.key());
            xml.element("ETag", &etag);
            let mut answer = xml.answer("PostResponse")?;
            *answer.status_mut() = StatusCode::CREATED;
            for (name, value) in stored.headers().iter().filter(|(name, _)| *name != "content-length") {
                answer.headers_mut().insert(name, value.clone());
            }
            Ok(answer)
        }
        _ => {
            stored.headers_mut().remove("content-length");
            *stored.status_mut() = StatusCode::NO_CONTENT;
            *stored.body_mut() = empty();
            Ok(stored)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(conditions: &str, fields: &[(&str, &str)]) -> Result<(u64, u64), &'static str> {
        let policy = format!("{{\"expiration\":\"2030-01-01T00:00:00.000Z\",\"conditions\":[{conditions}]}}");
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let fields = Fields { fields: fields.iter().map(pair).collect() };
        allowed(policy.as_bytes(), &fields, "b", 1_800_000_000).map_err(|error| error.code)
    }

    #[test]
    fn a_policy_allows_what_it_names_only() {
        let all = "{\"bucket\":\"b\"},[\"starts-with\",\"$Key\",\"u/\"],[\"content-length-range\",1,\"9\"]";
        assert_eq!(of(all, &[("key", "u/x"), ("policy", "p"), ("x-ignore-a", "")]), Ok((1, 9)));
        assert_eq!(of(all, &[("key", "v/x")]), Err("AccessDenied"));
        assert_eq!(of(all, &[("key", "u/x"), ("acl", "public-read")]), Err("AccessDenied"));
        assert_eq!(of("{\"bucket\":\"other\"}", &[]), Err("AccessDenied"));
        assert_eq!(of("[\"eq\",\"$key\",\"k\"]", &[]), Err("AccessDenied"));
        assert_eq!(of("[\"ne\",\"$key\",\"k\"]", &[("key", "k")]), Err("InvalidPolicyDocument"));
        let two_ranges = "[\"content-length-range\",2,9],[\"content-length-range\",1,99]";
        assert_eq!(of(two_ranges, &[]), Ok((2, 9)));
        assert_eq!(of("7", &[]), Err("InvalidPolicyDocument"));
    }

    #[test]
    fn a_policy_ends() {
        let policy = b"{\"expiration\":\"2020-01-01T00:00:00Z\",\"conditions\":[]}";
        let late = allowed(policy, &Fields::default(), "b", 1_800_000_000).expect_err("late");
        assert_eq!(late.code, "AccessDenied");
    }
}

//! Condition keys and their values in a request.

use std::borrow::Cow;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use time::format_description::well_known::{Iso8601, Rfc3339};
use time::{Date, OffsetDateTime, PrimitiveDateTime};

use super::pattern::Text;
use super::principal::{account_id, account_number, member_arn, split};
use super::{Action, Fact, Request, SignaturePlace};

const RETAIN_UNTIL: &str = "x-amz-object-lock-retain-until-date";
const DAY_SECONDS: f64 = 86_400.0;
/// The oldest version that the HTTPS listener accepts. The negotiated version is not known behind a proxy.
pub(super) const TLS_VERSION: f64 = 1.2;

/// Headers whose condition key is `s3:` and the header's name.
const HEADERS: [&str; 15] = [
    "x-amz-acl",
    "x-amz-content-sha256",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-metadata-directive",
    "x-amz-object-ownership",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
    "x-amz-website-redirect-location",
    "x-amz-bucket-namespace",
];

/// Keys that no request to an existing bucket has here. A name that ends in `/` is followed by a tag key.
const ABSENT: &str = "aws:assumedroot aws:calledvia aws:calledviafirst aws:calledvialast aws:chatbotsourcearn \
    aws:ec2instancesourceprivateipv4 aws:ec2instancesourcevpc aws:multifactorauthage \
    aws:multifactorauthpresent aws:principalorgpaths aws:principalservicename aws:principalservicenameslist \
    aws:resourceorgid aws:resourceorgpaths \
    aws:sourceorgid aws:sourceorgpaths aws:sourcevpcarn aws:vpceaccount \
    aws:vpceorgid aws:vpceorgpaths aws:vpcsourceip s3:accessgrantsinstancearn s3:accesspointnetworkorigin \
    s3:accesspointtag/ s3:buckettag/ s3:destinationregion s3:inventoryaccessibleoptionalfields \
    s3:isreplicationpauserequest";

/// Keys that sessions, STS requests or CreateBucket supply by name.
const NAMED: &str = "aws:federatedprovider aws:requesttag/ aws:resourcetag/ aws:sourceidentity aws:tagkeys \
    s3:locationconstraint sts:durationseconds sts:externalid sts:rolesessionname sts:sourceidentity sts:transitivetagkeys";

/// Absent keys whose fixed value makes a statement non-public.
const ABSENT_SOURCES: &str = "aws:principalorgid aws:sourceaccount aws:sourcearn aws:sourceowner aws:sourcevpc \
    aws:sourcevpce s3:dataaccesspointaccount s3:dataaccesspointarn";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Header(&'static str),
    /// A parameter of a listing.
    Listing(&'static str),
    LockHeader(&'static str),
    VersionId,
    CopySource,
    RemainingRetentionDays,
    ObjectCreation,
    ExistingTag(String),
    RequestTag(String),
    RequestTagKeys,
    CurrentTime,
    EpochTime,
    SourceIp,
    SecureTransport,
    TlsVersion,
    Region,
    AuthType,
    SignatureAge,
    SignatureVersion,
    PrincipalAccount,
    PrincipalArn,
    PrincipalType,
    PrincipalIsService,
    ViaService,
    UserId,
    UserName,
    ResourceAccount,
    PrincipalTag(String),
    TokenIssueTime,
    /// One of [`NAMED`], a claim of a web identity token, or a key of another service. It is in lowercase.
    Named(String),
    Absent,
    AbsentSource,
}

/// The value of a key in one request.
#[derive(Debug)]
pub(super) enum Value<'a> {
    Text(Cow<'a, str>),
    Pieces(Text<'a>),
    Number(f64),
    /// Seconds since 1970.
    Time(u64),
    Address(IpAddr),
    /// The keys of these tags. There is at least one.
    TagKeys(&'a [(String, String)]),
    List(&'a [String]),
}

impl Key {
    /// Key names ignore case, apart from the tag key in `s3:ExistingObjectTag/Name`.
    pub(super) fn parse(name: &str) -> Option<Key> {
        let whole = name.to_lowercase();
        if !matches!(whole.split_once(':')?.0, "aws" | "s3" | "sts") {
            return Some(Key::Named(whole));
        }
        let (name, tag) = name.split_at(name.find('/').map_or(name.len(), |slash| slash + 1));
        if name.ends_with('/') && tag.is_empty() {
            return None;
        }
        let name = name.to_ascii_lowercase();
        Some(match name.as_str() {
            "aws:currenttime" => Key::CurrentTime,
            "aws:epochtime" => Key::EpochTime,
            "aws:principalaccount" => Key::PrincipalAccount,
            "aws:principalarn" => Key::PrincipalArn,
            "aws:principalisawsservice" => Key::PrincipalIsService,
            "aws:principaltag/" => Key::PrincipalTag(tag.to_lowercase()),
            "aws:principaltype" => Key::PrincipalType,
            "aws:referer" => Key::Header("referer"),
            "aws:requestedregion" => Key::Region,
            "aws:resourceaccount" | "s3:resourceaccount" => Key::ResourceAccount,
            "aws:securetransport" => Key::SecureTransport,
            "aws:sourceip" => Key::SourceIp,
            "aws:tokenissuetime" => Key::TokenIssueTime,
            "aws:useragent" => Key::Header("user-agent"),
            "aws:userid" => Key::UserId,
            "aws:username" => Key::UserName,
            "aws:viaawsservice" => Key::ViaService,
            "s3:authtype" => Key::AuthType,
            "s3:delimiter" => Key::Listing("delimiter"),
            "s3:existingobjecttag/" => Key::ExistingTag(tag.to_owned()),
            "s3:if-match" => Key::Header("if-match"),
            "s3:if-none-match" => Key::Header("if-none-match"),
            "s3:max-keys" => Key::Listing("max-keys"),
            "s3:object-lock-legal-hold" => Key::LockHeader("x-amz-object-lock-legal-hold"),
            "s3:object-lock-mode" => Key::LockHeader("x-amz-object-lock-mode"),
            "s3:object-lock-remaining-retention-days" => Key::RemainingRetentionDays,
            "s3:object-lock-retain-until-date" => Key::LockHeader(RETAIN_UNTIL),
            "s3:objectcreationoperation" => Key::ObjectCreation,
            "s3:prefix" => Key::Listing("prefix"),
            "s3:requestobjecttag/" => Key::RequestTag(tag.to_owned()),
            "s3:requestobjecttagkeys" => Key::RequestTagKeys,
            "s3:signatureage" => Key::SignatureAge,
            "s3:signatureversion" => Key::SignatureVersion,
            "s3:tlsversion" => Key::TlsVersion,
            "s3:versionid" => Key::VersionId,
            "s3:x-amz-copy-source" => Key::CopySource,
            name if NAMED.split(' ').any(|named| named == name) => Key::Named(whole),
            name if ABSENT.split(' ').any(|absent| absent == name) => Key::Absent,
            name if ABSENT_SOURCES.split(' ').any(|absent| absent == name) => Key::AbsentSource,
            name => Key::Header(HEADERS.into_iter().find(|header| name.strip_prefix("s3:") == Some(header))?),
        })
    }

    pub(super) fn is_multivalued(&self) -> bool {
        *self == Key::RequestTagKeys
    }

    pub(super) fn fact(&self) -> Option<Fact> {
        match self {
            Key::ExistingTag(_) => Some(Fact::ExistingTags),
            Key::RequestTag(_) | Key::RequestTagKeys => Some(Fact::RequestTags),
            Key::LockHeader(_) | Key::RemainingRetentionDays => Some(Fact::ObjectLock),
            _ => None,
        }
    }

    /// `None` if the request does not have the key.
    pub(super) fn value<'a>(&self, request: &Request<'a>) -> Option<Value<'a>> {
        let context = request.context;
        let user = || request.principal.map(split);
        let tag = |tags: &'a [(String, String)], name: &str| {
            tags.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
        };
        let boolean = |value: bool| if value { "true" } else { "false" };
        let entity = request.caller.entity();
        let text = match self {
            Key::Header(name) | Key::LockHeader(name) => context.header(name)?,
            // Other operations ignore these parameters, so a client could set them freely there.
            Key::Listing(name) => context.query(name).filter(|_| request.action.is_listing())?,
            Key::VersionId => context.query("versionId")?,
            Key::ObjectCreation if request.action == Action::PutObject => boolean(!context.is_upload_step()),
            Key::ExistingTag(name) => tag(context.existing_tags(), name)?,
            Key::RequestTag(name) => tag(context.request_tags(), name)?,
            Key::SecureTransport => boolean(context.client().secure),
            Key::Region => context.region()?,
            Key::AuthType => match context.signature()?.place {
                SignaturePlace::Header => "REST-HEADER",
                SignaturePlace::Query => "REST-QUERY-STRING",
                SignaturePlace::Form => "POST",
            },
            Key::SignatureVersion if context.signature()?.v4 => "AWS4-HMAC-SHA256",
            Key::SignatureVersion => "AWS",
            Key::PrincipalAccount => user().map_or("anonymous", |(account, _)| account),
            Key::PrincipalTag(name) => request.caller.tag(name)?,
            Key::PrincipalArn if entity.is_some() => &entity?.arn,
            Key::PrincipalType if entity.is_some_and(|entity| entity.is_role) => "AssumedRole",
            Key::PrincipalType => user().map_or("Anonymous", |_| "User"),
            Key::PrincipalIsService => user().map(|_| "false")?,
            Key::ViaService => "false",
            Key::UserId if entity.is_some() => request.caller.identity?.user_id()?,
            // Any account can create an IAM user of any name, so the name means nothing elsewhere.
            Key::UserName if entity.is_some() => {
                &entity.filter(|user| !user.is_role && user.principal.account == request.account)?.name
            }
            Key::UserId => request.principal.map_or("anonymous", |principal| &principal.user),
            Key::UserName => user()?.1,
            Key::ResourceAccount => account_id(request.account),
            _ => return self.computed_value(request),
        };
        Some(Value::Text(text.into()))
    }

    /// The key's value with the account's number in place of its name.
    pub(super) fn alias(&self, request: &Request<'_>) -> Option<String> {
        Some(match self {
            Key::ResourceAccount => account_number(request.account).to_string(),
            Key::PrincipalAccount => account_number(&request.principal?.account).to_string(),
            Key::PrincipalArn if request.caller.entity().is_none() => member_arn(request.principal?),
            _ => return None,
        })
    }

    fn computed_value<'a>(&self, request: &Request<'a>) -> Option<Value<'a>> {
        let context = request.context;
        Some(match self {
            Key::CopySource => {
                Value::Text(copy_source(context.header("x-amz-copy-source")?, request.account))
            }
            Key::RemainingRetentionDays => {
                let seconds = parse_time(context.header(RETAIN_UNTIL)?)? - context.now().seconds() as f64;
                Value::Number((seconds / DAY_SECONDS).ceil())
            }
            Key::RequestTagKeys => {
                Value::TagKeys(Some(context.request_tags()).filter(|tags| !tags.is_empty())?)
            }
            Key::TokenIssueTime => Value::Time(request.caller.session()?.issued),
            Key::Named(name) => {
                let of_session = || request.caller.session()?.values.get(name).map(Vec::as_slice);
                match context.values(name).or_else(of_session)? {
                    [] => return None,
                    [only] => Value::Text(only.into()),
                    several => Value::List(several),
                }
            }
            Key::CurrentTime => Value::Time(context.now().seconds()),
            Key::EpochTime => Value::Number(context.now().seconds() as f64),
            Key::SourceIp => Value::Address(context.client().address.to_canonical()),
            Key::TlsVersion => context.client().secure.then_some(Value::Number(TLS_VERSION))?,
            Key::SignatureAge => {
                let micros = context.now().micros().saturating_sub(context.signature()?.signed_at?.micros());
                Value::Number((micros / 1000) as f64)
            }
            Key::PrincipalArn => {
                let (account, user) = split(request.principal?);
                Value::Pieces(Text(["arn:aws:iam::", account, ":user/", user]))
            }
            _ => return None,
        })
    }
}

impl Value<'_> {
    /// Calls `test` with the value as a string. It allocates only if a string operator is used on another type.
    pub(super) fn with_text(&self, test: impl FnOnce(Text<'_>) -> bool) -> bool {
        let formatted = match self {
            Value::Text(text) => return test(text.as_ref().into()),
            Value::Pieces(text) => return test(*text),
            Value::Number(number) => Some(number.to_string()),
            Value::Address(address) => Some(address.to_string()),
            Value::Time(seconds) => OffsetDateTime::from_unix_timestamp(*seconds as i64)
                .ok()
                .and_then(|at| at.format(&Rfc3339).ok()),
            Value::TagKeys(_) | Value::List(_) => None,
        };
        formatted.is_some_and(|text| test(text.as_str().into()))
    }

    /// The value as a number, or with `parse_time` as a time.
    pub(super) fn number(&self, parse: fn(&str) -> Option<f64>) -> Option<f64> {
        match self {
            Value::Text(text) => parse(text),
            Value::Number(number) => Some(*number),
            Value::Time(seconds) => Some(*seconds as f64),
            _ => None,
        }
    }
}

/// A copy source as `bucket/key`. All spellings of a source in `account` give one value, so none avoids a Deny.
fn copy_source<'a>(header: &'a str, account: &str) -> Cow<'a, str> {
    fn bare<'t>(source: &'t str, account: &str) -> &'t str {
        let source = source.trim_start_matches('/');
        source.strip_prefix(account).and_then(|rest| rest.strip_prefix("__")).unwrap_or(source)
    }
    let path = header.split_once('?').map_or(header, |(path, _version)| path);
    match percent_decode_str(path).decode_utf8_lossy() {
        Cow::Borrowed(source) => bare(source, account).into(),
        Cow::Owned(source) => bare(&source, account).to_owned().into(),
    }
}

pub(super) fn parse_number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Seconds since 1970, from an ISO 8601 date or time or from a number. The default time zone is UTC.
pub(super) fn parse_time(text: &str) -> Option<f64> {
    if let Some(seconds) = parse_number(text) {
        return Some(seconds);
    }
    let at = OffsetDateTime::parse(text, &Rfc3339)
        .or_else(|_| OffsetDateTime::parse(text, &Iso8601::DEFAULT))
        .or_else(|_| PrimitiveDateTime::parse(text, &Iso8601::DEFAULT).map(PrimitiveDateTime::assume_utc))
        .or_else(|_| Date::parse(text, &Iso8601::DEFAULT).map(|date| date.midnight().assume_utc()));
    Some(at.ok()?.unix_timestamp() as f64)
}

//! Turns each setting of a declared bucket into the headers of its record, with the S3 API's own parsers.

use http::{HeaderName, HeaderValue};
use kodiak_storage_api::Directory;
use kodiak_transfer::{Replication, Rules};
use serde::Serialize;
use serde_json::Value;

use super::Result;
use super::documents::{self, LIFECYCLE, NOTIFICATION, REPLICATION};
use super::node::Node;
use crate::access::{Acl, Ownership, PublicAccessBlock, decode_tags};
use crate::logging::Logging;
use crate::policy::Policy;
use crate::s3::access::grants::{self, Owners};
use crate::s3::access::settings::parse_block;
use crate::s3::call::Call;
use crate::s3::cors::Cors;
use crate::s3::error::S3Error;
use crate::s3::lifecycle::{self, Lifecycle};
use crate::s3::website::Website;
use crate::s3::xml::Xml;
use crate::s3::{S3Front, encryption, lock, logging, notification, policy, tags, transfer};
use crate::store::encryption::BucketEncryption;
use crate::store::{
    BucketNames, BucketSetting, ENABLED, EventRules, LockConfiguration, LockMode, Period, Versioning,
};

/// An empty value removes the header.
pub(super) type Headers = Vec<(String, String)>;

/// The fields of a quota, and their headers.
pub(super) const QUOTAS: [(&str, &str); 2] =
    [("bytes", "x-container-meta-quota-bytes"), ("objects", "x-container-meta-quota-count")];
const ENCRYPTION: &str = "ServerSideEncryptionConfiguration";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Versioning,
    ObjectLock,
    Encryption,
    Quota,
    Tags,
    Acl,
    Ownership,
    PublicAccessBlock,
    Policy,
    Lifecycle,
    Cors,
    Website,
    Notification,
    Logging,
    Replication,
}

/// With their names in the file.
pub(super) const SETTINGS: [(&str, Setting); 15] = [
    ("versioning", Setting::Versioning),
    ("object_lock", Setting::ObjectLock),
    ("encryption", Setting::Encryption),
    ("quota", Setting::Quota),
    ("tags", Setting::Tags),
    ("acl", Setting::Acl),
    ("ownership", Setting::Ownership),
    ("public_access_block", Setting::PublicAccessBlock),
    ("policy", Setting::Policy),
    ("lifecycle", Setting::Lifecycle),
    ("cors", Setting::Cors),
    ("website", Setting::Website),
    ("notification", Setting::Notification),
    ("logging", Setting::Logging),
    ("replication", Setting::Replication),
];

impl Setting {
    /// Each header of the setting, with this value.
    pub(super) fn headers(self, value: &str) -> Headers {
        let with_value = |header: &str| (header.to_owned(), value.to_owned());
        let header = match self {
            Setting::Quota => return QUOTAS.iter().map(|(_, header)| with_value(header)).collect(),
            Setting::Acl => {
                let private = Acl::private().bucket_headers(true).changes();
                return private.iter().map(|(header, _)| with_value(header)).collect();
            }
            Setting::Versioning => ENABLED,
            Setting::ObjectLock => LockConfiguration::HEADER,
            Setting::Encryption => BucketEncryption::HEADER,
            Setting::Tags => tags::BUCKET,
            Setting::Ownership => Ownership::HEADER,
            Setting::PublicAccessBlock => PublicAccessBlock::HEADER,
            Setting::Policy => Policy::HEADER,
            Setting::Lifecycle => Lifecycle::HEADER,
            Setting::Cors => Cors::HEADER,
            Setting::Website => Website::HEADER,
            Setting::Notification => EventRules::HEADER,
            Setting::Logging => Logging::HEADER,
            Setting::Replication => Replication::HEADER,
        };
        vec![with_value(header)]
    }

    pub(super) fn is_set(self, bucket: &Directory) -> bool {
        self.headers("").iter().any(|(header, _)| bucket.header(header).is_some())
    }
}

pub(super) enum Difference {
    None,
    Headers(Headers),
    /// Replication needs more than a header.
    Rules(Box<Rules>),
}

impl Difference {
    fn of(bucket: &Directory, headers: Headers) -> Difference {
        let is_same = headers.iter().all(|(name, value)| bucket.header(name).unwrap_or("") == value);
        if is_same { Difference::None } else { Difference::Headers(headers) }
    }
}

impl S3Front {
    pub(super) fn compare_setting(
        &self,
        call: &Call,
        bucket: &Directory,
        setting: Setting,
        node: &Node,
    ) -> Result<Difference> {
        let stored = |header: &str| bucket.header(header).unwrap_or("");
        let value = match setting {
            Setting::Versioning => match (node.flag()?, Versioning::of(bucket) == Versioning::Enabled) {
                (true, false) => "True".to_owned(),
                (false, true) => "False".to_owned(),
                _ => return Ok(Difference::None),
            },
            Setting::ObjectLock => {
                let wanted = object_lock(node)?;
                if self.store.setting::<LockConfiguration>(bucket)?.is_some_and(|old| weakens(*old, wanted)) {
                    let old = stored(LockConfiguration::HEADER);
                    return Err(
                        node.error(format!("This would weaken the bucket's object lock, which is {old}."))
                    );
                }
                wanted.map(LockConfiguration::encode).unwrap_or_default()
            }
            Setting::Encryption => encode(&default_encryption(node)?, usize::MAX)?,
            Setting::Quota => return Ok(Difference::of(bucket, quota(node)?)),
            Setting::Tags => bucket_tags(node, stored(tags::BUCKET))?,
            Setting::Acl => {
                let acl = acl(call, node)?;
                // A container ACL can hold grants that S3 does not show. Only a private ACL removes those.
                if acl.is_shared() && acl.same_as(&Acl::of_bucket(bucket)) {
                    return Ok(Difference::None);
                }
                let headers = acl.bucket_headers(self.store.bucket_names() == BucketNames::PerAccount);
                return Ok(Difference::of(bucket, headers.changes()));
            }
            Setting::Ownership => {
                let unknown = || node.error("Use BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter.");
                Ownership::parse(node.text()?).ok_or_else(unknown)?.name().to_owned()
            }
            Setting::PublicAccessBlock => {
                documents::parse(node, "PublicAccessBlockConfiguration", parse_block)?.encode()
            }
            Setting::Policy if node.is_policy(stored(Policy::HEADER)) => return Ok(Difference::None),
            Setting::Policy => {
                node.parse_policy(|json| Ok(policy::parse_body(json.as_bytes(), call.bucket())?.1))?
            }
            Setting::Lifecycle => lifecycle_rules(node, stored(Lifecycle::HEADER))?,
            Setting::Cors => documents::parse(node, "CORSConfiguration", Cors::parse)?.encode(),
            Setting::Website => documents::parse(node, "WebsiteConfiguration", Website::parse)?.encode()?,
            Setting::Notification => event_rules(node, &self.settings.region)?,
            Setting::Logging => match documents::parse(node, "BucketLoggingStatus", logging::parse)? {
                Some(logging) => encode(&logging, usize::MAX)?,
                None => String::new(),
            },
            Setting::Replication => {
                let rules = documents::parse(node, REPLICATION, transfer::document::parse)?;
                let old = self.store.setting::<Replication>(bucket)?;
                let is_same = old.is_some_and(|old| old.rules.document == rules.document);
                return Ok(if is_same { Difference::None } else { Difference::Rules(Box::new(rules)) });
            }
        };
        Ok(Difference::of(bucket, setting.headers(&value)))
    }
}

fn encode(setting: &impl Serialize, max: usize) -> Result<String> {
    let stored = serde_json::to_string(setting).map_err(|_| S3Error::internal())?;
    if stored.len() > max { Err(S3Error::too_long("configuration", max)) } else { Ok(stored) }
}

/// Keeps `stored` if it has the same rules, because it can also hold an option that has no effect.
fn lifecycle_rules(node: &Node, stored: &str) -> Result<String> {
    let declared = documents::parse(node, LIFECYCLE, lifecycle::parse)?;
    let has_same_minimum =
        Lifecycle::decode(stored).is_ok_and(|old| old.unusual_minimum() == declared.unusual_minimum());
    let wanted = encode(&declared, lifecycle::MAX_STORED)?;
    let rules = |json: &str| serde_json::from_str::<Value>(json).ok().map(|it| it["rules"].clone());
    Ok(if has_same_minimum && rules(stored) == rules(&wanted) { stored.to_owned() } else { wanted })
}

fn event_rules(node: &Node, region: &str) -> Result<String> {
    let rules = documents::parse(node, NOTIFICATION, |xml| notification::document::parse(xml, region))?;
    if rules.is_empty() { Ok(String::new()) } else { encode(&EventRules(rules), notification::MAX_STORED) }
}

/// Keeps `stored` if only its order differs.
fn bucket_tags(node: &Node, stored: &str) -> Result<String> {
    let mut wanted = Vec::new();
    for (key, value) in node.entries()? {
        wanted.push((key.clone(), value.text()?.to_owned()));
    }
    let mut old = decode_tags(stored);
    old.sort();
    wanted.sort();
    if old == wanted { Ok(stored.to_owned()) } else { tags::stored(&wanted, tags::MAX_BUCKET) }
}

fn object_lock(node: &Node) -> Result<Option<LockConfiguration>> {
    if node.text().is_ok() {
        return Ok(node.flag()?.then(LockConfiguration::default));
    }
    node.allow_only(&["mode", "days", "years"])?;
    let mode = node.require("mode")?;
    let mode = LockMode::parse(&mode.text()?.to_uppercase())
        .ok_or_else(|| mode.error("Use GOVERNANCE or COMPLIANCE."))?;
    let period = match (node.get("days"), node.get("years")) {
        (Some(days), None) => format!("<Days>{}</Days>", days.number()?),
        (None, Some(years)) => format!("<Years>{}</Years>", years.number()?),
        _ => return Err(node.error("Give either days or years.")),
    };
    let xml = format!(
        "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
         <Mode>{}</Mode>{period}</DefaultRetention></Rule></ObjectLockConfiguration>",
        mode.name()
    );
    lock::parse_configuration(xml.as_bytes()).map(Some)
}

fn weakens(old: LockConfiguration, new: Option<LockConfiguration>) -> bool {
    let Some(new) = new else { return true };
    let Some(old) = old.default else { return false };
    let Some(new) = new.default else { return true };
    let is_shorter = match (old.period, new.period) {
        (Period::Days(old), Period::Days(new)) | (Period::Years(old), Period::Years(new)) => new < old,
        (Period::Days(old), Period::Years(new)) => new.saturating_mul(365) < old,
        (Period::Years(old), Period::Days(new)) => new < old.saturating_mul(366),
    };
    is_shorter || (old.mode == LockMode::Compliance && new.mode == LockMode::Governance)
}

fn default_encryption(node: &Node) -> Result<BucketEncryption> {
    match node.text() {
        Ok(algorithm @ ("AES256" | "aws:kms")) => {
            let default = |xml: &mut Xml| {
                xml.within("ApplyServerSideEncryptionByDefault", |xml| {
                    xml.element("SSEAlgorithm", algorithm)
                });
            };
            let mut xml = Xml::fragment();
            xml.within(ENCRYPTION, |xml| xml.within("Rule", default));
            encryption::configuration::parse(xml.finish().as_bytes())
        }
        Ok(text) if !text.contains('{') => Err(node.error("Use AES256, aws:kms, or a document with Rules.")),
        _ => documents::parse(node, ENCRYPTION, encryption::configuration::parse),
    }
}

fn quota(node: &Node) -> Result<Headers> {
    node.allow_only(&QUOTAS.map(|(field, _)| field))?;
    let mut headers = Vec::new();
    for (field, header) in QUOTAS {
        let limit = node.get(field).map(|value| if field == "bytes" { size(value) } else { value.number() });
        headers
            .push((header.to_owned(), limit.transpose()?.map(|limit| limit.to_string()).unwrap_or_default()));
    }
    Ok(headers)
}

fn size(node: &Node) -> Result<u64> {
    let text = node.text()?;
    let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
    let with_unit = text.parse::<bytesize::ByteSize>().ok().filter(|_| has_unit).map(|size| size.as_u64());
    let bytes = with_unit.or(node.number().ok()).filter(|bytes| i64::try_from(*bytes).is_ok());
    bytes.ok_or_else(|| node.error(format!("Expected a size such as 10GiB, not {text:?}.")))
}

/// A canned ACL, or the values of the API's grant headers.
fn acl(call: &Call, node: &Node) -> Result<Acl> {
    let mut request = call.clone();
    if node.text().is_ok() {
        set_header(&mut request, "x-amz-acl", node)?;
    } else {
        node.allow_only(&["read", "write", "read_acp", "write_acp", "full_control"])?;
        for (permission, grantees) in node.entries()? {
            set_header(&mut request, &format!("x-amz-grant-{}", permission.replace('_', "-")), grantees)?;
        }
    }
    Ok(grants::requested(&request, Owners::of_bucket(call))?.unwrap_or_else(Acl::private))
}

pub(super) fn set_header(call: &mut Call, name: &str, node: &Node) -> Result {
    let value = HeaderValue::from_str(node.text()?).ok().filter(|value| value.to_str().is_ok());
    let value = value.ok_or_else(|| node.error("This value must be one line of ASCII."))?;
    call.headers.insert(HeaderName::try_from(name).map_err(http::Error::from)?, value);
    Ok(())
}

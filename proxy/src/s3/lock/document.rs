//! The XML documents and the date format of object lock.

use http::StatusCode;
use serde::Deserialize;
use serde::de::IgnoredAny;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::s3::error::S3Error;
use crate::s3::xml;
use crate::store::{DefaultRetention, LockConfiguration, LockMode, Period, Retention};

/// The longest default retention, as on AWS.
const MAX_YEARS: u16 = 100;
const MAX_DAYS: u16 = 36_500;
/// The last millisecond of the year 9999.
const LAST_DATE: u64 = 253_402_300_799_999;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct ConfigurationXml {
    object_lock_enabled: String,
    rule: Option<RuleXml>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RuleXml {
    default_retention: DefaultRetentionXml,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct DefaultRetentionXml {
    mode: Option<String>,
    days: Option<i64>,
    years: Option<i64>,
    default_event_hold: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RetentionXml {
    mode: Option<String>,
    retain_until_date: Option<String>,
    event_hold: Option<IgnoredAny>,
    event_hold_duration: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct LegalHoldXml {
    status: String,
}

pub(in crate::s3) fn parse_configuration(text: &[u8]) -> Result<LockConfiguration, S3Error> {
    let document: ConfigurationXml = xml::parse_root(text, "ObjectLockConfiguration")?;
    if document.object_lock_enabled.trim() != "Enabled" {
        return Err(S3Error::malformed_xml());
    }
    let Some(RuleXml { default_retention: default }) = document.rule else {
        return Ok(LockConfiguration::default());
    };
    if default.default_event_hold.is_some() {
        return Err(no_event_holds());
    }
    let mode =
        default.mode.and_then(|mode| LockMode::parse(mode.trim())).ok_or_else(S3Error::malformed_xml)?;
    let period = match (default.days, default.years) {
        (Some(days), None) => Period::Days(period(days, MAX_DAYS, "days")?),
        (None, Some(years)) => Period::Years(period(years, MAX_YEARS, "years")?),
        _ => return Err(S3Error::malformed_xml()),
    };
    Ok(LockConfiguration { default: Some(DefaultRetention { mode, period }) })
}

fn period(count: i64, max: u16, unit: &str) -> Result<u16, S3Error> {
    u16::try_from(count).ok().filter(|count| (1..=max).contains(count)).ok_or_else(|| {
        let message = format!("The default retention must be 1 to {max} {unit}, not {count}.");
        S3Error::new(StatusCode::BAD_REQUEST, "InvalidRetentionPeriod", message)
    })
}

/// An empty document removes the retention. `now` is in milliseconds since 1970.
pub(in crate::s3) fn parse_retention(text: &[u8], now: u64) -> Result<Option<Retention>, S3Error> {
    let document: RetentionXml = parse_either(text, "Retention", "ObjectLockRetention")?;
    if document.event_hold.is_some() || document.event_hold_duration.is_some() {
        return Err(no_event_holds());
    }
    let (mode, date) = match (document.mode, document.retain_until_date) {
        (None, None) => return Ok(None),
        (Some(mode), Some(date)) => (mode, date),
        _ => return Err(S3Error::malformed_xml()),
    };
    let (mode, until) =
        LockMode::parse(mode.trim()).zip(parse_date(&date)).ok_or_else(S3Error::malformed_xml)?;
    if until <= now {
        return Err(invalid("RetainUntilDate", &date, "The retain-until date must be in the future."));
    }
    Ok(Some(Retention { mode, until }))
}

pub(in crate::s3) fn parse_legal_hold(text: &[u8]) -> Result<bool, S3Error> {
    let document: LegalHoldXml = parse_either(text, "LegalHold", "ObjectLockLegalHold")?;
    parse_hold_status(document.status.trim()).ok_or_else(S3Error::malformed_xml)
}

/// Some SDKs name the root element after the API's data type.
fn parse_either<T: serde::de::DeserializeOwned>(
    text: &[u8],
    root: &str,
    data_type: &str,
) -> Result<T, S3Error> {
    xml::parse_root(text, root).or_else(|_| xml::parse_root(text, data_type))
}

pub(super) fn parse_hold_status(text: &str) -> Option<bool> {
    [true, false].into_iter().find(|held| hold_status(*held) == text)
}

pub(in crate::s3) fn hold_status(held: bool) -> &'static str {
    if held { "ON" } else { "OFF" }
}

/// Parses ISO 8601 with a time zone to milliseconds since 1970. Earlier dates become 0.
pub(in crate::s3) fn parse_date(text: &str) -> Option<u64> {
    let nanos = OffsetDateTime::parse(text.trim(), &Rfc3339).ok()?.unix_timestamp_nanos();
    u64::try_from(nanos.max(0) / 1_000_000).ok()
}

pub(in crate::s3) fn format_date(millis: u64) -> String {
    let at = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(millis.min(LAST_DATE));
    let (hour, minute, second, milli) = at.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", at.date())
}

pub(super) fn invalid(name: &str, value: &str, message: &'static str) -> S3Error {
    S3Error::invalid_argument(message).with("ArgumentName", name).with("ArgumentValue", value)
}

fn no_event_holds() -> S3Error {
    S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", "Event holds are not supported.")
}

//! Parses and validates a `LifecycleConfiguration` document.

use std::collections::HashSet;

use http::StatusCode;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::rules::{Expiration, Filter, Form, Lifecycle, NoncurrentExpiration, Rule};
use super::transition::{NoncurrentTransition, Transition, TransitionTime};
use super::{TRANSITION_MINIMUM, TRANSITION_MINIMUMS};
use crate::s3::call::MAX_KEY;
use crate::s3::error::S3Error;
use crate::s3::xml;
use crate::store::MAX_RETAINED;

const MAX_RULES: usize = 1000;
const MAX_ID: usize = 255;
const MAX_TAG_KEY: usize = 128;
const MAX_TAG_VALUE: usize = 256;
const DAY_NANOS: i128 = 24 * 3600 * 1_000_000_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigurationXml {
    #[serde(rename = "Rule")]
    rules: Vec<RuleXml>,
    /// S3 has it in a header. The AWS CLI's output and the file of `kodiak apply` have it beside the rules.
    #[serde(rename = "TransitionDefaultMinimumObjectSize")]
    transition_minimum: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RuleXml {
    #[serde(rename = "ID")]
    id: Option<String>,
    status: String,
    prefix: Option<String>,
    filter: Option<FilterXml>,
    expiration: Option<ExpirationXml>,
    noncurrent_version_expiration: Option<NoncurrentXml>,
    abort_incomplete_multipart_upload: Option<AbortXml>,
    #[serde(default)]
    transition: Vec<TransitionXml>,
    #[serde(default)]
    noncurrent_version_transition: Vec<NoncurrentTransitionXml>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct FilterXml {
    prefix: Option<String>,
    tag: Option<TagXml>,
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
    and: Option<AndXml>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct AndXml {
    prefix: Option<String>,
    #[serde(default)]
    tag: Vec<TagXml>,
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct TagXml {
    key: String,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct ExpirationXml {
    days: Option<i32>,
    date: Option<String>,
    expired_object_delete_marker: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct NoncurrentXml {
    noncurrent_days: Option<i32>,
    newer_noncurrent_versions: Option<i32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct AbortXml {
    days_after_initiation: i32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct TransitionXml {
    days: Option<i32>,
    date: Option<String>,
    storage_class: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct NoncurrentTransitionXml {
    noncurrent_days: i32,
    newer_noncurrent_versions: Option<i32>,
    storage_class: String,
}

/// A rule without an ID gets a random one.
pub(in crate::s3) fn parse(text: &[u8]) -> Result<Lifecycle, S3Error> {
    // Some SDKs name the root element after the API's data type.
    let document: ConfigurationXml = xml::parse_root(text, "LifecycleConfiguration")
        .or_else(|error| xml::parse_root(text, "BucketLifecycleConfiguration").map_err(|_| error))?;
    if document.rules.len() > MAX_RULES {
        return Err(S3Error::invalid_request(format!(
            "A bucket can have at most {MAX_RULES} lifecycle rules."
        )));
    }
    let rules = document.rules.into_iter().map(rule).collect::<Result<Vec<_>, _>>()?;
    let mut ids = HashSet::new();
    if let Some(repeated) = rules.iter().find(|rule| !ids.insert(&rule.id)) {
        return Err(invalid("ID", &repeated.id, "Each rule must have its own ID."));
    }
    Ok(Lifecycle {
        rules,
        transition_minimum: document.transition_minimum.as_deref().map(minimum).transpose()?,
    })
}

/// Checks a value of `x-amz-transition-default-minimum-object-size`.
pub(super) fn minimum(value: &str) -> Result<String, S3Error> {
    if TRANSITION_MINIMUMS.contains(&value) {
        return Ok(value.to_owned());
    }
    let values = TRANSITION_MINIMUMS.join(" or ");
    Err(S3Error::invalid_request(format!("{TRANSITION_MINIMUM} must be {values}.")))
}

fn rule(rule: RuleXml) -> Result<Rule, S3Error> {
    let enabled = match rule.status.trim() {
        "Enabled" => true,
        "Disabled" => false,
        _ => return Err(malformed("The Status of a rule must be Enabled or Disabled.")),
    };
    let id = rule.id.filter(|id| !id.is_empty()).unwrap_or_else(|| hex::encode(rand::random::<[u8; 16]>()));
    if id.chars().count() > MAX_ID {
        return Err(invalid("ID", &id, &format!("A rule ID can have at most {MAX_ID} characters.")));
    }
    let filter = match (rule.prefix, rule.filter) {
        (Some(prefix), None) => Filter { form: Form::Legacy, prefix: Some(prefix), ..Filter::default() },
        (None, Some(given)) => filter(given)?,
        _ => {
            return Err(malformed(
                "A rule needs either a Filter or a Prefix. An empty Filter selects all objects.",
            ));
        }
    };
    let abort = rule.abort_incomplete_multipart_upload;
    let parsed = Rule {
        id,
        enabled,
        filter,
        expiration: rule.expiration.map(expiration).transpose()?,
        noncurrent: rule.noncurrent_version_expiration.as_ref().map(noncurrent).transpose()?,
        abort_days: abort
            .map(|abort| days("DaysAfterInitiation", abort.days_after_initiation))
            .transpose()?,
        transitions: rule.transition.iter().map(transition).collect::<Result<_, _>>()?,
        noncurrent_transitions: rule
            .noncurrent_version_transition
            .iter()
            .map(noncurrent_transition)
            .collect::<Result<_, _>>()?,
    };
    match conflict(&parsed) {
        Some(message) => Err(S3Error::invalid_request(message)),
        None => Ok(parsed),
    }
}

/// Why the parts of a rule do not fit together, if they do not.
fn conflict(rule: &Rule) -> Option<&'static str> {
    let filter = &rule.filter;
    let selects_objects =
        !filter.tags.is_empty() || filter.larger_than.is_some() || filter.smaller_than.is_some();
    let mut keys = HashSet::new();
    let retains = rule.noncurrent.is_some_and(|action| action.retained.is_some())
        || rule.noncurrent_transitions.iter().any(|action| action.retained.is_some());
    if rule.expiration.is_none()
        && rule.noncurrent.is_none()
        && rule.abort_days.is_none()
        && !rule.has_transitions()
    {
        Some("A rule needs at least one action.")
    } else if selects_objects && rule.abort_days.is_some() {
        Some("AbortIncompleteMultipartUpload cannot be combined with a tag or size filter.")
    } else if selects_objects && rule.expiration == Some(Expiration::Markers(true)) {
        Some("ExpiredObjectDeleteMarker cannot be combined with a tag or size filter.")
    } else if filter.form == Form::Legacy && retains {
        Some("NewerNoncurrentVersions requires a Filter. Move the Prefix into one.")
    } else if filter.prefix().len() > MAX_KEY || filter.prefix().contains('\0') {
        Some("A prefix can have at most 1024 bytes, and no NUL.")
    } else if filter.smaller_than.is_some_and(|upper| upper <= filter.larger_than.unwrap_or(0)) {
        Some("ObjectSizeLessThan must be greater than 0 and than ObjectSizeGreaterThan.")
    } else if !filter.tags.iter().all(|(key, value)| is_tag(key, value)) {
        Some("A tag key must have 1 to 128 characters, and a tag value at most 256.")
    } else if !filter.tags.iter().all(|(key, _)| keys.insert(key)) {
        Some("A filter cannot name the same tag key twice.")
    } else {
        None
    }
}

fn is_tag(key: &str, value: &str) -> bool {
    (1..=MAX_TAG_KEY).contains(&key.chars().count()) && value.chars().count() <= MAX_TAG_VALUE
}

fn filter(filter: FilterXml) -> Result<Filter, S3Error> {
    let FilterXml { prefix, tag, object_size_greater_than, object_size_less_than, and } = filter;
    let sizes = [object_size_greater_than.is_some(), object_size_less_than.is_some()];
    if [prefix.is_some(), tag.is_some(), and.is_some()]
        .into_iter()
        .chain(sizes)
        .filter(|given| *given)
        .count()
        > 1
    {
        return Err(malformed("A Filter holds one condition. Combine several with And."));
    }
    let form = if and.is_some() { Form::And } else { Form::Single };
    let single =
        AndXml { prefix, tag: tag.into_iter().collect(), object_size_greater_than, object_size_less_than };
    let conditions = and.unwrap_or(single);
    let size = |size: i64| {
        u64::try_from(size).map_err(|_| S3Error::invalid_request("An object size cannot be negative."))
    };
    let parsed = Filter {
        form,
        prefix: conditions.prefix,
        tags: conditions.tag.into_iter().map(|tag| (tag.key, tag.value)).collect(),
        larger_than: conditions.object_size_greater_than.map(size).transpose()?,
        smaller_than: conditions.object_size_less_than.map(size).transpose()?,
    };
    if form == Form::And && !parsed.has_conditions() {
        return Err(malformed(
            "An And needs at least one condition. To select all objects, use an empty Filter.",
        ));
    }
    Ok(parsed)
}

fn expiration(expiration: ExpirationXml) -> Result<Expiration, S3Error> {
    match (expiration.days, expiration.date, expiration.expired_object_delete_marker) {
        (Some(count), None, None | Some(false)) => days("Days", count).map(Expiration::Days),
        (None, Some(text), None | Some(false)) => date(&text).map(Expiration::Date),
        (None, None, Some(markers)) => Ok(Expiration::Markers(markers)),
        _ => Err(malformed("An Expiration holds one of Days, Date and ExpiredObjectDeleteMarker.")),
    }
}

fn noncurrent(action: &NoncurrentXml) -> Result<NoncurrentExpiration, S3Error> {
    if action.noncurrent_days.is_none() && action.newer_noncurrent_versions.is_none() {
        return Err(malformed(
            "A NoncurrentVersionExpiration needs NoncurrentDays or NewerNoncurrentVersions.",
        ));
    }
    Ok(NoncurrentExpiration {
        days: action.noncurrent_days.map(|count| days("NoncurrentDays", count)).transpose()?,
        retained: action.newer_noncurrent_versions.map(retained).transpose()?,
    })
}

fn retained(count: i32) -> Result<usize, S3Error> {
    usize::try_from(count).ok().filter(|count| (1..=MAX_RETAINED).contains(count)).ok_or_else(|| {
        let message = format!("NewerNoncurrentVersions must be 1 to {MAX_RETAINED}.");
        invalid("NewerNoncurrentVersions", &count.to_string(), &message)
    })
}

fn transition(action: &TransitionXml) -> Result<Transition, S3Error> {
    let time = match (action.days, &action.date) {
        (Some(count), None) => TransitionTime::Days(days_or_zero("Days", count)?),
        (None, Some(text)) => TransitionTime::Date(date(text)?),
        _ => return Err(malformed("A Transition holds either Days or Date.")),
    };
    Ok(Transition { class: action.storage_class.trim().to_owned(), time })
}

fn noncurrent_transition(action: &NoncurrentTransitionXml) -> Result<NoncurrentTransition, S3Error> {
    Ok(NoncurrentTransition {
        class: action.storage_class.trim().to_owned(),
        days: days_or_zero("NoncurrentDays", action.noncurrent_days)?,
        retained: action.newer_noncurrent_versions.map(retained).transpose()?,
    })
}

/// A transition after 0 days happens at the next midnight.
fn days_or_zero(name: &str, count: i32) -> Result<u32, S3Error> {
    u32::try_from(count)
        .map_err(|_| invalid(name, &count.to_string(), &format!("{name} cannot be negative.")))
}

fn days(name: &str, count: i32) -> Result<u32, S3Error> {
    let positive = u32::try_from(count).ok().filter(|count| *count > 0);
    positive.ok_or_else(|| invalid(name, &count.to_string(), &format!("{name} must be a positive integer.")))
}

/// Seconds since 1970 of a midnight. A date without a time is accepted too.
fn date(text: &str) -> Result<u64, S3Error> {
    let text = text.trim();
    let parsed = OffsetDateTime::parse(text, &Rfc3339)
        .or_else(|_| OffsetDateTime::parse(&format!("{text}T00:00:00Z"), &Rfc3339))
        .map_err(|_| malformed("A Date must be in ISO 8601 format."))?;
    let seconds = u64::try_from(parsed.unix_timestamp()).ok();
    let midnight = seconds.filter(|_| parsed.unix_timestamp_nanos() % DAY_NANOS == 0);
    midnight.ok_or_else(|| invalid("Date", text, "A Date must be at midnight UTC, and not before 1970."))
}

fn malformed(message: &'static str) -> S3Error {
    S3Error::new(StatusCode::BAD_REQUEST, "MalformedXML", message)
}

fn invalid(name: &str, value: &str, message: &str) -> S3Error {
    S3Error::invalid_argument(message.to_owned()).with("ArgumentName", name).with("ArgumentValue", value)
}

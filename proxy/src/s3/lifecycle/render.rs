//! Writes lifecycle rules as XML.

use time::OffsetDateTime;

use super::rules::{Expiration, Filter, Form, Rule};
use super::transition::TransitionTime;
use crate::s3::xml::Xml;

pub(super) fn rule(xml: &mut Xml, rule: &Rule) {
    xml.open("Rule");
    xml.element("ID", &rule.id);
    let wrappers: &[&str] = match rule.filter.form {
        Form::Legacy => &[],
        Form::And if rule.filter.has_conditions() => &["Filter", "And"],
        // A stored rule may have an empty `And`, which a client could not send back.
        Form::Single | Form::And => &["Filter"],
    };
    wrappers.iter().for_each(|name| xml.open(name));
    conditions(xml, &rule.filter);
    wrappers.iter().rev().for_each(|name| xml.close(name));
    xml.element("Status", if rule.enabled { "Enabled" } else { "Disabled" });
    if let Some(expiration) = rule.expiration {
        xml.open("Expiration");
        match expiration {
            Expiration::Days(days) => xml.value("Days", days),
            Expiration::Date(seconds) => xml.element("Date", &midnight(seconds)),
            Expiration::Markers(markers) => xml.value("ExpiredObjectDeleteMarker", markers),
        }
        xml.close("Expiration");
    }
    if let Some(noncurrent) = rule.noncurrent {
        xml.open("NoncurrentVersionExpiration");
        optional(xml, "NoncurrentDays", noncurrent.days);
        optional(xml, "NewerNoncurrentVersions", noncurrent.retained);
        xml.close("NoncurrentVersionExpiration");
    }
    transitions(xml, rule);
    if let Some(days) = rule.abort_days {
        xml.open("AbortIncompleteMultipartUpload");
        xml.value("DaysAfterInitiation", days);
        xml.close("AbortIncompleteMultipartUpload");
    }
    xml.close("Rule");
}

fn transitions(xml: &mut Xml, rule: &Rule) {
    for transition in &rule.transitions {
        xml.open("Transition");
        match transition.time {
            TransitionTime::Days(days) => xml.value("Days", days),
            TransitionTime::Date(seconds) => xml.element("Date", &midnight(seconds)),
        }
        xml.element("StorageClass", &transition.class);
        xml.close("Transition");
    }
    for transition in &rule.noncurrent_transitions {
        xml.open("NoncurrentVersionTransition");
        xml.value("NoncurrentDays", transition.days);
        optional(xml, "NewerNoncurrentVersions", transition.retained);
        xml.element("StorageClass", &transition.class);
        xml.close("NoncurrentVersionTransition");
    }
}

fn conditions(xml: &mut Xml, filter: &Filter) {
    if let Some(prefix) = &filter.prefix {
        xml.element("Prefix", prefix);
    }
    for (key, value) in &filter.tags {
        xml.open("Tag");
        xml.element("Key", key);
        xml.element("Value", value);
        xml.close("Tag");
    }
    optional(xml, "ObjectSizeGreaterThan", filter.larger_than);
    optional(xml, "ObjectSizeLessThan", filter.smaller_than);
}

fn optional(xml: &mut Xml, name: &str, number: Option<impl std::fmt::Display>) {
    if let Some(number) = number {
        xml.value(name, number);
    }
}

fn midnight(seconds: u64) -> String {
    let at =
        i64::try_from(seconds).ok().and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    at.map(|at| format!("{}T00:00:00.000Z", at.date())).unwrap_or_default()
}

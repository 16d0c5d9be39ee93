//! Reads, validates and writes the `NotificationConfiguration` document.

use http::StatusCode;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::s3::error::{Answer, S3Error};
use crate::s3::xml::{self, Xml};
use crate::store::{DestinationKind, EventRule};

const ROOT: &str = "NotificationConfiguration";
const MAX_DOCUMENT: usize = 256 << 10;
const MAX_RULES: usize = 100;
const MAX_ID: usize = 255;
const MAX_FILTER: usize = 1024;

/// Event families and their members, as in S3's API model. Kodiak has no restore, replication metrics or annotations,
/// so rules for those are valid and never match.
const FAMILIES: [(&str, &[&str]); 10] = [
    // An extension of MinIO.
    ("ObjectAccessed", &["*", "Get", "Head"]),
    ("ObjectCreated", &["*", "Put", "Post", "Copy", "CompleteMultipartUpload"]),
    ("ObjectRemoved", &["*", "Delete", "DeleteMarkerCreated"]),
    ("LifecycleExpiration", &["*", "Delete", "DeleteMarkerCreated"]),
    ("ObjectTagging", &["*", "Put", "Delete"]),
    ("ObjectAcl", &["Put"]),
    ("ObjectRetention", &["Put"]),
    ("ObjectRestore", &["*", "Post", "Completed", "Delete"]),
    ("ObjectAnnotation", &["*", "Put", "Delete"]),
    (
        "Replication",
        &[
            "*",
            "OperationFailedReplication",
            "OperationNotTracked",
            "OperationMissedThreshold",
            "OperationReplicatedAfterThreshold",
        ],
    ),
];
/// Event types without a family. These never occur either.
const SINGLE: [&str; 3] = ["ReducedRedundancyLostObject", "LifecycleTransition", "IntelligentTiering"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    #[serde(rename = "TopicConfiguration", default)]
    topics: Vec<Configuration>,
    #[serde(rename = "QueueConfiguration", default)]
    queues: Vec<Configuration>,
    #[serde(rename = "CloudFunctionConfiguration", default)]
    functions: Vec<Configuration>,
    #[serde(rename = "EventBridgeConfiguration")]
    event_bridge: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Configuration {
    id: Option<String>,
    topic: Option<String>,
    queue: Option<String>,
    cloud_function: Option<String>,
    #[serde(default)]
    event: Vec<String>,
    filter: Option<Filter>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Filter {
    #[serde(rename = "S3Key")]
    key: Option<KeyFilter>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFilter {
    #[serde(rename = "FilterRule", default)]
    rules: Vec<FilterRule>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct FilterRule {
    name: String,
    #[serde(default)]
    value: String,
}

/// The element that holds the ARN, and the service in that ARN.
fn names(kind: DestinationKind) -> (&'static str, &'static str) {
    match kind {
        DestinationKind::Topic => ("Topic", "sns"),
        DestinationKind::Queue => ("Queue", "sqs"),
        DestinationKind::Function => ("CloudFunction", "lambda"),
    }
}

fn invalid(message: impl Into<String>, name: &str, value: &str) -> S3Error {
    let value: String = value.chars().take(MAX_FILTER).collect();
    S3Error::invalid_argument(message.into()).with("ArgumentName", name).with("ArgumentValue", value)
}

fn unsupported(what: &str) -> S3Error {
    S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", format!("{what} are not supported."))
}

/// Checks everything except whether the webhooks exist.
pub(in crate::s3) fn parse(text: &[u8], region: &str) -> Result<Vec<EventRule>, S3Error> {
    if text.len() > MAX_DOCUMENT {
        let message = "A notification configuration cannot be longer than 256 KiB.";
        return Err(S3Error::new(StatusCode::BAD_REQUEST, "MaxMessageLengthExceeded", message));
    }
    let document: Document = xml::parse_root(text, ROOT)?;
    if document.event_bridge.is_some() {
        return Err(unsupported("EventBridge destinations"));
    }
    let mut rules: Vec<EventRule> = Vec::new();
    for (kind, configurations) in [
        (DestinationKind::Topic, document.topics),
        (DestinationKind::Queue, document.queues),
        (DestinationKind::Function, document.functions),
    ] {
        for configuration in configurations {
            let rule = configuration.into_rule(kind, region)?;
            check_beside(&rule, &rules)?;
            rules.push(rule);
        }
    }
    Ok(rules)
}

fn check_beside(rule: &EventRule, others: &[EventRule]) -> Result<(), S3Error> {
    if others.len() == MAX_RULES {
        return Err(S3Error::invalid_argument(format!(
            "A bucket can have at most {MAX_RULES} notification rules."
        )));
    }
    if others.iter().any(|other| other.id == rule.id) {
        return Err(invalid("Two notification rules have the same ID.", "Id", &rule.id));
    }
    match others.iter().find(|other| other.overlaps(rule)) {
        None => Ok(()),
        Some(other) => Err(S3Error::invalid_argument(format!(
            "Configuration is ambiguously defined. The rules {} and {} share an event type and their filters overlap.",
            other.id, rule.id
        ))),
    }
}

impl Configuration {
    fn into_rule(self, kind: DestinationKind, region: &str) -> Result<EventRule, S3Error> {
        let arn = match (kind, self.topic, self.queue, self.cloud_function) {
            (DestinationKind::Topic, Some(arn), None, None)
            | (DestinationKind::Queue, None, Some(arn), None)
            | (DestinationKind::Function, None, None, Some(arn)) => arn.trim().to_owned(),
            _ => return Err(S3Error::malformed_xml()),
        };
        if self.event.is_empty() {
            return Err(S3Error::malformed_xml());
        }
        let mut events: Vec<String> = Vec::new();
        for event in self.event.iter().map(|event| event.trim()) {
            check_event(event)?;
            if !events.iter().any(|other| other == event) {
                events.push(event.to_owned());
            }
        }
        let id =
            self.id.filter(|id| !id.is_empty()).unwrap_or_else(|| hex::encode(rand::random::<[u8; 16]>()));
        if id.chars().count() > MAX_ID {
            return Err(invalid(format!("An ID cannot be longer than {MAX_ID} characters."), "Id", &id));
        }
        let webhook = webhook_of(&arn, kind, region)?.to_owned();
        let mut rule = EventRule { id, kind, arn, webhook, events, prefix: None, suffix: None };
        for filter in self.filter.and_then(|filter| filter.key).into_iter().flat_map(|key| key.rules) {
            filter.apply(&mut rule)?;
        }
        Ok(rule)
    }
}

impl FilterRule {
    fn apply(self, rule: &mut EventRule) -> Result<(), S3Error> {
        let wrong = |message: &str| invalid(message, "FilterRule.Name", &self.name);
        let slot = match self.name.trim().to_ascii_lowercase().as_str() {
            "prefix" => &mut rule.prefix,
            "suffix" => &mut rule.suffix,
            _ => return Err(wrong("The name of a filter rule must be prefix or suffix.")),
        };
        if slot.is_some() {
            return Err(wrong("A filter can have only one prefix and one suffix."));
        }
        if self.value.chars().count() > MAX_FILTER {
            let message = format!("A filter value cannot be longer than {MAX_FILTER} characters.");
            return Err(invalid(message, "FilterRule.Value", &self.value));
        }
        *slot = Some(self.value);
        Ok(())
    }
}

fn check_event(event: &str) -> Result<(), S3Error> {
    let is_known = match event.strip_prefix("s3:").map(|name| (name, name.split_once(':'))) {
        Some((_, Some(("MultipartUpload", _)))) => return Err(unsupported("s3:MultipartUpload events")),
        Some((_, Some((family, member)))) => {
            FAMILIES.iter().any(|(name, members)| *name == family && members.contains(&member))
        }
        Some((name, None)) => SINGLE.contains(&name),
        None => false,
    };
    if is_known {
        Ok(())
    } else {
        Err(invalid("The event is not supported for notifications.", "Event", event))
    }
}

/// The name of the webhook in an ARN. The account field is not used.
fn webhook_of<'a>(arn: &'a str, kind: DestinationKind, region: &str) -> Result<&'a str, S3Error> {
    let (element, service) = names(kind);
    let is_function = kind == DestinationKind::Function;
    let fields: Vec<&str> = arn.split(':').collect();
    let found = match fields[..] {
        ["arn", "minio", "sqs", region, name, "webhook"] if kind == DestinationKind::Queue => {
            Some((region, name))
        }
        ["arn", "aws", "lambda", region, _, "function", name] if is_function => Some((region, name)),
        ["arn", "aws", given, region, _, name] if given == service && !is_function => Some((region, name)),
        _ => None,
    };
    match found.filter(|(_, name)| !name.is_empty()) {
        Some((given, name)) if given.is_empty() || given == region => Ok(name),
        Some(_) => {
            Err(invalid(format!("The destination must be in the bucket's region, {region}."), element, arn))
        }
        None => {
            let resource = if is_function { "function:WEBHOOK" } else { "WEBHOOK" };
            let message = format!("The ARN is not well formed. Use arn:aws:{service}:{region}::{resource}.");
            Err(invalid(message, element, arn))
        }
    }
}

pub(super) fn render(rules: &[EventRule]) -> Answer {
    let mut xml = Xml::root(ROOT);
    for rule in rules {
        let (element, _) = names(rule.kind);
        let configuration = format!("{element}Configuration");
        xml.open(&configuration);
        xml.element("Id", &rule.id);
        xml.element(element, &rule.arn);
        for event in &rule.events {
            xml.element("Event", event);
        }
        if rule.prefix.is_some() || rule.suffix.is_some() {
            xml.open("Filter");
            xml.open("S3Key");
            for (name, value) in [("Prefix", &rule.prefix), ("Suffix", &rule.suffix)] {
                let Some(value) = value else { continue };
                xml.open("FilterRule");
                xml.element("Name", name);
                xml.element("Value", value);
                xml.close("FilterRule");
            }
            xml.close("S3Key");
            xml.close("Filter");
        }
        xml.close(&configuration);
    }
    xml.answer(ROOT)
}

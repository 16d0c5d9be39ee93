//! A bucket's notification rules, as they are stored.

use serde::{Deserialize, Serialize};

use super::message::encode_key;
use crate::store::BucketSetting;

/// The element of the configuration that a rule came from. Delivery is the same for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DestinationKind {
    Topic,
    Queue,
    Function,
}

/// Sends some events of some keys to one webhook.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventRule {
    pub id: String,
    pub kind: DestinationKind,
    pub arn: String,
    pub webhook: String,
    /// Event types, such as `s3:ObjectCreated:*`.
    pub events: Vec<String>,
    pub prefix: Option<String>,
    pub suffix: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct EventRules(pub Vec<EventRule>);

impl BucketSetting for EventRules {
    const HEADER: &'static str = "x-container-sysmeta-s3-notification";

    fn decode(stored: &str) -> Result<EventRules, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}

impl EventRule {
    /// Whether the rule selects this event type, with or without `s3:`.
    pub(super) fn wants(&self, event: &str) -> bool {
        let event = event.trim_start_matches("s3:");
        self.events.iter().map(|wanted| wanted.trim_start_matches("s3:")).any(|wanted| {
            wanted == event || wanted.strip_suffix('*').is_some_and(|family| event.starts_with(family))
        })
    }

    /// AWS applies filters to the URL-encoded key, and MinIO and Ceph to the plain one. Either matches here.
    pub fn covers(&self, key: &str) -> bool {
        let matches = |key: &str| key.starts_with(self.prefix()) && key.ends_with(self.suffix());
        matches(key) || matches(&encode_key(key))
    }

    /// Whether one event could match both rules.
    pub fn overlaps(&self, other: &EventRule) -> bool {
        let either = |test: fn(&EventRule, &EventRule) -> bool| test(self, other) || test(other, self);
        either(|a, b| a.prefix().starts_with(b.prefix()))
            && either(|a, b| a.suffix().ends_with(b.suffix()))
            && either(|a, b| a.events.iter().any(|event| b.wants(event)))
    }

    fn prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or("")
    }

    fn suffix(&self) -> &str {
        self.suffix.as_deref().unwrap_or("")
    }
}

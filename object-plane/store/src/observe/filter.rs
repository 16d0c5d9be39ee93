//! Selects the requests of a trace.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::record::Draft;

/// A request must meet every condition.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Filter {
    account: Option<String>,
    bucket: Option<String>,
    /// The start of the object's key.
    key: Option<String>,
    /// The caller's name or limited key.
    user: Option<String>,
    /// Any of these, unless it is empty.
    status: Vec<StatusRange>,
    slower_than_us: u64,
}

impl Filter {
    pub(super) fn matches(&self, draft: &Draft) -> bool {
        let names = &draft.names;
        let is = |wanted: &Option<String>, name: &str| wanted.as_deref().is_none_or(|wanted| wanted == name);
        is(&self.account, &names.account)
            && is(&self.bucket, &names.bucket)
            && [&names.user, &names.limited_key, &names.access_key].iter().any(|name| is(&self.user, name))
            && self.key.as_deref().is_none_or(|prefix| names.key.starts_with(prefix))
            && (self.status.is_empty()
                || self.status.iter().any(|it| (it.low..=it.high).contains(&draft.status)))
            && draft.took.as_micros() >= u128::from(self.slower_than_us)
    }
}

/// An HTTP status such as `403`, or a class such as `5xx`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StatusRange {
    low: u16,
    high: u16,
}

impl FromStr for StatusRange {
    type Err = String;

    fn from_str(text: &str) -> Result<StatusRange, String> {
        match (text.parse::<u16>(), text.strip_suffix("xx").map(str::parse::<u16>)) {
            (Ok(status @ 200..600), _) => Ok(StatusRange { low: status, high: status }),
            (_, Some(Ok(class @ 2..6))) => Ok(StatusRange { low: class * 100, high: class * 100 + 99 }),
            _ => Err(format!("{text:?} is neither a status such as 403 nor a class such as 5xx")),
        }
    }
}

impl TryFrom<String> for StatusRange {
    type Error = String;

    fn try_from(text: String) -> Result<StatusRange, String> {
        text.parse()
    }
}

impl From<StatusRange> for String {
    fn from(StatusRange { low, high }: StatusRange) -> String {
        if low == high { low.to_string() } else { format!("{}xx", low / 100) }
    }
}

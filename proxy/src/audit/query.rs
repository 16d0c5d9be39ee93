//! The search terms of the audit trail. An entry must match all of them.

use std::ops::Range;

use kodiak_listener::audit::Entry;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::archive::{self, Id};

const MAX_BYTES: usize = 2048;
const MAX_TERMS: usize = 20;
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;
const RESULTS: [&str; 4] = ["success", "denied", "failure", "unknown"];

pub(crate) struct Query {
    pub(super) range: Range<Id>,
    pub(super) limit: usize,
    /// Lowercase text that any value must contain.
    words: Vec<String>,
    /// The name of a field and its whole value.
    fields: Vec<(String, String)>,
}

/// A name that appears twice matches either value.
fn fields(entry: &Entry) -> [(&'static str, &str); 14] {
    let iam_user = entry.user.rsplit_once('/').filter(|_| entry.user.starts_with("arn:aws:iam:"));
    [
        ("service", &entry.service),
        ("action", &entry.action),
        ("resource", &entry.resource),
        ("user", &entry.user),
        ("user", &entry.user_name),
        ("user", iam_user.map_or("", |(_, name)| name)),
        ("account", &entry.account),
        ("account", &entry.owner),
        ("project", &entry.project),
        ("project", entry.account.strip_prefix("AUTH_").unwrap_or("")),
        ("address", &entry.address),
        ("result", &entry.result),
        ("request_id", &entry.request_id),
        ("node", &entry.node),
    ]
}

fn parse_time(text: &str) -> Result<Id, String> {
    let parse = |text: &str| OffsetDateTime::parse(text, &Rfc3339);
    let time = parse(text).or_else(|_| parse(&format!("{text}T00:00:00Z")));
    let time =
        time.map_err(|_| format!("{text:?} is not a time such as 2030-01-31 or 2030-01-31T12:00:00Z."))?;
    Ok(Id::new(u64::try_from(time.unix_timestamp_nanos() / 1000).unwrap_or(0), 0))
}

impl Query {
    pub(crate) fn parse(text: &str) -> Result<Query, String> {
        if text.len() > MAX_BYTES || text.split_whitespace().count() > MAX_TERMS {
            return Err(format!("A search can have at most {MAX_TERMS} terms and {MAX_BYTES} bytes."));
        }
        let range = Id::new(0, 0)..Id::new(u64::MAX, 0);
        let mut query = Query { range, limit: DEFAULT_LIMIT, words: Vec::new(), fields: Vec::new() };
        let mut names = Vec::from(fields(&Entry::default()).map(|(name, _)| name));
        names.dedup();
        for term in text.split_whitespace() {
            let Range { start, end } = query.range;
            match term.split_once('=') {
                None => query.words.push(term.to_lowercase()),
                Some(("since", time)) => query.range.start = start.max(parse_time(time)?),
                Some(("until", time)) => query.range.end = end.min(parse_time(time)?),
                Some(("marker", id)) => {
                    query.range.end =
                        end.min(Id::parse(id).ok_or_else(|| format!("{id:?} is not a marker."))?);
                }
                Some(("limit", number)) => {
                    let limit = number.parse().ok().filter(|limit| (1..=MAX_LIMIT).contains(limit));
                    query.limit = limit
                        .ok_or_else(|| format!("The limit must be 1 to {MAX_LIMIT}, not {number:?}."))?;
                }
                Some(("result", value)) if !RESULTS.iter().any(|it| it.eq_ignore_ascii_case(value)) => {
                    return Err(format!("The result must be one of {}, not {value:?}.", RESULTS.join(", ")));
                }
                Some((name, value)) if names.contains(&name) && !value.is_empty() => {
                    query.fields.push((name.into(), value.into()))
                }
                Some(_) => {
                    return Err(format!(
                        "Cannot search for {term:?}. Give a value for since, until, {}.",
                        names.join(", ")
                    ));
                }
            }
        }
        Ok(query)
    }

    pub(super) fn matches(&self, entry: &Entry) -> bool {
        let fields = fields(entry);
        let values =
            || fields.iter().map(|(_, value)| *value).chain(entry.details.values().map(String::as_str));
        let has = |(name, value): &(String, String)| {
            fields.iter().any(|it| it.0 == name && it.1.eq_ignore_ascii_case(value))
        };
        self.fields.iter().all(has)
            && self.words.iter().all(|word| values().any(|value| value.to_lowercase().contains(word)))
    }
}

/// Reads the first line as search terms, and the rest as a batch.
pub(crate) fn fuzz(text: &str) {
    let (terms, lines) = text.split_once('\n').unwrap_or((text, ""));
    if let Ok(query) = Query::parse(terms) {
        std::hint::black_box(
            archive::decode(lines.as_bytes()).filter(|(_, entry)| query.matches(entry)).count(),
        );
    }
}

//! A parsed file. Every value knows its line, so that any later check can name it.

use std::borrow::Cow;
use std::fmt::Display;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{INVALID, Result, yaml};
use crate::s3::error::S3Error;

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::s3) struct Node {
    /// For an entry of a map, the line of its name.
    pub(super) line: usize,
    pub(super) content: Content,
}

/// Scalars stay text, so that `007` and `no` are not taken for a number and a boolean.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Content {
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

pub(super) fn mistake(line: usize, message: impl Display) -> S3Error {
    S3Error::new(StatusCode::BAD_REQUEST, INVALID, format!("line {line}: {message}"))
}

/// The line and the message of a [`mistake`].
pub(super) fn line_of(error: &S3Error) -> Option<(usize, &str)> {
    let text = error.message().strip_prefix("line ").filter(|_| error.code == INVALID)?;
    let (line, message) = text.split_once(": ")?;
    Some((line.parse().ok()?, message))
}

impl Node {
    pub(in crate::s3) fn error(&self, message: impl Display) -> S3Error {
        mistake(self.line, message)
    }

    /// Gives an API's refusal this line. A failure of the store is no mistake in the file, and stays as it is.
    pub(in crate::s3) fn blame(&self, error: S3Error) -> S3Error {
        let is_refusal = error.status.is_client_error() || error.status == StatusCode::NOT_IMPLEMENTED;
        if !is_refusal || error.code == INVALID {
            error
        } else if error == S3Error::malformed_xml() {
            self.error("A required field is missing here, or a value is not valid.")
        } else {
            self.error(error.message())
        }
    }

    pub(in crate::s3) fn text(&self) -> Result<&str> {
        match &self.content {
            Content::Text(text) => Ok(text),
            _ => Err(self.error("Expected a single value, not a list or a map.")),
        }
    }

    pub(in crate::s3) fn flag(&self) -> Result<bool> {
        let text = self.text()?;
        text.to_lowercase()
            .parse::<bool>()
            .map_err(|_| self.error(format!("Expected true or false, not {text:?}.")))
    }

    pub(in crate::s3) fn number(&self) -> Result<u64> {
        let text = self.text()?;
        // Helm writes large numbers with an exponent.
        let is_whole =
            |number: &f64| text.contains("e+") && number.fract() == 0.0 && (0.0..9e15).contains(number);
        let number = text
            .parse::<u64>()
            .ok()
            .or_else(|| text.parse::<f64>().ok().filter(is_whole).map(|it| it as u64));
        number.ok_or_else(|| self.error(format!("Expected a whole number, not {text:?}.")))
    }

    pub(in crate::s3) fn entries(&self) -> Result<&[(String, Node)]> {
        match &self.content {
            Content::Map(entries) => Ok(entries),
            _ => Err(self.error("Expected a map, with entries of the form `name: value`.")),
        }
    }

    pub(in crate::s3) fn get(&self, name: &str) -> Option<&Node> {
        self.entries().ok()?.iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    pub(in crate::s3) fn require(&self, name: &str) -> Result<&Node> {
        self.get(name).ok_or_else(|| self.error(format!("The field {name} is missing.")))
    }

    /// The entries of an optional field.
    pub(in crate::s3) fn map(&self, name: &str) -> Result<&[(String, Node)]> {
        Ok(self.get(name).map(Node::entries).transpose()?.unwrap_or_default())
    }

    /// The items of an optional field.
    pub(in crate::s3) fn list(&self, name: &str) -> Result<&[Node]> {
        match self.get(name) {
            None => Ok(&[]),
            Some(Node { content: Content::List(items), .. }) => Ok(items),
            Some(other) => Err(other.error(format!("The field {name} must be a list."))),
        }
    }

    pub(in crate::s3) fn allow_only(&self, fields: &[&str]) -> Result {
        match self.entries()?.iter().find(|(name, _)| !fields.contains(&name.as_str())) {
            Some((name, value)) => {
                Err(value.error(format!("Unknown field {name:?}. Use one of: {}.", fields.join(", "))))
            }
            None => Ok(()),
        }
    }

    pub(super) fn to_json(&self) -> Value {
        match &self.content {
            Content::Text(text) => text.as_str().into(),
            Content::List(items) => items.iter().map(Node::to_json).collect(),
            Content::Map(entries) => {
                Value::Object(entries.iter().map(|(name, value)| (name.clone(), value.to_json())).collect())
            }
        }
    }

    /// One of AWS's documents, which can be written as a map or as a string of JSON.
    fn document(&self) -> Result<Cow<'_, Node>> {
        let document = match &self.content {
            // A string of several lines begins below its name.
            Content::Text(text) => {
                Cow::Owned(yaml::parse(text, self.line.saturating_add(text.contains('\n').into()))?)
            }
            _ => Cow::Borrowed(self),
        };
        document.entries()?;
        Ok(document)
    }

    /// Runs one of the API's parsers on a document, and narrows its refusal to a rule and a value where it can.
    pub(super) fn parse_document<T>(&self, parse: impl Fn(&Node) -> Result<T>) -> Result<T> {
        let document = self.document()?;
        parse(&document).map_err(|error| {
            let rule = document.failing_rule(&|part| parse(part).is_err()).unwrap_or(&document);
            let words = error.message().split([' ', '"', ',']).map(|word| word.trim_end_matches('.'));
            let mut words: Vec<&str> = words.chain(error.details().map(|(_, value)| value)).collect();
            words.retain(|word| word.len() > 2);
            words.sort_by_key(|word| std::cmp::Reverse(word.len()));
            // A mistake beside the list, such as a policy's version, makes every rule fail.
            let beside = |word: &str| document.get(word).filter(|field| field.text().is_ok());
            let named = words.into_iter().find_map(|word| rule.find(word).or_else(|| beside(word)));
            named.unwrap_or(rule).blame(error)
        })
    }

    /// Like [`Node::parse_document`], for a parser that takes a policy's JSON.
    pub(in crate::s3) fn parse_policy<T>(&self, parse: impl Fn(String) -> Result<T>) -> Result<T> {
        self.parse_document(|document| parse(document.to_json().to_string()))
    }

    /// Whether a stored policy differs from this one only in its layout.
    pub(in crate::s3) fn is_policy(&self, stored: &str) -> bool {
        let Ok(stored) = serde_json::from_str(stored) else { return false };
        self.document().is_ok_and(|own| own.to_json() == with_text_scalars(stored))
    }

    /// The first item of a list in this document that also fails without the other items.
    fn failing_rule(&self, fails: &dyn Fn(&Node) -> bool) -> Option<&Node> {
        let entries = self.entries().ok()?;
        let is_list = |node: &Node| matches!(node.content, Content::List(_));
        for (name, _) in entries {
            for item in self.list(name).unwrap_or_default() {
                let mut alone: Vec<_> =
                    entries.iter().filter(|(_, value)| !is_list(value)).cloned().collect();
                alone.push((
                    name.clone(),
                    Node { line: item.line, content: Content::List(vec![item.clone()]) },
                ));
                if fails(&Node { line: self.line, content: Content::Map(alone) }) {
                    return Some(item);
                }
            }
        }
        None
    }

    fn find(&self, word: &str) -> Option<&Node> {
        match &self.content {
            Content::Text(text) => (text == word).then_some(self),
            Content::List(items) => items.iter().find_map(|item| item.find(word)),
            Content::Map(entries) => {
                self.get(word).or_else(|| entries.iter().find_map(|(_, value)| value.find(word)))
            }
        }
    }
}

fn with_text_scalars(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_text_scalars).collect(),
        Value::Object(map) => {
            Value::Object(map.into_iter().map(|(name, value)| (name, with_text_scalars(value))).collect())
        }
        Value::String(_) => value,
        other => other.to_string().into(),
    }
}

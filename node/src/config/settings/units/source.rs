//! Locates keys in the configuration file, and builds errors that do not reveal secrets.
//!
//! The errors of the `toml` crate quote the whole line, and serde's quote the value. Either may be a password.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Error, anyhow};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::{self, Kind};
use crate::config::layers::entries::{Key, child, naming_fields};

/// Says where a key was set, for an error to name in place of a line of the text.
pub type Locate<'a> = Option<&'a dyn Fn(&[String]) -> String>;

/// A key in the file, or an item of its array.
pub struct Entry {
    path: String,
    /// Unlike `path`, it tells the items of a named list apart.
    key: Key,
    name: Range<usize>,
    /// The bytes of the value, or of a table's header.
    pub value: Range<usize>,
    /// Set if the key is a size, a duration or an address.
    pub kind: Option<Kind>,
    /// The value, if it is a string.
    pub string: Option<String>,
}

/// The text of a file and the positions of its keys.
pub struct Source<'a> {
    text: &'a str,
    locate: Locate<'a>,
    entries: Vec<Entry>,
}

impl<'a> Source<'a> {
    pub fn new(text: &'a str, document: &DeTable<'_>, locate: Locate<'a>) -> Source<'a> {
        let mut source = Source { text, locate, entries: Vec::new() };
        source.add_table(&[], &[], document);
        source.entries.sort_by_key(|entry| entry.value.start);
        source
    }

    /// In the order of the file.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub fn lines(&self) -> BTreeMap<Key, usize> {
        self.entries.iter().map(|entry| (entry.key.clone(), self.line(entry.name.start))).collect()
    }

    fn line(&self, offset: usize) -> usize {
        1 + self.text.get(..offset).unwrap_or(self.text).matches('\n').count()
    }

    fn add_table(&mut self, parent: &[&str], key: &[String], table: &DeTable<'_>) {
        for (name, value) in table {
            let mut path = parent.to_vec();
            path.push(name.get_ref());
            self.add(&path, &child(key, name.get_ref()), name.span(), value);
        }
    }

    fn add(&mut self, path: &[&str], key: &[String], name: Range<usize>, value: &Spanned<DeValue<'_>>) {
        self.entries.push(Entry {
            path: path.join("."),
            key: key.to_vec(),
            name: name.clone(),
            value: value.span(),
            kind: keys::kind(path),
            string: value.get_ref().as_str().map(str::to_owned),
        });
        match value.get_ref() {
            DeValue::Table(table) => self.add_table(path, key, table),
            DeValue::Array(items) => items
                .iter()
                .for_each(|item| self.add(path, &item_key(key, item.get_ref()), name.clone(), item)),
            _ => {}
        }
    }

    /// The innermost entry at a byte offset.
    fn entry_at(&self, offset: usize) -> Option<&Entry> {
        let named = self.entries.iter().find(|entry| entry.name.contains(&offset));
        // The parser reports an unterminated value at its end.
        let is_inside = |entry: &&Entry| (entry.value.start..=entry.value.end).contains(&offset);
        named.or_else(|| self.entries.iter().filter(is_inside).min_by_key(|entry| entry.value.len()))
    }

    /// The value as written, if it cannot be a secret.
    fn quotable(&self, entry: &Entry) -> Option<&str> {
        // An unterminated string runs into other keys, and a URL in place of an address may hold a password.
        let is_safe = |value: &&str| !value.is_empty() && !value.contains(['\n', '=', '@']);
        entry.kind.and_then(|_| self.text.get(entry.value.clone())).filter(is_safe)
    }

    /// An error that names the line and the key at a byte offset.
    pub fn error(&self, offset: usize, message: &str) -> Error {
        let entry = self.entry_at(offset);
        let place = match self.locate.zip(entry) {
            Some((locate, entry)) => locate(&entry.key),
            None => format!("line {}", self.line(offset)),
        };
        let Some(entry) = entry else { return anyhow!("{place}: {message}") };
        match self.quotable(entry) {
            Some(value) => anyhow!("{place}: {} = {value}: {message}", entry.path),
            None => anyhow!("{place}: {}: {message}", entry.path),
        }
    }

    /// Explains text that is not valid TOML.
    pub fn syntax_error(&self, error: &toml::de::Error) -> Error {
        let Some(span) = error.span() else { return anyhow!("invalid TOML: {}", error.message()) };
        let value = self.entry_at(span.start).and_then(|entry| self.quotable(entry));
        match value.filter(|value| !value.contains(['"', '\''])) {
            Some(_) => self.error(span.start, "put a value with a unit, or an address, in double quotes"),
            None => self.error(span.start, &format!("invalid TOML: {}", error.message())),
        }
    }

    /// Explains valid TOML that the settings types reject.
    pub fn value_error(&self, error: &toml::de::Error) -> Error {
        let message = without_value(error.message());
        match error.span().filter(|span| !span.is_empty()) {
            Some(span) => self.error(span.start, &message),
            None => anyhow!(message),
        }
    }
}

fn item_key(list: &[String], item: &DeValue<'_>) -> Key {
    let (Some(fields), DeValue::Table(table)) = (naming_fields(list), item) else { return list.to_vec() };
    let names: Vec<&str> = fields.iter().filter_map(|field| table.get(*field)?.get_ref().as_str()).collect();
    child(list, &names.join(":"))
}

/// Removes the value from serde's messages, such as `invalid type: string "x", expected a boolean`.
fn without_value(message: &str) -> String {
    let Some((found, expected)) = message.rsplit_once(", expected ") else { return message.to_owned() };
    let found = found.split(['`', '"']).next().unwrap_or_default().trim_end();
    if found == "invalid value: integer" {
        format!("the number is out of range, expected {expected}")
    } else if found.starts_with("invalid type: ") || found.starts_with("invalid value: ") {
        format!("{found}, expected {expected}")
    } else {
        message.to_owned()
    }
}

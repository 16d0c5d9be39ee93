//! Parses `kodiak.toml`, in which sizes and durations may have units and addresses may have host names.
//!
//! The settings types hold plain numbers and socket addresses. This module converts the other forms in the parsed
//! document, where every value keeps its position in the file, and then deserializes it.

mod address;
pub(crate) mod keys;
mod quantity;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::Result;
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

pub use address::resolve;
use keys::Kind;
use source::{Locate, Source};

use crate::config::layers::entries::Key;
use crate::config::settings::Settings;

/// The TOML text of each converted value, by the offset of the value that it replaces.
type Literals = BTreeMap<usize, String>;

/// Parses a duration such as `90d`.
pub fn seconds(text: &str) -> Result<i64> {
    quantity::duration(text, quantity::SECONDS)
}

/// Parses a size such as `10GiB`.
pub(crate) fn bytes(text: &str) -> Result<i64> {
    quantity::size(text, quantity::BYTES)
}

/// Parses the text of a configuration file. Blocks while it resolves host names.
///
/// An error names the line and the key. It quotes only sizes, durations and addresses, since other values may be
/// secrets.
pub fn parse(text: &str) -> Result<Settings> {
    parse_merged(text, None)
}

/// Checks only the syntax. Returns the values, and the line of each key.
pub(crate) fn parse_table(text: &str) -> Result<(toml::Table, BTreeMap<Key, usize>)> {
    let (document, source) = parse_syntax(text, None)?;
    let table =
        toml::Table::deserialize(Deserializer::from(document)).map_err(|error| source.value_error(&error))?;
    Ok((table, source.lines()))
}

fn parse_syntax<'a>(text: &'a str, locate: Locate<'a>) -> Result<(Spanned<DeTable<'a>>, Source<'a>)> {
    let (document, syntax_errors) = DeTable::parse_recoverable(text);
    let source = Source::new(text, document.get_ref(), locate);
    if let Some(error) = syntax_errors.first() {
        return Err(source.syntax_error(error));
    }
    Ok((document, source))
}

/// Like [`parse`], for a text that was merged from several sources.
pub(crate) fn parse_merged<'a>(text: &'a str, locate: Locate<'a>) -> Result<Settings> {
    let (document, source) = parse_syntax(text, locate)?;
    let mut literals = Literals::new();
    for entry in source.entries() {
        let (Some(kind), Some(string)) = (entry.kind, &entry.string) else { continue };
        let offset = entry.value.start;
        let literal = convert(kind, string).map_err(|error| source.error(offset, &error.to_string()))?;
        literals.insert(offset, literal);
    }
    deserialize(document, &literals).map_err(|error| source.value_error(&error))
}

/// The TOML number or socket address that a string stands for.
fn convert(kind: Kind, text: &str) -> Result<String> {
    let text = text.trim();
    match (kind, text.parse::<i64>()) {
        (Kind::Address, _) => Ok(format!("\"{}\"", resolve(text)?)),
        // Templates often quote every value. Such a number is in the key's own unit.
        (_, Ok(number)) => Ok(number.to_string()),
        (Kind::Size(unit), _) => Ok(quantity::size(text, unit)?.to_string()),
        (Kind::Rate, _) => {
            Ok(quantity::size(text.strip_suffix("/s").unwrap_or(text), quantity::BYTES)?.to_string())
        }
        (Kind::Duration(unit), _) => Ok(quantity::duration(text, unit)?.to_string()),
    }
}

fn deserialize<'i>(
    mut document: Spanned<DeTable<'i>>,
    literals: &'i Literals,
) -> Result<Settings, toml::de::Error> {
    for (_, value) in document.get_mut().iter_mut() {
        substitute(value, literals)?;
    }
    Settings::deserialize(Deserializer::from(document))
}

fn substitute<'i>(value: &mut Spanned<DeValue<'i>>, literals: &'i Literals) -> Result<(), toml::de::Error> {
    let literal = literals.get(&value.span().start);
    match (value.get_mut(), literal) {
        (DeValue::Table(table), _) => table.iter_mut().try_for_each(|(_, value)| substitute(value, literals)),
        (DeValue::Array(items), _) => items.iter_mut().try_for_each(|item| substitute(item, literals)),
        (value, Some(literal)) => {
            *value = DeValue::parse(literal)?.into_inner();
            Ok(())
        }
        (_, None) => Ok(()),
    }
}

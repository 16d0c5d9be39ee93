//! Reads and writes YAML, which includes JSON.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use serde_saphyr::granit_parser::{Event, ParseResult, Parser, ScalarKind};
use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};

use super::Result;
use super::node::{Content, Node, mistake};

const MAX_DEPTH: usize = 24;
/// The parsed size, including the copies that aliases make.
const MAX_BYTES: usize = 32 << 20;
const NODE_BYTES: usize = 64;

struct Reader<'a> {
    events: Box<dyn Iterator<Item = ParseResult<'a>> + 'a>,
    first_line: usize,
    anchors: HashMap<usize, Node>,
    bytes: usize,
}

pub(super) fn parse(text: &str, first_line: usize) -> Result<Node> {
    let events = Box::new(Parser::new_from_str(text));
    let mut reader = Reader { events, first_line, anchors: HashMap::new(), bytes: 0 };
    let root = reader.value(0)?.ok_or_else(|| mistake(first_line, "The document is empty."))?;
    match reader.value(0)? {
        Some(second) => Err(second.error("A second YAML document begins here. Merge the two.")),
        None => Ok(root),
    }
}

impl Reader<'_> {
    fn line(&self, own: usize) -> usize {
        self.first_line.saturating_add(own.saturating_sub(1))
    }

    /// `None` at the end of a list, a map or the text.
    fn value(&mut self, depth: usize) -> Result<Option<Node>> {
        while let Some(next) = self.events.next() {
            let (event, span) = next.map_err(|error| {
                mistake(self.line(error.marker().line()), format!("Invalid YAML: {}.", error.info()))
            })?;
            let line = self.line(span.start.line());
            self.charge(line, depth, 0)?;

            let (content, anchor) = match event {
                Event::Scalar { tag: Some(_), .. }
                | Event::SequenceStart { tag: Some(_), .. }
                | Event::MappingStart { tag: Some(_), .. } => {
                    return Err(mistake(
                        line,
                        "YAML tags are not supported. Quote a value that begins with `!`.",
                    ));
                }
                Event::Scalar { value, style, anchor_id, .. } => {
                    // An empty prefix or condition would match everything.
                    if matches!(style.kind(), ScalarKind::Plain)
                        && ["", "~", "null", "Null", "NULL"].contains(&&*value)
                    {
                        return Err(mistake(
                            line,
                            "A value is missing. For an empty one, write {}, [] or \"\".",
                        ));
                    }
                    (Content::Text(value.into_owned()), anchor_id)
                }
                Event::SequenceStart { anchor_id, .. } => {
                    let items = std::iter::from_fn(|| self.value(depth + 1).transpose());
                    (Content::List(items.collect::<Result<_>>()?), anchor_id)
                }
                Event::MappingStart { anchor_id, .. } => (Content::Map(self.entries(depth + 1)?), anchor_id),
                Event::Alias { anchor_id, .. } => {
                    let copy = self.anchors.get(&anchor_id).cloned();
                    let copy =
                        copy.ok_or_else(|| mistake(line, "An alias cannot be part of its own anchor."))?;
                    self.charge_copy(&copy, depth)?;
                    (copy.content, 0)
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return Ok(None),
                _ => continue,
            };

            let node = Node { line, content };
            if anchor != 0 {
                self.charge_copy(&node, depth)?;
                self.anchors.insert(anchor, node.clone());
            }
            return Ok(Some(node));
        }
        Ok(None)
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<(String, Node)>> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        let mut names = HashSet::new();
        while let Some(key) = self.value(depth)? {
            let name = key.text()?.to_owned();
            let value = self.value(depth)?.ok_or_else(|| key.error("A value is missing."))?;
            if !names.insert(name.clone()) {
                return Err(key.error(format!("{name:?} appears twice.")));
            }
            match (name.as_str(), value.content) {
                ("<<", Content::List(maps)) => merged = maps,
                ("<<", content) => merged = vec![Node { line: key.line, content }],
                (_, content) => entries.push((name, Node { line: key.line, content })),
            }
        }
        for map in merged {
            entries.extend(map.entries()?.iter().filter(|(name, _)| names.insert(name.clone())).cloned());
        }
        Ok(entries)
    }

    fn charge(&mut self, line: usize, depth: usize, text: usize) -> Result {
        self.bytes += NODE_BYTES + text;
        if depth > MAX_DEPTH || self.bytes > MAX_BYTES {
            return Err(mistake(line, "The document is too large, or nested too deeply."));
        }
        Ok(())
    }

    fn charge_copy(&mut self, node: &Node, depth: usize) -> Result {
        self.charge(node.line, depth, 0)?;
        match &node.content {
            Content::Text(text) => self.charge(node.line, depth, text.len()),
            Content::List(items) => items.iter().try_for_each(|item| self.charge_copy(item, depth + 1)),
            Content::Map(entries) => entries.iter().try_for_each(|(name, value)| {
                self.charge(value.line, depth, name.len())?;
                self.charge_copy(value, depth + 1)
            }),
        }
    }
}

/// The lines of a value in block style.
pub(super) fn render(value: &Value) -> Vec<String> {
    let is_block = |value: &Value| match value {
        Value::Object(map) => !map.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    };
    let mut lines = Vec::new();
    match value {
        Value::Object(map) if is_block(value) => {
            for (name, value) in map {
                if is_block(value) {
                    lines.push(format!("{}:", scalar(name)));
                    lines.extend(render(value).iter().map(|line| format!("  {line}")));
                } else {
                    lines.push(format!("{}: {}", scalar(name), render(value).concat()));
                }
            }
        }
        Value::Array(items) if is_block(value) => {
            for (index, line) in items.iter().flat_map(|item| render(item).into_iter().enumerate()) {
                lines.push(format!("{} {line}", if index == 0 { '-' } else { ' ' }));
            }
        }
        Value::String(text) => lines.push(scalar(text)),
        other => lines.push(other.to_string()),
    }
    lines
}

/// Quotes whatever any YAML reader, such as Helm's, could take for something other than this text.
fn scalar(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-./:*@".contains(c))
        && !text.ends_with(':')
        && !["null", "true", "false", "yes", "no", "on", "off", "y", "n"].contains(&&*text.to_lowercase());
    if is_plain {
        return text.to_owned();
    }
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) => {
            format!("\\u{:04x}", u32::from(c))
        }
        // It would be printed as a pair of surrogates, which YAML lacks.
        _ if c.len_utf16() > 1 && c.general_category() == GeneralCategory::Format => {
            format!("\\U{:08x}", u32::from(c))
        }
        _ => c.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

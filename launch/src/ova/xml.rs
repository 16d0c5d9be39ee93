//! A bounded XML tree without namespaces. Document types, and so entities, are refused.

use std::borrow::Cow;
use std::fmt::Display;

use encoding_rs::{UTF_8, WINDOWS_1252};
use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};

use super::{invalid, printable};
use crate::{Error, Result};

const MAX_DEPTH: usize = 64;
const MAX_ELEMENTS: usize = 20_000;
const MAX_ATTRIBUTES: usize = 32;

#[derive(Default)]
pub struct Element {
    pub name: String,
    pub text: String,
    pub children: Vec<Element>,
    attributes: Vec<(String, String)>,
}

impl Element {
    fn new(tag: &BytesStart<'_>) -> Result<Element> {
        let mut element = Element { name: printable(tag.local_name().as_ref()), ..Element::default() };
        for attribute in tag.attributes().take(MAX_ATTRIBUTES) {
            let attribute = attribute.map_err(malformed)?;
            let value = printable(&unescape(&attribute.value).map_err(malformed)?);
            element.attributes.push((printable(attribute.key.local_name().as_ref()), value));
        }
        Ok(element)
    }

    /// The attribute's value, or "".
    pub fn attribute(&self, name: &str) -> &str {
        self.attributes.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// The text of a child, or "". OVF 0.9 has `InstanceId` for `InstanceID`.
    pub fn field(&self, name: &str) -> &str {
        self.children
            .iter()
            .find(|child| child.name.eq_ignore_ascii_case(name))
            .map_or("", |child| &child.text)
    }

    /// The descendants with this name, in document order.
    pub fn all(&self, name: &str) -> Vec<&Element> {
        let mut found = Vec::new();
        for child in &self.children {
            found.extend((child.name == name).then_some(child));
            found.extend(child.all(name));
        }
        found
    }

    pub fn first(&self, name: &str) -> Option<&Element> {
        self.all(name).first().copied()
    }
}

/// A byte-order mark decides the encoding. Text without one that is not UTF-8 was saved on Windows.
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    let encoding = if std::str::from_utf8(bytes).is_ok() { UTF_8 } else { WINDOWS_1252 };
    let (text, ..) = encoding.decode(bytes);
    text
}

pub fn parse(bytes: &[u8]) -> Result<Element> {
    let document = decode(bytes);
    let mut reader = quick_xml::Reader::from_str(&document);
    reader.config_mut().expand_empty_elements = true;
    let mut open: Vec<Element> = Vec::new();
    let mut count = 0;
    loop {
        let text = match reader.read_event().map_err(malformed)? {
            Event::Start(_) if open.len() == MAX_DEPTH || count == MAX_ELEMENTS => {
                return Err(invalid("the descriptor has too many elements, or nests them too deeply"));
            }
            Event::Start(tag) => {
                count += 1;
                open.push(Element::new(&tag)?);
                continue;
            }
            Event::End(_) => {
                let mut closed = open.pop().unwrap_or_default();
                closed.text = printable(&closed.text);
                let Some(parent) = open.last_mut() else { return Ok(closed) };
                parent.children.push(closed);
                continue;
            }
            Event::Text(text) => text.xml10_content().into_owned(),
            Event::CData(text) => text.xml10_content().into_owned(),
            Event::GeneralRef(name) => {
                unescape(&format!("&{};", name.xml10_content())).map_err(malformed)?.into_owned()
            }
            Event::DocType(_) => return Err(invalid("the descriptor has a DOCTYPE, which is not allowed")),
            Event::Eof => return Err(malformed("it ends early")),
            _ => continue,
        };
        if let Some(element) = open.last_mut() {
            element.text.push_str(&text);
        }
    }
}

fn malformed(error: impl Display) -> Error {
    invalid(format!("the descriptor is not valid XML: {}", printable(&error.to_string())))
}

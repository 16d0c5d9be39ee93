//! S3's XML documents as a tree. A form changes the elements that it shows, and all others are written back.

use std::fmt;

use quick_xml::escape::{escape, unescape};
use quick_xml::events::Event;
use serde_json::{Map, Value};

use crate::error::{Error, Result};

const MAX_DEPTH: usize = 16;

/// Repeated elements, and the AWS CLI's name for their list. An empty parent matches any.
const LISTS: [(&str, &str, &str); 16] = [
    ("", "AllowedHeader", "AllowedHeaders"),
    ("", "AllowedMethod", "AllowedMethods"),
    ("", "AllowedOrigin", "AllowedOrigins"),
    ("", "CORSRule", "CORSRules"),
    ("", "CloudFunctionConfiguration", "LambdaFunctionConfigurations"),
    ("", "EncryptionType", "EncryptionType"),
    ("", "Event", "Events"),
    ("", "ExposeHeader", "ExposeHeaders"),
    ("", "FilterRule", "FilterRules"),
    ("", "QueueConfiguration", "QueueConfigurations"),
    ("", "TopicConfiguration", "TopicConfigurations"),
    ("And", "Tag", "Tags"),
    ("LifecycleConfiguration", "Rule", "Rules"),
    ("OwnershipControls", "Rule", "Rules"),
    ("ReplicationConfiguration", "Rule", "Rules"),
    ("ServerSideEncryptionConfiguration", "Rule", "Rules"),
];
const RENAMED: [(&str, &str); 4] =
    [("CloudFunction", "LambdaFunctionArn"), ("Queue", "QueueArn"), ("S3Key", "Key"), ("Topic", "TopicArn")];
/// Elements whose text is a number or a boolean.
const LITERALS: [&str; 15] = [
    "BlockPublicAcls",
    "BlockPublicPolicy",
    "BucketKeyEnabled",
    "Days",
    "DaysAfterInitiation",
    "ExpiredObjectDeleteMarker",
    "IgnorePublicAcls",
    "MaxAgeSeconds",
    "NewerNoncurrentVersions",
    "NoncurrentDays",
    "ObjectSizeGreaterThan",
    "ObjectSizeLessThan",
    "Priority",
    "RestrictPublicBuckets",
    "Years",
];
/// Elements that are structures even when they are empty.
const STRUCTURES: [&str; 5] = ["And", "EventBridgeConfiguration", "Filter", "Rule", "S3Key"];

/// An element with either text or children. S3's configurations have no attributes besides the namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Element {
    pub name: String,
    pub text: String,
    pub children: Vec<Element>,
}

impl Element {
    pub fn new(name: &str) -> Element {
        Element { name: name.to_owned(), ..Element::default() }
    }

    pub fn parse(document: &str) -> Result<Element> {
        let mut reader = quick_xml::Reader::from_str(document);
        reader.config_mut().expand_empty_elements = true;
        let mut open: Vec<Element> = Vec::new();
        loop {
            let text = match reader.read_event().map_err(Error::unexpected)? {
                Event::Start(_) if open.len() == MAX_DEPTH => break,
                Event::Start(tag) => {
                    open.push(Element::new(tag.local_name().as_ref()));
                    continue;
                }
                Event::End(_) => {
                    let Some(mut closed) = open.pop() else { break };
                    if !closed.children.is_empty() {
                        closed.text.clear();
                    }
                    match open.last_mut() {
                        Some(parent) => parent.children.push(closed),
                        None => return Ok(closed),
                    }
                    continue;
                }
                Event::Text(text) => text.xml10_content().into_owned(),
                Event::CData(text) => text.xml10_content().into_owned(),
                Event::GeneralRef(name) => {
                    unescape(&format!("&{};", name.xml10_content())).map_err(Error::unexpected)?.into_owned()
                }
                Event::Eof => break,
                _ => continue,
            };
            if let Some(element) = open.last_mut() {
                element.text.push_str(&text);
            }
        }
        Err(Error::unexpected("malformed XML"))
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Element> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// The first descendant at a path such as `Expiration/Days`.
    pub fn find(&self, path: &str) -> Option<&Element> {
        path.split('/').try_fold(self, |parent, name| parent.children.iter().find(|child| child.name == name))
    }

    /// The text at a path, or "" if it is missing.
    pub fn get(&self, path: &str) -> &str {
        self.find(path).map_or("", |element| &element.text)
    }

    pub fn texts(&self, name: &str) -> Vec<String> {
        self.all(name).map(|child| child.text.clone()).collect()
    }

    /// The first child with this name, which is created if it is missing.
    pub fn child(&mut self, name: &str) -> &mut Element {
        let position = self.children.iter().position(|child| child.name == name).unwrap_or_else(|| {
            self.children.push(Element::new(name));
            self.children.len() - 1
        });
        &mut self.children[position]
    }

    pub fn remove(&mut self, name: &str) {
        self.children.retain(|child| child.name != name);
    }

    /// Sets the text at a path. An empty text removes the element, and any ancestor that is left empty.
    pub fn set(&mut self, path: &str, text: &str) {
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        let child = self.child(name);
        match rest {
            "" => text.clone_into(&mut child.text),
            _ => child.set(rest, text),
        }
        if child.text.is_empty() && child.children.is_empty() {
            self.remove(name);
        }
    }

    /// Replaces all children with this name.
    pub fn set_all<'a>(&mut self, name: &str, texts: impl IntoIterator<Item = &'a str>) {
        self.remove(name);
        self.children
            .extend(texts.into_iter().map(|text| Element { text: text.to_owned(), ..Element::new(name) }));
    }

    /// The JSON that `aws s3api` takes for this document.
    pub fn to_cli_json(&self) -> Value {
        if self.name == "RoutingRules" {
            return self.children.iter().map(Element::to_cli_json).collect();
        }
        if self.children.is_empty() && !STRUCTURES.contains(&self.name.as_str()) {
            let literal =
                LITERALS.contains(&self.name.as_str()).then(|| serde_json::from_str(&self.text).ok());
            return literal.flatten().unwrap_or_else(|| self.text.as_str().into());
        }
        Value::Object(self.cli_members())
    }

    pub fn cli_members(&self) -> Map<String, Value> {
        let mut members = Map::new();
        for child in &self.children {
            let is_match = |(parent, name, _): &&(&str, &str, &str)| {
                *name == child.name && (parent.is_empty() || *parent == self.name)
            };
            if let Some((.., list)) = LISTS.iter().find(is_match) {
                members
                    .entry(*list)
                    .or_insert_with(|| self.all(&child.name).map(Element::to_cli_json).collect());
            } else {
                let renamed = RENAMED.iter().find(|(name, _)| *name == child.name);
                members
                    .insert(renamed.map_or(child.name.as_str(), |it| it.1).to_owned(), child.to_cli_json());
            }
        }
        members
    }
}

impl fmt::Display for Element {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A parser would read a literal carriage return as a line feed.
        write!(formatter, "<{}>{}", self.name, escape(self.text.as_str()).replace('\r', "&#13;"))?;
        self.children.iter().try_for_each(|child| child.fmt(formatter))?;
        write!(formatter, "</{}>", self.name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_edit_keeps_unknown_elements_and_exact_text() {
        let document =
            "<?xml version=\"1.0\"?>\n<R xmlns=\"n\">\n <New/><A><B>1</B></A><P> a&lt;&amp;&#13; </P></R>";
        let mut root = Element::parse(document).unwrap();
        assert_eq!(root.get("P"), " a<&\r ");
        root.set("A/B", "");
        root.set("C/D", "<2>");
        assert_eq!(root.to_string(), "<R><New></New><P> a&lt;&amp;&#13; </P><C><D>&lt;2&gt;</D></C></R>");
    }

    #[test]
    fn malformed_documents_are_errors() {
        for document in ["", "text", "<a>", "<a></b>", "<a>&unknown;</a>", &"<a>".repeat(100)] {
            assert!(Element::parse(document).is_err(), "{document}");
        }
    }

    #[test]
    fn the_clis_json_has_lists_and_numbers() {
        let rule = "<Rule><ID>7</ID><Filter/><Expiration><Days>7</Days></Expiration></Rule>";
        let root =
            Element::parse(&format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>")).unwrap();
        assert_eq!(
            root.to_cli_json(),
            json!({ "Rules": [{ "ID": "7", "Filter": {}, "Expiration": { "Days": 7 } }] })
        );
    }
}

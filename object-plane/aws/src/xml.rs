//! Writing XML answers.

use std::fmt::Write;

use http::{Response, StatusCode};
use kodiak_store::request::full;

use super::error::Answer;

/// Namespace of S3's documents.
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// A document being written.
pub struct Xml(String);

impl Xml {
    /// An empty document.
    pub fn document() -> Xml {
        Xml("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n".into())
    }

    /// Elements for [`Xml::append`].
    pub fn fragment() -> Xml {
        Xml(String::new())
    }

    pub fn append(&mut self, fragment: Xml) {
        self.0.push_str(&fragment.0);
    }

    /// An element whose content `write` adds.
    pub fn within(&mut self, name: &str, write: impl FnOnce(&mut Xml)) {
        self.open(name);
        write(self);
        self.close(name);
    }

    /// A document with this root, in S3's namespace.
    pub fn root(name: &str) -> Xml {
        let mut xml = Xml::document();
        // Writing to a string cannot fail, here and below.
        let _ = write!(xml.0, "<{name} xmlns=\"{NAMESPACE}\">");
        xml
    }

    pub fn open(&mut self, name: &str) {
        self.0.push('<');
        self.0.push_str(name);
        self.0.push('>');
    }

    /// Opens an element with attributes, as they are.
    pub fn open_with(&mut self, name: &str, attributes: &str) {
        let _ = write!(self.0, "<{name} {attributes}>");
    }

    pub fn close(&mut self, name: &str) {
        self.0.push_str("</");
        self.0.push_str(name);
        self.0.push('>');
    }

    /// An element with text.
    pub fn element(&mut self, name: &str, text: &str) {
        self.open(name);
        self.text(text);
        self.close(name);
    }

    /// An element with something that prints as plain letters and digits.
    pub fn value(&mut self, name: &str, value: impl std::fmt::Display) {
        let _ = write!(self.0, "<{name}>{value}</{name}>");
    }

    /// Text, escaped.
    pub fn text(&mut self, text: &str) {
        // Nearly all text is plain, and is copied at once.
        let plain = |byte: u8| byte >= b' ' && !matches!(byte, b'<' | b'>' | b'&' | b'"');
        if text.bytes().all(plain) {
            self.0.push_str(text);
            return;
        }
        for c in text.chars() {
            match c {
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '&' => self.0.push_str("&amp;"),
                '"' => self.0.push_str("&quot;"),
                // As S3 does: not legal in XML 1.0, so clients ask for encoding-type=url.
                c if c < ' ' && c != '\t' && c != '\n' => {
                    let _ = write!(self.0, "&#x{:x};", c as u32);
                }
                c => self.0.push(c),
            }
        }
    }

    pub fn finish(self) -> String {
        self.0
    }

    /// 200 with this document, whose root is `name`.
    pub fn answer(mut self, name: &str) -> Answer {
        self.close(name);
        let builder = Response::builder()
            .status(StatusCode::OK)
            .header("content-type", "application/xml")
            .header("content-length", self.0.len());
        Ok(builder.body(full(self.0))?)
    }
}

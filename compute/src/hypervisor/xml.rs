//! Builds XML in which every value is escaped.

use std::fmt::{self, Display, Write};

/// An element. Names are fixed in the code; values may be any text.
#[derive(Clone, Debug)]
pub struct Element {
    name: &'static str,
    attributes: String,
    content: String,
}

pub fn element(name: &'static str) -> Element {
    Element { name, attributes: String::new(), content: String::new() }
}

impl Element {
    pub fn with(mut self, name: &'static str, value: impl Display) -> Element {
        let _ = write!(self.attributes, " {name}='{}'", escape(&value.to_string()));
        self
    }

    pub fn with_optional(self, name: &'static str, value: Option<&String>) -> Element {
        value.into_iter().fold(self, |element, value| element.with(name, value))
    }

    pub fn text(mut self, value: impl Display) -> Element {
        self.content.push_str(&escape(&value.to_string()));
        self
    }

    pub fn child(self, child: Element) -> Element {
        self.children([child])
    }

    pub fn children(mut self, children: impl IntoIterator<Item = Element>) -> Element {
        self.content.extend(children.into_iter().map(|child| child.to_string()));
        self
    }
}

impl Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Element { name, attributes, content } = self;
        if content.is_empty() {
            write!(f, "<{name}{attributes}/>")
        } else {
            write!(f, "<{name}{attributes}>{content}</{name}>")
        }
    }
}

/// XML cannot represent most control characters, and libvirt rejects line breaks in a title. All are replaced.
fn escape(text: &str) -> String {
    let unrepresentable = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    quick_xml::escape::escape(text.replace(unrepresentable, "\u{fffd}")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_text() {
        let xml = element("a").with("b", "' c='\"").text("</a>&\0\n\u{ffff}é").child(element("d"));
        let expected = "<a b='&apos; c=&apos;&quot;'>&lt;/a&gt;&amp;\u{fffd}\u{fffd}\u{fffd}é<d/></a>";
        assert_eq!(xml.to_string(), expected);
    }
}

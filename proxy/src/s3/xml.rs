//! Reading XML requests.

use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};
use http::StatusCode;
pub(super) use kodiak_aws::Xml;
use quick_xml::Reader;
use quick_xml::events::{BytesStart, Event};
use serde::de::DeserializeOwned;

use super::error::S3Error;
use crate::http::{RequestBody, decode_text_as};

/// Longest XML of a request: a batch delete of 1,000 keys of 1,024 bytes, escaped, or 10,000 parts.
const MAX_REQUEST: usize = 8 << 20;
/// Start and end tags of a request, which bound the size of its parsed form: 30 for each of 10,000 parts.
const MAX_TAGS: usize = 300_000;

/// Reads a request's body: not too long, no document type (no entities, hence no bombs).
pub(super) async fn body(body: &mut RequestBody) -> Result<Bytes, S3Error> {
    body.collect_up_to(MAX_REQUEST).await?.ok_or_else(S3Error::malformed_xml)
}

/// Parses a request's XML, whatever its root element is called.
pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, S3Error> {
    deserialize(text, None)
}

/// Parses a request's XML, whose root element must be `root`.
pub(super) fn parse_root<T: DeserializeOwned>(text: &[u8], root: &str) -> Result<T, S3Error> {
    deserialize(text, Some(root))
}

fn deserialize<T: DeserializeOwned>(bytes: &[u8], root: Option<&str>) -> Result<T, S3Error> {
    let element = checked_root(bytes, root).ok_or_else(S3Error::malformed_xml)?;
    quick_xml::de::from_str(&element).map_err(|error| match unknown_element(&error.to_string()) {
        Some(name) => S3Error::new(
            StatusCode::BAD_REQUEST,
            "MalformedXML",
            format!("The element {name:.64} is not supported in this place."),
        ),
        None => S3Error::malformed_xml(),
    })
}

/// serde reports the name only in the text of its error.
fn unknown_element(error: &str) -> Option<&str> {
    let (name, _) = error.strip_prefix("unknown field `")?.split_once('`')?;
    name.chars().all(|c| c.is_ascii_alphanumeric()).then_some(name)
}

fn checked_root(bytes: &[u8], root: Option<&str>) -> Option<String> {
    let text = decode_text_as(bytes, declared_encoding(bytes)?)?;
    // XML cannot represent NUL, so a stored value that contained one could not be parsed again.
    if text.contains('\0') {
        return None;
    }
    if memchr::memchr_iter(b'<', text.as_bytes()).count() > MAX_TAGS {
        return None;
    }
    root_element(&text, root)
}

/// The encoding in the XML declaration, UTF-8 without one, and `None` if it is unknown.
fn declared_encoding(bytes: &[u8]) -> Option<&'static Encoding> {
    let mut reader = Reader::from_reader(bytes.trim_ascii_start());
    let Ok(Event::Decl(declaration)) = reader.read_event() else { return Some(UTF_8) };
    let Some(label) = declaration.encoding() else { return Some(UTF_8) };
    // A declaration that is readable as ASCII is not in UTF-16, although .NET often says so.
    Encoding::for_label(label.ok()?.as_bytes()).map(Encoding::output_encoding)
}

/// Checks the document's structure and returns its root element without attributes, which serde would
/// take for unknown fields. A document type is refused, because its entities can expand without limit.
pub(super) fn root_element(text: &str, expected: Option<&str>) -> Option<String> {
    let mut reader = Reader::from_str(text);
    let (mut element, mut depth) = (String::with_capacity(text.len()), 0_usize);
    // The reader skips a second byte-order mark without counting it.
    if text.starts_with('\u{feff}') {
        return None;
    }
    loop {
        let start = usize::try_from(reader.buffer_position()).ok()?;
        let event = reader.read_event().ok()?;
        let source = text.get(start..usize::try_from(reader.buffer_position()).ok()?)?;
        match &event {
            Event::Eof => return (depth == 0 && !element.is_empty()).then_some(element),
            Event::DocType(_) => return None,
            Event::Decl(_) | Event::Comment(_) | Event::PI(_) => {}
            Event::Start(tag) | Event::Empty(tag) => {
                let is_other = expected.is_some_and(|name| name != tag.local_name().as_ref());
                if depth == 0 && (is_other || !element.is_empty()) {
                    return None;
                }
                let opens = matches!(event, Event::Start(_));
                depth += usize::from(opens);
                push_tag(&mut element, tag)?;
                element.push_str(if opens { ">" } else { "/>" });
            }
            Event::End(_) => {
                depth = depth.checked_sub(1)?;
                element.push_str(source);
            }
            _ if depth > 0 => element.push_str(source),
            _ if source.trim_ascii().is_empty() => {}
            _ => return None,
        }
    }
}

/// Appends `<` and the tag's name. Returns `None` if the tag has an attribute that S3 does not define: serde ignores
/// the attributes of a text element, and would read `<Prefix value="logs/"/>` as an empty prefix.
fn push_tag(out: &mut String, tag: &BytesStart<'_>) -> Option<()> {
    let is_grantee = tag.local_name().into_inner() == "Grantee";
    for attribute in tag.attributes().with_checks(false) {
        let key = attribute.ok()?.key;
        let name = key.into_inner();
        let is_declaration = key.as_namespace_binding().is_some() || name == "xsi:schemaLocation";
        // Clients may bind the schema instance namespace to any prefix.
        let is_type = key.local_name().into_inner() == "type" || name.starts_with("xsi:");
        let is_allowed = is_declaration || (is_grantee && is_type);
        if !is_allowed {
            return None;
        }
    }
    out.push('<');
    out.push_str(tag.name().as_ref());
    Some(())
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize, Debug, PartialEq)]
    #[serde(deny_unknown_fields)]
    struct Root {
        #[serde(rename = "Item", default)]
        items: Vec<String>,
        #[serde(rename = "Other")]
        other: Option<String>,
    }

    #[test]
    fn what_is_written_is_read_back() {
        let mut xml = Xml::root("Root");
        xml.element("Item", "a<b>&\"c\" \u{e9}");
        xml.close("Root");
        let root: Root = parse(xml.finish().as_bytes()).expect("our own document");
        assert_eq!(root.items, ["a<b>&\"c\" \u{e9}"]);
    }

    #[test]
    fn spaces_around_a_name_are_part_of_it() {
        let root: Root =
            parse(b"<Root>\n  <Item> a </Item>\n  <Item>&#32;b&#10;</Item>\n</Root>").expect("XML");
        assert_eq!(root.items, [" a ", " b\n"]);
    }

    #[test]
    fn a_document_is_read_however_it_was_saved() {
        let plain = "<Root><Item>\u{e9}</Item><Item>b</Item></Root>";
        let declared = |encoding: &str| format!("<?xml version='1.0' encoding='{encoding}'?>\r\n{plain}\r\n");
        let documents: [Vec<u8>; 7] = [
            format!("\u{feff}{}", declared("utf-8")).into(),
            format!("\u{feff}{}", declared("UTF-16")).encode_utf16().flat_map(u16::to_le_bytes).collect(),
            declared("utf-16").into(),
            declared("ISO-8859-1").chars().map(|c| c as u8).collect(),
            format!("\n <!-- note -->{plain}<!-- end -->").into(),
            "<s:Root xmlns:s='urn:s'><s:Item xmlns=''>&#233;</s:Item><s:Item>b</s:Item></s:Root>".into(),
            "<Root><Item><![CDATA[\u{e9}]]></Item><Other/><Item>b</Item></Root>".into(),
        ];
        for document in documents {
            let root = parse_root::<Root>(&document, "Root").map(|root| root.items.join(" "));
            assert_eq!(root.as_deref(), Ok("\u{e9} b"), "{}", String::from_utf8_lossy(&document));
        }
    }

    #[test]
    fn anything_but_one_expected_root_is_refused() {
        let unknown = "<?xml version='1.0' encoding='x'?><Root/>";
        for document in ["", "<Other/>", "<Root/><Root/>", "<Root/>x", "<Root>", "<Root a='1'/>", unknown] {
            assert!(parse_root::<Root>(document.as_bytes(), "Root").is_err(), "{document}");
        }
    }

    #[test]
    fn entities_are_refused() {
        let bomb = "<!DOCTYPE r [<!ENTITY a \"aaaa\"><!ENTITY b \"&a;&a;\">]><Root><Item>&b;</Item></Root>";
        assert!(parse::<Root>(bomb.as_bytes()).is_err());
        assert!(parse::<Root>(b"<Root><Item></Root>").is_err());
        assert!(parse::<Root>(b"\xff").is_err());
    }

    #[test]
    fn unknown_attributes_are_refused() {
        for item in [
            "<Item value='logs/'/>",
            "<Item type='a'>b</Item>",
            "<Item xsi:nil='true'/>",
            "<Grantee id='a'/>",
        ] {
            let document = format!("<Root>{item}</Root>");
            assert_eq!(root_element(&document, None), None, "{item}");
        }
    }

    #[test]
    fn namespaces_and_grantee_types_are_accepted() {
        for attributes in [
            "xmlns:xsi='urn:i' xsi:type='Group'",
            "xmlns:i='urn:i' i:type='Group'",
            "type='Group'",
            "xsi:nil='false'",
        ] {
            let document =
                format!("<Root xmlns='urn:s' xsi:schemaLocation='a b'><Grantee {attributes}/></Root>");
            assert_eq!(
                root_element(&document, None).as_deref(),
                Some("<Root><Grantee/></Root>"),
                "{attributes}"
            );
        }
    }

    #[test]
    fn nul_is_refused_in_every_form() {
        for text in ["a\0b", "<![CDATA[\0]]>", "&#0;", "&#x0;"] {
            let document = format!("\u{feff}<Root><Item>{text}</Item></Root>");
            let utf16: Vec<u8> = document.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert!(parse::<Root>(document.as_bytes()).is_err(), "{text:?}");
            assert!(parse::<Root>(&utf16).is_err(), "{text:?} in UTF-16");
        }
    }
}

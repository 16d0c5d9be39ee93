//! Converts a bucket's configuration between the JSON of the AWS CLI and the XML of the S3 API.

use serde_json::{Map, Value};

use super::Result;
use super::node::{Content, Node};
use crate::s3::error::S3Error;
use crate::s3::xml::Xml;

/// Each list in JSON, and the element that XML repeats for it.
const LISTS: [(&str, &str); 16] = [
    ("Rules", "Rule"),
    ("CORSRules", "CORSRule"),
    ("AllowedHeaders", "AllowedHeader"),
    ("AllowedMethods", "AllowedMethod"),
    ("AllowedOrigins", "AllowedOrigin"),
    ("ExposeHeaders", "ExposeHeader"),
    ("Events", "Event"),
    ("FilterRules", "FilterRule"),
    ("TopicConfigurations", "TopicConfiguration"),
    ("QueueConfigurations", "QueueConfiguration"),
    ("LambdaFunctionConfigurations", "CloudFunctionConfiguration"),
    ("Tags", "Tag"),
    ("Transitions", "Transition"),
    ("NoncurrentVersionTransitions", "NoncurrentVersionTransition"),
    ("EncryptionType", "EncryptionType"),
    ("RoutingRules", "RoutingRule"),
];
/// The fields of a notification that have another name in XML.
const RENAMED: [(&str, &str); 4] =
    [("TopicArn", "Topic"), ("QueueArn", "Queue"), ("LambdaFunctionArn", "CloudFunction"), ("Key", "S3Key")];
const SIZES: [&str; 2] = ["ObjectSizeGreaterThan", "ObjectSizeLessThan"];
pub(super) const LIFECYCLE: &str = "LifecycleConfiguration";
pub(super) const NOTIFICATION: &str = "NotificationConfiguration";
pub(super) const REPLICATION: &str = "ReplicationConfiguration";

/// Passes a document to the parser of the API's XML with this root element.
pub(super) fn parse<T>(node: &Node, root: &str, parser: impl Fn(&[u8]) -> Result<T>) -> Result<T> {
    node.parse_document(|document| {
        let mut document = document.clone();
        match root {
            LIFECYCLE | REPLICATION => name_rules(&mut document, "ID"),
            NOTIFICATION => name_rules(&mut document, "Id"),
            _ => {}
        }
        let mut xml = Xml::fragment();
        write(&mut xml, root, root, &document)?;
        parser(xml.finish().as_bytes())
    })
}

/// The API would give a rule a random ID, which would differ at every run.
fn name_rules(document: &mut Node, field: &str) {
    let Content::Map(entries) = &mut document.content else { return };
    let rules = entries.iter_mut().flat_map(|(_, value)| match &mut value.content {
        Content::List(rules) => rules.as_mut_slice(),
        _ => &mut [],
    });
    for rule in rules {
        let digest = blake3::hash(rule.to_json().to_string().as_bytes());
        let id = Node { line: rule.line, content: Content::Text(hex::encode(&digest.as_bytes()[..8])) };
        if rule.get(field).is_none_or(|id| id.text() == Ok(""))
            && let Content::Map(fields) = &mut rule.content
        {
            fields.retain(|(name, _)| name != field);
            fields.push((field.to_owned(), id));
        }
    }
}

fn write(xml: &mut Xml, root: &str, element: &str, node: &Node) -> Result {
    if SIZES.contains(&element) {
        let bytes = node
            .number()
            .map_err(|_| node.error(format!("{element} takes a number of bytes, without a unit.")))?;
        xml.element(element, &bytes.to_string());
        return Ok(());
    }
    if let Content::Text(text) = &node.content {
        xml.element(element, text);
        return Ok(());
    }
    xml.open(element);
    for (name, value) in node.entries()? {
        if root == LIFECYCLE && name == "Filter" {
            check_filter(value)?;
        }
        if let Some((_, repeated)) = LISTS.iter().find(|(list, _)| list == name) {
            let mut items = Xml::fragment();
            node.list(name)?.iter().try_for_each(|item| write(&mut items, root, repeated, item))?;
            match name.as_str() {
                "RoutingRules" => xml.within(name, |xml| xml.append(items)),
                _ => xml.append(items),
            }
        } else if name != "Tag"
            && let Some((list, _)) = LISTS.iter().find(|(_, repeated)| repeated == name)
        {
            return Err(value.error(format!("Unknown field {name:?}. Use the list {list}.")));
        } else if matches!(value.content, Content::List(_))
            || !name.chars().all(|c| c.is_ascii_alphanumeric())
        {
            return Err(value.error(format!("The field {name:?} is unknown, or cannot have this value.")));
        } else {
            let renamed = RENAMED.iter().find(|(field, _)| root == NOTIFICATION && field == name);
            write(xml, root, renamed.map_or(name.as_str(), |(_, element)| *element), value)?;
        }
    }
    xml.close(element);
    Ok(())
}

/// The XML parser would refuse these mistakes in a lifecycle rule's filter without saying what it expects.
fn check_filter(filter: &Node) -> Result {
    if filter.entries().is_err() {
        return Err(filter.error("A Filter is a map, such as {Prefix: logs/}. Use {} for all objects."));
    }
    filter.allow_only(&["Prefix", "Tag", SIZES[0], SIZES[1], "And"])?;
    if let Some(and) = filter.get("And") {
        and.allow_only(&["Prefix", "Tags", SIZES[0], SIZES[1]])?;
    }

    let conditions = filter.get("And").unwrap_or(filter);
    if let Some(prefix) = conditions.get("Prefix").filter(|prefix| prefix.text().is_err()) {
        return Err(prefix.error("A Filter has one Prefix. Write a rule for each prefix."));
    }
    for tag in conditions.list("Tags")?.iter().chain(conditions.get("Tag")) {
        if tag.get("Key").is_none() {
            return Err(
                tag.error("Write a tag as {Key: NAME, Value: VALUE}, and several as And: {Tags: [...]}.")
            );
        }
        tag.allow_only(&["Key", "Value"])?;
    }
    Ok(())
}

/// Reads a document that [`Xml`] wrote. It has no comments and no empty-element tags.
pub(super) fn from_xml(xml: &str) -> Result<Value> {
    let mut tags =
        xml.split('<').filter_map(|tag| tag.split_once('>')).filter(|(tag, _)| !tag.starts_with('?'));
    let (root, text) = tags.next().ok_or_else(S3Error::internal)?;
    read(root, text, &mut tags)
}

/// `tags` yields each tag with the text that follows it.
fn read(element: &str, text: &str, tags: &mut dyn Iterator<Item = (&str, &str)>) -> Result<Value> {
    let mut map = Map::new();
    while let Some((child, text)) = tags.next().filter(|(tag, _)| !tag.starts_with('/')) {
        let value = read(child, text, tags)?;
        // Directly in a filter, a tag is not part of a list.
        if let Some((list, _)) = LISTS.iter().find(|(_, repeated)| *repeated == child && element != "Filter")
        {
            if let Value::Array(items) = map.entry(*list).or_insert(Value::Array(Vec::new())) {
                items.push(value);
            }
        } else {
            let name =
                RENAMED.iter().find(|(_, renamed)| *renamed == child).map_or(child, |(field, _)| *field);
            map.insert(name.to_owned(), value);
        }
    }

    if element == "RoutingRules" {
        return Ok(map.remove(element).unwrap_or(Value::Array(Vec::new())));
    }
    if !map.is_empty() || ["Filter", "And", "SimplePrefix"].contains(&element) {
        return Ok(map.into());
    }
    let text = quick_xml::escape::unescape(text).map_err(|_| S3Error::internal())?;
    let is_typed = |value: &Value| (value.is_u64() || value.is_boolean()) && text.trim() == text;
    Ok(serde_json::from_str(&text).ok().filter(is_typed).unwrap_or_else(|| Value::from(&*text)))
}

//! Tags of objects and buckets.
//!
//! They are stored as `x-amz-tagging` sends them, percent-encoded in one way: `key=value&key=value`.

use http::StatusCode;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

use super::call::Call;
use super::error::S3Error;
use super::{query, xml};

/// Stored with an object.
pub(super) const OBJECT: &str = "x-object-sysmeta-s3-tagging";
/// Stored with a bucket.
pub(super) const BUCKET: &str = "x-container-sysmeta-s3-tagging";
/// Most tags of an object.
pub(super) const MAX_OBJECT: usize = 10;
/// Most tags of a bucket.
pub(super) const MAX_BUCKET: usize = 50;
/// Longest key of a tag, characters.
const MAX_KEY: usize = 128;
/// Longest value of a tag, characters.
const MAX_VALUE: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tagging {
    #[serde(rename = "TagSet")]
    set: TagSet,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TagSet {
    #[serde(rename = "Tag", default)]
    tags: Vec<Tag>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tag {
    #[serde(rename = "Key")]
    key: String,
    #[serde(rename = "Value", default)]
    value: String,
}

/// S3 allows the letters, numbers and spaces of any script. Many scripts need combining marks to spell a word.
fn is_allowed(c: char) -> bool {
    use GeneralCategoryGroup::{Mark, Separator};
    c.is_alphanumeric() || "+-=._:/@".contains(c) || matches!(c.general_category_group(), Mark | Separator)
}

/// The stored form of tags, or why they cannot be.
pub(super) fn stored(tags: &[(String, String)], max: usize) -> Result<String, S3Error> {
    let invalid = |message| Err(S3Error::new(StatusCode::BAD_REQUEST, "InvalidTag", message));
    if tags.len() > max {
        let message = format!("There cannot be more than {max} tags.");
        return Err(S3Error::new(StatusCode::BAD_REQUEST, "BadRequest", message));
    }
    let plain = |text: &str| text.chars().all(is_allowed);
    let mut text = String::new();
    for (index, (key, value)) in tags.iter().enumerate() {
        if key.is_empty() || key.chars().count() > MAX_KEY || !plain(key) {
            return invalid("A tag key is not valid.");
        }
        if value.chars().count() > MAX_VALUE || !plain(value) {
            return invalid("A tag value is not valid.");
        }
        if key.starts_with("aws:") {
            return invalid("Tag keys cannot begin with aws:");
        }
        if tags[..index].iter().any(|(other, _)| other == key) {
            return invalid("Cannot provide multiple Tags with the same key");
        }
        if index > 0 {
            text.push('&');
        }
        text.extend(utf8_percent_encode(key, NON_ALPHANUMERIC));
        text.push('=');
        text.extend(utf8_percent_encode(value, NON_ALPHANUMERIC));
    }
    Ok(text)
}

/// The tags of a request's `x-amz-tagging`, in stored form; empty for none.
pub(super) fn of_header(call: &Call) -> Result<String, S3Error> {
    let Some(value) = call.header("x-amz-tagging") else { return Ok(String::new()) };
    let wrong = |_| {
        S3Error::invalid_argument(
            "The header 'x-amz-tagging' shall be encoded as UTF-8 then URLEncoded URL query parameters \
             without tag name duplicates.",
        )
    };
    stored(&query::parse(value).map_err(wrong)?, MAX_OBJECT)
}

/// The tags of an object's document, in stored form.
pub(super) fn of_document(text: &str) -> Result<String, S3Error> {
    parse(text.as_bytes(), MAX_OBJECT)
}

/// How many tags an object has.
pub(super) fn count(stored: &str) -> usize {
    if stored.is_empty() { 0 } else { stored.matches('&').count() + 1 }
}

pub(super) fn parse(text: &[u8], max: usize) -> Result<String, S3Error> {
    let tagging: Tagging = xml::parse(text)?;
    tagging.set.stored(max)
}

impl TagSet {
    /// The tags in stored form, if there are at most `max`.
    pub(super) fn stored(self, max: usize) -> Result<String, S3Error> {
        let tags: Vec<_> = self.tags.into_iter().map(|tag| (tag.key, tag.value)).collect();
        stored(&tags, max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn tags_are_read_back_as_they_were_given() {
        let text = "<Tagging><TagSet><Tag><Key>a b</Key><Value>c&amp;d</Value></Tag></TagSet></Tagging>";
        assert_eq!(parse(text.as_bytes(), 1).expect_err("an ampersand").code, "InvalidTag");
        let tags = [pair("a+b", "c=d"), pair("é", "")];
        let text = stored(&tags, MAX_OBJECT).expect("valid tags");
        assert_eq!((query::parse(&text), count(&text)), (Ok(tags.to_vec()), 2));
        assert_eq!(count(""), 0);
    }

    #[test]
    fn tags_have_limits() {
        let many: Vec<_> = (0..11).map(|number| pair(&number.to_string(), "")).collect();
        assert_eq!(stored(&many, MAX_OBJECT).expect_err("11 tags").code, "BadRequest");
        let long = "x".repeat(MAX_VALUE + 1);
        let bad = [[pair("", "")], [pair("aws:x", "")], [pair("a", &long)], [pair(&long, "")]];
        for tags in bad {
            assert_eq!(stored(&tags, MAX_OBJECT).expect_err("a bad tag").code, "InvalidTag", "{tags:?}");
        }
        assert_eq!(stored(&[pair("a", ""), pair("a", "b")], 2).expect_err("twice").code, "InvalidTag");
    }

    #[test]
    fn misspelled_elements_are_refused() {
        for content in [
            "<TagSet><tag><Key>k</Key><Value>v</Value></tag></TagSet>",
            "<TagSet><Tag><Key>k</Key><value>v</value></Tag></TagSet>",
            "<TagSet/><Tag><Key>k</Key><Value>v</Value></Tag>",
            "<TagSet>k=v</TagSet>",
        ] {
            let parsed = of_document(&format!("<Tagging>{content}</Tagging>"));
            assert_eq!(parsed.map_err(|error| error.code), Err("MalformedXML"), "{content}");
        }
    }

    #[test]
    fn namespaces_and_indentation_are_accepted() {
        let tag = "<Tag xmlns='urn:s'>\n  <Key>k</Key>\n  <Value>v</Value>\n </Tag>";
        for (tags, expected) in [(tag, "k=v"), ("", "")] {
            let document =
                format!("<Tagging xmlns='urn:s'>\n<TagSet xmlns=''>\n {tags}\n</TagSet>\n</Tagging>");
            assert_eq!(of_document(&document).as_deref(), Ok(expected));
        }
    }
}

//! Decodes request bodies that people write in an editor.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and removes the mark. Returns `None` for invalid bytes.
pub(crate) fn decode_text(bytes: &[u8]) -> Option<Cow<'_, str>> {
    decode_text_as(bytes, UTF_8)
}

/// As [`decode_text`], for a body that declares its encoding. A byte-order mark takes precedence.
pub(crate) fn decode_text_as<'a>(bytes: &'a [u8], declared: &'static Encoding) -> Option<Cow<'a, str>> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((declared, 0));
    encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        let bodies: [&[u8]; 4] =
            [b"a\xc3\xa9", b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"];
        for body in bodies {
            assert_eq!(decode_text(body).as_deref(), Some("a\u{e9}"), "{body:?}");
        }
    }

    #[test]
    fn invalid_bytes_are_not_replaced() {
        assert_eq!(decode_text(b"a\xe9"), None);
        assert_eq!(decode_text(b"\xff\xfea"), None);
    }
}

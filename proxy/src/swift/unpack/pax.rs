//! Extended headers, which precede a file in an archive.

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::percent_decode_str;

use super::sparse::Sparse;
use super::{MAX_ATTRIBUTES, MAX_EXTENSION, invalid};

/// What the extended headers say about the next file.
#[derive(Default)]
pub(super) struct Extended {
    pub(super) path: Option<Vec<u8>>,
    pub(super) link: Option<Vec<u8>>,
    /// The number of bytes in the archive.
    pub(super) size: Option<u64>,
    pub(super) headers: Vec<(String, Vec<u8>)>,
    pub(super) sparse: Sparse,
    /// Total size of the PAX headers so far. An archive can repeat them without end.
    pax_bytes: u64,
}

impl Extended {
    /// Reads one PAX header. `tar::PaxExtensions` splits at line ends, which ACLs and attributes contain.
    pub(super) fn read(&mut self, mut pax: &[u8]) -> io::Result<()> {
        self.pax_bytes += pax.len() as u64;
        if self.pax_bytes > MAX_EXTENSION {
            return Err(invalid("a header is too long"));
        }
        while pax.first().is_some_and(|byte| *byte != 0) {
            let (key, value) = take_record(&mut pax).ok_or_else(|| invalid("a PAX header is malformed"))?;
            match std::str::from_utf8(key) {
                Ok("path") => self.path = Some(value.to_vec()),
                Ok("linkpath") => self.link = Some(value.to_vec()),
                Ok("size") => self.size = Some(number(value)?),
                Ok(key) => match key.strip_prefix("GNU.sparse.") {
                    Some(key) => self.sparse.read_pax(key, value)?,
                    None => self.attribute(key, value)?,
                },
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Turns the extended attributes `user.mime_type` and `user.meta.*` into headers.
    fn attribute(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        let (name, value) = if let Some(name) = key.strip_prefix("SCHILY.xattr.user.") {
            (name, value.to_vec())
        } else if let Some(name) = key.strip_prefix("LIBARCHIVE.xattr.user.") {
            // bsdtar writes Base64. Scripts that follow Swift's documentation write plain text.
            let unpadded = value.strip_suffix(b"==").or(value.strip_suffix(b"=")).unwrap_or(value);
            let decoded =
                STANDARD_NO_PAD.decode(unpadded).ok().filter(|text| std::str::from_utf8(text).is_ok());
            (name, decoded.unwrap_or_else(|| value.to_vec()))
        } else {
            return Ok(());
        };
        let name = percent_decode_str(name).decode_utf8_lossy();
        let header = match name.strip_prefix("meta.") {
            Some(item) => format!("x-object-meta-{item}"),
            None if name == "mime_type" => "content-type".to_owned(),
            None => return Ok(()),
        };
        self.headers.push((header, value));
        if self.headers.len() > MAX_ATTRIBUTES {
            return Err(invalid("a file has too many attributes"));
        }
        Ok(())
    }
}

/// Splits off one `LENGTH KEY=VALUE\n`, where the length counts the whole record.
fn take_record<'a>(pax: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let space = memchr::memchr(b' ', pax)?;
    let (record, rest) = pax.split_at_checked(usize::try_from(number(&pax[..space]).ok()?).ok()?)?;
    let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = memchr::memchr(b'=', pair)?;
    *pax = rest;
    Some((&pair[..equals], &pair[equals + 1..]))
}

pub(super) fn number(digits: &[u8]) -> io::Result<u64> {
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| invalid("an extended header has an invalid number"))
}

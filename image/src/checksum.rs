//! The checksum that a download must have, and the files in which distributions publish it.

use kodiak_service::{Error, Result};
use percent_encoding::percent_decode_str;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use crate::digests::Algorithm;

/// What the user gave.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Checksum {
    Digest(Digest),
    /// The URL of a checksum file.
    File(String),
}

/// A SHA-256 or SHA-512 digest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Digest {
    pub algorithm: Algorithm,
    /// In lower case.
    pub hex: String,
}

pub fn is_web_url(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
}

impl Checksum {
    /// Accepts a URL, hex digits, or `sha256:` or `sha512:` and hex digits.
    pub fn parse(text: &str) -> Result<Checksum> {
        let text = text.trim();
        if is_web_url(text) {
            return Ok(Checksum::File(text.to_owned()));
        }
        let (algorithm, hex) = text.split_once(':').unwrap_or(("", text));
        Digest::new(algorithm, hex).map(Checksum::Digest).ok_or_else(|| {
            Error::invalid(format!(
                "The checksum {text:?} is not a SHA-256 or SHA-512 digest, or the URL of a checksum file."
            ))
        })
    }
}

impl Digest {
    /// If `label` is empty, the length decides the algorithm.
    fn new(label: &str, hex: &str) -> Option<Digest> {
        let (label, hex) = (label.trim(), hex.trim().to_ascii_lowercase());
        let algorithm =
            [Algorithm::Sha256, Algorithm::Sha512].into_iter().find(|it| it.digits() == hex.len())?;
        let is_labelled_right = label.is_empty() || label.eq_ignore_ascii_case(algorithm.word());
        (is_labelled_right && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
            .then_some(Digest { algorithm, hex })
    }

    /// Finds the digest of the file at `url` in a checksum file. Comments and PGP armour are skipped.
    pub fn find(text: &str, url: &str) -> Result<Digest> {
        let url = Url::parse(url).map_err(Error::internal)?;
        let path = percent_decode_str(url.path()).decode_utf8_lossy();
        let text = text.trim_start_matches('\u{feff}');
        let named = text.split(['\r', '\n']).filter_map(Digest::of_line);
        let matching =
            named.filter(|(name, _)| path.ends_with(&format!("/{}", name.trim_start_matches("./"))));
        let found = matching.max_by_key(|(name, _)| name.len()).map(|(_, digest)| digest);
        // Alpine's files have nothing but the digest.
        found.or_else(|| Digest::new("", text)).ok_or_else(|| {
            let name = path.rsplit('/').next().unwrap_or_default();
            Error::invalid(format!("The checksum file has no SHA-256 or SHA-512 digest for {name}."))
        })
    }

    /// Reads GNU's `DIGEST  NAME` and `DIGEST *NAME`, or BSD's `SHA256 (NAME) = DIGEST`.
    fn of_line(line: &str) -> Option<(&str, Digest)> {
        let (first, rest) = line.trim().split_once(char::is_whitespace)?;
        if let Some(digest) = Digest::new("", first) {
            return Some((rest.trim_start().trim_start_matches('*'), digest));
        }
        let (name, hex) = rest.trim_start().strip_prefix('(')?.rsplit_once(") =")?;
        Some((name, Digest::new(first, hex)?))
    }
}

//! Recomputes the ETag of a multipart object.

use md5::{Digest, Md5};

use crate::store::transfer::Description;

pub(super) fn is_md5(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(super) struct MultipartEtag {
    /// The bytes that each part still lacks, last part first.
    left: Vec<u64>,
    count: usize,
    part: Md5,
    whole: Md5,
}

impl MultipartEtag {
    /// `None` if the ETag cannot be derived from the known parts.
    pub(super) fn of(description: &Description) -> Option<MultipartEtag> {
        let (digest, count) = description.etag.split_once('-')?;
        let count = count.parse().ok().filter(|count| *count == description.parts.len())?;
        let left = description.parts.iter().rev().copied().collect();
        (is_md5(digest) && description.has_valid_parts()).then(|| MultipartEtag {
            left,
            count,
            part: Md5::new(),
            whole: Md5::new(),
        })
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while let Some(left) = self.left.last_mut() {
            let (taken, rest) = bytes.split_at((*left).min(bytes.len() as u64) as usize);
            self.part.update(taken);
            (*left, bytes) = (*left - taken.len() as u64, rest);
            if *left > 0 {
                return;
            }
            self.left.pop();
            self.whole.update(self.part.finalize_reset());
        }
    }

    pub(super) fn finish(mut self) -> String {
        self.update(&[]);
        format!("{}-{}", hex::encode(self.whole.finalize()), self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_etag_does_not_depend_on_how_the_bytes_arrive() {
        let digests = [&b"abc"[..], b"defgh", b""].map(|part| Md5::digest(part).to_vec()).concat();
        let etag = format!("{}-3", hex::encode(Md5::digest(digests)));
        let description = Description { size: 8, etag, parts: vec![3, 5, 0], ..Description::default() };
        for piece in 1..=8 {
            let mut computed = MultipartEtag::of(&description).unwrap();
            b"abcdefgh".chunks(piece).for_each(|bytes| computed.update(bytes));
            assert_eq!(computed.finish(), description.etag);
        }
    }
}

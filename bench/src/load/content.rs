//! What objects hold, so that every answer can be checked: 16 bytes of number and generation, then a slice
//! of one random buffer whose place follows from both.

use std::ops::Range;

use bytes::Bytes;

use crate::random::{Random, mix};
use crate::units::Sizes;

/// Bytes of number and generation.
const HEADER: usize = 16;
/// Slices begin within this many bytes.
const SPREAD: u64 = 1 << 20;
/// The buffer holds at most this much more; larger objects go around it.
const LARGEST_SLICE: u64 = 64 << 20;
/// Makes the buffer's length odd, so that a store cannot deduplicate the blocks of an object that goes around it.
const PADDING: u64 = 4099;
/// Sampled verification compares this many bytes of each piece received.
const SAMPLE: usize = 64;

/// One object in one of its generations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Object {
    /// Names it.
    pub number: u64,
    /// Grows with every write of it.
    pub generation: u64,
}

impl Object {
    fn header(self) -> [u8; HEADER] {
        let mut header = [0; HEADER];
        header[..8].copy_from_slice(&self.number.to_le_bytes());
        header[8..].copy_from_slice(&self.generation.to_le_bytes());
        header
    }

    fn from_header(header: [u8; HEADER]) -> Object {
        let whole = u128::from_le_bytes(header);
        Object { number: whole as u64, generation: (whole >> 64) as u64 }
    }
}

/// The content of all objects of a seed.
#[derive(Clone, Debug)]
pub struct Content {
    seed: u64,
    sizes: Sizes,
    buffer: Bytes,
}

impl Content {
    /// The content of a seed.
    pub fn new(seed: u64, sizes: Sizes) -> Content {
        let length = SPREAD + PADDING + sizes.largest().min(LARGEST_SLICE);
        Content { seed, buffer: Random::new(seed).bytes(length as usize).into(), sizes }
    }

    /// Bytes of an object, whatever its generation.
    pub fn size(&self, number: u64) -> u64 {
        self.sizes.of(self.seed, number)
    }

    /// The body of an object.
    pub fn payload(&self, object: Object) -> Payload {
        let size = self.size(object.number);
        let head = Bytes::copy_from_slice(&object.header()[..HEADER.min(size as usize)]);
        let left = size - head.len() as u64;
        Payload { head, buffer: self.buffer.clone(), place: self.place(object), left }
    }

    /// Checks an answer for an object.
    pub fn verifier(&self, object: Object) -> Verifier<'_> {
        Verifier {
            content: self,
            object,
            size: self.size(object.number),
            done: 0,
            header: [0; HEADER],
            place: 0,
            wrong: None,
            sampled: false,
        }
    }

    /// Checks a response for part of an object. The range must not begin or end within the first 16 bytes.
    pub fn range_verifier(&self, object: Object, range: &Range<u64>) -> Verifier<'_> {
        let offset = self.place(object) as u64 + range.start.saturating_sub(HEADER as u64);
        let place = (offset % self.buffer.len() as u64) as usize;
        Verifier { done: range.start, size: range.end, place, ..self.verifier(object) }
    }

    fn place(&self, object: Object) -> usize {
        (mix(self.seed ^ mix(object.number) ^ object.generation) % SPREAD) as usize
    }
}

/// A body without copies: slices of the shared buffer.
#[derive(Clone, Debug, Default)]
pub struct Payload {
    head: Bytes,
    buffer: Bytes,
    place: usize,
    left: u64,
}

impl Payload {
    /// Bytes that are left.
    pub fn remaining(&self) -> u64 {
        self.head.len() as u64 + self.left
    }

    /// Removes up to `length` bytes from the front.
    pub fn take(&mut self, length: u64) -> Vec<Bytes> {
        let mut length = length.min(self.remaining());
        let mut slices = Vec::new();
        while length > 0 {
            let slice = self.next_slice(length);
            length -= slice.len() as u64;
            slices.push(slice);
        }
        slices
    }

    fn next_slice(&mut self, limit: u64) -> Bytes {
        if !self.head.is_empty() {
            return self.head.split_to(limit.min(self.head.len() as u64) as usize);
        }
        let length = limit.min((self.buffer.len() - self.place) as u64) as usize;
        let slice = self.buffer.slice(self.place..self.place + length);
        self.left -= length as u64;
        self.place = (self.place + length) % self.buffer.len();
        slice
    }
}

/// What is wrong with an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wrong {
    /// Whole and right, but of another generation than the last one that was written.
    Stale,
    /// Bytes that were never written to this object.
    Corrupt(String),
}

/// Compares an answer with what was written, piece by piece.
#[derive(Debug)]
pub struct Verifier<'a> {
    content: &'a Content,
    object: Object,
    size: u64,
    done: u64,
    header: [u8; HEADER],
    place: usize,
    wrong: Option<Wrong>,
    /// Whether to compare only the start of each piece. The length and the object's identity are always checked.
    pub sampled: bool,
}

impl Verifier<'_> {
    /// The next piece.
    pub fn feed(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let taken = match self.done {
                done if done < HEADER as u64 => self.feed_header(data),
                _ => self.feed_slice(data),
            };
            self.done += taken as u64;
            data = &data[taken..];
        }
    }

    /// The answer has ended: its length, or what is wrong with it.
    pub fn finish(mut self) -> Result<u64, Wrong> {
        if self.size < HEADER as u64 {
            let (want, size) = (self.object.header(), self.size as usize);
            let same = self.done == self.size && self.header[..size.min(8)] == want[..size.min(8)];
            return if same { Ok(self.size) } else { Err(Wrong::Corrupt("wrong bytes".into())) };
        }
        if self.done != self.size {
            self.corrupt(format!("{} bytes in place of {}", self.done, self.size));
        }
        self.wrong.map_or(Ok(self.size), Err)
    }

    fn feed_header(&mut self, data: &[u8]) -> usize {
        let begin = self.done as usize;
        let taken = data.len().min(HEADER - begin);
        self.header[begin..begin + taken].copy_from_slice(&data[..taken]);
        if begin + taken == HEADER {
            let found = Object::from_header(self.header);
            if found.number != self.object.number {
                self.corrupt(format!("holds object {} in place of {}", found.number, self.object.number));
            } else if found.generation != self.object.generation {
                self.wrong = Some(Wrong::Stale);
            }
            self.place = self.content.place(found);
        }
        taken
    }

    fn feed_slice(&mut self, data: &[u8]) -> usize {
        let buffer = &self.content.buffer;
        let taken = data.len().min(buffer.len() - self.place);
        let compared = if self.sampled { taken.min(SAMPLE) } else { taken };
        if data[..compared] != buffer[self.place..self.place + compared] {
            self.corrupt(format!("wrong bytes after byte {}", self.done));
        }
        self.place = (self.place + taken) % buffer.len();
        taken
    }

    fn corrupt(&mut self, how: String) {
        if !matches!(self.wrong, Some(Wrong::Corrupt(_))) {
            self.wrong = Some(Wrong::Corrupt(how));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(content: &Content, object: Object) -> Vec<u8> {
        content.payload(object).take(u64::MAX).concat()
    }

    fn check(content: &Content, object: Object, data: &[u8], step: usize) -> Result<u64, Wrong> {
        let mut verifier = content.verifier(object);
        data.chunks(step).for_each(|piece| verifier.feed(piece));
        verifier.finish()
    }

    #[test]
    fn right_bytes_pass_however_they_are_cut() {
        for size in [0, 1, 8, 15, 16, 17, 4096, 3 << 20, (64 << 20) + (2 << 20) + 5] {
            let content = Content::new(3, Sizes::one(size));
            let object = Object { number: 77, generation: 5 };
            let data = bytes(&content, object);
            assert_eq!(data.len() as u64, size);
            for step in [7, 16, 4096, 1 << 30] {
                if step > 7 || size < 1 << 20 {
                    assert_eq!(check(&content, object, &data, step), Ok(size), "{size} by {step}");
                }
            }
        }
    }

    #[test]
    fn wrong_bytes_are_seen() {
        let content = Content::new(3, Sizes::one(4096));
        let object = Object { number: 77, generation: 5 };
        let good = bytes(&content, object);
        for place in [0, 7, 16, 17, 2000, 4095] {
            let mut bad = good.clone();
            bad[place] ^= 1;
            assert!(matches!(check(&content, object, &bad, 1000), Err(Wrong::Corrupt(_))), "{place}");
        }
        assert!(matches!(check(&content, object, &good[..4095], 100), Err(Wrong::Corrupt(_))));
        let long = [good.as_slice(), b"x"].concat();
        assert!(matches!(check(&content, object, &long, 100), Err(Wrong::Corrupt(_))));
        let other = bytes(&content, Object { number: 78, generation: 5 });
        assert!(matches!(check(&content, object, &other, 100), Err(Wrong::Corrupt(_))));
        assert!(matches!(check(&content, object, b"", 100), Err(Wrong::Corrupt(_))));
    }

    #[test]
    fn an_older_generation_is_stale_and_not_corrupt() {
        let content = Content::new(3, Sizes::one(4096));
        let old = bytes(&content, Object { number: 77, generation: 4 });
        assert_eq!(check(&content, Object { number: 77, generation: 5 }, &old, 100), Err(Wrong::Stale));
        let mut torn = old.clone();
        torn[2048..].copy_from_slice(&bytes(&content, Object { number: 77, generation: 5 })[2048..]);
        let verdict = check(&content, Object { number: 77, generation: 5 }, &torn, 100);
        assert!(matches!(verdict, Err(Wrong::Corrupt(_))));
    }

    #[test]
    fn parts_and_ranges_match_the_whole_object() {
        let content = Content::new(3, Sizes::one(5000));
        let object = Object { number: 1, generation: 2 };
        let mut payload = content.payload(object);
        for start in (0..5000).step_by(1000) {
            let part = payload.take(1000).concat();
            for (offset, good) in [(start, true), (start + 100, false)] {
                let mut verifier = content.range_verifier(object, &(offset..offset + 1000));
                verifier.feed(&part);
                assert_eq!(verifier.finish().is_ok(), good, "part at {start}, range at {offset}");
            }
        }
        assert_eq!(payload.remaining(), 0);
    }
}

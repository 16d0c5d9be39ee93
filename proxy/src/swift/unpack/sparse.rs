//! The maps of sparse files: GNU tar's old format, and its PAX formats 0.0, 0.1 and 1.0. bsdtar writes 1.0.

use std::io::{self, Read};
use std::ops::Range;

use tar::{GnuExtSparseHeader, GnuSparseHeader, Header};

use super::pax::number;
use super::{invalid, padding, skip};

/// Most data regions of one file.
const MAX_REGIONS: usize = 65_536;
/// The digits of the largest 64-bit number.
const MAX_DIGITS: usize = 20;

/// What the headers say about a file's holes.
#[derive(Default)]
pub(super) struct Sparse {
    /// The real path. The header has a made-up one, for programs that cannot expand the file.
    pub(super) path: Option<Vec<u8>>,
    /// The size including holes. `None` for an ordinary file.
    size: Option<u64>,
    /// The offset and length of each region, alternating.
    map: Vec<u64>,
    /// Format 1.0: the map precedes the data.
    map_in_content: bool,
}

/// Where a file's stored bytes belong. The regions are in order, do not overlap, and end within `size`.
pub(super) struct Regions {
    pub(super) size: u64,
    pub(super) regions: Vec<Range<u64>>,
}

fn malformed() -> io::Error {
    invalid("the map of a sparse file is malformed")
}

impl Sparse {
    /// Reads the PAX record `GNU.sparse.KEY`.
    pub(super) fn read_pax(&mut self, key: &str, value: &[u8]) -> io::Result<()> {
        match (key, value) {
            ("name", _) => self.path = Some(value.to_vec()),
            ("size" | "realsize", _) => self.size = Some(number(value)?),
            ("offset" | "numbytes" | "map", _) => {
                for digits in value.split(|byte| *byte == b',') {
                    self.push(number(digits)?)?;
                }
            }
            ("major", b"1") => self.map_in_content = true,
            ("major", b"0") | ("minor", b"0" | b"1") | ("numblocks", _) => {}
            _ => return Err(invalid("a sparse file has an unknown format")),
        }
        Ok(())
    }

    /// Reads the map in an old GNU header and in the extension blocks that follow it.
    pub(super) fn read_gnu(&mut self, header: &Header, source: &mut impl Read) -> io::Result<()> {
        let header = header.as_gnu().ok_or_else(malformed)?;
        self.size = Some(header.real_size()?);
        self.push_gnu(&header.sparse)?;
        let mut more = header.is_extended();
        while more {
            let mut block = GnuExtSparseHeader::new();
            source.read_exact(block.as_mut_bytes())?;
            self.push_gnu(block.sparse())?;
            more = block.is_extended();
        }
        Ok(())
    }

    fn push_gnu(&mut self, entries: &[GnuSparseHeader]) -> io::Result<()> {
        for entry in entries.iter().filter(|entry| !entry.is_empty()) {
            self.push(entry.offset()?)?;
            self.push(entry.length()?)?;
        }
        Ok(())
    }

    fn push(&mut self, number: u64) -> io::Result<()> {
        if self.map.len() == 2 * MAX_REGIONS {
            return Err(invalid(&format!("a sparse file has more than {MAX_REGIONS} data regions")));
        }
        self.map.push(number);
        Ok(())
    }

    /// Completes and checks the map, and leaves `content` at the first byte of data.
    pub(super) fn regions(mut self, content: &mut io::Take<impl Read>) -> io::Result<Regions> {
        let stored = content.limit();
        let Some(size) = self.size else {
            let is_plain = self.map.is_empty() && !self.map_in_content;
            return if is_plain {
                Ok(Regions { size: stored, regions: vec![0..stored] })
            } else {
                Err(malformed())
            };
        };
        if self.map_in_content {
            for _ in 0..read_line(content)?.saturating_mul(2) {
                self.push(read_line(content)?)?;
            }
            let map_bytes = stored - content.limit();
            skip(content, padding(map_bytes))?;
        }
        let (mut regions, mut position, mut data) = (Vec::new(), 0, 0);
        for pair in self.map.chunks(2) {
            let &[start, length] = pair else { return Err(malformed()) };
            let end = start.checked_add(length).filter(|end| position <= start && *end <= size);
            position = end.ok_or_else(malformed)?;
            data += length;
            regions.push(start..position);
        }
        if data == content.limit() { Ok(Regions { size, regions }) } else { Err(malformed()) }
    }
}

fn read_line(content: &mut impl Read) -> io::Result<u64> {
    let mut line = [0; MAX_DIGITS + 1];
    for end in 0..line.len() {
        content.read_exact(&mut line[end..=end])?;
        if line[end] == b'\n' {
            return number(&line[..end]);
        }
    }
    Err(malformed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions(map: &str, stored: u64) -> Option<Vec<Range<u64>>> {
        let mut sparse = Sparse::default();
        sparse.read_pax("size", b"100").ok()?;
        sparse.read_pax("map", map.as_bytes()).ok()?;
        Some(sparse.regions(&mut io::repeat(1).take(stored)).ok()?.regions)
    }

    #[test]
    fn a_map_must_describe_exactly_the_stored_bytes() {
        assert_eq!(regions("10,5,90,5,100,0", 10), Some(vec![10..15, 90..95, 100..100]));
        for map in
            ["10,5", "10,5,12,5", "90,5,10,5", "10,5,98,5", "10,10,20", "10,x", "18446744073709551615,10"]
        {
            assert_eq!(regions(map, 10), None, "{map}");
        }
        assert_eq!(regions(&format!("{}0,10", "0,0,".repeat(MAX_REGIONS)), 10), None);
    }
}

//! Walking a volume needle by needle, past damaged spots.

use std::io;
use std::ops::{ControlFlow, Range};

use crate::engine::fault::Fault;
use crate::engine::needle::{self, ALIGN, HEADER_LEN, Head, Header, NeedleError, PAGE};
use crate::engine::volume::{FIRST_NEEDLE, Volume};

/// Bytes read ahead.
const WINDOW: usize = 1 << 20;

/// What a walk finds.
pub struct Found<'a> {
    /// Header, metadata and table, verified.
    pub head: Head<'a>,
    /// The data; not verified yet. `None` if it has a bad block.
    pub data: Option<&'a [u8]>,
}

/// A part of the file in memory.
struct Window<'v> {
    volume: &'v Volume,
    size: u64,
    start: u64,
    bytes: Vec<u8>,
    /// There is a bad block before this offset, so nothing is read ahead until then.
    exact_until: u64,
    /// See [`Walked::unreadable`].
    unreadable: Vec<Range<u64>>,
    max_skipped: usize,
}

impl Window<'_> {
    /// Notes a failed read of `len` bytes, or returns its error if the walk must end.
    fn skip(&mut self, offset: u64, len: usize, error: io::Error) -> io::Result<()> {
        if Fault::of(&error) != Fault::BadBlock || self.unreadable.len() >= self.max_skipped {
            return Err(error);
        }
        self.unreadable.push(offset..offset + len as u64);
        Ok(())
    }

    /// Makes `len` bytes from `offset` available; whether the file has them.
    fn load(&mut self, offset: u64, len: usize) -> io::Result<bool> {
        loop {
            match self.load_within_size(offset, len) {
                // Compaction has truncated the segment meanwhile.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    match self.volume.file.size()? {
                        size if size < self.size => self.size = size,
                        _ => return Err(error),
                    }
                }
                loaded => return loaded,
            }
        }
    }

    fn load_within_size(&mut self, offset: u64, len: usize) -> io::Result<bool> {
        if offset + len as u64 > self.size {
            return Ok(false);
        }
        let inside = offset >= self.start && offset + len as u64 <= self.start + self.bytes.len() as u64;
        if inside {
            return Ok(true);
        }
        let ahead = len.max(WINDOW).min((self.size - offset) as usize);
        if ahead > len && offset >= self.exact_until {
            match self.read(offset, ahead) {
                Err(error) if Fault::of(&error) == Fault::BadBlock => {
                    self.exact_until = offset + ahead as u64
                }
                read => return read.map(|()| true),
            }
        }
        self.read(offset, len).map(|()| true)
    }

    fn read(&mut self, offset: u64, len: usize) -> io::Result<()> {
        self.bytes.resize(len, 0);
        self.start = offset;
        self.volume.file.read_at(&mut self.bytes, offset).inspect_err(|_| self.bytes.clear())
    }

    fn get(&self, offset: u64, len: usize) -> &[u8] {
        let at = (offset - self.start) as usize;
        &self.bytes[at..at + len]
    }

    /// The next place from `offset` on where a needle may begin, if there is any.
    fn next_candidate(&mut self, mut offset: u64) -> io::Result<Option<u64>> {
        loop {
            match self.load(offset, HEADER_LEN) {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(error) => {
                    self.skip(offset, HEADER_LEN, error)?;
                    // The kernel reads whole pages.
                    offset = (offset + 1).next_multiple_of(PAGE as u64);
                    continue;
                }
            }
            let end = self.start + self.bytes.len() as u64;
            while offset + HEADER_LEN as u64 <= end {
                if needle::decode_header(
                    self.get(offset, HEADER_LEN),
                    (self.volume.number, offset),
                    self.volume.salt,
                )
                .is_ok()
                {
                    return Ok(Some(offset));
                }
                offset += ALIGN;
            }
            match self.volume.file.next_data(offset)? {
                Some(data) => offset = offset.max(data / ALIGN * ALIGN),
                None => return Ok(None),
            }
        }
    }
}

/// Where a walk has ended.
pub struct Walked {
    /// The end of the last needle.
    pub end: u64,
    /// Where something was written that is no needle any more. Whoever walks adds the needles that he finds damaged.
    pub damaged: Vec<u64>,
    /// Everything before this was on stable storage once. What is damaged behind it may be a group that a crash has torn.
    pub synced: u64,
    /// The failed reads that [`walk_skipping`] has passed. They may hide any records.
    pub unreadable: Vec<Range<u64>>,
}

impl Walked {
    /// How much was written, perhaps acknowledged, and is lost.
    pub fn lost(&self) -> u64 {
        self.damaged.iter().filter(|at| **at < self.synced).count() as u64
    }
}

/// Visits the needles of a volume from `from` on, with their data if `with_data`. A damaged needle is
/// reported and passed over; what follows it is still found. A read error ends the walk, unless it is a bad
/// block in the data of a needle.
pub fn walk(
    volume: &Volume,
    from: u64,
    with_data: bool,
    visit: impl FnMut(Header, Result<Found<'_>, NeedleError>) -> ControlFlow<()>,
) -> io::Result<Walked> {
    walk_skipping(volume, from..u64::MAX, with_data, 0, visit)
}

/// Like [`walk`], for the records within `offsets`. Continues after up to `max_skipped` bad blocks in headers and metadata.
pub fn walk_skipping(
    volume: &Volume,
    offsets: Range<u64>,
    with_data: bool,
    max_skipped: usize,
    mut visit: impl FnMut(Header, Result<Found<'_>, NeedleError>) -> ControlFlow<()>,
) -> io::Result<Walked> {
    let size = volume.file.size()?.min(offsets.end);
    let mut window = Window {
        volume,
        size,
        start: 0,
        bytes: Vec::new(),
        exact_until: 0,
        unreadable: Vec::new(),
        max_skipped,
    };
    let mut offset = offsets.start.max(FIRST_NEEDLE);
    let (mut end, mut damaged, mut synced) = (offset, Vec::new(), 0);
    while let Some(at) = window.next_candidate(offset)? {
        // Needles follow each other without a gap.
        if at > end {
            damaged.push(end);
        }
        let place = (volume.number, at);
        let Ok(header) = needle::decode_header(window.get(at, HEADER_LEN), place, volume.salt) else { break };
        let location = header.location;
        synced = synced.max(header.group);
        let mut wanted = if with_data { location.content_len() } else { location.head_len() };
        let (loaded, is_readable) = match window.load(at, wanted) {
            Err(error) if wanted > location.head_len() && Fault::of(&error) == Fault::BadBlock => {
                wanted = location.head_len();
                (window.load(at, wanted), false)
            }
            loaded => (loaded, true),
        };
        match loaded {
            Ok(true) => {}
            Ok(false) => {
                // Cut off by the end of the file: the tail of a group that was never acknowledged.
                offset = at + ALIGN;
                continue;
            }
            Err(error) => {
                window.skip(at, wanted, error)?;
                offset = location.end();
                continue;
            }
        }
        let bytes = window.get(at, wanted);
        let found = needle::decode_head(bytes, place, volume.salt)
            .map(|head| Found { head, data: is_readable.then(|| &bytes[location.head_len()..]) });
        (offset, end) = (location.end(), location.end());
        if visit(header, found).is_break() {
            break;
        }
    }
    Ok(Walked { end, damaged, synced, unreadable: window.unreadable })
}

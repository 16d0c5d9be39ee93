//! In which ranges two files differ, as far as their file system can say without reading them.
//!
//! On XFS and btrfs files share blocks until one of them is written to: that goes to a new place. So where two files have the same
//! blocks, they have the same bytes. Whatever is not certain counts as different: blocks that are shared with nobody, compressed,
//! not written yet, or that lie within others.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

/// Extents that are asked for at once.
const AT_ONCE: usize = 512;
/// Writes what waits for that first.
const SYNC: u32 = 1;
/// The last one of a file.
const LAST: u32 = 1;
const SHARED: u32 = 0x2000;
/// Where the file system has joined several.
const MERGED: u32 = 0x1000;

/// What the kernel is asked, and how its answer begins: `struct fiemap` of `linux/fiemap.h`.
#[repr(C)]
struct Head {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    room: u32,
    reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Mapped {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: u32,
    reserved_too: [u32; 3],
}

#[repr(C)]
struct Map {
    head: Head,
    extents: [Mapped; AT_ONCE],
}

/// `FS_IOC_FIEMAP`.
const FIEMAP: Opcode = opcode::read_write::<Head>(b'f', 11);

/// A part of a file that is no hole.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Extent {
    range: Range<u64>,
    /// Where it is, if that says what it holds.
    place: Option<u64>,
}

/// What a file has somewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Content {
    Hole,
    Place(u64),
    Unknown,
}

/// The ranges in which two files of a file system differ at most. Nobody writes to them. None: that cannot be said.
pub fn differences(one: &File, other: &File) -> io::Result<Option<Vec<Range<u64>>>> {
    let size = one.metadata()?.len();
    if other.metadata()?.len() != size {
        return Ok(None);
    }
    let (first, second) = (extents(one, size)?, extents(other, size)?);
    // Blocks may be moved while one looks (by btrfs's balance, for one), and their place be given to others.
    Ok((extents(one, size)? == first).then(|| compare(&first, &second, size)))
}

/// The extents of a file, in their order.
fn extents(file: &File, size: u64) -> io::Result<Vec<Extent>> {
    let (mut found, mut start) = (Vec::new(), 0);
    while start < size {
        let room = u32::try_from(AT_ONCE).unwrap_or(0);
        let head = Head { start, length: size - start, flags: SYNC, mapped: 0, room, reserved: 0 };
        let mut map = Box::new(Map { head, extents: [Mapped::default(); AT_ONCE] });
        ask(file, &mut map)?;
        let mapped = map.extents.get(..map.head.mapped as usize).unwrap_or_default();
        found.extend(mapped.iter().map(|extent| Extent {
            range: extent.logical..extent.logical.saturating_add(extent.length),
            place: (extent.flags & !(LAST | MERGED) == SHARED).then_some(extent.physical),
        }));
        match mapped.last() {
            Some(last) if last.flags & LAST == 0 && last.logical + last.length > start => {
                start = last.logical + last.length;
            }
            Some(last) if last.flags & LAST == 0 => {
                return Err(io::Error::other("the extent map is incomplete"));
            }
            _ => break,
        }
    }
    Ok(found)
}

#[expect(unsafe_code, reason = "rustix has no function for it")]
fn ask(file: &File, map: &mut Map) -> io::Result<()> {
    // SAFETY: The kernel reads a `struct fiemap`, which `Head` is, and writes that and behind it as many `struct fiemap_extent`
    // as `room` says: `Map` has as many. All of their bits are valid in any state.
    unsafe { ioctl(file, Updater::<FIEMAP, Map>::new(map)) }?;
    Ok(())
}

fn compare(one: &[Extent], other: &[Extent], size: u64) -> Vec<Range<u64>> {
    let (mut different, mut at) = (Vec::<Range<u64>>::new(), 0);
    while at < size {
        let ((first, one_end), (second, other_end)) = (content(one, at), content(other, at));
        let end = one_end.min(other_end).min(size);
        if first != second || first == Content::Unknown {
            match different.last_mut() {
                Some(last) if last.end == at => last.end = end,
                _ => different.push(at..end),
            }
        }
        at = end;
    }
    different
}

/// What is at a position, and where that ends.
fn content(extents: &[Extent], at: u64) -> (Content, u64) {
    match extents.get(extents.partition_point(|extent| extent.range.end <= at)) {
        None => (Content::Hole, u64::MAX),
        Some(next) if next.range.start > at => (Content::Hole, next.range.start),
        Some(Extent { range, place }) => {
            let place = place.map(|place| Content::Place(place + (at - range.start)));
            (place.unwrap_or(Content::Unknown), range.end)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(extents: &[(Range<u64>, Option<u64>)]) -> Vec<Extent> {
        extents.iter().map(|(range, place)| Extent { range: range.clone(), place: *place }).collect()
    }

    #[test]
    fn only_the_same_places_and_holes_are_the_same() {
        let one = file(&[(0..40, Some(1000)), (50..60, None), (60..70, Some(2000))]);
        assert_eq!(compare(&one, &one, 100), [50..60]);
        // Cut elsewhere, and the same.
        let cut = file(&[(0..10, Some(1000)), (10..40, Some(1010)), (50..60, None), (60..90, Some(2000))]);
        assert_eq!(compare(&one, &cut, 70), [50..60]);
        assert_eq!(compare(&one, &cut, 100), [50..60, 70..90]);
        // Written in the middle, made a hole, moved by some blocks.
        let written =
            file(&[(0..10, Some(1000)), (10..20, Some(5000)), (30..40, Some(1030)), (60..70, Some(2010))]);
        assert_eq!(compare(&one, &written, 100), [10..30, 50..70]);
        assert_eq!(compare(&written, &one, 100), [10..30, 50..70]);
        assert_eq!(compare(&one, &[], 45), [0..40]);
        assert_eq!(compare(&[], &[], 45), []);
    }

    #[test]
    fn the_kernel_is_asked_as_it_expects() {
        assert_eq!((size_of::<Head>(), size_of::<Mapped>()), (32, 56));
        assert_eq!(size_of::<Map>(), 32 + AT_ONCE * 56);
        let file = tempfile::tempfile_in("/var/tmp").unwrap();
        file.set_len(2 << 20).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[7; 4096], 1 << 20).unwrap();
        let found = extents(&file, 2 << 20).unwrap();
        assert_eq!(found, [Extent { range: 1 << 20..(1 << 20) + 4096, place: None }]);
    }
}

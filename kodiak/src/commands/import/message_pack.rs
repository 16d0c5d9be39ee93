//! Reads the MessagePack in MinIO's metadata. Each method returns `None` for another type, or if the data ends early.

use rmp::Marker::{self, *};
use rmp::decode;

#[derive(Clone)]
pub(super) struct Reader<'a> {
    pub(super) rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: u64) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length.try_into().ok()?)?;
        self.rest = rest;
        Some(taken)
    }

    fn peek(&self) -> Option<Marker> {
        self.rest.first().copied().map(Marker::from_u8)
    }

    /// No number that a scan needs is negative, although some have signed types.
    pub(super) fn integer(&mut self) -> Option<u64> {
        decode::read_int::<i128, _>(&mut self.rest).ok().map(|number| number as u64)
    }

    /// The content of a text or a byte string.
    pub(super) fn bytes(&mut self) -> Option<Reader<'a>> {
        let length = match self.peek()? {
            Bin8 | Bin16 | Bin32 => decode::read_bin_len(&mut self.rest),
            _ => decode::read_str_len(&mut self.rest),
        };
        Some(Reader { rest: self.take(length.ok()?.into())? })
    }

    /// Enters an array or a map, and returns its number of values. A map's keys count as values.
    pub(super) fn enter(&mut self) -> Option<u64> {
        match self.peek()? {
            FixMap(_) | Map16 | Map32 => Some(2 * u64::from(decode::read_map_len(&mut self.rest).ok()?)),
            _ => decode::read_array_len(&mut self.rest).ok().map(u64::from),
        }
    }

    /// Moves past one value with all that it contains.
    pub(super) fn skip(&mut self) -> Option<()> {
        // rmp's `MessageLen` would do this, but panics at an extension, such as a time.
        let mut left: u64 = 1;
        while left > 0 {
            left -= 1;
            match self.peek()? {
                FixArray(_) | Array16 | Array32 | FixMap(_) | Map16 | Map32 => {
                    left = left.checked_add(self.enter()?)?
                }
                FixStr(_) | Str8 | Str16 | Str32 | Bin8 | Bin16 | Bin32 => _ = self.bytes()?,
                Null | True | False => _ = self.take(1)?,
                Ext8 => {
                    let length = decode::read_ext_meta(&mut self.rest).ok()?.size;
                    self.take(length.into())?;
                }
                _ => _ = self.integer()?,
            }
        }
        Some(())
    }

    /// Finds a value in the map that begins here.
    pub(super) fn field(&self, name: &str) -> Option<Reader<'a>> {
        let mut map = self.clone();
        for _ in 0..map.enter()? / 2 {
            if map.bytes()?.rest == name.as_bytes() {
                return Some(map);
            }
            map.skip()?;
        }
        None
    }
}

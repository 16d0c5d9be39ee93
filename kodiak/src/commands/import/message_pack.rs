//! Reads the MessagePack in MinIO's metadata. Each method returns `None` for another type, or if the data ends early.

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

    fn big_endian(&mut self, length: u64) -> Option<u64> {
        Some(self.take(length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// No number that a scan needs is negative, although some have signed types.
    pub(super) fn integer(&mut self) -> Option<u64> {
        match self.big_endian(1)? {
            small @ 0..=0x7f => Some(small),
            unsigned @ 0xcc..=0xcf => self.big_endian(1 << (unsigned - 0xcc)),
            signed @ 0xd0..=0xd3 => self.big_endian(1 << (signed - 0xd0)),
            _ => None,
        }
    }

    /// The content of a text or a byte string.
    pub(super) fn bytes(&mut self) -> Option<Reader<'a>> {
        let length = match self.big_endian(1)? {
            short @ 0xa0..=0xbf => short - 0xa0,
            binary @ 0xc4..=0xc6 => self.big_endian(1 << (binary - 0xc4))?,
            text @ 0xd9..=0xdb => self.big_endian(1 << (text - 0xd9))?,
            _ => return None,
        };
        Some(Reader { rest: self.take(length)? })
    }

    /// Enters an array or a map, and returns its number of values. A map's keys count as values.
    pub(super) fn enter(&mut self) -> Option<u64> {
        match self.big_endian(1)? {
            map @ 0x80..=0x8f => Some(2 * (map - 0x80)),
            array @ 0x90..=0x9f => Some(array - 0x90),
            array @ 0xdc..=0xdd => self.big_endian(2 << (array - 0xdc)),
            map @ 0xde..=0xdf => Some(2 * self.big_endian(2 << (map - 0xde))?),
            _ => None,
        }
    }

    /// Moves past one value with all that it contains.
    pub(super) fn skip(&mut self) -> Option<()> {
        let mut left: u64 = 1;
        while left > 0 {
            left -= 1;
            match *self.rest.first()? {
                0x80..=0x9f | 0xdc..=0xdf => left = left.checked_add(self.enter()?)?,
                0xa0..=0xbf | 0xc4..=0xc6 | 0xd9..=0xdb => _ = self.bytes()?,
                // Nil, a boolean or a small negative number.
                0xc0 | 0xc2 | 0xc3 | 0xe0..=0xff => _ = self.take(1)?,
                // An extension, such as a time, has a length and a type after its tag.
                0xc7 => {
                    let length = u64::from(*self.rest.get(1)?);
                    self.take(3 + length)?;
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

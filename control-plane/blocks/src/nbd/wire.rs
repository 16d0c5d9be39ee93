//! The bytes of the protocol: `doc/proto.md` of the NBD project. Numbers have their greatest byte first.

/// "NBDMAGIC" and "IHAVEOPT".
pub const GREETING: [u8; 16] = *b"NBDMAGICIHAVEOPT";
pub const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
pub const ANSWER_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
pub const REPLY_MAGIC: u32 = 0x6744_6698;
pub const CHUNK_MAGIC: u32 = 0x668e_33ef;

/// Fixed newstyle negotiation, without zeros at its end.
pub const HANDSHAKE: u16 = 0b11;
pub const NO_ZEROES: u32 = 0b10;
/// Of a command: it lasts before it is answered.
pub const FUA: u16 = 1;
/// Bytes of the longest read or write; QEMU asks for at most 32 MiB.
pub const LONGEST: u32 = 32 << 20;
/// Bytes of the longest option. A name has at most 4,096.
pub const LONGEST_OPTION: u32 = 8 << 10;

/// Options of the negotiation.
pub mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    /// Answers in chunks, without which there is no [`super::command::STATUS`].
    pub const CHUNKS: u32 = 8;
    pub const SET_CONTEXT: u32 = 10;
}

/// Answers to options.
pub mod answer {
    pub const ACK: u32 = 1;
    pub const INFO: u32 = 3;
    pub const CONTEXT: u32 = 4;
    pub const UNSUPPORTED: u32 = 1 << 31 | 1;
    pub const INVALID: u32 = 1 << 31 | 3;
    pub const UNKNOWN: u32 = 1 << 31 | 6;
}

/// Commands of the transmission.
pub mod command {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const ZERO: u16 = 6;
    /// Which parts are zeros.
    pub const STATUS: u16 = 7;
}

/// Kinds of chunks; those of errors have the highest bit.
pub mod chunk {
    pub const NONE: u16 = 0;
    pub const DATA: u16 = 1;
    pub const HOLE: u16 = 2;
    pub const STATUS: u16 = 5;
    pub const ERROR: u16 = 1 << 15;
    /// Of the flags: there is no other one.
    pub const LAST: u16 = 1;
}

/// Why a command was not done: numbers of Linux.
pub mod error {
    pub const NOT_PERMITTED: u32 = 1;
    pub const IO: u32 = 5;
    pub const INVALID: u32 = 22;
    /// QEMU pauses a guest for this one, until somebody has made room.
    pub const NO_SPACE: u32 = 28;
}

/// An option, with what it needs.
pub fn option(option: u32, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
    let mut bytes = OPTION_MAGIC.to_be_bytes().to_vec();
    [option, length].iter().for_each(|number| bytes.extend(number.to_be_bytes()));
    bytes.extend(data);
    bytes
}

/// A name as options have it.
pub fn named(name: &str) -> Vec<u8> {
    let length = u32::try_from(name.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes(), name.as_bytes()].concat()
}

/// An answer to an option.
pub fn option_answer(option: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
    let mut bytes = ANSWER_MAGIC.to_be_bytes().to_vec();
    [option, kind, length].iter().for_each(|number| bytes.extend(number.to_be_bytes()));
    bytes.extend(data);
    bytes
}

/// What a client may do with an export: read it, over several connections that see the same; or write to it as well, flush,
/// have single writes last, trim and write zeros.
pub fn flags(writable: bool) -> u16 {
    const COUNT: u16 = 1;
    const READ_ONLY: u16 = 1 << 1;
    const SAME: u16 = 1 << 8;
    COUNT | SAME | if writable { 1 << 2 | 1 << 3 | 1 << 5 | 1 << 6 } else { READ_ONLY }
}

/// What is said of an export's size.
pub fn export_info(size: u64, flags: u16) -> Vec<u8> {
    [[0, 0].as_slice(), &size.to_be_bytes(), &flags.to_be_bytes()].concat()
}

/// What is said of how to read it: any byte, best by 4 KiB.
pub fn block_info() -> Vec<u8> {
    let sizes = [1_u32, 4096, LONGEST].map(u32::to_be_bytes).concat();
    [[0, 3].as_slice(), &sizes].concat()
}

/// The name in the data of `INFO` and `GO`.
pub fn name(data: &[u8]) -> Option<&str> {
    let (length, rest) = data.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    std::str::from_utf8(rest.get(..length)?).ok()
}

/// A command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    pub flags: u16,
    pub command: u16,
    pub cookie: u64,
    pub offset: u64,
    pub length: u32,
}

impl Request {
    pub const SIZE: usize = 28;

    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = REQUEST_MAGIC.to_be_bytes().to_vec();
        bytes.extend([self.flags, self.command].map(u16::to_be_bytes).concat());
        bytes.extend([self.cookie, self.offset].map(u64::to_be_bytes).concat());
        bytes.extend(self.length.to_be_bytes());
        bytes
    }

    /// None if the other side does not speak NBD (any more).
    pub fn parse(bytes: &[u8; Request::SIZE]) -> Option<Request> {
        fn part<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
            bytes.get(at..at + N)?.try_into().ok()
        }
        let is_request = u32::from_be_bytes(part(bytes, 0)?) == REQUEST_MAGIC;
        is_request.then_some(Request {
            flags: u16::from_be_bytes(part(bytes, 4)?),
            command: u16::from_be_bytes(part(bytes, 6)?),
            cookie: u64::from_be_bytes(part(bytes, 8)?),
            offset: u64::from_be_bytes(part(bytes, 16)?),
            length: u32::from_be_bytes(part(bytes, 24)?),
        })
    }
}

/// The head of a reply; what was read follows if there is no error.
pub fn reply(cookie: u64, error: u32) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&REPLY_MAGIC.to_be_bytes());
    bytes[4..8].copy_from_slice(&error.to_be_bytes());
    bytes[8..].copy_from_slice(&cookie.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_and_nonsense_is_not() {
        let mut bytes = [0; Request::SIZE];
        bytes[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
        (bytes[5], bytes[7], bytes[15], bytes[23], bytes[27]) = (1, 3, 9, 5, 7);
        assert_eq!(
            Request::parse(&bytes),
            Some(Request { flags: FUA, command: 3, cookie: 9, offset: 5, length: 7 })
        );
        assert_eq!(Request::parse(&bytes).unwrap().to_bytes(), bytes);
        bytes[0] = 0;
        assert_eq!(Request::parse(&bytes), None);
        assert_eq!(name(&[0, 0, 0, 2, b'a', b'b', 0, 0]), Some("ab"));
        assert_eq!(name(&[0, 0, 1, 2, b'a']), None);
        assert_eq!(name(&[0]), None);
    }
}

//! The parts of NBD that a relay must understand. See `doc/proto.md` of the NBD project.

use std::io::{self, ErrorKind};
use std::ops::Range;

use bytes::Buf;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter, ReadHalf,
    WriteHalf,
};

use crate::{BUFFER, Duplex};

pub const OPTION_MAGIC: &[u8; 8] = b"IHAVEOPT";
pub const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

pub const READ: u16 = 0;
pub const WRITE: u16 = 1;
pub const FLUSH: u16 = 3;
pub const TRIM: u16 = 4;
pub const ZERO: u16 = 6;

/// Force unit access: the change is durable before it is acknowledged.
pub const FUA: u16 = 1;
/// The server should fail the request rather than write zeros slowly.
pub const FAST_ZERO: u16 = 1 << 4;

pub fn is_change(command: u16) -> bool {
    matches!(command, WRITE | TRIM | ZERO)
}

pub fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("invalid NBD {what}"))
}

/// The header of a request.
#[derive(Clone, Copy, Default)]
pub struct Request {
    pub flags: u16,
    pub command: u16,
    pub cookie: u64,
    pub offset: u64,
    pub length: u32,
}

impl Request {
    pub const SIZE: usize = 28;

    pub fn parse(bytes: &[u8; Request::SIZE]) -> io::Result<Request> {
        let mut bytes = &bytes[..];
        if bytes.get_u32() != REQUEST_MAGIC {
            return Err(invalid("request"));
        }
        let (flags, command, cookie) = (bytes.get_u16(), bytes.get_u16(), bytes.get_u64());
        Ok(Request { flags, command, cookie, offset: bytes.get_u64(), length: bytes.get_u32() })
    }

    pub fn to_bytes(self) -> [u8; Request::SIZE] {
        let mut bytes = [0; Request::SIZE];
        bytes[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
        bytes[4..6].copy_from_slice(&self.flags.to_be_bytes());
        bytes[6..8].copy_from_slice(&self.command.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.cookie.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.offset.to_be_bytes());
        bytes[24..].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }

    /// The number of bytes that follow the header.
    pub fn payload(self) -> usize {
        if self.command == WRITE { self.length as usize } else { 0 }
    }

    pub fn range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.length.into())
    }
}

/// The header of a simple reply.
#[derive(Clone, Copy)]
pub struct Reply {
    /// An `errno`, or 0.
    pub error: u32,
    pub cookie: u64,
}

impl Reply {
    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Reply> {
        let bytes = read_array::<16>(from).await?;
        let mut bytes = &bytes[..];
        if bytes.get_u32() != REPLY_MAGIC {
            return Err(invalid("reply"));
        }
        Ok(Reply { error: bytes.get_u32(), cookie: bytes.get_u64() })
    }

    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(REPLY_MAGIC) << 96 | u128::from(self.error) << 64 | u128::from(self.cookie)).to_be_bytes()
    }
}

pub async fn read_array<const N: usize>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Both directions of a connection, buffered.
pub struct Peer<S> {
    pub reader: BufReader<ReadHalf<S>>,
    pub writer: BufWriter<WriteHalf<S>>,
}

impl<S: Duplex> Peer<S> {
    pub fn new(stream: S) -> Peer<S> {
        let (reader, writer) = tokio::io::split(stream);
        Peer {
            reader: BufReader::with_capacity(BUFFER, reader),
            writer: BufWriter::with_capacity(BUFFER, writer),
        }
    }
}

/// Sends what `to` has buffered, unless more input is at hand that can go into the same packet.
pub async fn flush_if_idle(
    from: &mut BufReader<impl AsyncRead + Unpin>,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    if from.buffer().is_empty() { to.flush().await } else { Ok(()) }
}

/// Copies exactly `length` bytes. The last of them may stay in the buffer of `to`.
pub async fn forward(
    from: &mut BufReader<impl AsyncRead + Unpin>,
    to: &mut (impl AsyncWrite + Unpin),
    mut length: u64,
) -> io::Result<()> {
    while length > 0 {
        flush_if_idle(from, to).await?;
        let available = from.fill_buf().await?;
        let count = available.len().min(usize::try_from(length).unwrap_or(usize::MAX));
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        to.write_all(&available[..count]).await?;
        from.consume(count);
        length -= count as u64;
    }
    Ok(())
}

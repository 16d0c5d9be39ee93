//! Recognises compressed files and archives by their first bytes, and decompresses a stream.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use kodiak_service::{Error, Result, words};
use tokio::sync::mpsc;

/// The number of bytes that identify a compressed file or an archive.
pub const SIGNATURE: usize = 512;
/// A decoder's largest window, as a power of two. 128 MiB is enough for `xz -9` and `zstd --long`.
const MAX_WINDOW_LOG: u32 = 27;
/// What an xz decoder needs beside its window.
const XZ_STATE: u64 = 1 << 20;
const PIECE: usize = 256 << 10;

words! {
    /// The program that compressed a file.
    pub enum Compression {
        /// `.bz2`
        Bzip2 = "bzip2",
        /// `.gz`
        Gzip = "gzip",
        /// `.xz`
        Xz = "xz",
        /// `.zst`
        Zstd = "zstd",
    }
}

impl Compression {
    pub fn of(head: &[u8]) -> Option<Compression> {
        match head {
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31, 0x41, 0x59, ..] => Some(Compression::Bzip2),
            [0x1f, 0x8b, 8, 0..32, ..] => Some(Compression::Gzip),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Compression::Xz),
            // pzstd starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Compression::Zstd),
            _ => None,
        }
    }

    /// Blocks until the input ends or the output is closed.
    pub fn decode(self, input: mpsc::Receiver<Bytes>, output: &mpsc::Sender<Result<Bytes>>) {
        if let Err(error) = self.try_decode(Input { pieces: input, current: Bytes::new() }, output) {
            let message = format!(
                "Cannot unpack the {} file: {error}. Check that it is complete, or unpack it before the upload.",
                self.word()
            );
            // The receiver is gone if it has refused the disk.
            let _ = output.blocking_send(Err(Error::Unsupported(message)));
        }
    }

    fn try_decode(self, mut input: Input, output: &mpsc::Sender<Result<Bytes>>) -> io::Result<()> {
        match self {
            Compression::Bzip2 => forward(bzip2::bufread::MultiBzDecoder::new(input), output),
            Compression::Gzip => {
                // Like gzip, this ignores what follows the last member, such as a signature.
                while input.fill_buf()?.first() == Some(&0x1f) {
                    forward(flate2::bufread::GzDecoder::new(&mut input), output)?;
                }
                Ok(())
            }
            Compression::Xz => {
                use liblzma::stream::{CONCATENATED, Stream};
                let stream = Stream::new_stream_decoder((1 << MAX_WINDOW_LOG) + XZ_STATE, CONCATENATED)?;
                forward(liblzma::bufread::XzDecoder::new_stream(input, stream), output)
            }
            Compression::Zstd => {
                let mut decoder = zstd::stream::read::Decoder::with_buffer(input)?;
                decoder.window_log_max(MAX_WINDOW_LOG)?;
                forward(decoder, output)
            }
        }
    }
}

/// Refuses a file that holds a disk but is not one.
pub fn refuse_packed(head: &[u8]) -> Result<()> {
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let (kind, advice) = match Compression::of(head) {
        Some(compression) => (compression.word(), "Unpack it first"),
        None if has(257, b"ustar") => {
            ("tar", "Import an OVA with `kodiak server import`, or extract the disk")
        }
        None if has(0, b"VMA\0") => ("Proxmox backup", "Extract its disks with `vma extract`"),
        None if has(0, b"PK\x03\x04") => ("zip", "Extract the disk first"),
        None if has(0, b"7z\xbc\xaf\x27\x1c") => ("7z", "Extract the disk first"),
        None if has(0, b"\x89LZO\0") => ("lzop", "Unpack it first"),
        None if has(0, b"\x04\x22\x4d\x18") => ("lz4", "Unpack it first"),
        None => return Ok(()),
    };
    Err(Error::Unsupported(format!("The data is in {kind} format, and is not a disk. {advice}.")))
}

fn forward(mut decoder: impl Read, output: &mpsc::Sender<Result<Bytes>>) -> io::Result<()> {
    let mut buffer = vec![0; PIECE];
    loop {
        let length = decoder.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        let piece = Bytes::copy_from_slice(&buffer[..length]);
        output.blocking_send(Ok(piece)).map_err(|_| io::ErrorKind::BrokenPipe)?;
    }
}

/// Reads a channel from a blocking thread.
struct Input {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current.is_empty()
            && let Some(piece) = self.pieces.blocking_recv()
        {
            self.current = piece;
        }
        Ok(&self.current)
    }

    fn consume(&mut self, length: usize) {
        self.current.advance(length);
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

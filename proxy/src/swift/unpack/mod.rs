//! Reads an archive that comes in pieces, in a thread of its own.

mod pax;
mod sparse;

use std::io::{self, Read};

use bytes::Bytes;
use bzip2::read::MultiBzDecoder;
use flate2::read::MultiGzDecoder;
use tar::{EntryType, Header};
use tokio::sync::mpsc;

use super::put::MAX_FILE;
use pax::Extended;
use sparse::Regions;

/// Bytes of a file that are handed on at once.
const PIECE: usize = 256 * 1024;
/// Longest extended header: names and attributes of one file.
const MAX_EXTENSION: u64 = 1 << 20;
/// Attributes of one file that become headers. An object can have fewer.
const MAX_ATTRIBUTES: usize = 256;
/// Headers and padded contents are multiples of this size.
const BLOCK: u64 = 512;

/// How an archive is compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compression {
    Plain,
    Gzip,
    Bzip2,
}

/// What comes out of an archive: a file and then its bytes, and so on.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unpacked {
    File(FileHead),
    Data(Bytes),
    /// The archive cannot be read on.
    Failed(String),
    End,
}

/// A regular file or a hard link.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileHead {
    /// Its path, in no particular encoding.
    pub(super) path: Vec<u8>,
    pub(super) size: u64,
    /// Headers that its attributes stand for.
    pub(super) headers: Vec<(String, Vec<u8>)>,
    /// For a hard link, the path of the earlier file that has its content.
    pub(super) link: Option<Vec<u8>>,
}

/// Unpacks what `pieces` brings until nobody listens any more.
pub(super) fn unpack(
    compression: Compression,
    pieces: mpsc::Receiver<Bytes>,
    files: &mpsc::Sender<Unpacked>,
) {
    let source = Pieces { pieces, current: Bytes::new() };
    let read = match compression {
        Compression::Plain => read_files(source, files),
        Compression::Gzip => read_files(MultiGzDecoder::new(source), files),
        Compression::Bzip2 => read_files(MultiBzDecoder::new(source), files),
    };
    let last = match read {
        Ok(()) => Unpacked::End,
        Err(error) => Unpacked::Failed(error.to_string()),
    };
    // Whoever stopped listening needs no end.
    let _ = files.blocking_send(last);
}

struct Pieces {
    pieces: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.current = piece,
                None => return Ok(0),
            }
        }
        let piece = self.current.split_to(self.current.len().min(buffer.len()));
        buffer[..piece.len()].copy_from_slice(&piece);
        Ok(piece.len())
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn gone<T>(_: T) -> io::Error {
    io::Error::other("the extraction was cancelled")
}

/// Walks the archive. `tar::Archive` is not used: it buffers extended headers without a limit, and its raw mode loses
/// its place after a PAX size or a long sparse map.
fn read_files(mut source: impl Read, files: &mpsc::Sender<Unpacked>) -> io::Result<()> {
    let mut extended = Extended::default();
    while let Some(header) = read_header(&mut source)? {
        let kind = header.entry_type();
        let is_extension = matches!(
            kind,
            EntryType::GNULongName | EntryType::GNULongLink | EntryType::XHeader | EntryType::XGlobalHeader
        );
        // GNU tar leaves the size of a volume label blank.
        if kind.as_byte() == b'V' && header.as_old().size == [0; 12] {
            extended = Extended::default();
            continue;
        }
        let size = extended.size.filter(|_| !is_extension).map_or_else(|| header.entry_size(), Ok)?;
        if kind == EntryType::GNUSparse {
            extended.sparse.read_gnu(&header, &mut source)?;
        }
        let mut content = source.by_ref().take(size);
        match kind {
            EntryType::GNULongName => extended.path = Some(long_name(&mut content)?),
            EntryType::GNULongLink => extended.link = Some(long_name(&mut content)?),
            EntryType::XHeader => extended.read(&extension(&mut content)?)?,
            EntryType::XGlobalHeader => {}
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => {
                read_file(&header, std::mem::take(&mut extended), &mut content, files)?;
            }
            _ if kind.as_byte() == b'M' => return Err(invalid("multi-volume archives are not supported")),
            _ => extended = Extended::default(),
        }
        let unread = content.limit();
        skip(&mut source, unread)?;
        skip(&mut source, padding(size))?;
    }
    Ok(())
}

/// Returns `None` at the end of the archive.
fn read_header(source: &mut impl Read) -> io::Result<Option<Header>> {
    const CHECKSUM: std::ops::Range<usize> = 148..156;
    let mut header = Header::new_old();
    let block = header.as_mut_bytes();
    if source.read(&mut block[..1])? == 0 {
        return Ok(None);
    }
    source.read_exact(&mut block[1..])?;
    if block.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let summed = |(at, byte): (usize, &u8)| u32::from(if CHECKSUM.contains(&at) { b' ' } else { *byte });
    let sum: u32 = block.iter().enumerate().map(summed).sum();
    match header.cksum() {
        Ok(stored) if stored == sum => Ok(Some(header)),
        _ => Err(invalid("a header has a wrong checksum")),
    }
}

fn read_file(
    header: &Header,
    mut extended: Extended,
    content: &mut io::Take<impl Read>,
    files: &mpsc::Sender<Unpacked>,
) -> io::Result<()> {
    let path = extended.sparse.path.take().or(extended.path);
    let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
    // Before there were types, a slash at the end marked a folder.
    if path.ends_with(b"/") {
        return Ok(());
    }
    let mut head = FileHead { path, size: 0, headers: extended.headers, link: None };
    if header.entry_type() == EntryType::Link {
        let link = extended.link.or_else(|| header.link_name_bytes().map(|name| name.into_owned()));
        head.link = Some(link.ok_or_else(|| invalid("a hard link has no target"))?);
        return files.blocking_send(Unpacked::File(head)).map_err(gone);
    }
    let Regions { size, regions } = extended.sparse.regions(content)?;
    files.blocking_send(Unpacked::File(FileHead { size, ..head })).map_err(gone)?;
    // The receiver refuses such a file, and its holes can be of any size.
    if size > MAX_FILE {
        return Ok(());
    }
    let mut position = 0;
    for region in regions {
        let (hole, data) = (region.start - position, region.end - region.start);
        send(&mut io::repeat(0).take(hole), hole, files)?;
        send(&mut content.by_ref().take(data), data, files)?;
        position = region.end;
    }
    send(&mut io::repeat(0).take(size - position), size - position, files)
}

fn padding(size: u64) -> u64 {
    (BLOCK - size % BLOCK) % BLOCK
}

fn skip(source: &mut impl Read, bytes: u64) -> io::Result<()> {
    let skipped = io::copy(&mut source.by_ref().take(bytes), &mut io::sink())?;
    if skipped == bytes { Ok(()) } else { Err(invalid("the archive ends within a file")) }
}

fn long_name(entry: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut name = extension(entry)?;
    name.truncate(name.iter().position(|byte| *byte == 0).unwrap_or(name.len()));
    Ok(name)
}

fn send(file: &mut impl Read, mut left: u64, files: &mpsc::Sender<Unpacked>) -> io::Result<()> {
    while left > 0 {
        let mut piece = Vec::with_capacity(PIECE.min(usize::try_from(left).unwrap_or(PIECE)));
        let read = file.by_ref().take(PIECE as u64).read_to_end(&mut piece)?;
        if read == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends within a file"));
        }
        left = left.saturating_sub(read as u64);
        files.blocking_send(Unpacked::Data(piece.into())).map_err(gone)?;
    }
    Ok(())
}

fn extension(entry: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    entry.by_ref().take(MAX_EXTENSION + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_EXTENSION { Err(invalid("a header is too long")) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn archive() -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        let add = |builder: &mut tar::Builder<Vec<u8>>, path: &str, data: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(data.len() as u64);
            header.set_cksum();
            builder.append_data(&mut header, path, data).expect("a file");
        };
        add(&mut builder, "a", b"one");
        add(&mut builder, &"long/".repeat(60), b"");
        add(&mut builder, &format!("{}b", "long/".repeat(60)), &vec![7; PIECE + 1]);
        let pairs = [("SCHILY.xattr.user.meta.x", b"y".as_slice()), ("SCHILY.xattr.user.mime_type", b"t/p")];
        builder.append_pax_extensions(pairs).expect("attributes");
        add(&mut builder, "c", b"");
        builder.into_inner().expect("an archive")
    }

    fn unpacked(compression: Compression, bytes: Vec<u8>) -> Vec<Unpacked> {
        let (send, pieces) = mpsc::channel(1000);
        for piece in bytes.chunks(1000) {
            send.try_send(Bytes::copy_from_slice(piece)).expect("room");
        }
        drop(send);
        let (files, mut out) = mpsc::channel(100);
        unpack(compression, pieces, &files);
        drop(files);
        std::iter::from_fn(|| out.blocking_recv()).collect()
    }

    fn head(path: &str, size: u64) -> FileHead {
        FileHead { path: path.into(), size, headers: vec![], link: None }
    }

    #[test]
    fn files_come_out_of_every_kind_of_archive() {
        let plain = archive();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&plain).expect("compressed");
        let mut bzip = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        bzip.write_all(&plain).expect("compressed");
        let archives = [
            (Compression::Plain, plain),
            (Compression::Gzip, gzip.finish().expect("compressed")),
            (Compression::Bzip2, bzip.finish().expect("compressed")),
        ];
        for (compression, bytes) in archives {
            let mut last = head("c", 0);
            last.headers.push(("x-object-meta-x".into(), b"y".to_vec()));
            last.headers.push(("content-type".into(), b"t/p".to_vec()));
            let expected = vec![
                Unpacked::File(head("a", 3)),
                Unpacked::Data(Bytes::from_static(b"one")),
                Unpacked::File(head(&format!("{}b", "long/".repeat(60)), PIECE as u64 + 1)),
                Unpacked::Data(vec![7; PIECE].into()),
                Unpacked::Data(vec![7; 1].into()),
                Unpacked::File(last),
                Unpacked::End,
            ];
            assert_eq!(unpacked(compression, bytes), expected, "{compression:?}");
        }
    }

    #[test]
    fn repeated_extended_headers_are_bounded() {
        let long = vec![b'v'; 300_000];
        for (count, value, error) in [
            (4, long.as_slice(), "a header is too long"),
            (MAX_ATTRIBUTES + 1, b"v", "a file has too many attributes"),
        ] {
            let mut builder = tar::Builder::new(Vec::new());
            for _ in 0..count {
                builder.append_pax_extensions([("SCHILY.xattr.user.meta.x", value)]).expect("attributes");
            }
            let (files, _unread) = mpsc::channel(1);
            let read = read_files(builder.into_inner().expect("an archive").as_slice(), &files);
            assert_eq!(read.expect_err("too much").to_string(), error);
        }
    }

    #[test]
    fn an_archive_that_is_cut_or_none_fails() {
        let mut cut = archive();
        cut.truncate(700);
        for bytes in [cut, vec![1; 2000]] {
            assert!(matches!(unpacked(Compression::Plain, bytes).last(), Some(Unpacked::Failed(_))));
        }
        assert!(matches!(unpacked(Compression::Gzip, archive()).last(), Some(Unpacked::Failed(_))));
    }
}

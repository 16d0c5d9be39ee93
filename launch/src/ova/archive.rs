//! Reads a tar archive from a stream. `tar::Archive` blocks, and reads extended headers of any size into memory.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use tar::{EntryType, Header, PaxExtensions};

use super::{Data, file_name, invalid};
use crate::{Error, Result};

pub const BLOCK: u64 = 512;
const CHECKSUM: std::ops::Range<usize> = 148..156;
const MAX_HEADERS: usize = 1000;
const MAX_EXTENDED_HEADER: u64 = 64 << 10;

pub struct Entry {
    pub name: String,
    pub size: u64,
}

impl Entry {
    /// macOS adds a file `._NAME` with the attributes of each file. It has no extension in this sense.
    pub fn has_extension(&self, extension: &str) -> bool {
        let name = self.name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        name.ends_with(extension) && !name.starts_with("._")
    }
}

/// What extended headers say about the next entry.
#[derive(Default)]
struct Overrides {
    name: Option<String>,
    size: Option<u64>,
}

impl Overrides {
    fn read_pax(&mut self, records: &[u8]) -> Result<()> {
        for record in PaxExtensions::new(records).flatten() {
            let value = String::from_utf8_lossy(record.value_bytes());
            match record.key_bytes() {
                b"path" => self.name = Some(value.into_owned()),
                b"size" => self.size = Some(value.parse().map_err(|_| not_tar())?),
                key if key.starts_with(b"GNU.sparse") => {
                    return Err(invalid("it has a sparse file. Pack it without --sparse"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

pub struct Archive {
    data: Data,
    buffer: Bytes,
    position: u64,
    /// The unread bytes of the current entry.
    remaining: u64,
    headers: usize,
}

impl Archive {
    pub fn new(data: Data) -> Archive {
        Archive { data: data.fuse().boxed(), buffer: Bytes::new(), position: 0, remaining: 0, headers: 0 }
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    /// Skips to the next regular file. Links and devices are errors.
    pub async fn next_file(&mut self) -> Result<Option<Entry>> {
        let mut overrides = Overrides::default();
        while let Some(header) = self.next_header().await? {
            self.remaining = header.entry_size().map_err(|_| not_tar())?;
            match header.entry_type() {
                EntryType::XHeader => overrides.read_pax(&self.read_all(MAX_EXTENDED_HEADER).await?)?,
                EntryType::GNULongName => {
                    let name = self.read_all(MAX_EXTENDED_HEADER).await?;
                    overrides.name = Some(String::from_utf8_lossy(&name).trim_end_matches('\0').to_owned());
                }
                EntryType::Directory | EntryType::XGlobalHeader => {
                    self.read_all(MAX_EXTENDED_HEADER).await?;
                    overrides = Overrides::default();
                }
                kind => {
                    let own = String::from_utf8_lossy(&header.path_bytes()).into_owned();
                    let name = file_name(&overrides.name.unwrap_or(own))?;
                    if kind != EntryType::Regular {
                        return Err(invalid(format!("{name:?} is a link, a device or a sparse file")));
                    }
                    self.remaining = overrides.size.unwrap_or(self.remaining);
                    return Ok(Some(Entry { name, size: self.remaining }));
                }
            }
        }
        Ok(None)
    }

    async fn next_header(&mut self) -> Result<Option<Header>> {
        while self.read().await?.is_some() {}
        // Some exporters omit the blocks that end an archive.
        if !self.fill().await? {
            return Ok(None);
        }
        self.remaining = self.position.next_multiple_of(BLOCK) - self.position;
        self.read_all(BLOCK).await?;
        if !self.fill().await? {
            return Ok(None);
        }

        self.remaining = BLOCK;
        let mut block = self.read_all(BLOCK).await?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let header = Header::from_byte_slice(&block).clone();
        block[CHECKSUM].fill(b' ');
        if header.cksum().ok() != Some(block.iter().copied().map(u32::from).sum::<u32>()) {
            return Err(not_tar());
        }
        self.headers += 1;
        if self.headers > MAX_HEADERS {
            return Err(invalid(format!("it has more than {MAX_HEADERS} entries")));
        }
        Ok(Some(header))
    }

    /// Returns false at the end of the stream.
    async fn fill(&mut self) -> Result<bool> {
        while self.buffer.is_empty() {
            let Some(piece) = self.data.try_next().await? else { return Ok(false) };
            self.buffer = piece;
        }
        Ok(true)
    }

    /// The next piece of the current entry.
    pub async fn read(&mut self) -> Result<Option<Bytes>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        if !self.fill().await? {
            return Err(invalid("the file is truncated. Copy or export it again"));
        }
        let length = self.buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.remaining -= length as u64;
        self.position += length as u64;
        Ok(Some(self.buffer.split_to(length)))
    }

    pub async fn read_all(&mut self, limit: u64) -> Result<Vec<u8>> {
        if self.remaining > limit {
            return Err(invalid(format!("a header or manifest is larger than {limit} bytes")));
        }
        self.read_at_least(usize::MAX).await
    }

    /// Returns less only if the entry ends.
    pub async fn read_at_least(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let Some(piece) = self.read().await? else { break };
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes)
    }

    pub async fn discard(mut self) {
        while let Some(Ok(_)) = self.data.next().await {}
    }
}

fn not_tar() -> Error {
    invalid(
        "it is not a valid tar archive. Unpack a compressed OVA first, and pack an .ovf and its disks with tar",
    )
}

//! The changes to a volume that were acknowledged and not yet flushed, in a file that outlives the agent.
//!
//! The file is a [`Header`] and a ring of NBD requests. It is never synced, and belongs on a memory file system: its guest
//! does not outlive the machine, and it holds the plain text of encrypted volumes. A record counts once the header
//! includes it, and a process cannot be killed in the middle of that small write.
//!
//! The I/O runs on the relay's own task. It only copies memory, and cancelling the task must end it before the next
//! connection opens the file, which a blocking thread would not.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use kodiak_host::process_start_time;

use super::wire::Request;

const CAPACITY: u64 = 64 << 20;
/// Where the ring begins in the file.
const RING: u64 = 4096;
/// The least space that a record takes, which bounds the number of requests in a replay.
const MIN_RECORD: u64 = 4096;

/// A process. Unlike a bare pid, this never refers to a later one with the same number.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Process {
    pid: u64,
    start_time: u64,
}

impl Process {
    const NONE: Process = Process { pid: 0, start_time: 0 };

    /// `None` if the process has exited. Any other failure must not pass for that.
    fn find(pid: u64) -> io::Result<Option<Process>> {
        Ok(process_start_time(pid as u32)?.map(|start_time| Process { pid, start_time }))
    }
}

/// Positions count the bytes that were ever appended, so they never repeat.
#[derive(Clone, Copy)]
struct Header {
    capacity: u64,
    /// The client that made the changes.
    owner: Process,
    /// A position that is at the start of the ring.
    base: u64,
    /// The position of the oldest record.
    head: u64,
    /// The position of the next record.
    tail: u64,
}

pub struct Journal {
    file: File,
    header: Header,
}

impl Journal {
    /// Opens the file, or creates it.
    pub fn open(path: &Path) -> io::Result<Journal> {
        Journal::with_capacity(path, CAPACITY)
    }

    pub(super) fn with_capacity(path: &Path, capacity: u64) -> io::Result<Journal> {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        let mut fields = [[0; 8]; 6];
        if file.metadata()?.len() == 0 {
            fields[0] = capacity.to_be_bytes();
            file.write_all_at(fields.as_flattened(), 0)?;
        }
        file.read_exact_at(fields.as_flattened_mut(), 0)?;
        let [capacity, pid, start_time, base, head, tail] = fields.map(u64::from_be_bytes);
        if capacity == 0 || base > head || head > tail || tail - head > capacity {
            return Err(io::Error::new(ErrorKind::InvalidData, "the journal's header is damaged"));
        }
        Ok(Journal {
            file,
            header: Header { capacity, owner: Process { pid, start_time }, base, head, tail },
        })
    }

    fn commit(&mut self, header: Header) -> io::Result<()> {
        let Header { capacity, owner, base, head, tail } = header;
        let fields = [capacity, owner.pid, owner.start_time, base, head, tail].map(u64::to_be_bytes);
        self.file.write_all_at(fields.as_flattened(), 0)?;
        self.header = header;
        Ok(())
    }

    /// Forgets the changes of a client that has exited. For that guest it was a power failure, and others may have
    /// written to the volume since.
    pub fn discard_if_orphaned(&mut self) -> io::Result<()> {
        let owner = self.header.owner;
        if Process::find(owner.pid)? == Some(owner) { Ok(()) } else { self.release(self.tail()) }
    }

    /// Gives an empty journal to a client. It takes no records if the client is unknown.
    pub fn claim(&mut self, pid: Option<u32>) -> io::Result<()> {
        let owner = Process::find(pid.unwrap_or_default().into())?.unwrap_or(Process::NONE);
        self.commit(Header { owner, ..self.header })
    }

    pub fn head(&self) -> u64 {
        self.header.head
    }

    pub fn tail(&self) -> u64 {
        self.header.tail
    }

    pub fn is_half_full(&self) -> bool {
        self.tail() - self.head() >= self.header.capacity / 2
    }

    /// The file offset of a position, and how many of `length` bytes fit before the ring wraps.
    fn locate(&self, position: u64, length: usize) -> (u64, usize) {
        let offset = (position - self.header.base) % self.header.capacity;
        (RING + offset, (self.header.capacity - offset).min(length as u64) as usize)
    }

    /// Records a request with its payload. Returns false if it cannot, and the caller must then flush the export.
    pub fn append(&mut self, request: &[u8]) -> bool {
        let tail = self.tail() + MIN_RECORD.max(request.len() as u64);
        if tail - self.head() > self.header.capacity || self.header.owner == Process::NONE {
            return false;
        }
        let (offset, count) = self.locate(self.tail(), request.len());
        let appended = self
            .file
            .write_all_at(&request[..count], offset)
            .and_then(|()| self.file.write_all_at(&request[count..], RING))
            .and_then(|()| self.commit(Header { tail, ..self.header }));
        appended.inspect_err(|error| tracing::debug!(%error, "failed to record a write")).is_ok()
    }

    /// Forgets the records before a position.
    pub fn release(&mut self, position: u64) -> io::Result<()> {
        if position <= self.head() {
            return Ok(());
        }
        // A guest that flushes often keeps reusing the first pages.
        let base = if position == self.tail() { position } else { self.header.base };
        self.commit(Header { base, head: position, ..self.header })
    }

    /// The request at a position, its payload, and the position of the next record.
    pub fn record(&self, position: u64) -> io::Result<(Request, Vec<u8>, u64)> {
        let read = |position: u64, bytes: &mut [u8]| {
            let (offset, count) = self.locate(position, bytes.len());
            self.file.read_exact_at(&mut bytes[..count], offset)?;
            self.file.read_exact_at(&mut bytes[count..], RING)
        };
        let mut header = [0; Request::SIZE];
        read(position, &mut header)?;
        let request = Request::parse(&header)?;
        let mut payload = vec![0; request.payload()];
        read(position + Request::SIZE as u64, &mut payload)?;
        Ok((request, payload, position + MIN_RECORD.max((Request::SIZE + request.payload()) as u64)))
    }

    /// Frees the memory of an empty journal.
    pub fn shrink(&self) {
        if self.head() == self.tail()
            && let Err(error) = self.file.set_len(RING)
        {
            tracing::debug!(%error, "failed to shrink a journal");
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.shrink();
    }
}

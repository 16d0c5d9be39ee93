//! A group: the needles that one write and one sync make durable together.

use std::collections::HashSet;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kodiak_storage_api::{
    BlockChecksums, BlockKey, BlockWrite, DirectoryInfo, DirectoryKey, DirectoryWrite, ItemKey, NodeError,
    Note, NoteReply, ObjectKey, ObjectWrite, Promise, Row, Timestamp,
};
use serde::Serialize;
use tokio::sync::oneshot;

use crate::account_container::directories::{Checked, Fence};
use crate::engine::index::{BlockEntry, ObjectEntry};
use crate::engine::needle::{self, Forgotten, Header, Kind, Location, Position};
use crate::engine::reserve::Claim;
use crate::engine::scan::Found;
use crate::engine::volume::Tail;
use crate::replica::quarantine::Damage;

/// The answer to a request goes here.
pub type Done<T> = oneshot::Sender<Result<T, NodeError>>;

/// What the writer of a device is asked to do.
pub enum Request {
    /// Store a version.
    Object(Box<ObjectWrite>, Done<()>),
    /// Store a version that has taken effect.
    Learn(Box<ObjectWrite>, Done<()>),
    /// Promise a ballot of an object, and say what is known of a write's origin.
    Prepare(ObjectKey, (Timestamp, Timestamp), Done<Promise>),
    /// Handle a note that depends on the stored versions or the promises.
    Note(Note, Done<NoteReply>),
    /// Store a block, or a fragment with the checksums of its block.
    Block(Box<BlockWrite>, Option<Box<BlockChecksums>>, Done<()>),
    /// Delete blocks.
    DeleteBlocks(Vec<BlockKey>, Done<()>),
    /// Change an account or container.
    Directory(DirectoryWrite, Done<(DirectoryInfo, bool)>),
    /// Put rows, durably by themselves.
    Rows(DirectoryKey, Vec<Row>, Fence, Done<()>),
    /// Copy a live needle out of a volume that is to go.
    Move(Box<Move>, Done<()>),
    /// Drop items that are still these; answers how many.
    Forget(Forgotten, Done<usize>),
    /// Answer a damaged item no more.
    Quarantine(Box<Damage>, Done<()>),
    /// Close the log segment with this number if it is still open, so that it can be compacted.
    Seal(u32, Done<()>),
}

/// A live needle of a volume that is being compacted.
pub struct Move {
    /// What it holds.
    pub kind: Kind,
    /// Where it was read.
    pub from: Location,
    /// Its metadata, as stored.
    pub meta: Vec<u8>,
    /// Its verified data.
    pub data: Bytes,
    /// The beginning of its segment is not evacuated with it.
    pub leaves_earlier_records: bool,
}

impl Move {
    /// Enough of a record to decide whether it is still needed.
    pub fn without_data(header: &Header, found: &Found<'_>, leaves_earlier_records: bool) -> Move {
        let meta = found.head.meta.to_vec();
        Move { kind: header.kind, from: header.location, meta, data: Bytes::new(), leaves_earlier_records }
    }
}

/// A request whose needle is in the group.
pub enum Item {
    /// See [`Request::Object`].
    Object {
        write: Box<ObjectWrite>,
        location: Location,
        old: Option<ObjectEntry>,
        /// See [`Request::Learn`].
        learned: bool,
        done: Done<()>,
    },
    /// See [`Request::Block`].
    Block { key: BlockKey, location: Location, old: Option<BlockEntry>, done: Done<()> },
    /// See [`Request::DeleteBlocks`].
    DeleteBlocks { keys: Vec<BlockKey>, done: Done<()> },
    /// See [`Request::Directory`].
    Directory { key: DirectoryKey, checked: Checked, location: Location, done: Done<(DirectoryInfo, bool)> },
    /// See [`Request::Rows`].
    Rows { key: DirectoryKey, rows: Vec<Row>, fence: Fence, done: Done<()> },
    /// See [`Request::Move`].
    Move { moved: Box<Move>, location: Location, done: Done<()> },
    /// See [`Request::Forget`].
    Forget { forgotten: Forgotten, done: Done<usize> },
    /// See [`Request::Quarantine`].
    Quarantine { damage: Box<Damage>, done: Done<()> },
}

impl Item {
    /// Answers that the group failed.
    pub fn fail(self, error: NodeError) {
        // A receiver that is gone has given up waiting.
        match self {
            Item::Directory { done, .. } => drop(done.send(Err(error))),
            Item::Forget { done, .. } => drop(done.send(Err(error))),
            Item::Object { done, .. }
            | Item::Block { done, .. }
            | Item::DeleteBlocks { done, .. }
            | Item::Rows { done, .. }
            | Item::Move { done, .. }
            | Item::Quarantine { done, .. } => drop(done.send(Err(error))),
        }
    }
}

/// A name that may stand only once in a group, since its check reads the index.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Name {
    /// An object.
    Object(ObjectKey),
    /// A directory.
    Directory(DirectoryKey),
    /// A block.
    Block(BlockKey),
}

impl Request {
    /// The bytes of object data that it writes.
    pub fn data_len(&self) -> usize {
        match self {
            Request::Object(write, _) | Request::Learn(write, _) => write.inline.iter().map(Bytes::len).sum(),
            Request::Block(block, ..) => block.data.iter().map(Bytes::len).sum(),
            Request::Move(moved, _) => moved.data.len(),
            _ => 0,
        }
    }

    /// The names whose state in the index this request is checked against.
    pub fn names(&self) -> Vec<Name> {
        let item = |key: &ItemKey| match key {
            ItemKey::Object(key) => Some(Name::Object(*key)),
            ItemKey::Block(key) => Some(Name::Block(*key)),
            ItemKey::Directory(key) => Some(Name::Directory(*key)),
            // Rows are checked when they are applied, under their directory's lock.
            ItemKey::Row(..) => None,
        };
        match self {
            Request::Object(write, _) | Request::Learn(write, _) => vec![Name::Object(write.key)],
            Request::Prepare(key, ..) | Request::Note(Note::Close(key, _), _) => vec![Name::Object(*key)],
            Request::Note(Note::Chosen(versions), _) => {
                versions.iter().map(|(key, _)| Name::Object(*key)).collect()
            }
            Request::Block(block, ..) => vec![Name::Block(block.key)],
            Request::DeleteBlocks(keys, _) => keys.iter().map(|key| Name::Block(*key)).collect(),
            Request::Directory(write, _) => vec![Name::Directory(write.key)],
            Request::Forget(forgotten, _) => forgotten.items.iter().filter_map(|i| item(&i.key)).collect(),
            Request::Quarantine(damage, _) => item(&damage.key).into_iter().collect(),
            Request::Rows(..) | Request::Move(..) | Request::Seal(..) | Request::Note(..) => Vec::new(),
        }
    }
}

enum Piece {
    /// Header, metadata, table or padding, in the arena.
    Head(Range<usize>),
    /// A frame of data, as it came from the client.
    Frame(Bytes),
    /// Whole pages of data in page-aligned memory, to be written at a page.
    Pages(Bytes),
}

/// Needles that are written together.
#[derive(Default)]
pub struct Group {
    arena: Vec<u8>,
    pieces: Vec<Piece>,
    /// The requests, in the order of their needles.
    pub items: Vec<Item>,
    /// Versions that are stored already: only their rows may be missing.
    pub stored: Vec<(Box<ObjectWrite>, Done<()>)>,
    /// Names that are in it.
    pub names: HashSet<Name>,
    /// It holds moves, and nothing else.
    pub moves: bool,
    /// Bytes of its records that are [metadata](Kind::is_metadata).
    pub metadata: u64,
    start: u64,
    end: u64,
}

const ZEROS: [u8; needle::ALIGN as usize] = [0; needle::ALIGN as usize];

impl Group {
    /// An empty group at the tail; keeps the buffers of the last one.
    pub fn begin(&mut self, tail: &Tail) {
        debug_assert!(self.items.is_empty() && self.stored.is_empty(), "every request gets a response");
        self.arena.clear();
        self.pieces.clear();
        self.names.clear();
        self.metadata = 0;
        (_, self.start) = tail.position();
        self.end = self.start;
    }

    /// Bytes so far.
    pub fn bytes(&self) -> u64 {
        self.end - self.start
    }

    /// Offset after its last needle.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Adds a needle if there is room for it. Its data is not copied.
    pub fn add<M: Serialize>(
        &mut self,
        tail: &mut Tail,
        kind: Kind,
        meta: &M,
        data: &[Bytes],
        claim: Claim,
    ) -> Result<Location, NodeError> {
        let Some(volume) = tail.volume() else {
            return Err(NodeError::Unavailable("no open log segment".into()));
        };
        let (number, salt, begin) = (volume.number, volume.salt, self.arena.len());
        let at = Position { volume: number, offset: self.end, group: self.start };
        let encoded = needle::encode_head(kind, at, salt, meta, data, &mut self.arena);
        let location = encoded.map_err(|error| NodeError::Corrupt(format!("cannot encode: {error}")))?;
        if location.meta_len as usize > needle::MAX_META {
            self.arena.truncate(begin);
            return Err(NodeError::Corrupt("metadata exceeds the size limit".into()));
        }
        if let Err(error) = tail.ensure(&location, claim) {
            self.arena.truncate(begin);
            return Err(error);
        }
        self.pieces.push(Piece::Head(begin..self.arena.len()));
        match needle::page_aligned(data) {
            Some(frame) => {
                let pages = frame.len() / needle::PAGE * needle::PAGE;
                self.pieces.push(Piece::Pages(frame.slice(..pages)));
                self.pieces.push(Piece::Frame(frame.slice(pages..)));
            }
            None => self.pieces.extend(data.iter().map(|frame| Piece::Frame(frame.clone()))),
        }
        let padding = location.padded_len() as usize - location.content_len();
        let begin = self.arena.len();
        self.arena.extend_from_slice(&ZEROS[..padding]);
        self.pieces.push(Piece::Head(begin..self.arena.len()));
        self.end = location.end();
        if kind.is_metadata() {
            self.metadata += location.padded_len();
        }
        Ok(location)
    }

    /// Writes and syncs the group: after `Ok` every needle of it is on stable storage. Returns the time of the sync.
    pub fn write(&self, tail: &mut Tail) -> io::Result<Duration> {
        debug_assert_eq!(tail.position().1, self.start, "a group is appended at the end of the log");
        tail.zero_ahead(self.end)?;
        let Some(volume) = tail.volume() else { return Err(io::ErrorKind::NotFound.into()) };
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(self.pieces.len());
        // Where `slices` begin, and where the next piece goes.
        let (mut begin, mut at) = (self.start, self.start);
        for piece in &self.pieces {
            let bytes = match piece {
                Piece::Head(range) => &self.arena[range.clone()],
                Piece::Frame(bytes) | Piece::Pages(bytes) => bytes,
            };
            if matches!(piece, Piece::Pages(_)) && (self.moves || !tail.admit_to_cache(at, bytes.len())) {
                volume.file.write_at(&mut slices, begin)?;
                slices.clear();
                volume.file.write_pages_at(bytes, at)?;
                begin = at + bytes.len() as u64;
            } else if !bytes.is_empty() {
                slices.push(IoSlice::new(bytes));
            }
            at += bytes.len() as u64;
        }
        debug_assert_eq!(at, self.end, "records are written where the index will look for them");
        volume.file.write_at(&mut slices, begin)?;
        let written = Instant::now();
        volume.file.sync().map(|()| written.elapsed())
    }

    /// Lets go of the clients' data as soon as it is written.
    pub fn release(&mut self) {
        self.pieces.clear();
    }
}

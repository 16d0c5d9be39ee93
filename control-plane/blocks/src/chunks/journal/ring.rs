//! The entries of a ring, and which slots are free. Reusing a slot saves a deletion and a tombstone for each flush.
//!
//! An entry is [`MAGIC`] and three big-endian 64-bit numbers: its own, that of its first change, and the count of its changes.
//! The changes follow in the format of the local log.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use crate::chunks::changes::Change;
use crate::chunks::log::Changes;

const MAGIC: &[u8; 8] = b"kodiakj1";
const HEADER: usize = 32;
/// Part of the stored format. It is more than the changes that an editor keeps unfolded.
pub const SLOTS: u64 = if cfg!(test) { 8 } else { 1 << 15 };
/// An entry of this size takes no more changes.
const ENTRY_BYTES: usize = if cfg!(test) { 4 << 10 } else { 1 << 20 };
/// The same for a batch.
const BATCH_BYTES: usize = 8 * ENTRY_BYTES;
/// A ring that holds more is replaced at the next fold.
const RING_BYTES: usize = 256 << 20;

/// Entries that are written together.
#[derive(Clone)]
pub struct Batch {
    pub entries: Vec<(u64, Bytes)>,
    /// The number of the change after its last.
    pub end: u64,
}

#[derive(Default)]
pub struct Ring {
    pub id: String,
    /// The number of the next entry.
    pub next: u64,
    /// The first entry that a replay reads.
    pub folded: u64,
    /// The first entry that was sent twice. Its first write can still arrive.
    repeated: Option<u64>,
    unconfirmed: Option<Batch>,
    /// The bytes in each slot.
    sizes: Vec<usize>,
    is_retired: bool,
}

impl Ring {
    pub fn new(id: String) -> Ring {
        Ring { id, ..Ring::default() }
    }

    pub fn retire(&mut self) {
        self.is_retired = self.next > 0;
    }

    pub fn is_spent(&self) -> bool {
        self.is_retired || self.repeated.is_some() || self.sizes.iter().sum::<usize>() > RING_BYTES
    }

    /// What to write next, given the changes from number `first` on. `None` if no slot is free.
    pub fn batch(&mut self, first: u64, pending: &VecDeque<Change>) -> Option<Batch> {
        if let Some(batch) = &self.unconfirmed {
            self.repeated.get_or_insert(batch.entries[0].0);
            return Some(batch.clone());
        }
        let limit = self.folded.min(self.repeated.unwrap_or(u64::MAX)) + SLOTS;
        let (mut batch, mut total, mut changes) =
            (Batch { entries: Vec::new(), end: first }, 0, pending.iter());
        while changes.len() > 0 && self.next < limit && total < BATCH_BYTES {
            let (bytes, count) = encode(self.next, batch.end, &mut changes);
            match self.sizes.get_mut((self.next % SLOTS) as usize) {
                Some(size) => *size = bytes.len(),
                None => self.sizes.push(bytes.len()),
            }
            total += bytes.len();
            batch.entries.push((self.next, bytes));
            batch.end += count;
            self.next += 1;
        }
        self.unconfirmed = Some(batch).filter(|batch| !batch.entries.is_empty());
        self.unconfirmed.clone()
    }

    /// The store has the last batch.
    pub fn sent(&mut self) {
        self.unconfirmed = None;
    }
}

/// Takes changes until the entry is full. Returns it and their count.
fn encode<'a>(number: u64, first: u64, changes: &mut impl Iterator<Item = &'a Change>) -> (Bytes, u64) {
    let (mut bytes, mut count) = (vec![0; HEADER], 0_u64);
    while bytes.len() < ENTRY_BYTES
        && let Some(change) = changes.next()
    {
        change.add_to(&mut bytes);
        count += 1;
    }
    let header = [*MAGIC, number.to_be_bytes(), first.to_be_bytes(), count.to_be_bytes()];
    bytes[..HEADER].copy_from_slice(header.as_flattened());
    (bytes.into(), count)
}

pub struct Entry {
    pub number: u64,
    /// The number of the first change.
    pub first: u64,
    pub changes: Vec<Change>,
}

impl Entry {
    /// `None` if it is damaged.
    pub fn decode(bytes: &Bytes) -> Option<Entry> {
        let mut header = bytes.get(..HEADER)?.strip_prefix(MAGIC)?;
        let (number, first, count) = (header.get_u64(), header.get_u64(), header.get_u64());
        let changes: Vec<Change> = Changes(bytes.slice(HEADER..)).collect();
        (changes.len() as u64 == count).then_some(Entry { number, first, changes })
    }
}

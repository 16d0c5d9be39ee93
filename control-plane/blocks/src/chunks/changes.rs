//! What was changed and is not in the store yet, in memory: as it came, so that no chunk has to be read for it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What may have been written and not be stored yet before who writes more has to wait. Twice as much is in memory at most, without a loan.
pub(super) const MOST: u64 = 64 << 20;
/// What may come before there is a flush in the background.
const MUCH: u64 = MOST / 2;
/// The same for scattered writes. Each costs an object, unless a later one shares it.
const MUCH_SCATTERED: u64 = MOST / 8 * 7;
/// Writes are scattered if they average less than this for each chunk.
const DENSE: u64 = 64 << 10;
/// Bytes that each takes beside its own, …
const AROUND: usize = 512;
/// … and what a small one weighs, since it may have a whole chunk stored anew.
const LEAST: usize = 4096;
/// The least weight of a position, and of a journal entry.
const ENTRY: u64 = (LEAST + AROUND) as u64;
/// With a loan, the small writes after the first [`MUCH`] weigh this many times less.
const DISCOUNT: u64 = 8;
/// The largest weight of such a write.
const SMALL: u64 = (16 << 10) + AROUND as u64;
/// A fold of fewer positions is cheap, so they get no discount.
const MANY_POSITIONS: usize = 1024;
/// The most that a volume with a loan has in memory and in its journal.
pub(super) const MOST_WITH_LOAN: u64 = 2 * (MUCH + (MOST - MUCH) * DISCOUNT);

/// A change of a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// Bytes from here on.
    Write(u64, Bytes),
    /// Zeros.
    Zero(Range<u64>),
}

impl Change {
    /// Where it is.
    pub fn range(&self) -> Range<u64> {
        match self {
            Change::Write(at, bytes) => *at..at.saturating_add(bytes.len() as u64),
            Change::Zero(range) => range.clone(),
        }
    }

    /// The number of bytes that it carries.
    pub fn payload(&self) -> usize {
        if let Change::Write(_, bytes) = self { bytes.len() } else { 0 }
    }

    /// What there is of it on a device of this size.
    pub fn within(self, size: u64) -> Change {
        match self {
            Change::Write(at, mut bytes) => {
                bytes.truncate(usize::try_from(size.saturating_sub(at)).unwrap_or(usize::MAX));
                Change::Write(at.min(size), bytes)
            }
            Change::Zero(range) => Change::Zero(range.start.min(size)..range.end.min(size)),
        }
    }
}

/// What has changed of a chunk. It lies over what there was before, or over zeros.
#[derive(Clone, Default, Debug)]
pub(super) struct Patch {
    on_zeros: bool,
    /// By where they begin; no two have the same place.
    pieces: BTreeMap<usize, Bytes>,
}

impl Patch {
    /// Of zeros only.
    pub fn zeros() -> Patch {
        Patch { on_zeros: true, pieces: BTreeMap::new() }
    }

    /// Of some bytes.
    pub fn piece(at: usize, bytes: Bytes) -> Patch {
        Patch { on_zeros: false, pieces: BTreeMap::from([(at, bytes)]) }
    }

    /// Whether it makes all of the chunk zeros.
    pub fn is_zeros(&self) -> bool {
        self.on_zeros && self.pieces.is_empty()
    }

    /// Its bytes by offset. `None` if it also zeroes the rest.
    pub fn pieces(&self) -> Option<&BTreeMap<usize, Bytes>> {
        (!self.on_zeros).then_some(&self.pieces)
    }

    fn weight(&self) -> u64 {
        let bytes: usize = self.pieces.values().map(Bytes::len).sum();
        (bytes.max(LEAST) + AROUND) as u64
    }

    /// Puts a newer one over it.
    pub fn add(&mut self, newer: Patch) {
        if newer.on_zeros || self.pieces.is_empty() {
            *self = Patch { on_zeros: newer.on_zeros || self.on_zeros, ..newer };
            return;
        }
        newer.pieces.into_iter().for_each(|(at, bytes)| self.write(at, bytes));
    }

    pub fn write(&mut self, at: usize, bytes: Bytes) {
        let end = at + bytes.len();
        if let Some((begin, before)) = self.pieces.range_mut(..at).next_back()
            && begin + before.len() > at
        {
            let mut rest = before.split_off(at - begin);
            if rest.len() > bytes.len() {
                self.pieces.insert(end, rest.split_off(bytes.len()));
            }
        }
        while let Some(begin) = self.pieces.range(at..end).next().map(|(begin, _)| *begin) {
            let mut under = self.pieces.remove(&begin).unwrap_or_default();
            if begin + under.len() > end {
                self.pieces.insert(end, under.split_off(end - begin));
            }
        }
        self.pieces.insert(at, bytes);
    }

    /// Those that may have something in a range.
    fn near(&self, within: &Range<usize>) -> impl Iterator<Item = (usize, &Bytes)> {
        let first = self.pieces.range(..=within.start).next_back().map_or(within.start, |(at, _)| *at);
        self.pieces.range(first..within.end.max(first)).map(|(at, piece)| (*at, piece))
    }

    /// Whether nothing of what it lies over can be seen in a range.
    pub fn hides(&self, within: &Range<usize>) -> bool {
        let mut seen = within.start;
        for (at, piece) in self.near(within).take_while(|_| !self.on_zeros) {
            if at > seen {
                return false;
            }
            seen = seen.max(at + piece.len());
        }
        self.on_zeros || seen >= within.end
    }

    /// Puts it over bytes of the chunk, from this one on.
    pub fn cover(&self, from: usize, bytes: &mut [u8]) {
        if self.on_zeros {
            bytes.fill(0);
        }
        let end = from + bytes.len();
        for (at, piece) in self.near(&(from..end)) {
            let (begin, until) = (at.max(from), end.min(at + piece.len()));
            if begin < until {
                bytes[begin - from..until - from].copy_from_slice(&piece[begin - at..until - at]);
            }
        }
    }

    /// All bytes of a chunk of this length, if they do not depend on what it lies over.
    pub fn whole(&self, length: usize) -> Option<Bytes> {
        match self.pieces.get(&0) {
            Some(piece) if piece.len() == length => Some(piece.clone()),
            _ => self.hides(&(0..length)).then(|| self.over(vec![0; length])),
        }
    }

    /// All bytes of a chunk that had these before.
    pub fn over(&self, mut bytes: Vec<u8>) -> Bytes {
        self.cover(0, &mut bytes);
        bytes.into()
    }
}

/// Patches by the positions of their chunks.
pub(super) type Patches = BTreeMap<u64, Patch>;

/// What was written, bytes that were written over included: without a loan, as much is in memory at most, and in the log.
#[derive(Clone, Copy, Default)]
struct Weights {
    changed: u64,
    leaving: u64,
    /// What is not stored yet of the latter. It stays in memory until all of it is, but who waits may go on bit by bit.
    behind: u64,
}

/// Permission to buffer more small writes, which only a few volumes of a process have at a time.
///
/// A fold stores an object for each position, however many writes that has. Buffering more of them therefore makes each one
/// cheaper. A loan allows no more positions or journal entries, which determine the time of a fold and the slots of a ring.
type Loan = Arc<OwnedSemaphorePermit>;

/// The loans of a process whose chunk cache has this size.
pub(super) fn loans(memory: u64) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((memory / (256 << 20)).min(1024) as usize))
}

/// The changes since the last fold began.
#[derive(Default)]
struct Counts {
    /// After the discount.
    bytes: u64,
    patches: u64,
    /// Each can take a journal entry.
    flushes: u64,
    loan: Option<Loan>,
}

/// All that the store does not have.
#[derive(Default)]
pub(super) struct Changes {
    /// Since the last flush began.
    changed: Patches,
    /// On their way into the store; after a flush that failed, what that has left.
    leaving: Arc<Patches>,
    weights: Weights,
    counts: Counts,
    /// Where loans come from, if the volume may have one.
    lender: Option<Arc<Semaphore>>,
    /// The loan that covers `leaving`.
    leaving_loan: Option<Loan>,
    /// Flushes that have ended: what was looked up before one may have changed since.
    flushes: u64,
}

impl Changes {
    /// Changes that may take one of these [`loans`].
    pub fn borrowing_from(lender: Arc<Semaphore>) -> Changes {
        Changes { lender: Some(lender), ..Changes::default() }
    }

    /// Takes in what has changed of a chunk.
    pub fn add(&mut self, position: u64, patch: Patch) {
        let weight = patch.weight();
        let is_busy = self.counts.bytes >= MUCH && self.changed.len() >= MANY_POSITIONS;
        let is_discounted = weight <= SMALL && is_busy && self.borrow();
        self.counts.bytes += if is_discounted { weight.div_ceil(DISCOUNT) } else { weight };
        self.counts.patches += 1;
        self.changed.entry(position).or_default().add(patch);
        self.weigh();
    }

    /// Counts a client's flush to the journal.
    pub fn count_flush(&mut self) {
        self.counts.flushes = self.counts.patches.min(self.counts.flushes + 1);
        self.weigh();
    }

    /// Takes a loan unless it has one. Returns false if none is free.
    fn borrow(&mut self) -> bool {
        if self.counts.loan.is_none() {
            let new = || self.lender.clone()?.try_acquire_owned().ok().map(Arc::new);
            self.counts.loan = self.leaving_loan.clone().or_else(new);
        }
        self.counts.loan.is_some()
    }

    fn weigh(&mut self) {
        let entries = self.counts.flushes.max(self.changed.len() as u64);
        self.weights.changed = self.counts.bytes.max(entries * ENTRY);
    }

    /// Whether it is time for a flush.
    pub fn are_many(&self) -> bool {
        let is_dense = self.weights.changed >= self.changed.len() as u64 * DENSE;
        self.weights.changed > if is_dense { MUCH } else { MUCH_SCATTERED } || self.are_too_many()
    }

    /// At most so many positions are in the next fold.
    pub fn positions(&self) -> usize {
        self.changed.len() + self.leaving.len()
    }

    /// Whether the store has everything.
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.leaving.is_empty()
    }

    /// Whether nothing may be added before more has come into the store.
    pub fn are_too_many(&self) -> bool {
        let Weights { changed, leaving, behind } = self.weights;
        changed + behind > MOST || changed + leaving > 2 * MOST
    }

    /// How many flushes have ended.
    pub fn flushes(&self) -> u64 {
        self.flushes
    }

    /// Begins a flush of everything.
    pub fn leave(&mut self) -> Arc<Patches> {
        let changed = std::mem::take(&mut self.changed);
        if self.leaving.is_empty() {
            self.leaving = Arc::new(changed);
        } else {
            let leaving = Arc::make_mut(&mut self.leaving);
            changed.into_iter().for_each(|(at, patch)| leaving.entry(at).or_default().add(patch));
        }
        let all = self.weights.changed + self.weights.leaving;
        self.weights = Weights { changed: 0, leaving: all, behind: all };
        self.leaving_loan = std::mem::take(&mut self.counts).loan.or(self.leaving_loan.take());
        self.leaving.clone()
    }

    /// One more of its chunks is stored.
    pub fn is_stored(&mut self) {
        let one = self.weights.leaving / self.leaving.len().max(1) as u64;
        self.weights.behind = self.weights.behind.saturating_sub(one);
    }

    /// Ends it: the store has what has left.
    pub fn have_left(&mut self) {
        self.leaving = Arc::default();
        self.leaving_loan = None;
        (self.weights.leaving, self.weights.behind) = (0, 0);
        self.flushes += 1;
    }

    /// Some bytes of a chunk; `under` are those that the store has there. None: it has to be asked for them.
    pub fn read(&self, position: u64, within: &Range<usize>, under: Option<&Bytes>) -> Option<Bytes> {
        let patches = [self.leaving.get(&position), self.changed.get(&position)].into_iter().flatten();
        let mut bytes = match under {
            Some(under) if patches.clone().next().is_none() => return Some(under.clone()),
            Some(under) => under.to_vec(),
            None if patches.clone().any(|patch| patch.hides(within)) => vec![0; within.len()],
            None => return None,
        };
        patches.for_each(|patch| patch.cover(within.start, &mut bytes));
        Some(bytes.into())
    }

    /// The first chunk from a position on that something but zeros was written to.
    pub fn next(&self, from: u64) -> Option<u64> {
        let next = |patches: &Patches| {
            patches.range(from..).find(|(_, patch)| !patch.is_zeros()).map(|(position, _)| *position)
        };
        next(&self.changed).into_iter().chain(next(&self.leaving)).min()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const LENGTH: usize = 40;

    /// A piece, zeros, or a flush that begins, fails or ends.
    #[derive(Clone, Debug)]
    enum Step {
        Write(usize, Vec<u8>),
        Zeros,
        Leave,
        Left,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let write = (0..LENGTH, vec(1_u8.., 1..LENGTH)).prop_map(|(at, mut bytes)| {
            bytes.truncate(LENGTH - at);
            Step::Write(at, bytes)
        });
        vec(
            prop_oneof![12 => write, 1 => Just(Step::Zeros), 2 => Just(Step::Leave), 1 => Just(Step::Left)],
            1..40,
        )
    }

    proptest! {
        #[test]
        fn what_is_read_is_what_was_written_last(steps in steps(), begin in 0..LENGTH, length in 1..LENGTH) {
            let within = begin..LENGTH.min(begin + length);
            let (mut changes, mut stored, mut now) = (Changes::default(), vec![b'.'; LENGTH], vec![b'.'; LENGTH]);
            let mut leaves = None;
            for step in steps {
                match step {
                    Step::Write(at, bytes) => {
                        now[at..at + bytes.len()].copy_from_slice(&bytes);
                        changes.add(7, Patch::piece(at, bytes.into()));
                    }
                    Step::Zeros => {
                        now.fill(0);
                        changes.add(7, Patch::zeros());
                    }
                    Step::Leave => leaves = Some((changes.leave(), now.clone())),
                    Step::Left => if let Some((left, then)) = leaves.take() {
                        if let Some(patch) = left.get(&7) {
                            let whole = patch.whole(LENGTH).unwrap_or_else(|| patch.over(stored));
                            prop_assert_eq!(&whole[..], &then[..]);
                        }
                        stored = then;
                        changes.have_left();
                    }
                }
                let under = Bytes::copy_from_slice(&stored[within.clone()]);
                prop_assert_eq!(&changes.read(7, &within, Some(&under)).unwrap()[..], &now[within.clone()]);
                if let Some(known) = changes.read(7, &within, None) {
                    prop_assert_eq!(&known[..], &now[within.clone()]);
                }
            }
            prop_assert!(changes.read(8, &within, None).is_none());
        }
    }

    #[test]
    fn what_fills_a_chunk_needs_nothing_of_the_store() {
        let mut changes = Changes::default();
        for at in [3, 0, 2, 1] {
            assert!(changes.leave().values().all(|patch| patch.whole(8).is_none()), "{at}");
            changes.add(0, Patch::piece(at * 2, Bytes::from_static(b"ab")));
        }
        assert_eq!(changes.leave()[&0].whole(8).unwrap(), "abababab");
    }

    /// Writes 4 KiB to each of so many positions in turn, until writers would have to wait. Returns the bytes.
    fn fill(changes: &mut Changes, positions: u64, flushes_each: bool) -> u64 {
        let (page, mut count) = (Bytes::from(vec![1; LEAST]), 0);
        while !changes.are_too_many() {
            changes.add(count % positions, Patch::piece(0, page.clone()));
            count += 1;
            if flushes_each {
                changes.count_flush();
            }
        }
        count * LEAST as u64
    }

    #[test]
    fn one_volume_at_a_time_buffers_more_small_writes() {
        let lender = loans(256 << 20);
        let [mut first, mut second] = [(); 2].map(|()| Changes::borrowing_from(lender.clone()));
        let mut buffered = fill(&mut first, 4096, false);
        assert!(buffered > 3 * MOST);
        assert!(fill(&mut second, 4096, false) <= MOST);

        // Folds that fail keep their data, and the loan.
        for _ in 0..4 {
            (0..first.leave().len()).for_each(|_| first.is_stored());
            buffered += fill(&mut first, 4096, false);
        }
        assert!(buffered <= MOST_WITH_LOAN && lender.available_permits() == 0);
        first.leave();
        first.have_left();
        assert_eq!(lender.available_permits(), 1);
    }

    #[test]
    fn a_loan_allows_no_more_positions_or_journal_entries_and_is_not_for_small_folds() {
        for (positions, flushes_each) in [(u64::MAX, false), (4096, true), (100, false)] {
            assert!(fill(&mut Changes::borrowing_from(loans(256 << 20)), positions, flushes_each) <= MOST);
        }
    }

    #[test]
    fn a_change_ends_with_its_device() {
        let write = Change::Write(5, Bytes::from_static(b"told"));
        assert_eq!(write.clone().within(9), write);
        assert_eq!(write.clone().within(7), Change::Write(5, Bytes::from_static(b"to")));
        assert!(write.within(3).range().is_empty() && Change::Zero(5..9).within(3).range().is_empty());
    }
}

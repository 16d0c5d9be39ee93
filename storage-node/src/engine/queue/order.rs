//! The order in which a writer takes its requests: fair between accounts, their buckets, and background work.
//!
//! A request names its bucket, so this works for the calls of other nodes too. Requests for the same object, block or
//! container keep the order of their arrival.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem::discriminant;
use std::time::{Duration, Instant};

use kodiak_storage_api::ObjectPath;
use kodiak_storage_api::fair::{FairQueue, Flow, note_contention};

use crate::engine::group::{Name, Request};

/// The cost of indexing a record, in bytes that could be written in that time.
const RECORD_COST: usize = 16 << 10;
/// The cost of a listing entry, or of a request that writes nothing.
const ENTRY_COST: usize = 1 << 10;
/// The cost of one group of moves.
const MOVES_COST: u32 = 2 << 20;
/// A bucket's requests with more data than this wait apart from its small records.
pub const BULK_BYTES: usize = 64 << 10;
/// How long a device counts as contended after a write of another bucket.
const CONTENTION: Duration = Duration::from_secs(1);

/// Work that names no account. Each kind gets the share of one account.
#[derive(Hash)]
enum Internal {
    Listings,
    Votes,
    Repair,
    Compaction,
}

/// A request with what decides its turn.
pub struct Queued {
    request: Request,
    flow: Flow,
    cost: u32,
    names: Vec<Name>,
}

impl Queued {
    pub fn new(request: Request) -> Queued {
        let bytes = request.data_len();
        let of_path =
            |path: &ObjectPath| Flow::of_bucket(path.account(), path.container(), bytes > BULK_BYTES);
        let (flow, overhead) = match &request {
            Request::Object(write, _) => (of_path(&write.path), RECORD_COST),
            Request::Block(block, ..) => (of_path(&block.owner), RECORD_COST),
            Request::Directory(write, _) => {
                let (account, container) = write.name.split_once('/').unwrap_or((&write.name, ""));
                (Flow::of_bucket(account, container, false), RECORD_COST)
            }
            Request::Rows(key, rows, ..) => {
                (Flow::new(Internal::Listings, key, ()), RECORD_COST + rows.len() * ENTRY_COST)
            }
            Request::Prepare(..) | Request::Note(..) => (Flow::new(Internal::Votes, (), ()), ENTRY_COST),
            other => (Flow::new(Internal::Repair, discriminant(other), ()), RECORD_COST),
        };
        let cost = u32::try_from(bytes + overhead).unwrap_or(u32::MAX);
        Queued { names: request.names(), request, flow, cost }
    }
}

/// A request that waits for earlier ones with the same names.
struct Blocked {
    queued: Queued,
    predecessors: usize,
}

/// The requests with one name, by their numbers.
struct Successors {
    /// All but the first, which may have its turn.
    waiting: VecDeque<u64>,
    newest: u64,
}

#[derive(Default)]
pub struct Order {
    /// `None` is the turn of all `moves`. A turn for each would cost each a sync.
    ready: FairQueue<Option<Queued>>,
    moves: VecDeque<Request>,
    has_turn_for_moves: bool,
    names: HashMap<Name, Successors>,
    in_group: Vec<Name>,
    blocked: HashMap<u64, Blocked>,
    next_number: u64,
    waiting: usize,
    last_writer: Option<Flow>,
    contended_at: Option<Instant>,
}

impl Order {
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    pub fn is_contended(&self) -> bool {
        self.contended_at.is_some_and(|at| at.elapsed() < CONTENTION)
    }

    /// Whether a request would wait for none with its name, and for fewer than `limit` of its flow.
    pub fn is_quiet(&self, queued: &Queued, limit: usize) -> bool {
        self.ready.len_of(queued.flow) < limit
            && !queued.names.iter().any(|name| self.names.contains_key(name))
    }

    pub fn push(&mut self, mut queued: Queued) {
        self.waiting += 1;
        match queued.request {
            Request::Move(..) => return self.moves.push_back(queued.request),
            Request::Object(..) | Request::Block(..) => self.note_writer(queued.flow),
            _ => {}
        }

        let number = self.next_number;
        let mut predecessors = 0;
        self.next_number += 1;
        queued.names.retain(|name| match self.names.entry(*name) {
            Entry::Vacant(entry) => {
                entry.insert(Successors { waiting: VecDeque::new(), newest: number });
                true
            }
            // A request that repeats a name must not wait for itself.
            Entry::Occupied(entry) if entry.get().newest == number => false,
            Entry::Occupied(entry) => {
                let successors = entry.into_mut();
                successors.waiting.push_back(number);
                successors.newest = number;
                predecessors += 1;
                true
            }
        });
        if predecessors == 0 {
            self.make_ready(queued);
        } else {
            self.blocked.insert(number, Blocked { queued, predecessors });
        }
    }

    /// The first request of a commit group. Returns `None` only if nothing waits.
    pub fn pop_first(&mut self) -> Option<Request> {
        while let Some(name) = self.in_group.pop() {
            self.release(name);
        }
        self.pop()
    }

    /// A further request of the group. It shares no name with the others, which would close the group.
    pub fn pop(&mut self) -> Option<Request> {
        if !self.moves.is_empty() && !self.has_turn_for_moves {
            self.has_turn_for_moves = true;
            self.ready.push(Flow::new(Internal::Compaction, (), ()), None, MOVES_COST);
        }
        let Some(queued) = self.ready.pop()?.0 else {
            self.has_turn_for_moves = false;
            return self.pop_move().or_else(|| self.pop());
        };

        self.waiting -= 1;
        self.in_group.extend(queued.names);
        Some(queued.request)
    }

    pub fn pop_move(&mut self) -> Option<Request> {
        let request = self.moves.pop_front()?;
        self.waiting -= 1;
        Some(request)
    }

    fn note_writer(&mut self, flow: Flow) {
        if self.last_writer.replace(flow).is_some_and(|last| !last.has_same_parent(&flow)) {
            self.contended_at = Some(Instant::now());
            note_contention();
        }
    }

    fn make_ready(&mut self, queued: Queued) {
        let Queued { flow, cost, .. } = queued;
        self.ready.push(flow, Some(queued), cost);
    }

    /// Passes a name on to the next request that has it.
    fn release(&mut self, name: Name) {
        let Entry::Occupied(mut successors) = self.names.entry(name) else { return };
        let Some(next) = successors.get_mut().waiting.pop_front() else {
            successors.remove();
            return;
        };

        let Entry::Occupied(mut blocked) = self.blocked.entry(next) else { return };
        blocked.get_mut().predecessors -= 1;
        if blocked.get().predecessors == 0 {
            let queued = blocked.remove().queued;
            self.make_ready(queued);
        }
    }
}

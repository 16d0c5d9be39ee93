//! Fair queueing between callers, for the CPU, the devices' writers and memory. See `docs/design/fairness.md`.

mod contention;
pub mod cpu;
mod queue;
mod semaphore;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

pub use contention::{is_contended, note_contention};
pub use queue::FairQueue;
pub use semaphore::{FairPermit, FairSemaphore};

/// The work that shares one place in a queue, named by three levels such as account, key and bucket.
///
/// The names of the first level get equal shares. Each share is divided in the same way among the names below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Flow([u64; 3]);

impl Flow {
    /// The flow with these names.
    pub fn new(first: impl Hash, second: impl Hash, third: impl Hash) -> Flow {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Flow([hasher.hash_one(first), hasher.hash_one(second), hasher.hash_one(third)])
    }

    /// One class of a bucket's work. The hidden containers with its versions and parts count as the bucket.
    pub fn of_bucket(account: &str, container: &str, class: impl Hash) -> Flow {
        Flow::new(visible(account), visible(container), class)
    }

    /// Whether the first two levels are the same.
    pub fn has_same_parent(&self, other: &Flow) -> bool {
        self.0[..2] == other.0[..2]
    }
}

/// Hidden names have the form `\0KIND\0NAME`.
fn visible(name: &str) -> &str {
    name.strip_prefix('\0').and_then(|rest| rest.split_once('\0')).map_or(name, |(_, name)| name)
}

//! Concurrent S3 and Swift clients whose histories are checked. The same workload runs against a real cluster and in
//! the simulation.
//!
//! To add an operation, give it a variant in `history/event.rs`, an effect in `history/model.rs`, a request in
//! `wire.rs` and a weight in `choose.rs`. A new kind of bucket is a row in `buckets.rs`.

mod buckets;
mod choose;
mod key;
mod mover;
mod session;
mod wire;

use std::fmt::{self, Display, Formatter};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::sleep;

pub use crate::history::{Api, ClockRange};
use crate::history::{Outcome, Versioning};
pub use buckets::{BUCKETS, Bucket, ERASURE_CLASS, ERASURE_POLICY, REPLICATED_POLICY};
use key::Key;
pub use mover::Mover;
pub use session::{Lost, Session, Transport};
use wire::Wire;

/// The pause between two changes of a bucket's versioning.
const TOGGLE: Duration = Duration::from_millis(150);

/// The size of a round.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Keys of each bucket that are in use at once.
    pub lanes: usize,
    /// Keys that each lane uses, one after another.
    pub keys: usize,
    /// Whether some objects are too large to be stored inline. Other threads hash those, so a seed cannot repeat a run.
    pub large_objects: bool,
}

/// New buckets, and the clients of their keys. Call [`Round::run`] during faults, and [`Round::finish`] after them.
pub struct Round<'a> {
    session: &'a Session,
    buckets: Vec<Prepared>,
    size: Size,
}

struct Prepared {
    bucket: Bucket,
    name: String,
    keys: Vec<Key>,
}

impl<'a> Round<'a> {
    /// Creates the buckets, with objects from before versioning and versions from before its suspension.
    pub async fn prepare(
        session: &'a Session,
        buckets: &[Bucket],
        size: Size,
        seed: u64,
    ) -> Result<Round<'a>, String> {
        let buckets =
            try_join_all(buckets.iter().map(|bucket| Prepared::new(session, *bucket, size, seed))).await?;
        Ok(Round { session, buckets, size })
    }

    /// The names of its buckets.
    pub fn bucket_names(&self) -> Vec<String> {
        self.buckets.iter().map(|prepared| prepared.name.clone()).collect()
    }

    /// Runs the clients to their end.
    pub async fn run(&self) {
        join_all(self.buckets.iter().map(|bucket| bucket.run(self.session, self.size))).await;
    }

    /// Reads every key once more, and checks the histories.
    pub async fn finish(self) -> Result<Report, String> {
        let session = self.session;
        try_join_all(self.buckets.iter().map(|prepared| prepared.bucket.retire(session, &prepared.name)))
            .await?;
        let keys: Vec<Key> = self.buckets.into_iter().flat_map(|prepared| prepared.keys).collect();
        let unreadable = join_all(keys.iter().map(|key| key.read_back(session))).await;
        let violations = unreadable.into_iter().filter_map(Result::err).collect();
        let mut report = Report { violations, ..Report::default() };
        keys.into_iter().for_each(|key| report.add(key.report()));
        Ok(report)
    }
}

impl Prepared {
    async fn new(session: &Session, bucket: Bucket, size: Size, seed: u64) -> Result<Prepared, String> {
        let name = format!("{}-{seed}", bucket.name);
        let large_every = match (size.large_objects, bucket.erasure) {
            (false, _) => 0,
            (true, true) => 3,
            (true, false) => 23,
        };
        let key = |number: usize| {
            let mut wire = Wire::new(&name, format!("key{number:03}"), large_every);
            if bucket.moving {
                wire = wire.for_moves(size);
            }
            Key::new(bucket, wire, Report::digest_of(&(&name, number)))
        };
        let mut keys: Vec<Key> = (0..size.lanes * size.keys).map(key).collect();
        bucket.create(session, &name).await?;
        keys = prefill(session, keys, Versioning::Never, 1).await;
        if bucket.is_versioned() {
            session.insist(&buckets::set_versioning(&name, true)).await?;
        }
        if bucket.versioning == Versioning::Suspended {
            keys = prefill(session, keys, Versioning::Enabled, 4).await;
        }
        bucket.finish(session, &name).await?;
        Ok(Prepared { bucket, name, keys })
    }

    async fn run(&self, session: &Session, size: Size) {
        let lanes = join_all(self.keys.chunks(size.keys).map(async |lane| {
            for key in lane {
                key.run(session).await;
            }
        }));
        let toggle = async {
            for turn in 0..usize::MAX {
                sleep(TOGGLE).await;
                let call = buckets::set_versioning(&self.name, turn % 2 == 1);
                // The model allows either state at any time, so the outcome does not matter.
                let _ = session.send(turn % session.transport.nodes(), &call).await;
            }
        };
        tokio::select! {
            biased;
            _ = lanes => {}
            () = toggle, if self.bucket.versioning == Versioning::Changing => {}
        }
    }
}

/// Drops a key whose write failed, because that write could take effect under the bucket's later settings.
async fn prefill(session: &Session, keys: Vec<Key>, versioning: Versioning, most: u32) -> Vec<Key> {
    let filled =
        keys.into_iter().map(async |key| key.prefill(session, versioning, most).await.then_some(key));
    join_all(filled).await.into_iter().flatten().collect()
}

/// The result of one or more rounds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Operations that succeeded.
    pub succeeded: u64,
    /// Operations that got a 4xx, which the checker verifies too.
    pub refused: u64,
    /// Operations that got a 5xx or no response. A 409 counts here too, because it proves nothing.
    pub failed: u64,
    /// Every 5xx response to an operation, also one that the client repeated.
    pub server_errors: Vec<String>,
    /// A reduced history for each key that broke a guarantee.
    pub violations: Vec<String>,
    /// A hash of all histories.
    digest: u64,
}

impl Report {
    fn count(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Unknown | Outcome::Conflict => self.failed += 1,
            Outcome::Unmet | Outcome::Locked | Outcome::NothingToDelete(_) | Outcome::Invalid(_) => {
                self.refused += 1
            }
            Outcome::Done(_) | Outcome::Object(_) | Outcome::Tag(..) | Outcome::Listed(_) => {
                self.succeeded += 1
            }
        }
    }

    fn digest_of(value: &impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        hasher.finish()
    }

    /// The operations whose response was checked.
    pub fn checked(&self) -> u64 {
        self.succeeded + self.refused
    }

    /// Adds another round.
    pub fn add(&mut self, other: Report) {
        self.succeeded += other.succeeded;
        self.refused += other.refused;
        self.failed += other.failed;
        self.server_errors.extend(other.server_errors);
        self.violations.extend(other.violations);
        self.digest = Report::digest_of(&(self.digest, other.digest));
    }

    /// Fails on a violation, or if too few operations succeeded for the check to mean anything.
    pub fn verify(&self, max_failed_percent: u64) -> Result<(), String> {
        let all = self.checked() + self.failed;
        if !self.violations.is_empty() {
            return Err(format!(
                "{}\n{self}\nHISTORY_FULL=1 also prints each whole history.",
                self.violations.join("\n")
            ));
        }
        if 3 * self.succeeded <= all || 100 * self.failed > max_failed_percent * all {
            return Err(format!("too few operations succeeded: {self}"));
        }
        Ok(())
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Report { succeeded, refused, failed, violations, .. } = self;
        write!(f, "{} operations checked ({succeeded} succeeded, {refused} refused), ", self.checked())?;
        write!(f, "{failed} failed, {} violations", violations.len())
    }
}

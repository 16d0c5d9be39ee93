//! The ways in which a copy's content is compared with the original, and their counts.

use futures_util::future::try_join;
use futures_util::{TryFutureExt, TryStreamExt};
use kodiak_store::store::transfer::Check;
use kodiak_store::store::{ByteStream, StoreError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::TransferError;
use super::job::Total;
use super::remote::Result;

/// The number of versions by the strongest check that each has passed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Checks {
    size: u64,
    etag: u64,
    checksum: u64,
    bytes: u64,
    /// Not checked, because a MinIO target does not list them.
    hidden: u64,
    /// Not read by a deep verification, because the target has denied it.
    denied: u64,
}

impl std::ops::AddAssign for Checks {
    fn add_assign(&mut self, other: Checks) {
        self.size += other.size;
        self.etag += other.etag;
        self.checksum += other.checksum;
        self.bytes += other.bytes;
        self.hidden += other.hidden;
        self.denied += other.denied;
    }
}

/// The result of a pass for one key.
pub(super) struct Finding {
    pub(super) problem: Option<String>,
    pub(super) checks: Checks,
    pub(super) left_out: Vec<String>,
    /// The versions that no listing has counted.
    pub(super) unlisted: Total,
}

/// The verification of one key.
#[derive(Default)]
pub(super) struct Comparison {
    /// Whether to read both sides.
    pub(super) is_deep: bool,
    checks: Mutex<Checks>,
    left_out: Mutex<Vec<String>>,
    unlisted: Mutex<Total>,
}

impl Comparison {
    pub(super) fn new(is_deep: bool) -> Comparison {
        Comparison { is_deep, ..Comparison::default() }
    }

    pub(super) fn passed(&self, check: Check) {
        let mut checks = self.checks.lock();
        match check {
            Check::Size => checks.size += 1,
            Check::Etag => checks.etag += 1,
            Check::Checksum => checks.checksum += 1,
            Check::Bytes => checks.bytes += 1,
        }
    }

    pub(super) fn count_hidden(&self) {
        self.checks.lock().hidden += 1;
    }

    pub(super) fn count_denied(&self) {
        self.checks.lock().denied += 1;
    }

    pub(super) fn count_unlisted(&self, size: u64) {
        let mut total = self.unlisted.lock();
        total.versions += 1;
        total.bytes = total.bytes.saturating_add(size);
    }

    /// Notes a version that is not copied, because that could undo a delete at the destination.
    pub(super) fn leave_out(&self, id: impl std::fmt::Display) {
        self.left_out.lock().push(id.to_string());
    }

    /// Call it before each attempt, so that no version counts twice.
    pub(super) fn reset(&self) {
        *self.checks.lock() = Checks::default();
        self.left_out.lock().clear();
        *self.unlisted.lock() = Total::default();
    }

    pub(super) fn finding(&self, problem: Option<String>) -> Finding {
        Finding {
            problem,
            checks: *self.checks.lock(),
            left_out: self.left_out.lock().clone(),
            unlisted: *self.unlisted.lock(),
        }
    }
}

/// Blames the remote for an error in a stream of its content.
pub(super) fn remote_failure(error: StoreError) -> TransferError {
    match error {
        StoreError::Unavailable(why) => TransferError::Unavailable(why),
        error => TransferError::Unavailable(error.to_string()),
    }
}

pub(super) async fn has_same_bytes(local: ByteStream, remote: ByteStream) -> Result<bool> {
    let (local, remote) =
        try_join(hash(local).map_err(TransferError::Store), hash(remote).map_err(remote_failure)).await?;
    Ok(local == remote)
}

async fn hash(mut content: ByteStream) -> std::result::Result<blake3::Hash, StoreError> {
    let mut hasher = Box::new(blake3::Hasher::new());
    while let Some(piece) = content.try_next().await? {
        hasher.update(&piece);
    }
    Ok(hasher.finalize())
}

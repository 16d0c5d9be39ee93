//! The budget of request bodies that are parsed as a whole: manifests, bulk deletes and XML.

use std::sync::LazyLock;

use bytes::Bytes;
use kodiak_storage_api::budget::scaled;
use kodiak_storage_api::fair::{FairPermit, FairSemaphore, Flow, cpu};
use tokio::sync::OwnedSemaphorePermit;

use super::{Progress, RequestBody, RequestBodyError};
use crate::memory::{Pool, guarded};

/// A body of up to this size needs no grant, like an object that is stored inline.
const UNMETERED: usize = 256 << 10;
/// Bytes that are granted as bodies grow.
const SHARED: usize = 96 << 20;
/// Bodies that may grow to their limit, 8 MiB, without further grants.
const RESERVED_SLOTS: usize = 4;

pub(super) static MEMORY: LazyLock<BodyMemory> =
    LazyLock::new(|| BodyMemory::new(scaled(SHARED).max(8 << 20), scaled(RESERVED_SLOTS)));

pub(super) struct BodyMemory {
    /// One permit for each byte.
    shared: Pool,
    /// Without these, bodies that each hold part of `shared` could wait for each other forever.
    /// Callers take turns here, which lets a body pass another caller's queue for `shared`.
    reserved: FairSemaphore,
}

/// The memory that one body may use.
enum Grant {
    Unmetered,
    Shared(OwnedSemaphorePermit),
    Reserved { _slot: FairPermit },
}

impl BodyMemory {
    fn new(shared: usize, reserved_slots: usize) -> BodyMemory {
        BodyMemory { shared: Pool::new(shared), reserved: FairSemaphore::new(reserved_slots) }
    }

    /// See [`RequestBody::collect_up_to`].
    pub(super) async fn collect(
        &self,
        body: &mut RequestBody,
        limit: usize,
    ) -> Result<Option<Bytes>, RequestBodyError> {
        let declared = body.length().unwrap_or(limit as u64);
        if declared > limit as u64 {
            return Ok(None);
        }
        let (mut all, mut grant, mut progress) = (Vec::new(), Grant::Unmetered, Progress::default());
        loop {
            let data = match grant {
                Grant::Unmetered => body.data().await,
                _ => progress.data(body, &self.shared).await,
            };
            let Some(data) = data.transpose()? else { return Ok(Some(guarded(all.into(), grant))) };
            let needed = all.len() + data.len();
            if needed > limit {
                return Ok(None);
            }
            if needed > all.capacity() {
                let capacity = needed.next_power_of_two().min(declared as usize).max(needed);
                grant = self.grow(grant, capacity, cpu::current_flow()).await;
                all.reserve_exact(capacity - all.len());
            }
            all.extend_from_slice(&data);
        }
    }

    async fn grow(&self, grant: Grant, capacity: usize, flow: Flow) -> Grant {
        let held = match grant {
            Grant::Unmetered if capacity > UNMETERED => None,
            Grant::Shared(held) => Some(held),
            sufficient => return sufficient,
        };
        let missing = capacity - held.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let mut granted = match self.shared.try_acquire(missing) {
            Some(granted) => granted,
            None => tokio::select! {
                biased;
                slot = self.reserved.acquire(flow) => return Grant::Reserved { _slot: slot },
                granted = self.shared.acquire(missing) => granted,
            },
        };
        if let Some(held) = held {
            granted.merge(held);
        }
        Grant::Shared(granted)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::sync::mpsc;

    use super::*;

    const MIB: usize = 1 << 20;
    const PIECE: usize = 64 << 10;

    /// A body of 2 MiB whose client pauses after each piece, and stalls after `sent` bytes.
    fn body(sent: usize, pause: Duration) -> RequestBody {
        let (sender, pieces) = mpsc::channel(1);
        tokio::spawn(async move {
            for _ in 0..sent / PIECE {
                let _ = sender.send(Ok(vec![7; PIECE].into())).await;
                tokio::time::sleep(pause).await;
            }
            sender.closed().await;
        });
        RequestBody::pieces(pieces, Some(2 * MIB as u64))
    }

    async fn length(memory: &BodyMemory, mut body: RequestBody) -> Result<usize, RequestBodyError> {
        Ok(memory.collect(&mut body, 8 * MIB).await?.unwrap().len())
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_that_each_hold_part_of_the_budget_all_arrive() {
        let memory = BodyMemory::new(3 * MIB, 1);
        let bodies = (0..20).map(|_| length(&memory, body(2 * MIB, Duration::from_millis(100))));
        assert_eq!(join_all(bodies).await, vec![Ok(2 * MIB); 20]);
        assert_eq!(memory.shared.available(), 3 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_body_is_evicted_only_when_another_needs_its_memory() {
        let memory = Arc::new(BodyMemory::new(2 * MIB, 0));
        assert_eq!(length(&memory, body(2 * MIB, Duration::from_secs(5))).await, Ok(2 * MIB));

        let shared = memory.clone();
        let stalled = tokio::spawn(async move { length(&shared, body(MIB, Duration::ZERO)).await });
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(memory.shared.available(), MIB);
        assert_eq!(length(&memory, body(2 * MIB, Duration::ZERO)).await, Ok(2 * MIB));
        assert_eq!(stalled.await.unwrap(), Err(RequestBodyError::TimedOut));
    }

    #[tokio::test(start_paused = true)]
    async fn a_declared_length_over_the_limit_is_refused_unread() {
        let memory = BodyMemory::new(MIB, 1);
        assert_eq!(memory.collect(&mut body(0, Duration::ZERO), MIB).await, Ok(None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_passes_the_waiting_bodies_of_another_caller() {
        let memory = BodyMemory::new(0, 2);
        let grow =
            |account: &'static str| Box::pin(memory.grow(Grant::Unmetered, MIB, Flow::new(account, (), ())));
        let held = [grow("flood").await, grow("flood").await];
        let mut flood = ["flood"; 20].map(grow);
        assert!(flood.iter_mut().all(|body| body.now_or_never().is_none()));
        let mut quiet = grow("quiet");
        assert!(quiet.as_mut().now_or_never().is_none());

        drop(held);
        assert!(quiet.now_or_never().is_some());
    }
}

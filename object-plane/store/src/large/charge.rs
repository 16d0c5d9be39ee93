//! The budget of the manifests of large objects that are being read.

use std::sync::LazyLock;

use kodiak_storage_api::budget::scaled;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::store::StoreError;

/// The part of a manifest that is not counted. It covers 1,000 segments with names of ordinary length.
const UNMETERED: usize = 512 << 10;

/// One permit for each byte.
static MANIFESTS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(scaled(256 << 20).max(32 << 20)));

/// One manifest's share of the budget.
#[derive(Default)]
pub struct Charge {
    bytes: usize,
    permits: Vec<SemaphorePermit<'static>>,
}

impl Charge {
    pub fn of(bytes: usize) -> Result<Charge, StoreError> {
        let mut charge = Charge::default();
        charge.add(bytes)?;
        Ok(charge)
    }

    /// Fails instead of waiting, because a download holds its share for as long as its client reads.
    pub fn add(&mut self, bytes: usize) -> Result<(), StoreError> {
        let metered = (self.bytes + bytes).saturating_sub(UNMETERED.max(self.bytes));
        if metered > 0 {
            let permit = u32::try_from(metered).ok().and_then(|bytes| MANIFESTS.try_acquire_many(bytes).ok());
            self.permits.push(permit.ok_or(StoreError::Overloaded)?);
        }
        self.bytes += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_budget_refuses_only_large_manifests() {
        let all = Charge::of(UNMETERED + MANIFESTS.available_permits()).unwrap();
        let mut ordinary = Charge::of(UNMETERED).unwrap();
        assert_eq!(ordinary.add(1), Err(StoreError::Overloaded));
        drop(all);
        assert_eq!(ordinary.add(1), Ok(()));
    }
}

//! Charges client connections to accounts, their keys and their buckets. See `docs/design/fairness.md`.

#[cfg(test)]
mod front_tests;

use std::cell::Cell;
use std::net::IpAddr;
use std::time::Duration;

use kodiak_storage_api::fair::{Flow, cpu, note_contention};

use crate::store::StoreError;

/// A new request is refused if its caller's work waits for the CPU for longer than this.
const MAX_WAIT: Duration = Duration::from_secs(5);

thread_local! {
    /// The flow of the last request that this thread has authenticated.
    static LAST_FLOW: Cell<Option<Flow>> = const { Cell::new(None) };
}

/// The flow of a connection until it calls [`identify`], which a health check never does.
pub(crate) fn unidentified(peer: IpAddr) -> Flow {
    Flow::new((), peer, ())
}

/// Charges the current connection's work to an authenticated caller from now on.
///
/// Fails if that caller already has too much work waiting. Other callers do not wait for that work, and are not refused.
pub(crate) fn identify(account: &str, caller: &str, bucket: &str) -> Result<(), StoreError> {
    let flow = Flow::new(account, caller, bucket);
    let Some(waited) = cpu::charge_to(flow) else { return Ok(()) };
    if LAST_FLOW.replace(Some(flow)) != Some(flow) {
        note_contention();
    }
    if waited > MAX_WAIT {
        metrics::counter!("kodiak_requests_shed_total").increment(1);
        crate::overload::note_refusal();
        return Err(StoreError::Overloaded);
    }
    Ok(())
}

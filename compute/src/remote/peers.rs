//! The open connections of a gateway: their limits, and the means to cut them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::authority::Subject;

/// Limits the connections in total and for each source, so that one source cannot use them all.
pub struct Limit {
    total: usize,
    each: usize,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Default)]
struct Counts {
    total: usize,
    by_source: HashMap<String, usize>,
}

/// One connection within a [`Limit`], until it is dropped.
pub struct Slot {
    source: String,
    counts: Arc<Mutex<Counts>>,
}

impl Limit {
    pub fn new(total: usize, each: usize) -> Limit {
        Limit { total, each, counts: Arc::default() }
    }

    pub fn take(&self, source: &str) -> Option<Slot> {
        let mut counts = self.counts.lock();
        if counts.total >= self.total || counts.by_source.get(source).is_some_and(|count| *count >= self.each)
        {
            return None;
        }
        counts.total += 1;
        *counts.by_source.entry(source.to_owned()).or_default() += 1;
        Some(Slot { source: source.to_owned(), counts: self.counts.clone() })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        match counts.by_source.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = counts.by_source.remove(&self.source),
        }
    }
}

type Registry = Arc<Mutex<HashMap<u64, Weak<Peer>>>>;

/// An authenticated connection.
pub struct Peer {
    pub subject: Subject,
    pub address: IpAddr,
    /// The epoch of the session on this connection, or zero.
    pub session: AtomicI64,
    /// `notify_one` closes the connection.
    pub cut: Notify,
    id: u64,
    registry: Registry,
    _slot: Slot,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.registry.lock().remove(&self.id);
    }
}

pub struct Peers {
    limit: Limit,
    next_id: AtomicU64,
    registry: Registry,
}

impl Peers {
    pub fn new(limit: Limit) -> Peers {
        Peers { limit, next_id: AtomicU64::new(0), registry: Arc::default() }
    }

    /// `None` if the connection would exceed the limit.
    pub fn add(&self, subject: Subject, address: IpAddr) -> Option<Arc<Peer>> {
        let (slot, id) = (self.limit.take(&subject.name)?, self.next_id.fetch_add(1, Ordering::Relaxed));
        let (session, cut, registry) = (AtomicI64::new(0), Notify::new(), self.registry.clone());
        let peer = Arc::new(Peer { subject, address, session, cut, id, registry, _slot: slot });
        self.registry.lock().insert(id, Arc::downgrade(&peer));
        Some(peer)
    }

    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.registry.lock().values().filter_map(Weak::upgrade).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_source_cannot_take_every_slot() {
        let limit = Limit::new(3, 2);
        let held = [limit.take("a").unwrap(), limit.take("a").unwrap()];
        assert!(limit.take("a").is_none());
        let other = limit.take("b").unwrap();
        assert!(limit.take("c").is_none());
        drop((held, other));
        assert!(limit.take("a").is_some() && limit.counts.lock().by_source.is_empty());
    }
}

//! Counts traffic by name in bounded memory.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use super::record::Draft;

pub(super) const MAX_NAMES: usize = 1024;

/// Sums over finished requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Traffic {
    /// All requests.
    pub requests: u64,
    /// Those with a status from 400 to 499.
    pub client_errors: u64,
    /// Those with a higher status, or whose response broke off on the server.
    pub server_errors: u64,
    /// Bytes of their bodies.
    pub received_bytes: u64,
    /// Bytes of their responses' bodies.
    pub sent_bytes: u64,
    /// Their durations, in microseconds.
    pub total_us: u64,
}

impl Traffic {
    #[doc(hidden)]
    pub fn of(draft: &Draft) -> Traffic {
        Traffic {
            requests: 1,
            client_errors: (400..500).contains(&draft.status).into(),
            server_errors: draft.is_server_error().into(),
            received_bytes: draft.received,
            sent_bytes: draft.sent,
            total_us: draft.took.as_micros() as u64,
        }
    }

    #[doc(hidden)]
    pub fn add(&mut self, other: Traffic) {
        self.requests += other.requests;
        self.client_errors += other.client_errors;
        self.server_errors += other.server_errors;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.total_us += other.total_us;
    }
}

/// What "busiest" means.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Order {
    #[default]
    Requests,
    Bytes,
    Errors,
}

impl Order {
    pub(super) fn weight(self, traffic: &Traffic) -> u64 {
        match self {
            Order::Requests => traffic.requests,
            Order::Bytes => traffic.received_bytes + traffic.sent_bytes,
            Order::Errors => traffic.client_errors + traffic.server_errors,
        }
    }
}

/// A full table forgets its lighter half. A count is therefore never too high, but can be too low.
///
/// A new name starts with the highest rank that was forgotten, so that it can overtake names that were busy earlier.
/// Source: Manku and Motwani, "Approximate Frequency Counts over Data Streams" (2002).
#[derive(Default)]
pub(super) struct Tally {
    entries: HashMap<String, Entry>,
    /// `None` while the counts are exact.
    pub(super) forgotten_rank: Option<u64>,
}

struct Entry {
    traffic: Traffic,
    rank: u64,
}

impl Tally {
    pub(super) fn add(&mut self, name: &str, traffic: Traffic, order: Order) {
        let weight = order.weight(&traffic);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.traffic.add(traffic);
            entry.rank += weight;
            return;
        }

        if self.entries.len() == MAX_NAMES {
            let mut ranks: Vec<u64> = self.entries.values().map(|entry| entry.rank).collect();
            let (_, &mut median, _) = ranks.select_nth_unstable(MAX_NAMES / 2);
            self.entries.retain(|_, entry| entry.rank > median);
            self.forgotten_rank = Some(median);
        }
        let rank = self.forgotten_rank.unwrap_or(0) + weight;
        self.entries.insert(name.to_owned(), Entry { traffic, rank });
    }

    pub(super) fn into_counts(self) -> impl Iterator<Item = (String, Traffic)> {
        self.entries.into_iter().map(|(name, entry)| (name, entry.traffic))
    }
}

//! Every root key pair that a store has had. Copies merge in any order, and a merge never prolongs a pair.

use kodiak_auth::{FixedUser, Secret};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Pair {
    pub access_key: Option<String>,
    /// Erased when the pair has ended, so that a clock that goes back does not revive it.
    pub secret: Option<Secret>,
    /// Identifies the pair afterwards.
    pub digest: String,
}

impl Pair {
    pub fn of(user: &FixedUser, placement_key: [u8; 32]) -> Pair {
        let text = serde_json::json!(["root key pair", user.access_key, user.key]).to_string();
        let digest = hex::encode(Sha256::new_with_prefix(placement_key).chain_update(text).finalize());
        Pair { access_key: user.access_key.clone(), secret: Some(user.key.clone()), digest }
    }
}

/// Times are Unix seconds.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Change {
    /// Orders the changes without a clock. Concurrent ones have the same number.
    number: u64,
    time: u64,
    pair: Pair,
    /// When all earlier pairs end, at the latest.
    ends_earlier: u64,
}

/// The current pair is the last.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct History(Vec<Change>);

impl History {
    pub fn current(&self) -> Option<&Pair> {
        self.0.last().map(|change| &change.pair)
    }

    pub fn contains(&self, pair: &Pair) -> bool {
        self.0.iter().any(|change| change.pair.digest == pair.digest)
    }

    /// The replaced pairs and their ends, newest first.
    pub fn replaced(&self) -> Vec<(&Pair, u64)> {
        let mut end = u64::MAX;
        let mut pairs = Vec::new();
        for neighbours in self.0.windows(2).rev() {
            end = end.min(neighbours[1].ends_earlier);
            pairs.push((&neighbours[0].pair, end));
        }
        pairs
    }

    pub fn make_current(&mut self, pair: Pair, now: u64, overlap: u64) {
        if self.current() != Some(&pair) {
            let number = self.0.last().map_or(0, |change| change.number + 1);
            self.0.push(Change { number, time: now, pair, ends_earlier: now.saturating_add(overlap) });
        }
    }

    pub fn end_replaced(&mut self, time: u64) {
        if let Some(last) = self.0.last_mut() {
            last.ends_earlier = last.ends_earlier.min(time);
        }
    }

    pub fn merge(&mut self, other: History) {
        for theirs in other.0 {
            let is_same =
                |own: &&mut Change| own.number == theirs.number && own.pair.digest == theirs.pair.digest;
            if let Some(own) = self.0.iter_mut().find(is_same) {
                own.time = own.time.min(theirs.time);
                own.ends_earlier = own.ends_earlier.min(theirs.ends_earlier);
            } else {
                self.0.push(theirs);
            }
        }
        self.0.sort_by_key(|change| (change.number, change.time, change.pair.digest.clone()));
    }

    pub fn erase_ended(&mut self, now: u64) {
        let ended = self.0.iter().rposition(|change| change.ends_earlier <= now).unwrap_or(0);
        self.0[..ended].iter_mut().for_each(|change| change.pair.secret = None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(changes: &[(&str, u64)]) -> History {
        let mut history = History::default();
        for (name, time) in changes {
            let pair = Pair { access_key: None, secret: Some(Secret::new(*name)), digest: (*name).into() };
            history.make_current(pair, *time, 100);
        }
        history
    }

    #[test]
    fn concurrent_changes_merge_in_any_order_and_keep_the_earliest_end() {
        let copies = [("b", 10), ("b", 30), ("c", 20)].map(|change| history(&[("a", 0), change]));
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut merged = History::default();
            order.iter().for_each(|index| merged.merge(copies[*index].clone()));
            let ends: Vec<_> =
                merged.replaced().into_iter().map(|(pair, end)| (pair.digest.as_str(), end)).collect();
            assert_eq!(ends, [("b", 120), ("a", 110)]);
        }
    }

    #[test]
    fn an_old_copy_does_not_restore_an_erased_secret() {
        let mut own = history(&[("a", 0), ("b", 10)]);
        own.erase_ended(109);
        assert!(own.replaced()[0].0.secret.is_some());
        own.erase_ended(110);
        own.merge(history(&[("a", 0)]));
        assert!(own.replaced()[0].0.secret.is_none() && own.current().unwrap().secret.is_some());
    }
}

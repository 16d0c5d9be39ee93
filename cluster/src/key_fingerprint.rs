//! The fingerprint of the placement key in the cluster map.
//!
//! Members of every release must decode the map, so it cannot gain a field. The fingerprint is an entry of
//! [`ClusterMap::removed`] instead. Its name is not a valid node name, and no certificate has its key.

use kodiak_ring::PlacementKey;

use crate::{ClusterMap, KeyDigest, MapError, Removed};

const ENTRY: &str = "placement.key";

pub(crate) fn fingerprint(key: &PlacementKey) -> KeyDigest {
    KeyDigest(*blake3::hash(&key.hash(b"\0placement key fingerprint").0).as_bytes())
}

impl Removed {
    fn is_key_fingerprint(&self) -> bool {
        self.name == ENTRY
    }
}

impl ClusterMap {
    /// Whether `key` is the cluster's placement key. `None` until a member has recorded the fingerprint.
    pub fn is_placement_key(&self, key: &PlacementKey) -> Option<bool> {
        self.key_fingerprint().map(|recorded| recorded == fingerprint(key))
    }

    fn key_fingerprint(&self) -> Option<KeyDigest> {
        self.removed.iter().find(|entry| entry.is_key_fingerprint()).map(|entry| entry.key)
    }

    /// Adds a fingerprint to `next`, the successor that a change has produced, unless this map has one already.
    pub(crate) fn successor_with_fingerprint(
        &self,
        next: Option<ClusterMap>,
        fingerprint: KeyDigest,
    ) -> Result<Option<ClusterMap>, MapError> {
        if self.key_fingerprint().is_some() {
            return Ok(next);
        }

        let mut next = match next {
            Some(next) => next,
            None => ClusterMap { epoch: self.epoch.next(), follows: self.digest()?, ..self.clone() },
        };
        next.removed.push(Removed { name: ENTRY.into(), key: fingerprint, epoch: next.epoch });
        Ok(Some(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[test]
    fn the_first_fingerprint_stays() {
        let right = PlacementKey::new([1; 32]);
        let wrong = PlacementKey::new([2; 32]);
        let before = testing::map(3, 0, 1, 2);
        assert_eq!(before.is_placement_key(&right), None);

        let map = before.successor_with_fingerprint(None, fingerprint(&right)).unwrap().unwrap();
        let map = ClusterMap::decode(&map.encode().unwrap()).unwrap();

        assert_eq!((map.epoch, map.follows), (before.epoch.next(), before.digest().unwrap()));
        assert_eq!(map.is_placement_key(&right), Some(true));
        assert_eq!(map.is_placement_key(&wrong), Some(false));
        assert_eq!(map.successor_with_fingerprint(None, fingerprint(&wrong)).unwrap(), None);
    }
}

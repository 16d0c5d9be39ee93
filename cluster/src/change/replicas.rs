//! Raising the replica count of a running cluster.

use kodiak_storage_api::Protection;
use serde::{Deserialize, Serialize};

use super::ChangeError;
use super::classes::check_raised_counts;
use super::policies::MAX_REPLICAS;
use super::protection::{blocks_fall_short, metadata_replicas, raise_metadata};
use super::rings::refuses;
use crate::{ClusterMap, RingFile};

/// A new replica count for accounts, containers and replicated policies.
///
/// It changes only the counts that the map asks for. [`Change::Settle`](super::Change::Settle) then grows the rings.
/// It is not a [`Change`](super::Change), because older nodes could not decode another variant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaCount {
    /// The replica count.
    pub replicas: u16,
    /// The names of the policies to change. Empty means all replicated policies.
    pub policies: Vec<String>,
}

impl ReplicaCount {
    /// The next map, or `None` if the map already has this count. A ring with more replicas keeps them: the replica
    /// that it dropped could be one of the majority that has the newest write.
    ///
    /// # Errors
    /// When the count is out of range, a named policy cannot take it, or every ring has more replicas.
    pub fn apply(&self, map: &ClusterMap) -> Result<Option<ClusterMap>, ChangeError> {
        if !(1..=MAX_REPLICAS.max(metadata_replicas(map))).contains(&self.replicas) {
            return Err(ChangeError::Replicas { max: MAX_REPLICAS });
        }
        let mut next = map.clone();
        let directories =
            self.check_ring("account", &map.accounts).and(self.check_ring("container", &map.containers));
        if directories.is_ok() {
            next.directory_replicas = self.replicas;
        }
        let mut applies = directories.is_ok();
        for index in self.selected_policies(map)? {
            let policy = &mut next.policies[index];
            match self.check_ring(&policy.name, &policy.ring) {
                Ok(()) => (policy.replicas, applies) = (self.replicas, true),
                Err(_) if self.policies.is_empty() => {}
                Err(error) => return Err(error),
            }
        }
        if !applies {
            directories?;
        }
        raise_metadata(&mut next)?;
        check_raised_counts(map, &next)?;
        if next == *map {
            return Ok(None);
        }
        (next.epoch, next.follows) = (map.epoch.next(), map.digest()?);
        Ok(Some(next))
    }

    fn selected_policies(&self, map: &ClusterMap) -> Result<Vec<usize>, ChangeError> {
        let is_replicated = |index: &usize| map.policies[*index].protection == Protection::Replicated;
        if self.policies.is_empty() {
            let policies =
                (0..map.policies.len()).filter(|index| map.policies[*index].records_of().is_none());
            return Ok(policies.filter(is_replicated).collect());
        }
        let find = |name: &String| {
            let index = map.find_policy(name)?;
            let error = "the policy is erasure-coded, so it has no replica count".to_owned();
            // With the count that matches the code, only accounts and containers are meant. No other policy may change.
            let raises_first = is_replicated(&0)
                && (map.wanted_record_replicas(0) < self.replicas.into()
                    || blocks_fall_short(map, map.policies[0].replicas));
            let is_valid = is_replicated(&index) || self.replicas == metadata_replicas(map) && !raises_first;
            is_valid.then_some(index).ok_or_else(|| ChangeError::Ring { ring: name.clone(), error })
        };
        let named: Vec<usize> = self.policies.iter().map(find).collect::<Result<_, _>>()?;
        Ok(named.into_iter().filter(is_replicated).collect())
    }

    fn check_ring(&self, name: &str, file: &RingFile) -> Result<(), ChangeError> {
        let current = file.ring().map_err(|error| refuses(name, &error))?.replicas();
        if current <= usize::from(self.replicas) {
            return Ok(());
        }
        let error = format!("it has {current} replicas, and cannot be reduced to {}", self.replicas);
        Err(ChangeError::Ring { ring: name.to_owned(), error })
    }
}

#[cfg(test)]
mod tests;

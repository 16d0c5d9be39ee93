//! Raises the replicas of a policy's records without those of its blocks, by giving the policy a record ring.

use kodiak_ring::PolicyIndex;
use kodiak_storage_api::{Mode, Protection};
use serde::{Deserialize, Serialize};

use super::ChangeError;
use super::classes::{check_raised_counts, require_devices};
use super::policies::{MAX_POLICIES, MAX_REPLICAS};
use super::protection::metadata_replicas;
use super::rings::refuses;
use crate::{ClusterMap, Policy, RingFile};

/// The fewest replicas that accounts, containers and the records of some policies are to have.
///
/// It moves nothing. [`Change::Settle`](super::Change::Settle) then grows the rings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordCount {
    /// The replica count. Whatever has more keeps them.
    pub replicas: u16,
    /// The names of the policies. If it is empty, only accounts and containers are raised.
    pub policies: Vec<String>,
}

impl RecordCount {
    /// At least `replicas` for the records of `policies`.
    pub fn new(replicas: u16, policies: Vec<String>) -> RecordCount {
        RecordCount { replicas, policies }
    }

    /// The next map, or `None` if the map already asks for this count.
    ///
    /// # Errors
    /// When the count is out of range, a policy is unknown, or a class has too few devices.
    pub fn apply(&self, map: &ClusterMap) -> Result<Option<ClusterMap>, ChangeError> {
        if !(1..=MAX_REPLICAS.max(metadata_replicas(map))).contains(&self.replicas) {
            return Err(ChangeError::Replicas { max: MAX_REPLICAS });
        }

        let mut next = map.clone();
        next.directory_replicas = next.directory_replicas.max(self.replicas);
        for name in &self.policies {
            let index = next.find_policy(name)?;
            if let Some(entry) = raise_records(&mut next, index, self.replicas)? {
                let ring = next.policies[entry].ring.builder().map_err(|error| refuses(name, &error))?;
                require_devices(name, &ring, ring.usable_devices().count(), self.replicas.into())?;
            }
        }
        check_raised_counts(map, &next)?;
        if next == *map {
            return Ok(None);
        }

        next.epoch = map.epoch.next();
        next.follows = map.digest()?;
        Ok(Some(next))
    }
}

/// The name of the entry for a policy's record ring. It differs from all names that are `taken`.
pub fn record_ring_name(policy: PolicyIndex, taken: &[String]) -> String {
    let mut name = format!("records-of-{}", policy.0);
    while taken.iter().any(|other| other.eq_ignore_ascii_case(&name)) {
        name.push('x');
    }
    name
}

/// Asks for at least `replicas` of a policy's records. Returns the index of its record ring, if that has changed.
pub(super) fn raise_records(
    map: &mut ClusterMap,
    index: usize,
    replicas: u16,
) -> Result<Option<usize>, ChangeError> {
    if map.wanted_record_replicas(index) >= usize::from(replicas) {
        return Ok(None);
    }
    let entry = map.record_ring(index).map_or_else(|| add_record_ring(map, index), Ok)?;
    map.policies[entry].replicas = replicas;
    Ok(Some(entry))
}

/// Returns the index of the new entry.
fn add_record_ring(map: &mut ClusterMap, index: usize) -> Result<usize, ChangeError> {
    if map.policies.len() >= MAX_POLICIES {
        return Err(ChangeError::TooMany { what: "policies and record rings".into(), max: MAX_POLICIES });
    }
    let policy = &map.policies[index];
    let owner = PolicyIndex(index as u16);
    let kept = match policy.protection {
        Protection::Replicated => usize::MAX,
        Protection::Erasure(code) => code.record_replicas(),
    };
    let ring = policy.ring.builder().and_then(|own| own.record_ring(owner, kept));
    let ring = ring.map_err(|error| refuses(&policy.name, &error))?;

    let names: Vec<String> = map.policies.iter().map(|policy| policy.name.clone()).collect();
    let entry = Policy {
        name: record_ring_name(owner, &names),
        protection: Protection::Replicated,
        replicas: ring.replicas() as u16,
        mode: Mode::Strict,
        ring: RingFile::of(&ring),
        deprecated: false,
        // The records are where the policy's own ring had them.
        unmoved: policy.unmoved,
    };
    map.policies.push(entry);
    Ok(map.policies.len() - 1)
}

/// Asks for as many replicas of a replicated policy's records as of its blocks.
pub(super) fn follow_policies(map: &mut ClusterMap) {
    for entry in 0..map.policies.len() {
        let owner = map.policies[entry].records_of().and_then(|owner| map.policies.get(owner));
        if let Some(owner) = owner.filter(|owner| owner.protection == Protection::Replicated) {
            map.policies[entry].replicas = map.policies[entry].replicas.max(owner.replicas);
        }
    }
}

impl Policy {
    /// If this entry is a record ring and not a storage policy, the index of the policy whose records it places.
    pub fn records_of(&self) -> Option<usize> {
        Some(self.ring.builder().ok()?.records_of()?.0.into())
    }
}

impl ClusterMap {
    /// The replicas of a policy's records, once there are enough devices.
    ///
    /// # Panics
    /// When there is no policy with this index.
    pub fn wanted_record_replicas(&self, policy: usize) -> usize {
        let holder = &self.policies[self.record_ring(policy).unwrap_or(policy)];
        match holder.protection {
            Protection::Replicated => holder.replicas.into(),
            Protection::Erasure(code) => code.record_replicas(),
        }
    }

    /// Releases up to 0.3.0 cannot decode a map that has any.
    pub(crate) fn has_record_rings(&self) -> bool {
        self.policies.iter().any(|entry| entry.records_of().is_some())
    }

    /// The index of the storage policy of a name, in any case.
    pub(super) fn find_policy(&self, name: &str) -> Result<usize, ChangeError> {
        let is_named =
            |policy: &Policy| policy.name.eq_ignore_ascii_case(name) && policy.records_of().is_none();
        self.policies.iter().position(is_named).ok_or_else(|| ChangeError::NoPolicy { name: name.to_owned() })
    }

    pub(super) fn record_ring(&self, policy: usize) -> Option<usize> {
        self.policies.iter().position(|entry| entry.records_of() == Some(policy))
    }
}

#[cfg(test)]
mod tests;

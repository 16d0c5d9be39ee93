//! Finds the ring that places a policy's records.
//!
//! A record ring is stored as one more entry of [`Placement::objects`], because that type cannot gain a field. The entry
//! takes up an index, but it is not a storage policy: no container, key or tree has that index.

use kodiak_ring::PolicyIndex;

use crate::{Mode, Placement, Policy, Protection};

impl Policy {
    /// Whether this entry is the record ring of another policy, and not a policy of its own.
    pub fn is_record_ring(&self) -> bool {
        self.ring.records_of().is_some()
    }
}

impl Placement {
    /// The storage policies, without the record rings.
    pub fn policies(&self) -> impl Iterator<Item = (PolicyIndex, &Policy)> {
        self.entries().filter(|(_, policy)| !policy.is_record_ring())
    }

    /// The storage policy of a name, in any case.
    pub fn find_policy(&self, name: &str) -> Option<(PolicyIndex, &Policy)> {
        self.policies().find(|(_, policy)| policy.name.eq_ignore_ascii_case(name))
    }

    /// The entry that is a policy's record ring, if the policy has one.
    pub fn record_ring(&self, policy: PolicyIndex) -> Option<(PolicyIndex, &Policy)> {
        self.entries().find(|(_, entry)| entry.ring.records_of() == Some(policy))
    }

    /// The entry that places the records of one of these policies: its record ring, or else the policy itself. The
    /// records are on the first [`Policy::record_replicas`] devices of that entry's ring.
    pub fn record_holder<'a>(&'a self, policy: &'a Policy) -> &'a Policy {
        let own = self.find_policy(&policy.name).and_then(|(index, _)| self.record_ring(index));
        own.map_or(policy, |(_, entry)| entry)
    }

    /// Checks that each record ring is replicated and strict, and is the only one of an earlier policy.
    ///
    /// # Errors
    /// With a message for the operator.
    pub fn check_record_rings(&self) -> Result<(), String> {
        for (index, entry) in self.entries() {
            let Some(owner) = entry.ring.records_of() else { continue };
            let problem = if owner >= index || self.objects[usize::from(owner.0)].is_record_ring() {
                "must come after that policy"
            } else if self.record_ring(owner).is_some_and(|(first, _)| first != index) {
                "is not the only one"
            } else if entry.protection != Protection::Replicated || entry.mode != Mode::Strict {
                "must be replicated and strict"
            } else if index == self.default_policy {
                "cannot be the default policy"
            } else {
                continue;
            };
            return Err(format!("{} is the record ring of policy {}, and {problem}", entry.name, owner.0));
        }
        Ok(())
    }

    fn entries(&self) -> impl Iterator<Item = (PolicyIndex, &Policy)> {
        (0..).map(PolicyIndex).zip(&self.objects)
    }
}

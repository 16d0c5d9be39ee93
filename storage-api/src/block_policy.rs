//! Blocks in another storage policy than their object's record.
//!
//! The proxy decides where blocks go. A storage node only passes their policy on when it queues them for deletion.

use crate::{DataId, Extent, ObjectRecord, PolicyIndex};

impl ObjectRecord {
    /// The listing field with the index of the policy that holds the blocks.
    pub const BLOCK_POLICY: &str = "-blocks";

    /// The policy of the blocks, if the record names one. Otherwise they are in the record's own policy.
    pub fn block_policy(&self) -> Option<PolicyIndex> {
        let (_, index) = self.listing.iter().find(|(name, _)| name == ObjectRecord::BLOCK_POLICY)?;
        index.parse().ok().map(PolicyIndex)
    }
}

impl Extent {
    /// The last entry in a list of replaced extents whose record named a policy. No real extent is empty.
    pub(crate) fn policy_mark(policy: PolicyIndex) -> Extent {
        let mut data = DataId([0; 16]);
        data.0[..2].copy_from_slice(&policy.0.to_be_bytes());
        Extent { data, len: 0 }
    }

    /// Removes the policy from the extents of a [`Work::Free`](crate::Work::Free), if they end with one.
    pub fn take_policy(extents: &mut Vec<Extent>) -> Option<PolicyIndex> {
        let [high, low, ..] = extents.last()?.data.0;
        let policy = PolicyIndex(u16::from_be_bytes([high, low]));
        extents.pop_if(|last| *last == Extent::policy_mark(policy)).map(|_| policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Layout, Timestamp, Version};

    fn object(extent: Extent, listing: &[(&str, &str)]) -> Version {
        Version::Live(ObjectRecord {
            timestamp: Timestamp::ZERO,
            size: extent.len,
            etag: String::new(),
            content_type: String::new(),
            headers: Vec::new(),
            listing: listing.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
            expires_at: None,
            layout: Layout::Extents(vec![extent]),
        })
    }

    #[test]
    fn replaced_extents_carry_the_policy_of_their_record() {
        let extent = Extent { data: DataId([7; 16]), len: 9 };
        let moved = object(extent, &[("-blocks", "258")]);
        let deleted = Version::Deleted(Timestamp::ZERO);

        for (old, policy) in [(&moved, Some(PolicyIndex(258))), (&object(extent, &[]), None)] {
            let mut left = deleted.leaves(old);
            assert_eq!(Extent::take_policy(&mut left), policy);
            assert_eq!(left, [extent]);
        }
        assert_eq!(moved.leaves(&moved), []);
    }
}

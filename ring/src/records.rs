//! Record rings: rings that place the object records of a storage policy apart from its blocks.

use crate::{PolicyIndex, RingBuilder, RingError};

impl RingBuilder {
    /// The storage policy whose records this ring places, if it is a record ring.
    pub fn records_of(&self) -> Option<PolicyIndex> {
        self.records_of
    }

    /// A record ring for `policy`, whose own ring this is. Each partition keeps its first `replicas` devices, in
    /// their order, so no record moves.
    ///
    /// # Errors
    /// When this ring was never rebalanced, or `replicas` is 0.
    pub fn record_ring(&self, policy: PolicyIndex, replicas: usize) -> Result<RingBuilder, RingError> {
        let mut ring = self.clone();
        ring.truncate_replicas(replicas)?;
        ring.records_of = Some(policy);
        Ok(ring)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{NewDevice, Ring};

    fn balanced(devices: u32, replicas: usize, seed: u64) -> RingBuilder {
        let mut ring = RingBuilder::new(4, replicas as f64, 0, seed).unwrap();
        for number in 0..devices {
            let node = format!("n{}", number % 3);
            ring.add_device(NewDevice::new(1, 1, &node, &format!("d{number}"))).unwrap();
        }
        ring.rebalance(0).unwrap();
        ring
    }

    /// The first `replicas` devices of each partition.
    fn rows(ring: &Ring, replicas: usize) -> Vec<Vec<u32>> {
        let row = |partition| ring.primaries(partition).take(replicas).map(|device| device.id).collect();
        ring.all_partitions().map(row).collect()
    }

    #[test]
    fn a_record_ring_has_the_second_format_with_or_without_classes() {
        let mut ring = balanced(3, 3, 1).record_ring(PolicyIndex(7), 3).unwrap();
        ring.limit_to_class(Some("ssd")).unwrap();
        ring.limit_to_class(None).unwrap();

        let bytes = ring.to_bytes();
        assert_eq!(bytes[8], 2, "release 0.3.0 reads only format 1");
        assert_eq!(RingBuilder::from_bytes(&bytes).unwrap(), ring);
        assert_eq!(Ring::from_bytes(&bytes).unwrap().records_of(), Some(PolicyIndex(7)));
    }

    proptest! {
        #[test]
        fn neither_creation_nor_growth_moves_a_replica(
            devices in 7..12u32, fragments in 2..7usize, records in 2..7usize, seed in any::<u64>(),
        ) {
            let blocks = balanced(devices, fragments, seed);
            let records = records.min(fragments);
            let before = rows(&blocks.ring().unwrap(), records);

            let mut ring = blocks.record_ring(PolicyIndex(0), records).unwrap();
            prop_assert_eq!(&rows(&ring.ring().unwrap(), usize::MAX), &before);

            let raised = (2 * records).min(7);
            ring.set_replicas(raised as f64).unwrap();
            ring.rebalance(0).unwrap();
            prop_assert_eq!(ring.ring().unwrap().replicas(), raised);
            prop_assert_eq!(&rows(&ring.ring().unwrap(), records), &before);
        }
    }
}

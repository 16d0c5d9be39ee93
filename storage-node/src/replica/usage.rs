//! Estimates the space that each tree takes, in a time that does not depend on the number of objects.

use std::collections::BTreeSet;

use kodiak_storage_api::{NodeError, PolicyIndex, Tree};
use rocksdb::ReadOptions;

use crate::engine::devices::Slot;
use crate::engine::index::{Family, Index, parse_location};
use crate::node::Node;

/// Keys are in the order of their hashes, so the first ones are a random sample.
const SAMPLE: usize = 10_000;
/// A log record's header and padding, and its index entry.
const ITEM_OVERHEAD: usize = 128;
/// A listing entry with a long name, in the log and in the index.
const ENTRY_BYTES: u64 = 512;

impl Node {
    /// The approximate bytes of each tree on each working device. Accounts count as containers. Blocks.
    pub fn estimate_usage(&self) -> Result<Vec<(Tree, u64)>, NodeError> {
        let mut usage = Vec::new();
        for device in self.devices.slots().filter_map(Slot::writable) {
            let index = &device.shared.applier.index;
            for (tree, power, whole, _) in device.held.assigned() {
                let bytes = match tree {
                    Tree::Accounts => continue,
                    Tree::Containers => listing_bytes(index)?,
                    Tree::Objects(policy) => sample(index, Family::Objects, policy)?.scale(power, &whole),
                    Tree::Blocks(policy) => sample(index, Family::Blocks, policy)?.scale(power, &whole),
                };
                usage.push((tree, bytes));
            }
        }
        Ok(usage)
    }
}

fn listing_bytes(index: &Index) -> Result<u64, NodeError> {
    let families = [Family::Directories, Family::Rows, Family::Tombstones];
    families.into_iter().map(|family| Ok(index.estimate_keys(family)? * ENTRY_BYTES)).sum()
}

struct Sample {
    bytes: u64,
    /// The place at which it ended, unless it has every item.
    end: Option<u32>,
}

fn sample(index: &Index, family: Family, policy: PolicyIndex) -> Result<Sample, NodeError> {
    let prefix = policy.0.to_be_bytes();
    let mut items = index.iterate(family, ReadOptions::default());
    items.seek(prefix);

    let mut bytes = 0;
    for _ in 0..SAMPLE {
        let Some((_, value)) = items.item().filter(|(key, _)| key.starts_with(&prefix)) else { break };
        bytes += (parse_location(value)?.content_len() + ITEM_OVERHEAD) as u64;
        items.next();
    }
    items.status().map_err(|error| index.failed(error))?;

    let place = items.key().and_then(|key| key.strip_prefix(&prefix)?.first_chunk().copied());
    Ok(Sample { bytes, end: place.map(u32::from_be_bytes) })
}

impl Sample {
    /// Extrapolates to all the partitions that the device holds.
    fn scale(&self, power: u8, held: &BTreeSet<u32>) -> u64 {
        let Some(end) = self.end else { return self.bytes };
        let end = f64::from(end) / f64::from(32 - power).exp2();
        let covered: f64 = held.iter().map(|partition| (end - f64::from(*partition)).clamp(0.0, 1.0)).sum();
        // A sample of handoffs alone is taken to be from one partition, which errs on the large side.
        let covered = if covered > 0.0 { covered } else { end.fract() };
        (self.bytes as f64 * held.len() as f64 / covered) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::Sample;

    #[test]
    fn only_the_partitions_of_the_device_count() {
        let held = [1, 2, 3].into();
        assert_eq!(Sample { bytes: 30, end: None }.scale(2, &held), 30);
        // The middle of the third of four partitions.
        assert_eq!(Sample { bytes: 30, end: Some(0xA000_0000) }.scale(2, &held), 60);
    }
}

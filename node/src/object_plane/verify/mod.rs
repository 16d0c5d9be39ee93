//! Compares the files and settings that describe stored data with that data, before the node serves or deletes.
//!
//! `docs/design/mistakes.md` has the argument.

mod blocks;
pub(crate) mod key;
pub mod policies;
mod rings;

use std::sync::Arc;

use kodiak_storage_api::{BucketSet, NodeError, Partition, Replica, ScanCursor, ScanPage, ScanQuery, Tree};
use kodiak_storage_node::Node;

/// How many items of a sample fit a key or a setting, and how many do not.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Tally {
    matching: usize,
    differing: usize,
}

impl Extend<bool> for Tally {
    fn extend<T: IntoIterator<Item = bool>>(&mut self, items: T) {
        for is_match in items {
            self.matching += usize::from(is_match);
            self.differing += usize::from(!is_match);
        }
    }
}

fn local_devices(node: &Arc<Node>) -> Vec<Replica> {
    node.device_indexes().map(|device| Replica { node: node.clone(), device }).collect()
}

/// A page of everything that a device has of a tree. Items are in the order of their hashes, so it is a fair sample.
async fn page(
    device: &Replica,
    tree: Tree,
    after: Option<ScanCursor>,
    limit: usize,
) -> Result<ScanPage, NodeError> {
    let query = ScanQuery { tree, partition: Partition::new(0, 0), buckets: BucketSet::ALL, after, limit };
    device.node.scan(device.device, query).await
}

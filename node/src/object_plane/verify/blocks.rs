//! Tests a protection against a few stored blocks.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use kodiak_storage_api::{BlockKey, Codec, ErasureCode, ItemKey, PolicyIndex, Protection, Replica, Tree};

use super::{Tally, page};

/// Blocks in a sample.
const BLOCKS: usize = 8;
/// Only the start of each fragment is read. Each byte of parity depends only on the bytes at the same offset.
const PREFIX: u32 = 4096;
/// A shorter fragment could fit a wrong code by chance.
const MIN_PREFIX: u32 = 32;

/// One stored block.
enum Block {
    Whole,
    /// The start of each fragment that could be read, by its number.
    Fragments(BTreeMap<usize, Bytes>),
}

impl Block {
    async fn read(copies: Vec<(&Replica, BlockKey)>) -> Block {
        if copies.iter().all(|(_, key)| key.fragment().is_none()) {
            return Block::Whole;
        }
        let fragments = join_all(copies.into_iter().map(|(device, key)| read_prefix(device, key))).await;
        Block::Fragments(fragments.into_iter().flatten().collect())
    }

    /// `None` if the block cannot tell.
    fn fits(&self, protection: Protection) -> Option<bool> {
        match (self, protection) {
            (Block::Whole, _) => Some(protection == Protection::Replicated),
            (Block::Fragments(_), Protection::Replicated) => Some(false),
            (Block::Fragments(fragments), Protection::Erasure(code)) => has_parity_of(fragments, code),
        }
    }
}

async fn read_prefix(device: &Replica, key: BlockKey) -> Option<(usize, Bytes)> {
    let info = device.node.block_infos(device.device, vec![key]).await.ok()?.pop()??;
    if info.len < MIN_PREFIX {
        return None;
    }
    let bytes = device.node.read_block(device.device, key, 0..info.len.min(PREFIX)).await.ok()?;
    Some((key.fragment()?, bytes))
}

/// Whether the code computes the last fragment from the others.
fn has_parity_of(fragments: &BTreeMap<usize, Bytes>, code: ErasureCode) -> Option<bool> {
    let (&last, stored) = fragments.last_key_value()?;
    if last >= code.fragments() {
        return Some(false);
    }
    // Zeros fit every code.
    if fragments.len() <= code.data() || fragments.values().flatten().all(|byte| *byte == 0) {
        return None;
    }

    let other = |number| fragments.get(&number).filter(|_| number != last).cloned();
    let others: Vec<Option<Bytes>> = (0..code.fragments()).map(other).collect();
    Codec::new(code).rebuild(&others, last).ok().map(|computed| computed == *stored)
}

/// The first blocks of a policy.
pub(super) struct Sample {
    blocks: Vec<Block>,
    all_responded: bool,
}

impl Sample {
    pub async fn read(devices: &[Replica], policy: PolicyIndex) -> Sample {
        // The first blocks of the store are among the first of each device. A device can have several fragments of one.
        let list = |device| page(device, Tree::Blocks(policy), None, 2 * BLOCKS);
        let pages = join_all(devices.iter().map(list)).await;
        let all_responded = pages.iter().all(Result::is_ok);

        let mut copies: BTreeMap<BlockKey, Vec<(&Replica, BlockKey)>> = BTreeMap::new();
        for (device, page) in devices.iter().zip(pages) {
            for item in page.unwrap_or_default().items {
                if let ItemKey::Block(key) = item.key {
                    copies.entry(BlockKey { index: key.number(), ..key }).or_default().push((device, key));
                }
            }
        }

        let blocks = join_all(copies.into_values().take(BLOCKS).map(Block::read)).await;
        Sample { blocks, all_responded }
    }

    /// Whether it is certain that the policy has no block.
    pub fn is_empty(&self) -> bool {
        self.all_responded && self.blocks.is_empty()
    }

    pub fn tally(&self, protection: Protection) -> Tally {
        let mut tally = Tally::default();
        tally.extend(self.blocks.iter().filter_map(|block| block.fits(protection)));
        tally
    }

    /// The protection that most blocks fit, if the fragments at hand reveal it.
    pub fn protection(&self) -> Option<Protection> {
        let count = |block: &Block| match block {
            Block::Whole => None,
            Block::Fragments(fragments) => u8::try_from(fragments.last_key_value()?.0 + 1).ok(),
        };
        let fragments = self.blocks.iter().filter_map(count).max().unwrap_or(0);
        let codes = (2..fragments).filter_map(|data| ErasureCode::new(data, fragments - data).ok());

        codes.map(Protection::Erasure).chain([Protection::Replicated]).find(|protection| {
            let Tally { matching, differing } = self.tally(*protection);
            matching > differing
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(text: &str) -> Protection {
        Protection::Erasure(text.parse().unwrap())
    }

    /// A block under 4+2, without the `lost` fragments.
    fn coded(content: Vec<u8>, lost: &[usize]) -> Block {
        let fragments = Codec::new("4+2".parse().unwrap()).split(&content.into()).unwrap();
        Block::Fragments(fragments.into_iter().enumerate().filter(|(at, _)| !lost.contains(at)).collect())
    }

    fn content() -> Vec<u8> {
        (0..1000u32).map(|at| (at * at % 251) as u8).collect()
    }

    #[test]
    fn fragments_fit_only_their_own_code() {
        let block = coded(content(), &[]);

        assert_eq!(block.fits(code("4+2")), Some(true));
        for other in [code("5+1"), code("3+3"), code("2+4"), code("4+1"), Protection::Replicated] {
            assert_eq!(block.fits(other), Some(false), "{other:?}");
        }
        assert_eq!(Sample { blocks: vec![block], all_responded: true }.protection(), Some(code("4+2")));
    }

    #[test]
    fn zeros_and_too_few_fragments_are_no_evidence() {
        assert_eq!(coded(vec![0; 1000], &[]).fits(code("5+1")), None);
        assert_eq!(coded(content(), &[1]).fits(code("4+2")), Some(true));
        assert_eq!(coded(content(), &[1]).fits(code("5+1")), None);
        assert_eq!(coded(content(), &[1, 4]).fits(code("4+2")), None);
    }
}

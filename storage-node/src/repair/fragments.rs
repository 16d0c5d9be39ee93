//! Blocks under an erasure code: who lacks its fragment gets it, from a device that stands in, or computed
//! from others.
//!
//! The digests of blocks leave out which fragment it is, so devices that each hold theirs of the same
//! blocks are equal. A device that is being backfilled repairs only its own fragments. A handoff returns those it holds.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    BlockInfo, BlockKey, BlockWrite, BucketSet, Codec, Item, ItemCopy, ItemKey, NodeError, Replica,
};

use super::heal::{Healed, Healer, PAGE, ROWS_AT_ONCE, Slice, read_items, scan};

/// For each block, which fragments are there, and on which replica.
type Found = BTreeMap<BlockKey, BTreeMap<usize, usize>>;

/// What some devices have of a partition.
#[derive(Default)]
struct Survey {
    found: Found,
    /// Those that do not answer.
    away: Vec<usize>,
    /// Others' fragments on the primary that asks, with their blocks and numbers: an earlier ring gave it another place.
    strays: Vec<(BlockKey, usize, Item)>,
}

impl Survey {
    /// `replicas` begin with the primaries, which are asked last: what is handed back meanwhile is seen at one end.
    async fn of(replicas: &[Replica], slice: Slice, mine: Option<usize>) -> Survey {
        let mut survey = Survey::default();
        for (index, replica) in replicas.iter().enumerate().rev() {
            let scanned = scan(replica, slice, (BucketSet::ALL, PAGE), |item| {
                if let ItemKey::Block(key) = item.key
                    && let Some(fragment) = key.fragment()
                {
                    let block = BlockKey { index: key.number(), ..key };
                    let holder = survey.found.entry(block).or_default().entry(fragment).or_insert(index);
                    // Who ought to hold it knows best.
                    if index == fragment {
                        *holder = index;
                    } else if Some(index) == mine {
                        survey.strays.push((block, fragment, item));
                    }
                }
                ControlFlow::Continue(())
            });
            if let Err(error) = scanned.await {
                tracing::debug!(?slice, index, %error, "failed to query a replica's contents");
                survey.away.push(index);
            }
        }
        survey
    }
}

impl Healer {
    /// Mends the fragments of a partition that `local` lacks, from the primaries and from `others`; or, where it is no
    /// primary but the first of the others, gives the primaries those that they lack.
    /// With `only_own`, a primary leaves the other primaries' fragments to them.
    pub(super) async fn heal_fragments(
        &self,
        codec: &Codec,
        slice: Slice,
        local: &Replica,
        others: &[Replica],
        only_own: bool,
    ) -> Result<Healed, NodeError> {
        let primaries = self.map.replicas(slice.tree, slice.partition)?;
        let mine = primaries.iter().position(|primary| primary.is(local));
        let replicas = [&primaries, others].concat();
        let mut survey = Survey::of(&replicas, slice, mine).await;
        if let Some(mine) = mine {
            self.drop_strays(&mut survey, &primaries, mine).await?;
        }
        let Survey { found, away, .. } = survey;
        let mut healed = Healed { away: away.len(), ..Healed::default() };
        let is_backfilling = local.node.missing(local.device).await?.contains(&(slice.tree, slice.partition));
        for (block, fragments) in found {
            let targets: Vec<usize> = match mine {
                Some(mine) if is_backfilling || only_own => vec![mine],
                // The primaries take turns, and a missing fragment must not wait for that of its own.
                Some(_) => (0..primaries.len()).collect(),
                // What is held for others is theirs alone: nothing is computed for it.
                None => fragments
                    .iter()
                    .filter(|(_, holder)| **holder == primaries.len())
                    .map(|(f, _)| *f)
                    .collect(),
            };
            for target in targets.into_iter().filter(|target| *target < primaries.len()) {
                if fragments.get(&target) == Some(&target) || away.contains(&target) {
                    continue;
                }
                if !fragments.contains_key(&target) && fragments.len() < codec.code().data() {
                    healed.short += u64::from(Some(target) == mine);
                    continue;
                }
                match self.mend(codec, &replicas, block, &fragments, target).await {
                    Ok(bytes) => {
                        healed.copied += 1;
                        healed.bytes += bytes;
                    }
                    Err(error) => {
                        tracing::debug!(?block, target, %error, "fragment repair failed; will retry in the next pass");
                        healed.failed += 1;
                    }
                }
            }
        }
        Ok(healed)
    }

    /// Drops the local copies of other primaries' fragments. If a primary's copy is damaged, the local one is kept, and
    /// becomes the source of repairs.
    async fn drop_strays(
        &self,
        survey: &mut Survey,
        primaries: &[Replica],
        mine: usize,
    ) -> Result<(), NodeError> {
        let mut redundant = Vec::new();
        for (block, fragment, item) in survey.strays.drain(..) {
            let holder = survey.found.entry(block).or_default().entry(fragment).or_insert(mine);
            let Some(owner) = primaries.get(fragment).filter(|_| *holder == fragment) else { continue };
            if !survey.away.contains(&fragment) {
                match self.holds_intact(owner, block.of_fragment(fragment)).await {
                    Ok(true) => {
                        redundant.push(item);
                        continue;
                    }
                    Ok(false) => {}
                    Err(_) => survey.away.push(fragment),
                }
            }
            *holder = mine;
        }
        let local = &primaries[mine];
        for items in redundant.chunks(ROWS_AT_ONCE) {
            yielding(|| local.node.forget(local.device, items.to_vec())).await?;
        }
        Ok(())
    }

    /// Reads a fragment back before its only other copy is deleted: the index also lists fragments with undetected damage.
    /// An error means that the device did not respond.
    pub(super) async fn holds_intact(&self, owner: &Replica, key: BlockKey) -> Result<bool, NodeError> {
        let copy = read_items(owner, &[ItemKey::Block(key)]).await?.pop();
        let Some(Ok(Some(ItemCopy::Block { info, data }))) = copy else { return Ok(false) };
        self.pace.take(data.len()).await;
        Ok(*blake3::hash(&data).as_bytes() == info.digest)
    }

    async fn mend(
        &self,
        codec: &Codec,
        replicas: &[Replica],
        block: BlockKey,
        fragments: &BTreeMap<usize, usize>,
        target: usize,
    ) -> Result<u64, NodeError> {
        let (info, data) = match fragments.get(&target) {
            Some(holder) => self.fragment(&replicas[*holder], block.of_fragment(target)).await?,
            None => self.computed(codec, replicas, block, fragments, target).await?,
        };
        let (to, bytes) = (&replicas[target], data.len() as u64);
        self.pace.take(data.len()).await;
        let digest = *blake3::hash(&data).as_bytes();
        let write =
            BlockWrite { key: block.of_fragment(target), owner: info.owner, digest, data: vec![data] };
        yielding(|| to.node.write_block(to.device, write.clone())).await?;
        Ok(bytes)
    }

    async fn computed(
        &self,
        codec: &Codec,
        replicas: &[Replica],
        block: BlockKey,
        fragments: &BTreeMap<usize, usize>,
        target: usize,
    ) -> Result<(BlockInfo, Bytes), NodeError> {
        let mut parts = vec![None; codec.code().fragments()];
        let (mut known, mut left) = (None, codec.code().data());
        for (fragment, holder) in fragments {
            if left == 0 {
                break;
            }
            match self.fragment(&replicas[*holder], block.of_fragment(*fragment)).await {
                Ok((info, data)) => {
                    known = Some(info);
                    if let Some(part) = parts.get_mut(*fragment) {
                        *part = Some(data);
                        left -= 1;
                    }
                }
                Err(error) => tracing::debug!(?block, fragment, %error, "a fragment cannot be read"),
            }
        }
        match known {
            Some(info) if left == 0 => Ok((info, codec.rebuild(&parts, target)?)),
            _ => Err(NodeError::Unavailable("too few fragments".into())),
        }
    }

    /// A verified fragment.
    async fn fragment(&self, from: &Replica, key: BlockKey) -> Result<(BlockInfo, Bytes), NodeError> {
        let mut copies = read_items(from, &[ItemKey::Block(key)]).await?;
        let Some(ItemCopy::Block { info, data }) = copies.pop().transpose()?.flatten() else {
            return Err(NodeError::NoBlock);
        };

        if *blake3::hash(&data).as_bytes() != info.digest {
            return Err(NodeError::Corrupt("fragment does not match its digest".into()));
        }
        Ok((info, data))
    }
}

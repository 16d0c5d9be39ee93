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
    BlockChecksums, BlockInfo, BlockKey, BlockWrite, BucketSet, Codec, Item, ItemCopy, ItemKey, NodeError,
    Replica,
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
                match self.holds_intact(owner, block.of_fragment(fragment), &primaries[mine]).await {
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

    /// Reads a fragment back before its only other copy, on `local`, is deleted: the index also lists fragments with
    /// undetected damage. An error means that the device did not respond.
    pub(super) async fn holds_intact(
        &self,
        owner: &Replica,
        key: BlockKey,
        local: &Replica,
    ) -> Result<bool, NodeError> {
        let copy = read_items(owner, &[ItemKey::Block(key)]).await?.pop();
        let Some(Ok(Some(ItemCopy::Block { info, data }))) = copy else { return Ok(false) };
        self.pace.take(data.len()).await;
        let checksums = find_checksums(&[(owner, key), (local, key)]).await;
        Ok(verify(key, &info, &data, checksums.as_ref()).is_ok())
    }

    async fn mend(
        &self,
        codec: &Codec,
        replicas: &[Replica],
        block: BlockKey,
        fragments: &BTreeMap<usize, usize>,
        target: usize,
    ) -> Result<u64, NodeError> {
        let holders: Vec<_> = fragments
            .iter()
            .map(|(fragment, holder)| (&replicas[*holder], block.of_fragment(*fragment)))
            .collect();
        let checksums = find_checksums(&holders).await;
        let key = block.of_fragment(target);

        let mut copy = None;
        if let Some(holder) = fragments.get(&target) {
            copy = read_verified(&replicas[*holder], key, checksums.as_ref()).await;
        }
        let (info, data) = match copy {
            Some(copy) => copy,
            None => compute(codec, &holders, key, checksums.as_ref()).await?,
        };
        self.put_fragment(&replicas[target], Fragment { key, info, data, checksums }).await
    }

    /// Returns the bytes written.
    pub(super) async fn put_fragment(&self, to: &Replica, fragment: Fragment) -> Result<u64, NodeError> {
        let Fragment { key, info, data, checksums } = fragment;
        let bytes = data.len() as u64;
        self.pace.take(data.len()).await;

        let write = BlockWrite { key, owner: info.owner, digest: info.digest, data: vec![data] };
        yielding(|| match checksums.clone() {
            Some(checksums) => to.node.write_fragment(to.device, write.clone(), checksums),
            None => to.node.write_block(to.device, write.clone()),
        })
        .await?;
        Ok(bytes)
    }
}

/// A verified fragment on its way to a device.
pub(super) struct Fragment {
    pub(super) key: BlockKey,
    pub(super) info: BlockInfo,
    pub(super) data: Bytes,
    pub(super) checksums: Option<BlockChecksums>,
}

/// A block's checksums from any of its fragments. Those of earlier releases have none.
async fn find_checksums(holders: &[(&Replica, BlockKey)]) -> Option<BlockChecksums> {
    for &(holder, key) in holders {
        let found = yielding(|| holder.node.block_checksums(holder.device, vec![key])).await;
        let found = found.unwrap_or_default().pop().flatten().filter(|checksums| checksums.are_of(key));
        if found.is_some() {
            return found;
        }
    }
    None
}

/// Checks a fragment against its own digest and against its block's checksums.
pub(super) fn verify(
    key: BlockKey,
    info: &BlockInfo,
    data: &[u8],
    checksums: Option<&BlockChecksums>,
) -> Result<(), NodeError> {
    if blake3::hash(data) != info.digest {
        return Err(NodeError::Corrupt("fragment does not match its digest".into()));
    }
    require_match(key, &info.digest, checksums)
}

fn require_match(
    key: BlockKey,
    digest: &[u8; 32],
    checksums: Option<&BlockChecksums>,
) -> Result<(), NodeError> {
    if checksums.is_some_and(|checksums| !checksums.matches(key, digest)) {
        return Err(NodeError::Corrupt("fragment does not match the checksums of its block".into()));
    }
    Ok(())
}

async fn read_verified(
    from: &Replica,
    key: BlockKey,
    checksums: Option<&BlockChecksums>,
) -> Option<(BlockInfo, Bytes)> {
    let read = async {
        let mut copies = read_items(from, &[ItemKey::Block(key)]).await?;
        let Some(ItemCopy::Block { info, data }) = copies.pop().transpose()?.flatten() else {
            return Err(NodeError::NoBlock);
        };
        verify(key, &info, &data, checksums).map(|()| (info, data))
    };
    read.await.inspect_err(|error| tracing::debug!(?key, %error, "a fragment cannot be read")).ok()
}

/// Computes a fragment from the first others that are intact. The block's own code takes precedence over the policy's.
async fn compute(
    codec: &Codec,
    holders: &[(&Replica, BlockKey)],
    key: BlockKey,
    checksums: Option<&BlockChecksums>,
) -> Result<(BlockInfo, Bytes), NodeError> {
    let own = checksums.map(BlockChecksums::code).filter(|code| *code != codec.code()).map(Codec::new);
    let codec = own.as_ref().unwrap_or(codec);

    let mut sources = Vec::new();
    for &(holder, source) in holders {
        if sources.len() < codec.code().data() && source != key {
            sources.extend(
                read_verified(holder, source, checksums).await.map(|(info, data)| (source, info, data)),
            );
        }
    }
    rebuild(codec, sources, key, checksums)
}

/// Decodes a fragment from verified others, and checks the result.
pub(super) fn rebuild(
    codec: &Codec,
    sources: Vec<(BlockKey, BlockInfo, Bytes)>,
    key: BlockKey,
    checksums: Option<&BlockChecksums>,
) -> Result<(BlockInfo, Bytes), NodeError> {
    let mut parts = vec![None; codec.code().fragments()];
    let mut known = None;
    for (source, info, data) in sources {
        if let Some(part) = source.fragment().and_then(|fragment| parts.get_mut(fragment)) {
            *part = Some(data);
            known = Some(info);
        }
    }
    let suffice = parts.iter().flatten().count() >= codec.code().data();
    let Some((info, wanted)) = known.zip(key.fragment()).filter(|_| suffice) else {
        return Err(NodeError::Unavailable("too few fragments".into()));
    };

    let data = codec.rebuild(&parts, wanted)?;
    let digest = blake3::hash(&data).into();
    require_match(key, &digest, checksums)?;
    Ok((BlockInfo { digest, ..info }, data))
}

//! What a device holds and ought not to goes when its primaries have it.

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{BUCKETS, BucketSet, Item, ItemCopy, ItemKey, NodeError, Replica};

use super::heal::{BUCKETS_AT_ONCE, Healer, Held, ROWS_AT_ONCE, Slice, read_items};

impl Healer {
    /// Drops from a device what all primaries of a partition have: a handoff's items that are home, or a
    /// partition that has moved away. Answers how many are gone and how many had to stay.
    pub async fn hand_back(&self, slice: Slice, local: &Replica) -> Result<(usize, usize), NodeError> {
        let primaries = self.map.replicas(slice.tree, slice.partition)?;
        if primaries.iter().any(|primary| primary.is(local)) {
            return Ok((0, 0));
        }
        let replicas: Vec<Replica> = primaries.into_iter().chain([local.clone()]).collect();
        let last = replicas.len() - 1;
        let (mut gone, mut stay) = (0, 0);
        for from in (0..BUCKETS).step_by(BUCKETS_AT_ONCE) {
            let mut buckets = BucketSet::default();
            (from..from + BUCKETS_AT_ONCE).for_each(|bucket| buckets.insert(bucket as u8));
            let items = self.items(slice, &replicas, (buckets, usize::MAX)).await?.unwrap_or_default();
            let (mut rows, mut directories, mut unverified) = (Vec::new(), Vec::new(), Vec::new());
            for (key, mut held) in items {
                let Some(mine) = held.pop().flatten() else { continue };
                let home = match &key {
                    ItemKey::Block(block) if block.fragment().is_some() => match block
                        .fragment()
                        .filter(|fragment| held.get(*fragment).is_some_and(Option::is_some))
                    {
                        Some(fragment) => self.holds_intact(&replicas[fragment], *block, local).await?,
                        None => false,
                    },
                    _ => held.iter().flatten().count() == last,
                };
                let covered = home && self.covers(&replicas[..last], &key, &held, &mine, local).await?;
                let is_superseded = held.iter().flatten().any(|item| item.timestamp > mine.timestamp);
                match key {
                    _ if !covered => stay += 1,
                    ItemKey::Directory(_) => directories.push(mine),
                    ItemKey::Block(_) if last == 1 => unverified.push(mine),
                    ItemKey::Object(_) if last == 1 && !is_superseded => unverified.push(mine),
                    _ => rows.push(mine),
                }
            }
            let intact = self.read_back(&replicas[0], &unverified).await?;
            stay += unverified.len() - intact.len();
            rows.extend(intact);
            for items in rows.chunks(ROWS_AT_ONCE) {
                gone += yielding(|| local.node.forget(local.device, items.to_vec())).await?;
            }
            // Those that still have rows here are refused, and go in a later pass.
            let left = directories.len();
            let dropped = match directories.is_empty() {
                true => 0,
                false => yielding(|| local.node.forget(local.device, directories.clone())).await?,
            };
            gone += dropped;
            stay += left - dropped;
        }
        Ok((gone, stay))
    }

    /// Returns the items that are intact on the only primary. Its index also lists items with undetected damage.
    async fn read_back(&self, primary: &Replica, mut items: &[Item]) -> Result<Vec<Item>, NodeError> {
        let mut intact = Vec::new();
        while !items.is_empty() {
            let keys: Vec<_> = items.iter().take(ROWS_AT_ONCE).map(|item| item.key.clone()).collect();
            // A response is limited in size, so it can cover only the first keys.
            let copies = read_items(primary, &keys).await?;
            let (read, rest) = items.split_at(copies.len().clamp(1, keys.len()));
            for (item, copy) in read.iter().zip(copies) {
                if let Ok(Some(copy)) = copy {
                    self.pace.take(copy.size()).await;
                    intact.push(item.clone());
                }
            }
            items = rest;
        }
        Ok(intact)
    }

    /// Whether every primary has an item as it is here or newer.
    async fn covers(
        &self,
        primaries: &[Replica],
        key: &ItemKey,
        held: &Held,
        mine: &Item,
        local: &Replica,
    ) -> Result<bool, NodeError> {
        let ItemKey::Directory(directory) = key else {
            return Ok(held.iter().flatten().all(|item| item.timestamp >= mine.timestamp));
        };
        if held.iter().flatten().all(|item| item.digest == mine.digest) {
            return Ok(true);
        }
        let read = async |replica: &Replica| {
            let mut copies = read_items(replica, &[ItemKey::Directory(*directory)]).await?;
            match copies.pop().transpose()?.flatten() {
                Some(ItemCopy::Directory(found)) => Ok(Some(found)),
                _ => Ok::<_, NodeError>(None),
            }
        };
        let Some(mine) = read(local).await? else { return Ok(false) };
        for primary in primaries {
            let covered = match read(primary).await? {
                Some(theirs) => theirs.clone().merge(mine.clone()) == theirs,
                None => false,
            };
            if !covered {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

//! Remembers that a weak policy holds no blocks, so that it stops limiting what may fail even while its devices are down.
//!
//! The marker is a record in the first policy. It is written before the devices are asked, and confirmed afterwards by
//! compare-and-set. An upload deletes it after its first block. So either the devices show that block, or the marker goes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kodiak_storage_api::{
    Digest, Map, Mode, NodeError, ObjectPath, ObjectRecord, PolicyIndex, Replica, Timestamp, Tree,
};
use tokio::time::timeout;

use super::job::{ACCOUNT, POLICY};
use crate::store::{NewObject, Precondition, Store, StoreError};

const CONTAINER: &str = "emptied";
/// The header of a confirmed marker. Its value is that of [`weakness`], so a change of the policies outdates it.
const CONFIRMED: &str = "x-object-sysmeta-empty";
const DEVICE_TIMEOUT: Duration = Duration::from_secs(2);
const PARTITIONS_AT_ONCE: u32 = 1 << 10;

/// What the devices of a ring have shown, the most important last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contents {
    Nothing,
    /// A device is down, or is being backfilled.
    Unknown,
    Blocks,
}

fn path(policy: PolicyIndex) -> ObjectPath {
    ObjectPath::new(ACCOUNT, CONTAINER, &policy.0.to_string())
}

/// The failed disks that a policy's blocks survive and those that the strongest policy does, if that is more.
fn weakness(map: &Map, policy: PolicyIndex) -> Option<(usize, usize)> {
    if map.policies().count() == 1 || map.mode(policy).ok()? != Mode::Strict {
        return None;
    }
    let own = match map.codec(policy).ok()? {
        Some(codec) => codec.code().fragments() - codec.code().data(),
        // A majority has acknowledged a block, so giving up more could lose one.
        None => map.equivalent_replicas(policy).ok()?.saturating_sub(1) / 2,
    };
    let strongest =
        map.policies().iter().filter_map(|(index, _)| map.equivalent_replicas(index).ok()).max()? / 2;
    (own < strongest).then_some((own, strongest))
}

async fn contents_of(
    map: &Map,
    tree: Tree,
    Replica { node, device }: &Replica,
) -> Result<Contents, NodeError> {
    let is_incomplete = node.missing(*device).await?.iter().any(|(of, _)| *of == tree);
    for partitions in map.partitions(tree)?.chunks(PARTITIONS_AT_ONCE) {
        if node.digests(*device, tree, partitions).await?.iter().any(|(_, it)| *it != Digest::default()) {
            return Ok(Contents::Blocks);
        }
    }
    Ok(if is_incomplete { Contents::Unknown } else { Contents::Nothing })
}

async fn contents(map: &Map, policy: PolicyIndex) -> Result<Contents, StoreError> {
    let tree = Tree::Blocks(policy);
    let asked: Vec<_> =
        map.devices(tree)?.map(|it| timeout(DEVICE_TIMEOUT, contents_of(map, tree, it))).collect();
    let shown =
        join_all(asked).await.into_iter().map(|it| it.ok().and_then(Result::ok).unwrap_or(Contents::Unknown));
    Ok(shown.max().unwrap_or(Contents::Unknown))
}

impl Store {
    /// The policies that are weaker than the strongest, are not the default, and are known to hold no blocks.
    #[doc(hidden)]
    pub async fn emptied_policies(self: &Arc<Self>) -> Vec<PolicyIndex> {
        let policies: Vec<_> = self.policies().iter().map(|(index, _)| index).collect();
        let mut emptied = Vec::new();
        for policy in policies {
            if Box::pin(self.is_emptied(policy)).await == Ok(true) {
                emptied.push(policy);
            }
        }
        emptied
    }

    async fn is_emptied(self: &Arc<Self>, policy: PolicyIndex) -> Result<bool, StoreError> {
        let map = self.current_map();
        let Some((own, strongest)) = weakness(&map, policy) else { return Ok(false) };
        if policy == map.policies().default_index() {
            return Ok(false);
        }
        let shown = contents(&map, policy).await?;
        if shown == Contents::Blocks {
            // Release 0.4.0 writes blocks without deleting the marker.
            return self.forget_emptied(policy).await.map(|()| false);
        }

        let (marker, confirmation) = (self.read_marker(policy).await?, format!("{own}/{strongest}"));
        if marker.as_ref().is_some_and(|marker| marker.header(CONFIRMED) == Some(confirmation.as_str())) {
            return Ok(true);
        }
        if shown == Contents::Unknown {
            return Ok(false);
        }

        // Another caller may be between these steps. Its unconfirmed marker serves both.
        let written = match marker {
            Some(marker) if marker.header(CONFIRMED).is_none() => marker.timestamp,
            _ => self.write_marker(policy, None, marker.map(|marker| marker.timestamp)).await?,
        };
        if contents(&map, policy).await? != Contents::Nothing {
            return Ok(false);
        }
        self.write_marker(policy, Some(confirmation), Some(written)).await.map(|_| true)
    }

    /// Call it after the first block of an upload or a copy has been stored in `policy`.
    pub(in crate::store) async fn note_first_block(
        self: &Arc<Self>,
        policy: PolicyIndex,
    ) -> Result<(), StoreError> {
        let is_weak = weakness(&self.map(), policy).is_some();
        if is_weak { self.forget_emptied(policy).await } else { Ok(()) }
    }

    /// A delete can write blocks itself, so the type of this future is erased.
    fn forget_emptied(self: &Arc<Self>, policy: PolicyIndex) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            if self.read_marker(policy).await?.is_none() {
                return Ok(());
            }
            match self.delete_object(&path(policy), POLICY, Precondition::None).await {
                Ok(_) | Err(StoreError::NoObject) => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    async fn read_marker(&self, policy: PolicyIndex) -> Result<Option<ObjectRecord>, StoreError> {
        Ok(self.newest(&path(policy), POLICY, false).await?.and_then(|stored| stored.version.live().cloned()))
    }

    async fn write_marker(
        self: &Arc<Self>,
        policy: PolicyIndex,
        confirmation: Option<String>,
        before: Option<Timestamp>,
    ) -> Result<Timestamp, StoreError> {
        self.create_hidden(ACCOUNT, CONTAINER, POLICY).await?;
        let mut object = NewObject::reserved();
        object.headers.extend(confirmation.map(|value| (CONFIRMED.into(), value)));
        let staged = self.upload(path(policy), POLICY, false).finish().await?;
        Ok(self
            .commit(staged, object, before.map_or(Precondition::Absent, Precondition::Is))
            .await?
            .timestamp)
    }
}

//! Finds lost and damaged objects. It quarantines damaged copies, deletes fragments that are proven wrong, and changes nothing else.
//!
//! Names come from the listings, because a lost record has no name. An object counts as lost only if every device
//! that could hold the missing part has responded.

mod decoding;
mod object;
mod suspects;

use std::collections::HashSet;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    BucketSet, Directory, Item, ItemCopy, ItemKey, ListQuery, ObjectPath, Partition, Replica, ScanQuery,
    Tree, Version,
};
use serde::{Deserialize, Serialize};

use super::versions::{is_version, object_of, parse_version};
use super::{Store, StoreError};
pub(super) use suspects::Suspects;

const PAGE: usize = 500;
/// Objects that are inspected at once.
const CONCURRENCY: usize = 8;

/// A lost or damaged object, or a lost bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// `ACCOUNT/BUCKET/KEY`, or `ACCOUNT/BUCKET`.
    pub name: String,
    /// The version ID, in a bucket that keeps versions.
    pub version: Option<String>,
    /// It cannot be read. Otherwise only some of its copies are damaged.
    pub lost: bool,
    /// What is missing.
    pub reason: String,
    /// The internal path of the record.
    stored_as: String,
}

impl Finding {
    fn new(path: &ObjectPath, lost: bool, reason: &str) -> Finding {
        let version = parse_version(path.object()).filter(|_| is_version(path)).map(|(_, id)| id.to_string());
        let (name, stored_as) = (object_of(path).as_str().to_owned(), path.as_str().to_owned());
        Finding { name, version, lost, reason: reason.into(), stored_as }
    }
}

/// The result of a search for lost and damaged objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Inspection {
    /// Objects, versions and buckets that were looked at.
    pub checked: u64,
    /// Those that cannot be read.
    pub lost: u64,
    /// Those that can be read, but have a damaged copy.
    pub damaged: u64,
    /// Objects, listings and devices that could not be looked at.
    pub unknown: u64,
    /// The first [`Inspection::MAX_FINDINGS`] that are lost or damaged.
    pub findings: Vec<Finding>,
}

impl Inspection {
    /// Further findings are only counted.
    pub const MAX_FINDINGS: usize = 10_000;

    fn add(&mut self, finding: Finding) {
        *(if finding.lost { &mut self.lost } else { &mut self.damaged }) += 1;
        if self.findings.len() < Inspection::MAX_FINDINGS {
            self.findings.push(finding);
        }
    }
}

struct Inspector<'a> {
    store: &'a Store,
    reads_data: bool,
    result: Inspection,
    found: Option<&'a tokio::sync::mpsc::Sender<Finding>>,
}

impl Store {
    /// Checks every object of the cluster, and sends each finding to `found`. Unless it `reads_data`, it sees only the
    /// damage that the auditor or a read has found.
    pub async fn inspect(
        &self,
        reads_data: bool,
        found: Option<&tokio::sync::mpsc::Sender<Finding>>,
    ) -> Inspection {
        let mut inspector = Inspector { store: self, reads_data, result: Inspection::default(), found };
        let map = self.current_map();
        // With one replica, a bucket can vanish together with the account that listed it.
        let needs_records = map.container_replicas(map.container("")).len() == 1;
        for tree in map.trees() {
            if matches!(tree, Tree::Accounts | Tree::Containers)
                || needs_records && matches!(tree, Tree::Objects(_))
            {
                let walked = inspector.tree(tree).await;
                inspector.note_failure(walked);
            }
        }
        inspector.result
    }

    /// Checks earlier findings again, and drops those that were repaired, overwritten or deleted.
    pub async fn inspect_again(&self, earlier: &Inspection) -> Inspection {
        let mut result = Inspection { findings: Vec::new(), ..*earlier };
        for finding in &earlier.findings {
            let count = if finding.lost { &mut result.lost } else { &mut result.damaged };
            *count = count.saturating_sub(1);
            let now = match ObjectPath::parse(&finding.stored_as) {
                Ok(path) => self.inspect_object(&path, true).await,
                Err(_) => self.inspect_bucket(&finding.stored_as).await,
            };
            now.unwrap_or_else(|_| Some(finding.clone())).into_iter().for_each(|finding| result.add(finding));
        }
        result
    }

    /// Whether no replica has a record of a container, not even of its deletion.
    async fn container_is_unknown(&self, path: &str) -> Result<bool, StoreError> {
        let (map, key) = (self.current_map(), self.map().container(path));
        for replica in map.container_replicas(key) {
            if replica.node.read_directory(replica.device, key).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn inspect_bucket(&self, path: &str) -> Result<Option<Finding>, StoreError> {
        let reason = match path.split('/').next() {
            Some("\0keyring") => "the keyring is gone. Restore it with `kodiak keyring import`",
            Some(".kodiak") => "the record and listing of an internal bucket are gone. Restart the node",
            _ => "the bucket's record and listing are gone",
        }
        .into();
        let finding =
            Finding { name: path.into(), version: None, lost: true, reason, stored_as: path.into() };
        Ok(self.container_is_unknown(path).await?.then_some(finding))
    }
}

impl Inspector<'_> {
    fn note_failure<T>(&mut self, result: Result<T, StoreError>) -> Option<T> {
        self.result.unknown += u64::from(result.is_err());
        result.inspect_err(|error| tracing::debug!(%error, "failed to check for lost objects")).ok()
    }

    async fn note(&mut self, result: Result<Option<Finding>, StoreError>) {
        self.result.checked += 1;
        let Some(finding) = self.note_failure(result).flatten() else { return };
        // Nobody can restore or delete these, so the store would be reported as critical forever.
        if finding.lost && finding.name.split('/').next() == Some(crate::store::AUDIT_ACCOUNT) {
            return tracing::warn!(name = finding.name, "a part of the audit trail is lost");
        }
        if let Some(found) = self.found {
            // The counts are still of use without a receiver.
            let _ = found.send(finding.clone()).await;
        }
        self.result.add(finding);
    }

    /// Walks each partition on the first primary that has it complete.
    async fn tree(&mut self, tree: Tree) -> Result<(), StoreError> {
        let (map, mut seen) = (self.store.current_map(), HashSet::new());
        let (devices, partitions): (Vec<&Replica>, _) = (map.devices(tree)?.collect(), map.partitions(tree)?);
        for device in devices {
            let state = async {
                let missing: HashSet<_> = device.node.missing(device.device).await?.into_iter().collect();
                Ok((missing, device.node.digests(device.device, tree, partitions.clone()).await?))
            };
            let Some((missing, held)) = self.note_failure(state.await) else { continue };
            self.result.unknown += u64::from(!missing.is_empty());
            for (partition, _) in held {
                let is_primary = map.replicas(tree, partition)?.iter().any(|primary| primary.is(device));
                if is_primary && !missing.contains(&(tree, partition)) && seen.insert(partition) {
                    let walked = self.partition(device, tree, partition).await;
                    self.note_failure(walked);
                }
            }
        }
        Ok(())
    }

    async fn partition(
        &mut self,
        device: &Replica,
        tree: Tree,
        partition: Partition,
    ) -> Result<(), StoreError> {
        let mut query = ScanQuery { tree, partition, buckets: BucketSet::ALL, after: None, limit: PAGE };
        loop {
            let page = yielding(|| device.node.scan(device.device, query.clone())).await?;
            for item in page.items {
                // Accounts and containers come before all listing entries.
                if matches!(item.key, ItemKey::Row(..)) {
                    return Ok(());
                }
                let walked = self.item(device, item).await;
                self.note_failure(walked);
            }
            query.after = page.next;
            if query.after.is_none() {
                return Ok(());
            }
        }
    }

    async fn item(&mut self, device: &Replica, item: Item) -> Result<(), StoreError> {
        if item.deleted {
            return Ok(());
        }
        let mut copies = yielding(|| device.node.read_items(device.device, vec![item.key.clone()])).await?;
        // A damaged record is found through its listing entry.
        match copies.pop().and_then(Result::ok).flatten() {
            // A shard has its container's name under another key.
            Some(ItemCopy::Directory(directory))
                if item.key == ItemKey::Directory(self.store.map().container(&directory.name)) =>
            {
                self.listing(&directory).await?;
            }
            Some(ItemCopy::Object { path, version: Version::Live(record), .. })
                if self.store.is_unlisted_loss(&path, &record).await? =>
            {
                self.note(self.store.inspect_object(&path, false).await).await;
            }
            _ => {}
        }
        Ok(())
    }

    async fn listing(&mut self, directory: &Directory) -> Result<(), StoreError> {
        let (store, reads_data, container) = (self.store, self.reads_data, directory.name.split_once('/'));
        let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
        loop {
            let page = match container {
                Some((account, container)) => store.list_stored(account, container, query.clone()).await,
                None => store.list_containers(&directory.name, query.clone()).await,
            };
            let page = match page {
                Err(StoreError::NoContainer | StoreError::NoAccount) => return Ok(()),
                page => page?,
            };
            let names: Vec<String> = page.entries.iter().map(|entry| entry.name().to_owned()).collect();
            query.marker = names.last().cloned();
            let inspect = |name: String| async move {
                match container {
                    Some((account, container)) => {
                        store.inspect_object(&ObjectPath::new(account, container, &name), reads_data).await
                    }
                    None => store.inspect_bucket(&format!("{}/{name}", directory.name)).await,
                }
            };
            for result in stream::iter(names).map(inspect).buffered(CONCURRENCY).collect::<Vec<_>>().await {
                self.note(result).await;
            }
            if !page.truncated || query.marker.is_none() {
                return Ok(());
            }
        }
    }
}

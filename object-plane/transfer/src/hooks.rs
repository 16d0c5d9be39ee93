//! What the store's reads and writes ask of transfers.

use std::ops::Range;
use std::sync::Arc;

use kodiak_storage_api::{Directory, ListQuery, ObjectPath, ObjectRecord, Page};
use kodiak_store::store::transfer::{Boxed, Change, HooksFactory, TransferHooks};
use kodiak_store::store::{ByteStream, Store, StoreError, VersionPage, VersionQuery};

use crate::import::{not_importing, read_stub};
use crate::{Importer, NodeState, Replication, Transfers};

inventory::submit!(HooksFactory(|| Arc::new(NodeState::default())));

impl NodeState {
    fn importer(&self, bucket: &Arc<Directory>) -> Result<Importer, StoreError> {
        Importer::of(&self.store()?, bucket)?.ok_or_else(|| not_importing(bucket))
    }
}

impl TransferHooks for NodeState {
    fn is_running(&self) -> bool {
        self.running().is_ok()
    }

    fn import_key<'a>(&'a self, bucket: &'a Arc<Directory>, key: &'a str) -> Boxed<'a, ()> {
        Box::pin(async move { Ok(self.importer(bucket)?.adopt(key).await?) })
    }

    fn claim_key<'a>(&'a self, bucket: &'a Arc<Directory>, key: &'a str) -> Boxed<'a, ()> {
        Box::pin(async move { self.importer(bucket)?.claim(key).await })
    }

    fn list<'a>(&'a self, bucket: &'a Arc<Directory>, query: &'a ListQuery) -> Boxed<'a, Page> {
        Box::pin(async move { Ok(self.importer(bucket)?.list(query).await?) })
    }

    fn list_versions<'a>(
        &'a self,
        bucket: &'a Arc<Directory>,
        query: &'a VersionQuery,
    ) -> Boxed<'a, VersionPage> {
        Box::pin(async move { Ok(self.importer(bucket)?.list_versions(query).await?) })
    }

    fn read_stub(
        &self,
        store: &Arc<Store>,
        path: &ObjectPath,
        stub: &ObjectRecord,
        range: Range<u64>,
    ) -> ByteStream {
        read_stub(store, path, stub, range)
    }

    fn replicates(&self, store: &Store, bucket: &Directory, key: &str) -> Result<bool, StoreError> {
        Ok(store.setting::<Replication>(bucket)?.is_some_and(|replication| replication.covers(key)))
    }

    fn queue_change<'a>(
        &'a self,
        bucket: &'a Directory,
        change: Change,
        versions: Vec<&'a mut ObjectRecord>,
    ) -> Boxed<'a, ()> {
        Box::pin(async move {
            let transfers = Transfers::of(&self.store()?);
            let replication = transfers.replication_of(bucket)?;
            let key = change.key.clone();
            let entry = transfers.queue_change(&replication, change).await?;

            for version in versions {
                replication.mark(&key, version, &entry);
            }
            Ok(())
        })
    }

    fn status<'a>(&'a self, store: &'a Arc<Store>) -> Boxed<'a, serde_json::Value> {
        Box::pin(async move { Transfers::of(store).transfer_status().await })
    }
}

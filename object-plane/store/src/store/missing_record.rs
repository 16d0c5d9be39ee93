//! Repairs a replica that missed the creation of an account or container, when a write needs it for a quorum.
//!
//! Such a replica rejects listing entries and updates. With another replica down, they would fail until the next repair
//! pass.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kodiak_storage_api::{Directory, DirectoryChange, DirectoryKey, DirectoryWrite, NodeError, Replica};
use tokio::time::timeout;

use super::quorum;

/// The replica that failed the write may hang.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// As [`quorum::write`], but repeats the write once if it failed because a replica lacked the record.
pub(super) async fn write<T, F, A>(
    replicas: Vec<Replica>,
    key: DirectoryKey,
    mut write: F,
) -> Result<Vec<T>, NodeError>
where
    F: FnMut(usize, Replica) -> A,
    A: Future<Output = Result<T, NodeError>> + Send + 'static,
    T: Send + 'static,
{
    let is_missing = Arc::new(AtomicBool::new(false));
    let watched = |index, replica| {
        let (written, is_missing) = (write(index, replica), is_missing.clone());
        async move {
            let written = written.await;
            is_missing.fetch_or(matches!(written, Err(NodeError::NoDirectory)), Ordering::Relaxed);
            written
        }
    };
    let error = match quorum::write(replicas.clone(), watched).await {
        result @ (Ok(_) | Err(NodeError::NoDirectory | NodeError::OldMap)) => return result,
        Err(error) => error,
    };
    if is_missing.load(Ordering::Relaxed) && Box::pin(repair(&replicas, key)).await {
        return quorum::write(replicas, write).await;
    }
    Err(error)
}

/// Copies the record to the reachable replicas that lack it. Returns whether a majority has it now.
///
/// Nothing is copied if any of them knows of a later deletion.
pub(super) async fn repair(replicas: &[Replica], key: DirectoryKey) -> bool {
    let read = |_, replica: Replica| async move {
        let read = timeout(READ_TIMEOUT, replica.node.read_directory(replica.device, key)).await;
        read.unwrap_or_else(|elapsed| Err(NodeError::Unavailable(elapsed.to_string())))
    };
    let responses = quorum::read_any(replicas, read).await.unwrap_or_default();
    if responses.len() < quorum::majority(replicas.len()) {
        return false;
    }
    let records = responses.iter().filter_map(|(_, info)| Some(info.as_ref()?.directory.clone()));
    let Some(record) = records.reduce(Directory::merge).filter(Directory::exists) else { return false };
    for (index, info) in responses {
        // An older record may be of a deleted container with another storage policy.
        let has_it = info.is_some_and(|info| info.directory.created == record.created);
        if !has_it && copy(record.clone(), &replicas[index], key).await.is_err() {
            return false;
        }
    }
    true
}

/// Merges a record into a replica's own, as a repair pass does. It keeps its timestamps, so it undoes no deletion.
pub(super) async fn copy(record: Directory, to: &Replica, key: DirectoryKey) -> Result<(), NodeError> {
    let (name, timestamp) = (record.name.clone(), record.created.max(record.deleted));
    let write = DirectoryWrite { key, name, timestamp, change: DirectoryChange::Merge(Box::new(record)) };
    to.node.write_directory(to.device, write).await.map(drop)
}

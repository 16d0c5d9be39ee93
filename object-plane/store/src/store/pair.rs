//! Listing entries of an account or container whose replica count has just doubled, as from one to a pair.
//!
//! A majority then includes a new replica. While that is being backfilled, it rejects entries until it has the record
//! that they belong to. Waiting for repair to copy the record would fail writes, and the reads that write back.

use futures_util::future::BoxFuture;
use kodiak_storage_api::{Directory, DirectoryKey, NodeError, Replica, Row, RowDurability, Share};

use super::{missing_record, quorum};

/// The replicas to read a missing record from. With an odd count, the old replicas are a majority by themselves.
pub(super) fn sources(replicas: &[Replica]) -> Option<Vec<Replica>> {
    replicas.len().is_multiple_of(2).then(|| replicas.to_vec())
}

/// Writes an entry durably. If the replica lacks the record, copies it from `sources` first, as repair would.
pub(super) async fn write_row(
    replica: Replica,
    sources: Option<Vec<Replica>>,
    key: DirectoryKey,
    row: Row,
) -> Result<(), NodeError> {
    let write = |row| replica.node.write_rows(replica.device, key, vec![row], RowDurability::Synced);
    let Some(sources) = sources else { return write(row).await };
    match write(row.clone()).await {
        Err(error) if error == Share::no_vote() => {}
        written => return written,
    }
    let record = read_record(&sources, key).await?;
    missing_record::copy(record.ok_or_else(Share::no_vote)?, &replica, key).await?;
    write(row).await
}

/// Returns `None` if the account or container does not exist.
///
/// The future's type is erased. Otherwise crates that await a write exceed the compiler's default recursion limit.
fn read_record(
    replicas: &[Replica],
    key: DirectoryKey,
) -> BoxFuture<'_, Result<Option<Directory>, NodeError>> {
    Box::pin(async move {
        let read =
            |_, replica: Replica| async move { replica.node.read_directory(replica.device, key).await };
        let responses = quorum::read(replicas, read).await?;
        let records = responses.into_iter().filter_map(|(_, info)| Some(info?.directory));
        Ok(records.reduce(Directory::merge).filter(Directory::exists))
    })
}

//! Listing entries of an account or container that has two replicas.
//!
//! A write needs both, but a replica that is being backfilled rejects entries until it has the record that they belong
//! to. Waiting for repair to copy it would fail writes while a store grows from one replica.

use kodiak_storage_api::{DirectoryKey, NodeError, Replica, Row, RowDurability, Share};

use super::missing_record;

/// The other replica, if there are exactly two.
pub(super) fn partner(replicas: &[Replica], index: usize) -> Option<Replica> {
    (replicas.len() == 2).then(|| replicas[1 - index].clone())
}

/// Writes an entry durably. If the replica lacks the record, copies it from `partner` first, as repair would.
pub(super) async fn write_row(
    replica: Replica,
    partner: Option<Replica>,
    key: DirectoryKey,
    row: Row,
) -> Result<(), NodeError> {
    let write = |row| replica.node.write_rows(replica.device, key, vec![row], RowDurability::Synced);
    let Some(partner) = partner else { return write(row).await };
    match write(row.clone()).await {
        Err(error) if error == Share::no_vote() => {}
        written => return written,
    }
    let found = partner.node.read_directory(partner.device, key).await?;
    let record = found.map(|info| info.directory).filter(|record| record.exists());
    missing_record::copy(record.ok_or_else(Share::no_vote)?, &replica, key).await?;
    write(row).await
}

//! Completing versions that no majority holds, as any coordinator would: at a new ballot that a majority promises first.

use bytes::Bytes;
use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    ItemCopy, ItemKey, NodeError, ObjectKey, ObjectPath, PolicyIndex, Replica, RowDurability, Stamp,
    Timestamp, Version,
};

use super::heal::{Healer, Members, object_write, read_items};

/// Ballots that are tried in a row.
const ATTEMPTS: u32 = 4;

/// A version with its name and bytes.
type Named = (ObjectPath, Version, Stamp, Bytes);

impl Healer {
    /// Completes a version that no majority holds: a majority promises a new ballot, and gets at it the
    /// newest version that one of them or `source` has.
    pub(super) async fn settle(
        &self,
        members: &Members,
        key: ObjectKey,
        source: usize,
    ) -> Result<(u64, u64), NodeError> {
        let mut settled = Err(NodeError::Overloaded);
        for _ in 0..ATTEMPTS {
            settled = self.try_to_settle(members, key, source).await;
            // Clients with faster clocks may ask for promises all the time; each refusal tells this clock what it has to pass.
            if !matches!(settled, Err(NodeError::Overloaded)) {
                break;
            }
        }
        settled
    }

    /// [`NodeError::Overloaded`]: another coordinator was quicker.
    async fn try_to_settle(
        &self,
        members: &Members,
        key: ObjectKey,
        source: usize,
    ) -> Result<(u64, u64), NodeError> {
        let ballot = self.clock.now();
        let primaries = &members.replicas[..members.primaries];
        let (mut promised, mut sure, mut held) = (Vec::new(), 0, None::<(Timestamp, usize)>);
        let mut refused = false;
        for (index, replica) in primaries.iter().enumerate() {
            match replica.node.prepare(replica.device, key, ballot, ballot).await {
                Ok(promise) => {
                    promised.push(index);
                    sure += usize::from(!promise.doubtful);
                    held = held.max(promise.held.map(|held| (held.ballot, index)));
                }
                Err(NodeError::Stale(refusal)) => {
                    refused = true;
                    self.clock.observe(refusal.barrier);
                }
                Err(error) => tracing::debug!(?key, %error, "prepare request failed"),
            }
        }
        if promised.len() < members.majority() || sure <= members.of - members.majority() {
            let away = NodeError::Unavailable("no quorum in the prepare phase".into());
            return Err(if refused { NodeError::Overloaded } else { away });
        }
        let given = self.version(&members.replicas[source], key).await?;
        let newest = match held {
            Some((held, index)) if given.as_ref().is_none_or(|(_, _, stamp, _)| stamp.ballot < held) => {
                self.version(&members.replicas[index], key).await?
            }
            _ => given,
        };
        let Some((path, version, stamp, inline)) = newest else { return Ok((0, 0)) };
        let write = object_write(key, &path, version.clone(), stamp.again(ballot), inline);
        let mut accepted = 0u64;
        for replica in promised.iter().map(|index| &primaries[*index]) {
            match yielding(|| replica.node.write_object(replica.device, write.clone())).await {
                Ok(()) | Err(NodeError::Filling) => accepted += 1,
                Err(NodeError::Stale(refusal)) => self.clock.observe(refusal.barrier),
                Err(error) => tracing::debug!(?key, %error, "accept request failed"),
            }
        }
        if accepted < members.majority() as u64 {
            return Err(NodeError::Unavailable("no quorum in the accept phase".into()));
        }
        self.show((&path, key.policy), &version, ballot).await?;
        Ok((accepted, 0))
    }

    /// The row of a version that was completed, at the replicas of its container.
    async fn show(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        version: &Version,
        ballot: Timestamp,
    ) -> Result<(), NodeError> {
        let directory = self.map.container(path.container_path());
        let row = version.row(path, policy, ballot);
        for replica in self.map.container_replicas(directory) {
            let rows = vec![row.clone()];
            // Of a listing that is split they go on from there to where they belong.
            match replica.node.write_rows(replica.device, directory, rows, RowDurability::Copied).await {
                Ok(()) | Err(NodeError::NoDirectory) => {}
                // The replicas of the container bring it to each other.
                Err(error) => tracing::debug!(%path, %error, "failed to update a listing replica"),
            }
        }
        Ok(())
    }

    async fn version(&self, replica: &Replica, key: ObjectKey) -> Result<Option<Named>, NodeError> {
        let mut copies = read_items(replica, &[ItemKey::Object(key)]).await?;
        match copies.pop().transpose()?.flatten() {
            Some(ItemCopy::Object { path, version, stamp, inline }) => {
                Ok(Some((path, version, stamp, inline)))
            }
            _ => Ok(None),
        }
    }
}

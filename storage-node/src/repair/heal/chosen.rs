//! Marks the versions that a full replica cannot take, so that reads need not write them back to it.

use kodiak_storage_api::{Note, ObjectKey, Timestamp};

use super::Members;

/// Versions in one note. The device's writer looks each of them up.
const BATCH: usize = 128;

impl Members {
    /// Whether a majority of voting replicas holds the version that the `lagging` ones lack.
    pub(super) fn is_chosen_without(&self, lagging: &[usize]) -> bool {
        let holds = |index: &usize| !lagging.contains(index) && !self.lacking[*index];
        (0..self.primaries).filter(holds).count() >= self.majority()
    }

    /// The next pass repeats what fails here.
    pub(super) async fn mark_chosen(&self, versions: &[(ObjectKey, Timestamp)]) {
        for replica in &self.replicas[..self.primaries] {
            for batch in versions.chunks(BATCH) {
                if let Err(error) = replica.node.note(replica.device, Note::Chosen(batch.to_vec())).await {
                    tracing::debug!(%error, "failed to mark versions as chosen");
                    break;
                }
            }
        }
    }
}
